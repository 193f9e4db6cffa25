//! An established connection, and whether it answers.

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

/// An established connection, which may have been left since.
pub struct OpenConnection<C> {
    connection: Arc<C>,
    made: Instant,
    /// Cancelled once it has ended, or is known to be useless.
    ended: CancellationToken,
    /// Cancelled once no new call uses it.
    pub(super) discarded: CancellationToken,
    /// Cancelled if it leaves calls unanswered for too long.
    pub(super) silent: CancellationToken,
    calls: Mutex<Unanswered>,
}

#[derive(Default)]
struct Unanswered {
    /// The number of calls that wait.
    awaited: u32,
    /// Since when an answer is missing, also that to a call that was cancelled.
    since: Option<Instant>,
}

/// Counts a call while it waits.
struct Awaited<'a>(&'a Mutex<Unanswered>);

impl<C> OpenConnection<C> {
    /// A connection that cancels `ended` when it ends.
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

    /// The same connection for new calls, after it was merely slow.
    pub(super) fn again(&self) -> Self {
        Self::of(Arc::clone(&self.connection), self.made, self.ended.clone())
    }

    /// Whether it was left for its silence alone.
    pub(super) fn is_slow(&self) -> bool {
        self.silent.is_cancelled() && !self.ended.is_cancelled()
    }

    /// The time since it was made.
    pub(crate) fn age(&self) -> Duration {
        self.made.elapsed()
    }

    /// Whether new calls use it.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.discarded.is_cancelled()
    }

    /// Uses it for no new call. Calls under way go on.
    pub(crate) fn discard(&self) {
        self.ended.cancel();
    }

    /// Leaves it when the guard is dropped, unless that was disarmed.
    pub(crate) fn discard_on_drop(&self) -> DropGuard {
        self.ended.clone().drop_guard()
    }

    /// Waits until it is left. Cancel safe.
    pub(crate) async fn discarded(&self) {
        self.discarded.cancelled().await;
    }

    /// Waits for the answer to a call, and notes for how long it is missing. This needs no timer for each call.
    pub(crate) async fn awaits<T>(&self, answer: impl Future<Output = T>) -> T {
        let awaited = Awaited::new(&self.calls);
        let answer = answer.await;
        drop(awaited);
        self.heard();
        answer
    }

    /// Notes that something arrived, so the connection is not silent.
    pub(crate) fn heard(&self) {
        let mut calls = self.calls.lock();
        calls.since = (calls.awaited > 0).then(Instant::now);
    }

    /// The pause before the next connection, so that a server that closes each one at once gets no storm of them.
    pub(super) fn pause(&self) -> Duration {
        if self.age() < backoff::LAST && !self.silent.is_cancelled() {
            backoff::after_short_life()
        } else {
            Duration::ZERO
        }
    }

    /// For how long nothing has arrived, if a call waits.
    fn silence(&self) -> Duration {
        let calls = self.calls.lock();
        let since = calls.since.filter(|_| calls.awaited > 0);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Leaves the connection when it falls silent. Ends then, or when it was dropped.
    pub(super) async fn watch(open: Weak<Self>, patience: &ResponseTimeout) {
        let mut pause = response_timeout::SHORTEST;
        loop {
            sleep(pause).await;
            let Some(open) = open.upgrade() else {
                return;
            };
            let limit = patience.get(Instant::now());
            // On a busy machine the answer may have arrived and not be read yet, so the tasks that read it run first.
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
