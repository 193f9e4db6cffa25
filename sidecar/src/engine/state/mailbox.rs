//! The queues through which backends send events to the engine.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use pawl_lock::backend::{BackendEvent, EventHandler};

use super::calls::CallKey;

/// The maximum number of hints in a mailbox. On overflow, all hints are replaced by a single
/// resync, which makes every slot call its backend again.
const MAX_HINTS: usize = 1024;

/// A bounded event queue from a backend, which may run on another thread, to the engine.
#[derive(Debug)]
pub(crate) struct Mailbox {
    mail: Mutex<Mail>,
    bell: Arc<Wakeups>,
}

/// Wakes the driver and tells it what needs attention. All mailboxes and calls of an engine share
/// one instance.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    has_mail: AtomicBool,
    /// The calls that have been woken since they were last polled.
    pub(crate) calls: Mutex<VecDeque<CallKey>>,
    /// The waker of the driver task.
    pub(crate) engine: AtomicWaker,
}

impl Wakeups {
    /// Returns whether any mailbox has received an event since the last call, and clears the flag.
    pub(crate) fn rang(&self) -> bool {
        // The flag is cleared before the mailboxes are read, so an event that arrives during the
        // read sets it again.
        self.has_mail.swap(false, Ordering::AcqRel)
    }
}

#[derive(Debug, Default)]
struct Mail {
    hints: VecDeque<BackendEvent>,
    /// The ids of lost sessions. Duplicates are skipped, so the number of sessions bounds this
    /// list. It is separate from the hints, because hints may be dropped but lost sessions must not
    /// be.
    sessions: Vec<u64>,
    resync: bool,
}

impl Mailbox {
    pub(crate) fn new(bell: Arc<Wakeups>) -> Self {
        Self {
            mail: Mutex::default(),
            bell,
        }
    }

    /// Removes and returns all events, with the lost sessions first.
    pub(crate) fn take(&self) -> Vec<BackendEvent> {
        let mail = std::mem::take(&mut *self.mail.lock());

        let sessions = mail
            .sessions
            .into_iter()
            .map(|session| BackendEvent::SessionLost { session });
        let resync = mail.resync.then_some(BackendEvent::Resync);
        sessions.chain(resync).chain(mail.hints).collect()
    }
}

impl EventHandler for Mailbox {
    fn notify(&self, event: BackendEvent) {
        {
            let mut mail = self.mail.lock();
            match event {
                BackendEvent::SessionLost { session } => {
                    if !mail.sessions.contains(&session) {
                        mail.sessions.push(session);
                    }
                }
                BackendEvent::Resync => mail.resync = true,
                BackendEvent::Wanted { .. }
                | BackendEvent::MayBeFree { .. }
                | BackendEvent::Granted { .. } => {
                    if mail.hints.len() < MAX_HINTS {
                        mail.hints.push_back(event);
                    } else {
                        mail.hints.clear();
                        mail.resync = true;
                    }
                }
            }
        }

        self.bell.has_mail.store(true, Ordering::Release);
        self.bell.engine.wake();
    }
}

#[cfg(test)]
mod tests {
    use pawl_lock::Key;

    use super::*;

    #[test]
    fn a_flood_of_hints_becomes_one_resync_and_no_lost_session_is_dropped() {
        let bell = Arc::<Wakeups>::default();
        let mailbox = Mailbox::new(Arc::clone(&bell));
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

        assert!(bell.rang());
        assert!(!bell.rang());
    }
}
