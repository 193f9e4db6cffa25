//! The keys whose holds may have a request to break a lease.

use std::{cell::RefCell, collections::VecDeque};

use pawl_lock::Key;
use tokio::sync::Notify;

/// The maximum number of queued keys. A hint that is dropped returns with the hold's next renewal.
const MAX_KEYS: usize = 64;

/// A bounded queue of distinct keys.
#[derive(Debug, Default)]
pub(crate) struct BreakHints {
    keys: RefCell<VecDeque<Key>>,
    added: Notify,
}

impl BreakHints {
    pub(crate) fn add(&self, key: Key) {
        let mut keys = self.keys.borrow_mut();
        if keys.len() < MAX_KEYS && !keys.contains(&key) {
            keys.push_back(key);
            self.added.notify_one();
        }
    }

    /// Waits for the oldest key, and removes it. This method is cancel safe.
    pub(crate) async fn next(&self) -> Key {
        loop {
            if let Some(key) = self.keys.borrow_mut().pop_front() {
                return key;
            }
            self.added.notified().await;
        }
    }
}
