//! Manages the single connection that all calls of a backend share.
//!
//! The connection is opened on first use. It is *discarded* when it breaks, when the server
//! responds that it no longer serves these calls, or when it goes *silent*: calls get no response
//! for a fraction of the shortest ttl ([`ResponseTimeout`]). The next call then opens a new
//! connection, to the next member of the cluster. Calls wait briefly for that connection. During
//! the [`backoff`] after repeated failures they fail immediately with the last error.
//!
//! The number of sockets is therefore bounded: one in use, one being opened, and discarded ones on
//! which a call is still waiting. A call whose future is dropped may still reach the server.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::{self, Either};
use parking_lot::Mutex;
use pawl_kit::secrets::{Fingerprint, Secret};
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{backoff, response_timeout::ResponseTimeout};
pub(crate) use open::OpenConnection;

mod open;
#[cfg(test)]
mod tests;

/// How long a call is willing to wait for a backoff to end.
const REDIAL_WAIT: Duration = Duration::from_millis(250);
/// The number of failed connection attempts after which the server counts as down, and calls fail
/// without waiting for the backoff.
const DOWN_AFTER: u32 = 3;
/// How many configuration errors are retried with the short backoff, if the server has accepted a
/// connection before.
const QUICK_RETRIES: u32 = 6;
/// How often [`ConnectionManager::maintain`] probes the connection, so that a silent one is
/// detected before a call needs it.
const PROBE_EVERY: Duration = Duration::from_secs(5);

/// A function that returns the current value of a setting that may change or be temporarily
/// unavailable, such as a password in a mounted file.
pub type ValueSource<T> = Arc<dyn Fn() -> Result<T, BackendError> + Send + Sync>;

/// The credentials with which a backend authenticates to its server.
#[derive(Clone, Debug)]
pub struct Login {
    /// The name of the account on the server.
    pub username: String,
    /// The account's password. `Debug` output does not reveal it.
    pub password: Secret,
}

/// Opens connections to a server, or to the members of a cluster.
pub trait Dialer: Send + Sync + 'static {
    /// A connection that is ready for calls.
    type Connection: Send + Sync + 'static;

    /// Returns the number of cluster members. They are dialed in round-robin order.
    fn members(&self) -> usize {
        1
    }

    /// Returns the fingerprint of the policy's secret files. When it changes, the backoff after a
    /// configuration error ends early.
    fn files(&self) -> Option<Fingerprint> {
        None
    }

    /// Connects to a member. Implementations must time out by themselves, and must cancel `closed`
    /// when the connection closes.
    fn dial(
        &self,
        member: usize,
        left: &CancellationToken,
    ) -> impl Future<Output = Result<Self::Connection, BackendError>> + Send;

    /// Makes a cheap call, and returns whether it succeeded.
    fn probe(_: &OpenConnection<Self::Connection>) -> impl Future<Output = bool> + Send {
        std::future::ready(false)
    }
}

/// Returns the timeout for each step of opening a connection. It is longer if there is no other
/// member to try, because a server that has just started responds only after it has elected a
/// leader.
pub(crate) const fn step(members: usize) -> Duration {
    Duration::from_secs(if members > 1 { 1 } else { 3 })
}

/// Maintains at most one connection to a server. Clones share the connection, which closes when the
/// last clone is dropped.
pub struct ConnectionManager<D: Dialer> {
    shared: Arc<Shared<D>>,
    /// The tasks that open and monitor connections, so that cancelling a call interrupts neither.
    tasks: Arc<Mutex<JoinSet<()>>>,
}

/// The part of a [`ConnectionManager`] that its background tasks share.
struct Shared<D: Dialer> {
    dial: D,
    patience: Arc<ResponseTimeout>,
    phase: watch::Sender<Phase<D::Connection>>,
    /// The previous connection, if it went silent. It is put back into use if no new connection can
    /// be opened and it responds to a probe.
    slow: Mutex<Option<Arc<OpenConnection<D::Connection>>>>,
    /// Whether any connection attempt has ever succeeded.
    was_up: AtomicBool,
    /// The number of failed attempts since the last successful one.
    failures: AtomicU32,
    /// The total number of dials, which selects the next member.
    tried: AtomicUsize,
}

