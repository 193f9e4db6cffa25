//! Wakes the driver from any thread.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicBool, Ordering},
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use pawl_lock::Instant;

/// Identifies a call by the instant at which it times out and a unique sequence number.
pub(crate) type CallKey = (Instant, u64);

/// Wakes the driver and tells it what needs attention. All mailboxes and calls of an engine share
/// one instance.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    has_events: AtomicBool,
    /// The calls that have been woken since they were last polled.
    pub(crate) ready_calls: Mutex<VecDeque<CallKey>>,
    /// The waker of the driver task.
    pub(crate) driver: AtomicWaker,
}

impl Wakeups {
    /// Records that a mailbox has received an event, and wakes the driver.
    pub(crate) fn announce_event(&self) {
        self.has_events.store(true, Ordering::Release);
        self.driver.wake();
    }

    /// Returns whether any mailbox has received an event since the last call, and clears the flag.
    pub(crate) fn take_has_events(&self) -> bool {
        // The flag is cleared before the mailboxes are read, so an event that arrives during the
        // read sets it again.
        self.has_events.swap(false, Ordering::AcqRel)
    }
}
