//! Lets requests wait for a health check, which the backend's supervisor runs for them.
//!
//! A request never runs a check itself. The server would finish the check of a caller who leaves,
//! and the next caller could already send another (invariant: Bounded resources).

use pawl_lock::Instant;
use tokio::sync::{Mutex, watch};

/// When a finished health check has started and ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckTimes {
    pub(crate) started_at: Instant,
    pub(crate) ended_at: Instant,
}

/// The last health check of a backend, and whether a request needs another.
#[derive(Debug, Default)]
pub(crate) struct CheckLog {
    /// Locked during a check, so that checks never overlap.
    pub(crate) running: Mutex<()>,
    state: watch::Sender<CheckState>,
}

#[derive(Clone, Copy, Debug, Default)]
struct CheckState {
    last: Option<CheckTimes>,
    /// Whether a request has started to wait since the last check ended.
    is_awaited: bool,
    /// Whether the supervisor has stopped, so that no further check will run.
    is_closed: bool,
}

/// Closes a [`CheckLog`] when it is dropped.
#[derive(Debug)]
pub(crate) struct CloseOnDrop<'a>(pub(crate) &'a CheckLog);

impl CheckLog {
    /// Waits until the last check is recent enough, and asks for new ones until then. Returns false
    /// if the backend closes first. This method is cancel safe.
    pub(crate) async fn wait_for(&self, is_recent: impl Fn(CheckTimes) -> bool) -> bool {
        loop {
            let state = *self.state.borrow();
            if state.last.is_some_and(&is_recent) {
                return true;
            }
            if state.is_closed {
                return false;
            }

            let mut changes = self.state.subscribe();
            self.state
                .send_if_modified(|state| !std::mem::replace(&mut state.is_awaited, true));
            // `self` owns the sender, so the channel cannot be closed.
            drop(changes.changed().await);
        }
    }

    /// Returns whether a request has started to wait since the last check ended.
    pub(crate) fn is_awaited(&self) -> bool {
        self.state.borrow().is_awaited
    }

    /// Waits until [`Self::is_awaited`] is true. This method is cancel safe.
    pub(crate) async fn until_awaited(&self) {
        let mut changes = self.state.subscribe();
        drop(changes.wait_for(|state| state.is_awaited).await);
    }

    /// Records a check, and wakes the requests. Those that need a later one ask again.
    pub(crate) fn record(&self, times: CheckTimes) {
        self.state.send_modify(|state| {
            state.last = Some(times);
            state.is_awaited = false;
        });
    }
}

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.is_closed = true);
    }
}
