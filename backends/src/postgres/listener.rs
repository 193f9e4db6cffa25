//! Decides when a connection has to `LISTEN`.
//!
//! Postgres wakes every listening session for each notification, whatever its channel. A connection
//! therefore listens only while the sidecar waits for a key, has a hold that it may reuse, or has
//! just responded to a request to break a lease. A session adopts this state together with its next
//! statement, so listening starts before the call that needs it, costs no round trip, and resumes
//! after a reconnect.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{Instant, backend::AcquireRequest};

/// How long a connection keeps listening after a call that needed it, at least.
pub(super) const LINGER: Duration = Duration::from_secs(5);

/// The channel of one connection, and whether to listen on it. It outlives the sessions.
pub(super) struct Listener {
    /// The channel's name, which contains nothing that needs escaping.
    pub(super) channel: String,
    clock: Clock,
    state: Mutex<ListenerState>,
}

#[derive(Default)]
struct ListenerState {
    is_active: bool,
    guard_count: usize,
    needed_until: Instant,
}

/// Keeps a [`Listener`] active during a call, and then for as long as hints may follow it.
pub(super) struct ListenGuard<'a> {
    listener: &'a Listener,
    linger: Duration,
}

impl Listener {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            channel: format!("pawl_{:032x}", rand::random::<u128>()),
            clock,
            state: Mutex::default(),
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.state.lock().is_active
    }

    /// Starts listening for the hints of a request, for as long as its queue entry can last.
    pub(super) fn activate(&self, request: &AcquireRequest) -> ListenGuard<'_> {
        let entry = request.queue_entry;
        self.activate_for(entry.map_or(LINGER, |entry| entry.ttl.max(LINGER)))
    }

    /// Starts listening, until `linger` after the guard is dropped.
    pub(super) fn activate_for(&self, linger: Duration) -> ListenGuard<'_> {
        let mut state = self.state.lock();
        state.is_active = true;
        state.guard_count += 1;

        ListenGuard {
            listener: self,
            linger,
        }
    }

    /// Stops listening, unless a call, a queue entry or a hold still needs hints.
    pub(super) fn deactivate_if_unused(&self, has_reusable_hold: impl FnOnce() -> bool) {
        let mut state = self.state.lock();
        if state.is_active && state.guard_count == 0 && state.needed_until <= self.clock.now() {
            state.is_active = has_reusable_hold();
        }
    }
}

impl Drop for ListenGuard<'_> {
    fn drop(&mut self) {
        let until = self.listener.clock.now().saturating_add(self.linger);
        let mut state = self.listener.state.lock();
        state.guard_count -= 1;
        state.needed_until = state.needed_until.max(until);
    }
}
