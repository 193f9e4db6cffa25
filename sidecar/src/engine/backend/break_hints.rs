//! The keys whose holds may have a request to break a lease.

use std::{
    cell::RefCell,
    collections::{HashMap, VecDeque},
};

use pawl_lock::Key;
use tokio::sync::Notify;

/// A queue of distinct keys, which hands out no key again until its turn has finished.
#[derive(Debug, Default)]
pub(crate) struct BreakHints {
    queue: RefCell<VecDeque<Key>>,
    /// The keys that are queued or have their turn, and whether they have had a hint since their
    /// turn began.
    has_news: RefCell<HashMap<Key, bool>>,
    queued: Notify,
}

impl BreakHints {
    /// Adds a key, unless there are `max` others. A hint that is dropped returns with the hold's
    /// next renewal.
    pub(crate) fn add(&self, key: Key, max: usize) {
        let mut has_news = self.has_news.borrow_mut();
        if let Some(has_news) = has_news.get_mut(&key) {
            *has_news = true;
        } else if has_news.len() < max {
            has_news.insert(key.clone(), true);
            self.queue.borrow_mut().push_back(key);
            self.queued.notify_one();
        }
    }

    /// Waits for the oldest key, and begins its turn. This method is cancel safe.
    pub(crate) async fn begin_turn(&self) -> Key {
        loop {
            if let Some(key) = self.queue.borrow_mut().pop_front() {
                self.has_news.borrow_mut().insert(key.clone(), false);
                return key;
            }
            self.queued.notified().await;
        }
    }

    /// Ends the turn of a key, and queues it again if it has had another hint.
    pub(crate) fn finish_turn(&self, key: Key) {
        let had_news = self.has_news.borrow_mut().remove(&key);
        if had_news == Some(true) {
            self.add(key, usize::MAX);
        }
    }
}