enum Phase<C> {
    Down,
    Dialling,
    /// A connection was opened. It may have been discarded since.
    Up(Arc<OpenConnection<C>>),
    /// The last attempt failed. Holds the end of the backoff, the error that calls fail with, and
    /// the fingerprint of the secret files that the attempt used.
    Paused(Instant, BackendError, Option<Fingerprint>),
}

/// The response to a [`ConnectionManager::call`], and whether the call was repeated.
pub struct CallResult<T> {
    /// The first successful response.
    pub response: T,
    /// Whether the call was sent twice, and the other copy may have taken effect or still may.
    pub is_repeated: bool,
}

impl<D: Dialer> ConnectionManager<D> {
    /// Creates a manager that connects on its first call.
    pub(crate) fn to(dial: D, patience: Arc<ResponseTimeout>) -> Self {
        let shared = Shared {
            dial,
            patience,
            phase: watch::Sender::new(Phase::Down),
            slow: Mutex::default(),
            was_up: AtomicBool::new(false),
            failures: AtomicU32::new(0),
            tried: AtomicUsize::new(0),
        };
        Self {
            shared: Arc::new(shared),
            tasks: Arc::default(),
        }
    }

    pub(crate) fn dial(&self) -> &D {
        &self.shared.dial
    }

    /// Records a ttl that is in use. A silent connection is replaced after a fraction of the
    /// shortest ttl.
    pub fn note(&self, ttl: Duration) {
        self.shared.patience.note(ttl, Instant::now());
    }

    /// Returns the connection that is in use, without opening one.
    pub(crate) fn current(&self) -> Option<Arc<OpenConnection<D::Connection>>> {
        match &*self.shared.phase.borrow() {
            Phase::Up(open) if open.is_in_use() => Some(Arc::clone(open)),
            _ => None,
        }
    }

    /// Returns the connection, and opens one if there is none. Cancel safe.
    ///
    /// # Errors
    /// The error of the last connection attempt. No call was made, so its outcome is
    /// [`CallOutcome::NotApplied`].
    pub async fn connection(&self) -> Result<Arc<OpenConnection<D::Connection>>, BackendError> {
        match self.current() {
            Some(open) => Ok(open),
            // Boxed to keep this rare path out of every caller's future.
            None => Box::pin(self.next_connection()).await,
        }
    }

    /// Starts a connection attempt if necessary, and waits for its result.
    async fn next_connection(&self) -> Result<Arc<OpenConnection<D::Connection>>, BackendError> {
        let patient_until = Instant::now() + REDIAL_WAIT;
        let mut phases = self.shared.phase.subscribe();
        self.begin_dialling();

        loop {
            let is_down = self.shared.failures.load(Ordering::Relaxed) >= DOWN_AFTER;
            match &*phases.borrow_and_update() {
                Phase::Up(open) => return Ok(Arc::clone(open)),
                // The secret files have changed, so the backoff is about to end.
                Phase::Paused(_, error, files)
                    if backoff::is_configured(error.category())
                        && self.dial().files() != *files => {}
                Phase::Paused(until, error, _) if is_down || *until > patient_until => {
                    return Err(error.clone());
                }
                Phase::Down | Phase::Dialling | Phase::Paused(..) => {}
            }

            self.begin_dialling();
            // `self` owns the sender, so the channel cannot be closed.
            let _changed = phases.changed().await;
        }
    }

