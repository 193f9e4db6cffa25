//! An established connection, and the detection of its silence.

use std::{
    fmt,
    ops::Deref,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::yield_now,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::connection::{backoff, response_timeout, response_timeout::ResponseTimeout};

/// How many turns of the event loop a response may need from the socket to its caller: one each
/// for the I/O driver, the connection's task, the task of an HTTP/2 stream, and the caller.
const TURNS_TO_READ_A_RESPONSE: usize = 4;

/// An established connection, which may be out of use by now. Dereferences to the connection that
/// the dialer returned.
pub struct OpenConnection<C> {
    connection: Arc<C>,
    label: ConnectionLabel,
    opened_at: Instant,
    /// Cancelled when the connection closes or is known to be unusable. That is final.
    discarded: CancellationToken,
    /// Cancelled when calls have gone without a response for too long. The connection may just be
    /// slow, and can be [revived](Self::revive).
    pub(super) silent: CancellationToken,
    pending: Mutex<PendingCalls>,
    /// When the latest request was sent that hung while others got responses. That only happens in
    /// a [pool](crate::connection::pool).
    hung_request: watch::Sender<Option<Instant>>,
}

/// Names a connection in the debug log, as in `redis#3`.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionLabel {
    /// See [`Dialer::SERVER`](super::Dialer::SERVER).
    server: &'static str,
    /// Unique in this process, which may have several backends of one kind.
    number: u64,
}

impl ConnectionLabel {
    /// Creates the label of a new attempt to connect.
    pub(crate) fn next(server: &'static str) -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        Self { server, number }
    }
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
    pub(crate) fn new(connection: C, label: ConnectionLabel, closed: &CancellationToken) -> Self {
        Self {
            connection: Arc::new(connection),
            label,
            opened_at: Instant::now(),
            discarded: closed.child_token(),
            silent: CancellationToken::new(),
            pending: Mutex::default(),
            hung_request: watch::Sender::default(),
        }
    }

    /// Returns a fresh handle to the same connection, to put it back into use after it proved to be
    /// merely slow.
    pub(super) fn revive(&self) -> Self {
        debug!(connection = %self.label, age = ?self.age(), "an unresponsive connection recovered");
        Self {
            connection: Arc::clone(&self.connection),
            label: self.label,
            opened_at: self.opened_at,
            discarded: self.discarded.clone(),
            silent: CancellationToken::new(),
            pending: Mutex::default(),
            hung_request: watch::Sender::default(),
        }
    }

    pub(super) const fn label(&self) -> ConnectionLabel {
        self.label
    }

    /// Returns whether the connection is out of use only because it went silent.
    pub(crate) fn is_slow(&self) -> bool {
        self.silent.is_cancelled() && !self.discarded.is_cancelled()
    }

    /// Returns the time since the connection was opened.
    pub(crate) fn age(&self) -> Duration {
        self.opened_at.elapsed()
    }

    /// Returns whether new calls may use the connection.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.discarded.is_cancelled() && !self.silent.is_cancelled()
    }

    /// Stops new calls from using the connection, for good. Calls in flight continue.
    pub(crate) fn discard(&self) {
        if !self.discarded.is_cancelled() {
            debug!(connection = %self.label, age = ?self.age(), "discarded a connection");
        }
        self.discarded.cancel();
    }

    /// Waits until the connection is discarded or goes silent. Cancel safe.
    pub(crate) async fn out_of_use(&self) {
        self.discarded
            .run_until_cancelled(self.silent.cancelled())
            .await;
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

    /// Records that a request got no response, although the connection stays in use.
    pub(crate) fn record_hung_request(&self, sent_at: Instant) {
        self.hung_request
            .send_modify(|latest| *latest = Some(sent_at).max(*latest));
    }

    /// Waits until a request has hung that was sent after the instant that `since` returns by then.
    /// Cancel safe.
    pub(crate) async fn hung_request_since(&self, since: impl Fn() -> Instant) {
        let mut latest = self.hung_request.subscribe();
        // This cannot fail, because `self` has the sender.
        drop(latest.wait_for(|sent_at| *sent_at > Some(since())).await);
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

    /// Takes the connection out of use when it goes silent. Returns after that, or once the
    /// connection has been dropped.
    pub(super) async fn monitor_silence(connection: Weak<Self>, timeout: &ResponseTimeout) {
        let mut next_check_in = response_timeout::MIN_TIMEOUT;
        loop {
            sleep(next_check_in).await;
            let Some(connection) = connection.upgrade() else {
                return;
            };

            let limit = timeout.current(Instant::now());
            let silent_for = connection.silent_for_after_reading(limit).await;
            if silent_for >= limit {
                debug!(connection = %connection.label, ?silent_for, "a connection stopped responding");
                timeout.record_silence(Instant::now());
                return connection.silent.cancel();
            }

            next_check_in = response_timeout::MIN_TIMEOUT.min(limit.saturating_sub(silent_for));
        }
    }

    /// Like [`Self::silent_for`], but first lets the other tasks read what has arrived, if the
    /// result would reach `limit`. After a stall of this process, a timer fires together with the
    /// responses that arrived in time. A sleep would not do, because a busy event loop can pass any
    /// short sleep in one turn.
    async fn silent_for_after_reading(&self, limit: Duration) -> Duration {
        for _ in 0..TURNS_TO_READ_A_RESPONSE {
            if self.silent_for() < limit {
                break;
            }
            yield_now().await;
        }
        self.silent_for()
    }
}

impl fmt::Display for ConnectionLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.server, self.number)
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
