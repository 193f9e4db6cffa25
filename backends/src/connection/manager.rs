//! The connection of a backend to its server: one, which all calls share.
//!
//! It is made when it is first needed. It is *left* when it breaks, when its server answers "not here any more", or when it leaves
//! calls unanswered for a fraction of the shortest ttl ([`ResponseTimeout`]). The next call makes a new one, to the next member of a cluster.
//! Calls wait a moment for it; during the [`backoff`] after several failures they fail at once, with the reason of the last one.
//!
//! So the number of sockets is bounded: one in use, one being connected, and those that a call still waits for. A call whose future
//! is dropped may still reach the server.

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

/// How long a call waits between attempts to connect.
const REDIAL_WAIT: Duration = Duration::from_millis(250);
/// After how many failed attempts the server counts as down, and calls fail without waiting.
const DOWN_AFTER: u32 = 3;
/// How many attempts follow each other quickly after a connection, although the server refuses the configuration.
const QUICK_RETRIES: u32 = 6;
/// How often [`ConnectionManager::maintain`] probes the connection, so that a silent one is found before a call needs it.
const PROBE_EVERY: Duration = Duration::from_secs(5);

/// Reads a value that may change, or may be unavailable for a while.
pub type ValueSource<T> = Arc<dyn Fn() -> Result<T, BackendError> + Send + Sync>;

/// A user of a server.
#[derive(Clone, Debug)]
pub struct Login {
    /// Its name.
    pub username: String,
    /// Its password.
    pub password: Secret,
}

/// Makes connections to a server, or to the members of a cluster.
pub trait Dialer: Send + Sync + 'static {
    /// A connection that is ready for calls.
    type Connection: Send + Sync + 'static;

    /// The number of members that are tried one after another.
    fn members(&self) -> usize {
        1
    }

    /// The version of the policy's secret files. While the configuration is at fault, another version ends the backoff.
    fn files(&self) -> Option<Fingerprint> {
        None
    }

    /// Connects to a member, within a limited time. The connection cancels `left` when it ends.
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

/// The limit for each step of making a connection. It is longer for a single member, because a server that was just started answers
/// after the election of its leader.
pub(crate) const fn step(members: usize) -> Duration {
    Duration::from_secs(if members > 1 { 1 } else { 3 })
}

/// A server, and at most one connection to it. Clones share the connection; it is closed with the last one.
pub struct ConnectionManager<D: Dialer> {
    shared: Arc<Shared<D>>,
    /// Make connections and watch them, so that neither depends on a caller.
    tasks: Arc<Mutex<JoinSet<()>>>,
}

struct Shared<D: Dialer> {
    dial: D,
    patience: Arc<ResponseTimeout>,
    phase: watch::Sender<Phase<D::Connection>>,
    /// The connection before this attempt, if it fell silent. It is used again if it answers while no other can be made.
    slow: Mutex<Option<Arc<OpenConnection<D::Connection>>>>,
    was_up: AtomicBool,
    /// The failed attempts since the last connection.
    failures: AtomicU32,
    /// The number of members that were tried, which selects the next one.
    tried: AtomicUsize,
}

enum Phase<C> {
    Down,
    Dialling,
    /// There is a connection, which may have been left since.
    Up(Arc<OpenConnection<C>>),
    /// The backoff lasts until this instant. Calls fail with this error, which this version of the files caused.
    Paused(Instant, BackendError, Option<Fingerprint>),
}

/// An answer, and whether its call was repeated.
pub struct CallResult<T> {
    /// The answer.
    pub response: T,
    /// Whether the call was sent twice, and the other one may still arrive.
    pub is_repeated: bool,
}

impl<D: Dialer> ConnectionManager<D> {
    /// A link that connects at its first call.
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

    /// Notes a ttl in use. A silent connection is replaced after a fraction of the shortest one.
    pub fn note(&self, ttl: Duration) {
        self.shared.patience.note(ttl, Instant::now());
    }

    /// The connection, if there is one now.
    pub(crate) fn current(&self) -> Option<Arc<OpenConnection<D::Connection>>> {
        match &*self.shared.phase.borrow() {
            Phase::Up(open) if open.is_in_use() => Some(Arc::clone(open)),
            _ => None,
        }
    }

    /// Returns the connection, and makes one if there is none. Cancel safe.
    ///
    /// # Errors
    /// The reason why there is no connection. No call was made, so the outcome is [`CallOutcome::NotApplied`].
    pub async fn connection(&self) -> Result<Arc<OpenConnection<D::Connection>>, BackendError> {
        match self.current() {
            Some(open) => Ok(open),
            // Boxed, because it is rare.
            None => Box::pin(self.next_connection()).await,
        }
    }

