//! An established connection, and the detection of its silence.

use std::{
    ops::Deref,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::connection::{backoff, response_timeout, response_timeout::ResponseTimeout};

/// An established connection, which may have been discarded since. Dereferences to the connection
/// that the dialer returned.
pub struct OpenConnection<C> {
    connection: Arc<C>,
    opened_at: Instant,
    /// Cancelled when the connection closes or is known to be unusable.
    closed: CancellationToken,
    /// Cancelled when new calls must stop using the connection, because it has closed or gone
    /// silent.
    pub(super) discarded: CancellationToken,
    /// Cancelled when calls have gone without a response for too long.
    pub(super) silent: CancellationToken,
    pending: Mutex<PendingCalls>,
}

#[derive(Default)]
struct PendingCalls {
    /// The number of calls that are waiting for a response.
    count: u32,
    /// Since when a response has been outstanding. Cancelling a call does not reset it, so silence
    /// is detected even if every caller gives up early.
    waiting_since: Option<Instant>,
    /// When data last arrived.
    last_activity_at: Option<Instant>,
}

/// Counts a call as pending until it is dropped.
struct PendingCallGuard<'a>(&'a Mutex<PendingCalls>);

impl<C> OpenConnection<C> {
    /// Wraps a connection that cancels `closed` when it closes.
    pub(crate) fn new(connection: C, closed: CancellationToken) -> Self {
        Self::from_parts(Arc::new(connection), Instant::now(), closed)
    }

    fn from_parts(connection: Arc<C>, opened_at: Instant, closed: CancellationToken) -> Self {
        Self {
            connection,
            opened_at,
            discarded: closed.child_token(),
            closed,
            silent: CancellationToken::new(),
            pending: Mutex::default(),
        }
    }

    /// Returns a fresh handle to the same connection, to put it back into use after it proved to be
    /// merely slow.
    pub(super) fn revive(&self) -> Self {
        Self::from_parts(
            Arc::clone(&self.connection),
            self.opened_at,
            self.closed.clone(),
        )
    }

    /// Returns whether the connection was discarded only because it went silent.
    pub(super) fn is_slow(&self) -> bool {
        self.silent.is_cancelled() && !self.closed.is_cancelled()
    }

    /// Returns the time since the connection was opened.
    pub(crate) fn age(&self) -> Duration {
        self.opened_at.elapsed()
    }

    /// Returns whether new calls may use the connection.
    pub(crate) fn is_in_use(&self) -> bool {
        // `silent` is cancelled first. A call that it wakes on another thread must already see the
        // connection as unusable, or it would be repeated on the same one.
        !self.discarded.is_cancelled() && !self.silent.is_cancelled()
    }

    /// Stops new calls from using the connection. Calls in flight continue.
    pub(crate) fn discard(&self) {
        self.closed.cancel();
    }

    /// Waits until the connection is discarded. Cancel safe.
    pub(crate) async fn discarded(&self) {
        self.discarded.cancelled().await;
    }

    /// Waits for the response to a call, and tracks how long it is outstanding. A single task
    /// monitors all calls, so no call needs a timer of its own.
    pub(crate) async fn track_response<T>(&self, response: impl Future<Output = T>) -> T {
        let guard = PendingCallGuard::new(&self.pending);
        let response = response.await;
        drop(guard);
        self.record_activity();
        response
    }

    /// Records that data has arrived, so the connection is not silent.
    pub(crate) fn record_activity(&self) {
        let now = Instant::now();
        let mut pending = self.pending.lock();
        pending.waiting_since = (pending.count > 0).then_some(now);
        pending.last_activity_at = Some(now);
    }

    /// Returns whether any data has arrived since `instant`.
    pub(crate) fn was_active_since(&self, instant: Instant) -> bool {
        self.pending.lock().last_activity_at >= Some(instant)
    }

    /// Returns the delay before the next connection, so that a server that closes every connection
    /// immediately is not flooded with new ones.
    pub(super) fn reconnect_delay(&self) -> Duration {
        if self.age() < backoff::MAX_DELAY && !self.silent.is_cancelled() {
            backoff::delay_after_short_connection()
        } else {
            Duration::ZERO
        }
    }

    /// Returns how long pending calls have waited without anything arriving, or zero if there are
    /// none.
    fn silent_for(&self) -> Duration {
        let pending = self.pending.lock();
        let since = pending.waiting_since.filter(|_| pending.count > 0);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Discards the connection when it goes silent. Returns after that, or once the connection has
    /// been dropped.
    pub(super) async fn monitor_silence(connection: Weak<Self>, timeout: &ResponseTimeout) {
        let mut next_check_in = response_timeout::MIN_TIMEOUT;
        loop {
            sleep(next_check_in).await;
            let Some(connection) = connection.upgrade() else {
                return;
            };

            let limit = timeout.current(Instant::now());
            // On a busy machine the response may have arrived without being read yet, so let the
            // reading tasks run first.
            for _ in 0..4 {
                if connection.silent_for() >= limit {
                    yield_now().await;
                }
            }
            if connection.silent_for() >= limit {
                timeout.record_silence(Instant::now());
                connection.silent.cancel();
                return connection.discarded.cancel();
            }

            next_check_in = limit
                .saturating_sub(connection.silent_for())
                .min(response_timeout::MIN_TIMEOUT);
        }
    }
}

impl<C> Deref for OpenConnection<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.connection
    }
}

impl<'a> PendingCallGuard<'a> {
    fn new(calls: &'a Mutex<PendingCalls>) -> Self {
        let mut pending = calls.lock();
        pending.count += 1;
        pending.waiting_since.get_or_insert_with(Instant::now);
        Self(calls)
    }
}

impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().count -= 1;
    }
}
