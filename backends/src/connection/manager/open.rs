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
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::connection::{backoff, response_timeout, response_timeout::ResponseTimeout};

/// An established connection, which may have been discarded since. Dereferences to the driver's
/// connection.
pub struct OpenConnection<C> {
    connection: Arc<C>,
    made: Instant,
    /// Cancelled when the connection closes or is known to be unusable.
    ended: CancellationToken,
    /// Cancelled when new calls must stop using the connection, because it has closed or gone
    /// silent.
    pub(super) discarded: CancellationToken,
    /// Cancelled when calls have gone without a response for too long.
    pub(super) silent: CancellationToken,
    calls: Mutex<Unanswered>,
}

#[derive(Default)]
struct Unanswered {
    /// The number of calls that are waiting for a response.
    awaited: u32,
    /// Since when a response has been outstanding. Cancelling a call does not reset it, so silence
    /// is detected even if every caller gives up early.
    since: Option<Instant>,
}

/// Counts a call as pending until it is dropped.
struct Awaited<'a>(&'a Mutex<Unanswered>);

impl<C> OpenConnection<C> {
    /// Wraps a connection that cancels `closed` when it closes.
    pub(crate) fn new(connection: C, ended: CancellationToken) -> Self {
        Self::of(Arc::new(connection), Instant::now(), ended)
    }

    fn of(connection: Arc<C>, made: Instant, ended: CancellationToken) -> Self {
        Self {
            connection,
            made,
            discarded: ended.child_token(),
            ended,
            silent: CancellationToken::new(),
            calls: Mutex::default(),
        }
    }

    /// Returns a fresh handle to the same connection, to put it back into use after it proved to be
    /// merely slow.
    pub(super) fn again(&self) -> Self {
        Self::of(Arc::clone(&self.connection), self.made, self.ended.clone())
    }

    /// Returns whether the connection was discarded only because it went silent.
    pub(super) fn is_slow(&self) -> bool {
        self.silent.is_cancelled() && !self.ended.is_cancelled()
    }

    /// Returns the time since the connection was opened.
    pub(crate) fn age(&self) -> Duration {
        self.made.elapsed()
    }

    /// Returns whether new calls may use the connection.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.discarded.is_cancelled()
    }

    /// Stops new calls from using the connection. Calls in flight continue.
    pub(crate) fn discard(&self) {
        self.ended.cancel();
    }

    /// Returns a guard that discards the connection when it is dropped, unless it is disarmed
    /// first.
    pub(crate) fn discard_on_drop(&self) -> DropGuard {
        self.ended.clone().drop_guard()
    }

    /// Waits until the connection is discarded. Cancel safe.
    pub(crate) async fn discarded(&self) {
        self.discarded.cancelled().await;
    }

    /// Waits for the response to a call, and tracks how long it is outstanding. A single task
    /// monitors all calls, so no call needs a timer of its own.
    pub(crate) async fn awaits<T>(&self, answer: impl Future<Output = T>) -> T {
        let awaited = Awaited::new(&self.calls);
        let answer = answer.await;
        drop(awaited);
        self.heard();
        answer
    }

    /// Records that data has arrived, so the connection is not silent.
    pub(crate) fn heard(&self) {
        let mut calls = self.calls.lock();
        calls.since = (calls.awaited > 0).then(Instant::now);
    }

    /// Returns the delay before the next connection, so that a server that closes every connection
    /// immediately is not flooded with new ones.
    pub(super) fn pause(&self) -> Duration {
        if self.age() < backoff::LAST && !self.silent.is_cancelled() {
            backoff::after_short_life()
        } else {
            Duration::ZERO
        }
    }

    /// Returns how long pending calls have waited without anything arriving, or zero if there are
    /// none.
    fn silence(&self) -> Duration {
        let calls = self.calls.lock();
        let since = calls.since.filter(|_| calls.awaited > 0);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Discards the connection when it goes silent. Returns after that, or once the connection has
    /// been dropped.
    pub(super) async fn watch(open: Weak<Self>, patience: &ResponseTimeout) {
        let mut pause = response_timeout::SHORTEST;
        loop {
            sleep(pause).await;
            let Some(open) = open.upgrade() else {
                return;
            };

            let limit = patience.get(Instant::now());
            // On a busy machine the response may have arrived without being read yet, so let the
            // reading tasks run first.
            for _ in 0..4 {
                if open.silence() >= limit {
                    yield_now().await;
                }
            }
            if open.silence() >= limit {
                patience.ran_out(Instant::now());
                open.silent.cancel();
                return open.discarded.cancel();
            }

            pause = limit
                .saturating_sub(open.silence())
                .min(response_timeout::SHORTEST);
        }
    }
}

impl<C> Deref for OpenConnection<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.connection
    }
}

impl<'a> Awaited<'a> {
    fn new(calls: &'a Mutex<Unanswered>) -> Self {
        let mut unanswered = calls.lock();
        unanswered.awaited += 1;
        unanswered.since.get_or_insert_with(Instant::now);
        Self(calls)
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.lock().awaited -= 1;
    }
}