    /// Starts a connection attempt, unless a connection is in use, or an attempt or a backoff is in
    /// progress.
    fn begin_dialling(&self) {
        let mut pause = Duration::ZERO;
        let begins = self.shared.phase.send_if_modified(|phase| {
            match phase {
                Phase::Up(open) if !open.is_in_use() => {
                    pause = open.pause();
                    *self.shared.slow.lock() = open.is_slow().then(|| Arc::clone(open));
                }
                Phase::Down => {}
                _ => return false,
            }
            *phase = Phase::Dialling;
            true
        });

        if begins {
            self.spawn(Arc::clone(&self.shared).connect(pause));
        }
    }

    /// Spawns a background task, after reaping those that have finished.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Discards a connection that turned out to be unusable, and backs off as if the attempt to
    /// open it had failed.
    pub(crate) fn failed(&self, open: &OpenConnection<D::Connection>, error: &BackendError) {
        open.discard();

        let is_last = matches!(&*self.shared.phase.borrow(), Phase::Up(last) if !last.is_in_use());
        if is_last {
            let files = self.shared.dial.files();
            self.spawn(Arc::clone(&self.shared).back_off(error.clone(), files));
        }
    }

    /// Closes the connection. The next call opens a new one.
    pub(crate) fn disconnect(&self) {
        self.tasks.lock().abort_all();
        self.shared.slow.lock().take();
        if let Phase::Up(open) = self.shared.phase.send_replace(Phase::Down) {
            open.discard();
        }
    }

    /// Waits until there is a connection, however many attempts that takes. Cancel safe.
    pub(crate) async fn opened(&self) -> Arc<OpenConnection<D::Connection>> {
        loop {
            if let Ok(open) = self.connection().await {
                return open;
            }

            let mut phases = self.shared.phase.subscribe();
            let is_over = |phase: &Phase<_>| !matches!(phase, Phase::Paused(..));
            drop(phases.wait_for(is_over).await);
        }
    }

    /// Keeps a connection open so that notifications arrive, and probes it regularly. Never
    /// returns.
    pub async fn maintain(&self) {
        loop {
            let open = self.opened().await;
            while timeout(PROBE_EVERY, open.discarded()).await.is_err() {
                open.discarded.run_until_cancelled(D::probe(&open)).await;
            }
        }
    }

    /// Waits for a response, or returns `None` if the connection goes silent. The response is still
    /// accepted while the replacement is being opened, so a server that is merely slow does not
    /// fail the call.
    pub(crate) async fn answered<T>(
        &self,
        open: &OpenConnection<D::Connection>,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let replaced = async {
            open.silent.cancelled().await;
            drop(self.connection().await);
        };

        tokio::select! {
            biased;
            answer = open.awaits(answer) => Some(answer),
            () = replaced => None,
        }
    }

    /// Makes a call, and repeats it on a new connection if the first one breaks, is discarded or
    /// goes silent.
    ///
    /// The first successful response wins, so a server that is merely slow may still respond on the
    /// original connection. The call must be idempotent, and must use
    /// [`OpenConnection::track_response`].
    ///
    /// # Errors
    /// If both copies fail, the error that came first. Its outcome is [`CallOutcome::Unknown`] if
    /// either copy may have taken effect.
    pub async fn call<T, F>(
        &self,
        call: impl Fn(Arc<OpenConnection<D::Connection>>) -> F,
    ) -> Result<CallResult<T>, BackendError>
    where
        F: Future<Output = Result<T, BackendError>>,
    {
        let to_result = |is_repeated| {
            move |response| CallResult {
                response,
                is_repeated,
            }
        };

        let open = self.connection().await?;
        let mut first = pin!(call(Arc::clone(&open)));
        let failed = tokio::select! {
            biased;
            response = &mut first => match response {
                Err(error) if is_broken(&error) || !open.is_in_use() => Some(error),
                response => return response.map(to_result(false)),
            },
            () = open.silent.cancelled() => None,
        };

        // Repeat the call. If the connection is only silent, the two copies race.
        let second = Box::pin(async { call(self.connection().await?).await });
        let (sooner, later) = match failed {
            Some(error) => {
                open.discard();
                (Err(error), Either::Left(second))
            }
            None => future::select(first, second).await.factor_first(),
        };

        let error = match sooner {
            Ok(response) => return Ok(to_result(true)(response)),
            Err(error) => error,
        };
        match later.await {
            Ok(response) => Ok(to_result(error.outcome() == CallOutcome::Unknown)(response)),
            Err(later) if later.outcome() == CallOutcome::NotApplied => Err(error),
            Err(_) => Err(error.with_outcome(CallOutcome::Unknown)),
        }
    }
}

