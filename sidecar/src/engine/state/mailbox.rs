//! Queues of the events that backends send to the engine.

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

/// The maximum number of hints in a mailbox. Further hints are replaced by one resync, after which every slot calls its
/// backend again.
const MAX_HINTS: usize = 1024;

/// A bounded queue between a backend, which may run on another thread, and the engine.
#[derive(Debug)]
pub(crate) struct Mailbox {
    mail: Mutex<Mail>,
    bell: Arc<Wakeups>,
}

/// The signal that all mailboxes and calls of an engine share.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    has_mail: AtomicBool,
    /// The calls that were woken since their last poll.
    pub(crate) calls: Mutex<VecDeque<CallKey>>,
    /// Wakes the engine's task.
    pub(crate) engine: AtomicWaker,
}

impl Wakeups {
    /// Whether any mailbox received an event since the last call.
    pub(crate) fn rang(&self) -> bool {
        // Reset before the mailboxes are read, so that an event that arrives meanwhile rings again.
        self.has_mail.swap(false, Ordering::AcqRel)
    }
}

#[derive(Debug, Default)]
struct Mail {
    hints: VecDeque<BackendEvent>,
    /// The ids of lost sessions, without duplicates, so the number of sessions bounds them. They are kept apart from
    /// the hints, because hints may be dropped and lost sessions must not be.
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

    /// Takes all events, lost sessions first.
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
