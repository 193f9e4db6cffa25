//! A simulated server that works on one request after another.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pawl_kit::clock::Clock;
use pawl_lock::Instant;

/// Takes a fixed time for each request, also if its caller no longer waits for the response.
#[derive(Debug)]
pub(super) struct SerialServer {
    clock: Clock,
    service_time: Duration,
    busy_until: Mutex<Instant>,
}

impl SerialServer {
    pub(super) fn new(clock: &Clock, service_time: Duration) -> Arc<Self> {
        Arc::new(Self {
            clock: clock.clone(),
            service_time,
            busy_until: Mutex::default(),
        })
    }

    /// Waits until the server has worked on one more request.
    pub(super) async fn serve(&self) {
        let done_at = self
            .clock
            .now()
            .saturating_add(self.backlog() + self.service_time);
        *self.busy_until.lock().unwrap() = done_at;
        self.clock.sleep_until(done_at).await;
    }

    /// Returns how long the server needs for the requests that it has.
    pub(super) fn backlog(&self) -> Duration {
        let busy_until = *self.busy_until.lock().unwrap();
        busy_until.saturating_since(self.clock.now())
    }
}
