//! Tracks whether a backend is in use, so that an idle one can be disconnected.

use std::cell::Cell;

use tokio::sync::Notify;

/// Whether a backend has been used since its supervisor last looked.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    was_used: Cell<bool>,
    used: Notify,
}

impl Usage {
    /// Records a use, which postpones the idle disconnect, or makes the supervisor reconnect.
    pub(crate) fn record(&self) {
        if !self.was_used.replace(true) {
            self.used.notify_one();
        }
    }

    /// Returns whether the backend has been used since this method was last called.
    pub(crate) fn take(&self, is_still_in_use: bool) -> bool {
        self.was_used.replace(is_still_in_use)
    }

    /// Waits until the backend is used. This method is cancel safe.
    pub(crate) async fn wait(&self) {
        while !self.was_used.get() {
            self.used.notified().await;
        }
    }
}