impl<D: Dialer> Shared<D> {
    /// Opens a connection after `delay`, and monitors it for as long as it is in use.
    async fn connect(self: Arc<Self>, pause: Duration) {
        if !pause.is_zero() {
            sleep(pause).await;
        }

        let files = self.dial.files();
        match self.try_members().await {
            Ok(open) => self.serve(open).await,
            Err(error) => self.back_off(error, files).await,
        }
    }

    /// Publishes a connection to callers, and monitors it until it goes silent or is dropped.
    async fn serve(&self, open: OpenConnection<D::Connection>) {
        let open = Arc::new(open);
        self.slow.lock().take();
        self.was_up.store(true, Ordering::Relaxed);
        self.failures.store(0, Ordering::Relaxed);

        let watched = Arc::downgrade(&open);
        self.phase.send_replace(Phase::Up(open));
        OpenConnection::watch(watched, &self.patience).await;
    }

    /// Dials each member at most once, and returns the first connection or the last error.
    async fn try_members(&self) -> Result<OpenConnection<D::Connection>, BackendError> {
        let members = self.dial.members();
        let mut last =
            BackendError::not_applied(ErrorCategory::Config, "the policy names no server");

        for _ in 0..members {
            let member = self.tried.fetch_add(1, Ordering::Relaxed) % members;
            let left = CancellationToken::new();
            match self.dial.dial(member, &left).await {
                Ok(connection) => return Ok(OpenConnection::new(connection, left)),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Enters the backoff after a failed attempt that used the secret files with this
    /// `fingerprint`. The state changes immediately; the returned future waits for the backoff to
    /// end.
    fn back_off(
        self: Arc<Self>,
        error: BackendError,
        files: Option<Fingerprint>,
    ) -> impl Future<Output = ()> {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed);
        if failures == 0 {
            // Log once per outage. Later failures appear in the metrics.
            tracing::warn!(category = error.category().as_str(), "{error}");
        }

        // A server that has accepted the configuration before may be refusing it only briefly, for
        // example during a failover.
        let may_pass = self.was_up.load(Ordering::Relaxed) && failures < QUICK_RETRIES;
        let is_configured = backoff::is_configured(error.category());
        let pause = if is_configured && !may_pass {
            backoff::after(failures, error.category())
        } else {
            // Cap the delay, so that holds with a short ttl survive a failover.
            backoff::after(failures, ErrorCategory::Connection)
                .min(self.patience.get(Instant::now()))
        };

        let error = error.with_outcome(CallOutcome::NotApplied);
        self.phase
            .send_replace(Phase::Paused(Instant::now() + pause, error, files));

        async move {
            let slow = self.slow.lock().clone();
            let answers = async {
                let slow = slow?;
                D::probe(&slow).await.then(|| slow.again())
            };

            tokio::select! {
                Some(open) = answers => return self.serve(open).await,
                () = sleep(pause) => {}
                () = backoff::until_changed(|| self.dial.files(), files), if is_configured => {}
            }
            self.phase.send_replace(Phase::Down);
        }
    }
}

impl<D: Dialer> Clone for ConnectionManager<D> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            tasks: Arc::clone(&self.tasks),
        }
    }
}

/// Returns whether the connection broke while the call was waiting for its response.
fn is_broken(error: &BackendError) -> bool {
    error.category() == ErrorCategory::Connection && error.outcome() == CallOutcome::Unknown
}