    async fn next_connection(&self) -> Result<Arc<OpenConnection<D::Connection>>, BackendError> {
        let patient_until = Instant::now() + REDIAL_WAIT;
        let mut phases = self.shared.phase.subscribe();
        self.begin_dialling();
        loop {
            let is_down = self.shared.failures.load(Ordering::Relaxed) >= DOWN_AFTER;
            match &*phases.borrow_and_update() {
                Phase::Up(open) => return Ok(Arc::clone(open)),
                // The backoff is about to end.
                Phase::Paused(_, error, files)
                    if backoff::is_configured(error.category())
                        && self.dial().files() != *files => {}
                Phase::Paused(until, error, _) if is_down || *until > patient_until => {
                    return Err(error.clone());
                }
                Phase::Down | Phase::Dialling | Phase::Paused(..) => {}
            }
            self.begin_dialling();
            // The sender belongs to this link, so there is no error.
            let _changed = phases.changed().await;
        }
    }

    /// Does nothing if there is a connection in use, an attempt or a backoff.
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

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Leaves a connection that turned out to be useless, and begins the backoff as if it could not have been made.
    pub(crate) fn failed(&self, open: &OpenConnection<D::Connection>, error: &BackendError) {
        open.discard();
        let is_last = matches!(&*self.shared.phase.borrow(), Phase::Up(last) if !last.is_in_use());
        if is_last {
            let files = self.shared.dial.files();
            self.spawn(Arc::clone(&self.shared).back_off(error.clone(), files));
        }
    }

    /// Closes the connection. The next call makes a new one.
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

    /// Keeps a connection up, so that notifications arrive, and probes it. Never returns.
    pub async fn maintain(&self) {
        loop {
            let open = self.opened().await;
            while timeout(PROBE_EVERY, open.discarded()).await.is_err() {
                open.discarded.run_until_cancelled(D::probe(&open)).await;
            }
        }
    }

    /// Waits for an answer; `None` if the connection falls silent. The answer still counts while the next connection is made, so
    /// a server that is merely slow fails no call.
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

    /// Makes a call, and repeats it on another connection if the first one breaks, is left or falls silent. The first answer counts,
    /// so a server that is only slow may still answer on the first connection. The call must be idempotent, and use [`OpenConnection::awaits`].
    ///
    /// # Errors
    /// The earlier one. [`CallOutcome::Unknown`] where either call may have had its effect.
    pub async fn call<T, F>(
        &self,
        call: impl Fn(Arc<OpenConnection<D::Connection>>) -> F,
    ) -> Result<CallResult<T>, BackendError>
    where
        F: Future<Output = Result<T, BackendError>>,
    {
        let asked = |is_repeated| {
            move |answer| CallResult {
                response: answer,
                is_repeated,
            }
        };
        let open = self.connection().await?;
        let mut first = pin!(call(Arc::clone(&open)));
        let failed = tokio::select! {
            biased;
            answer = &mut first => match answer {
                Err(error) if is_broken(&error) || !open.is_in_use() => Some(error),
                answer => return answer.map(asked(false)),
            },
            () = open.silent.cancelled() => None,
        };
        let second = Box::pin(async { call(self.connection().await?).await });
        let (sooner, later) = match failed {
            Some(error) => {
                open.discard();
                (Err(error), Either::Left(second))
            }
            None => future::select(first, second).await.factor_first(),
        };
        let error = match sooner {
            Ok(answer) => return Ok(asked(true)(answer)),
            Err(error) => error,
        };
        match later.await {
            Ok(answer) => Ok(asked(error.outcome() == CallOutcome::Unknown)(answer)),
            Err(later) if later.outcome() == CallOutcome::NotApplied => Err(error),
            Err(_) => Err(error.with_outcome(CallOutcome::Unknown)),
        }
    }
}

impl<D: Dialer> Shared<D> {
    /// Makes a connection after a pause, and watches it for as long as it is used.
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

    async fn serve(&self, open: OpenConnection<D::Connection>) {
        let open = Arc::new(open);
        self.slow.lock().take();
        self.was_up.store(true, Ordering::Relaxed);
        self.failures.store(0, Ordering::Relaxed);
        let watched = Arc::downgrade(&open);
        self.phase.send_replace(Phase::Up(open));
        OpenConnection::watch(watched, &self.patience).await;
    }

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

    /// Begins the backoff after an attempt with this version of the files. The future ends it.
    fn back_off(
        self: Arc<Self>,
        error: BackendError,
        files: Option<Fingerprint>,
    ) -> impl Future<Output = ()> {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed);
        if failures == 0 {
            // Once for each outage; later failures are in the metrics.
            tracing::warn!(category = error.category().as_str(), "{error}");
        }
        // A server that accepted the configuration before may refuse it for a moment only, such as during a failover.
        let may_pass = self.was_up.load(Ordering::Relaxed) && failures < QUICK_RETRIES;
        let is_configured = backoff::is_configured(error.category());
        let pause = if is_configured && !may_pass {
            backoff::after(failures, error.category())
        } else {
            // Holds with a short ttl must outlive a switch-over.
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

/// Whether the connection ended before the answer.
fn is_broken(error: &BackendError) -> bool {
    error.category() == ErrorCategory::Connection && error.outcome() == CallOutcome::Unknown
}
