//! The queues through which backends send events to the engine.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use pawl_lock::backend::{BackendEvent, EventHandler};

use crate::engine::wakeups::Wakeups;

/// The maximum number of hints (events that may be lost without harm) in a mailbox. On overflow,
/// all hints are replaced by a single resync, which makes every slot call its backend again.
const MAX_HINTS: usize = 1024;

/// A bounded event queue from a backend, which may run on another thread, to the engine.
#[derive(Debug)]
pub(crate) struct Mailbox {
    pending: Mutex<PendingEvents>,
    wakeups: Arc<Wakeups>,
}

#[derive(Debug, Default)]
struct PendingEvents {
    hints: VecDeque<BackendEvent>,
    /// The ids of lost sessions. Duplicates are skipped, so the number of sessions bounds this
    /// list. It is separate from the hints, because hints may be dropped but lost sessions must not
    /// be.
    lost_sessions: Vec<u64>,
    needs_resync: bool,
}

impl Mailbox {
    pub(crate) fn new(wakeups: Arc<Wakeups>) -> Self {
        Self {
            pending: Mutex::default(),
            wakeups,
        }
    }

    /// Removes and returns all events, with the lost sessions first.
    pub(crate) fn take(&self) -> Vec<BackendEvent> {
        let pending = std::mem::take(&mut *self.pending.lock());

        let sessions = pending
            .lost_sessions
            .into_iter()
            .map(|session| BackendEvent::SessionLost { session });
        let resync = pending.needs_resync.then_some(BackendEvent::Resync);
        sessions.chain(resync).chain(pending.hints).collect()
    }
}

impl EventHandler for Mailbox {
    fn notify(&self, event: BackendEvent) {
        {
            let mut pending = self.pending.lock();
            match event {
                BackendEvent::SessionLost { session } => {
                    if !pending.lost_sessions.contains(&session) {
                        pending.lost_sessions.push(session);
                    }
                }
                BackendEvent::Resync => pending.needs_resync = true,
                BackendEvent::Wanted { .. }
                | BackendEvent::MayBeFree { .. }
                | BackendEvent::BreakRequested { .. }
                | BackendEvent::Granted { .. } => {
                    if pending.hints.len() < MAX_HINTS {
                        pending.hints.push_back(event);
                    } else {
                        pending.hints.clear();
                        pending.needs_resync = true;
                    }
                }
            }
        }

        self.wakeups.announce_event();
    }
}

#[cfg(test)]
mod tests {
    use pawl_lock::Key;

    use super::*;

    #[test]
    fn a_flood_of_hints_becomes_one_resync_and_no_lost_session_is_dropped() {
        let wakeups = Arc::<Wakeups>::default();
        let mailbox = Mailbox::new(Arc::clone(&wakeups));
        let key = Key::try_new("a").unwrap();

        mailbox.notify(BackendEvent::SessionLost { session: 7 });
        for _ in 0..=MAX_HINTS {
            mailbox.notify(BackendEvent::MayBeFree { key: key.clone() });
        }
        mailbox.notify(BackendEvent::SessionLost { session: 7 });

        assert_eq!(
            mailbox.take(),
            vec![
                BackendEvent::SessionLost { session: 7 },
                BackendEvent::Resync
            ]
        );

        mailbox.notify(BackendEvent::MayBeFree { key: key.clone() });
        assert_eq!(mailbox.take(), vec![BackendEvent::MayBeFree { key }]);
        assert_eq!(mailbox.take(), vec![]);

        assert!(wakeups.take_has_events());
        assert!(!wakeups.take_has_events());
    }
}
