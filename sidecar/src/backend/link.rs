//! The connection to a cluster: one, which all calls share, to one member. When that member fails or falls silent, the next call
//! goes to the next one.
//!
//! It is made when it is first needed. A call whose future is dropped may still reach the server.

use std::{ops::Deref, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_kit::secrets::{Fingerprint, Secret};
use pawl_lock::{BackendError, backend::Category};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{backoff, patience::Patience};

/// The limit for each step of making a connection, if the policy names several members.
const STEP: Duration = Duration::from_secs(1);
/// The same for a single member. A server that was just started answers after the election of its leader.
const STEP_OF_ONE: Duration = Duration::from_secs(3);
/// How long the failure of a connection attempt answers further calls, so that they do not repeat it in a storm. It is longer
/// while the configuration is at fault ([`backoff`]).
const FAILURE: Duration = Duration::from_millis(200);

/// Reads a value that may change, or may be unavailable for a while.
pub type Source<T> = Arc<dyn Fn() -> Result<T, BackendError> + Send + Sync>;

/// A user of a server.
#[derive(Clone, Debug)]
pub struct Login {
    /// Its name.
    pub username: String,
    /// Its password.
    pub password: Secret,
}

/// Makes connections to the members of a cluster.
pub(super) trait Dial {
    type Connection;

    /// The number of members that the policy names.
    fn members(&self) -> usize;

    /// The version of the policy's secret files.
    fn files(&self) -> Option<Fingerprint>;

    /// Connects to a member. Each step takes at most `limit`.
    async fn dial(&self, member: usize, limit: Duration) -> Result<Self::Connection, BackendError>;

    fn is_closed(connection: &Self::Connection) -> bool;
}

/// The connections to one cluster.
pub(super) struct Links<D: Dial> {
    pub(super) dial: D,
    current: Mutex<Current<D::Connection>>,
    /// How long calls may stay unanswered, with no answer to any other, until another connection is used.
    patience: Patience,
    /// Held while a connection is made.
    dialling: tokio::sync::Mutex<()>,
}

struct Current<C> {
    link: Option<Arc<Link<C>>>,
    /// The number of attempts to connect, which selects the next member.
    attempts: usize,
    /// The last failure, and until when it answers calls.
    failed: Option<(Instant, BackendError)>,
    /// The version of the secret files that the last attempt used.
    tried: Option<Fingerprint>,
}

/// An established connection, which may have ended since.
pub(super) struct Link<C> {
    connection: C,
    /// Since when calls are unanswered.
    silent_since: Mutex<Option<Instant>>,
    /// True once it is not used for new calls.
    left: watch::Sender<bool>,
}

impl<D: Dial> Links<D> {
    pub(super) fn new(dial: D) -> Self {
        let current = Current {
            link: None,
            attempts: 0,
            failed: None,
            tried: None,
        };
        Self {
            dial,
            current: Mutex::new(current),
            patience: Patience::default(),
            dialling: tokio::sync::Mutex::default(),
        }
    }

    /// The connection in use, made if there is none. Cancel safe.
    pub(super) async fn link(&self) -> Result<Arc<Link<D::Connection>>, BackendError> {
        if let Some(link) = self.usable() {
            return Ok(link);
        }
        let _dialling = self.dialling.lock().await;
        if let Some(link) = self.usable() {
            return Ok(link);
        }
        let failed = self.current.lock().failed.clone();
        let has_new_files = || self.dial.files() != self.current.lock().tried;
        if let Some((until, error)) = failed
            && Instant::now() < until
            && !(backoff::is_configured(error.category()) && has_new_files())
        {
            return Err(error);
        }
        self.current.lock().tried = self.dial.files();
        let mut last = BackendError::refused(Category::Config, "the policy names no server");
        for _ in 0..self.dial.members() {
            match self.dial.dial(self.next_member(), self.step()).await {
                Ok(connection) => {
                    let link = Arc::new(Link {
                        connection,
                        silent_since: Mutex::default(),
                        left: watch::Sender::default(),
                    });
                    let mut current = self.current.lock();
                    (current.link, current.failed) = (Some(Arc::clone(&link)), None);
                    return Ok(link);
                }
                Err(error) => last = error,
            }
        }
        self.failed(&last);
        Err(last)
    }

    fn next_member(&self) -> usize {
        let mut current = self.current.lock();
        current.attempts += 1;
        (current.attempts - 1) % self.dial.members()
    }

    /// The limit for each step of making a connection.
    pub(super) fn step(&self) -> Duration {
        if self.dial.members() > 1 {
            STEP
        } else {
            STEP_OF_ONE
        }
    }

    /// Notes why there is no connection: further calls fail with that for a while.
    pub(super) fn failed(&self, error: &BackendError) {
        let pause = if backoff::is_configured(error.category()) {
            backoff::after(0, error.category())
        } else {
            FAILURE
        };
        self.current.lock().failed = Some((Instant::now() + pause, error.clone()));
    }

    /// Notes a hold with this ttl, which must survive a silent connection.
    pub(super) fn note_ttl(&self, ttl: Duration) {
        self.patience.note(ttl, Instant::now());
    }

    /// Waits for an answer; `None` if the connection falls silent. The answer still counts while the next connection is made, so
    /// a server that is merely slow fails no call.
    pub(super) async fn answered<T>(
        &self,
        link: &Link<D::Connection>,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let replaced = async {
            // The limit as it is now: it doubles as soon as another call has found the connection silent.
            let limit = self.patience.get(Instant::now());
            let silence = || {
                link.silent_since
                    .lock()
                    .get_or_insert_with(Instant::now)
                    .elapsed()
            };
            while silence() <= limit {
                sleep(limit / 4).await;
            }
            link.leave();
            // Boxed, because it is large and rare.
            drop(Box::pin(self.link()).await);
        };
        tokio::select! {
            biased;
            answer = answer => {
                link.heard();
                Some(answer)
            }
            () = replaced => None,
        }
    }

    /// Whether a connection can be used for new calls.
    pub(super) fn is_usable(&self, link: &Link<D::Connection>) -> bool {
        !(self.is_silent(link) || D::is_closed(link) || *link.left.borrow())
    }

    fn usable(&self) -> Option<Arc<Link<D::Connection>>> {
        let mut current = self.current.lock();
        if let Some(link) = current.link.take_if(|link| !self.is_usable(link)) {
            link.leave();
            if self.is_silent(&link) {
                self.patience.ran_out(Instant::now());
            }
        }
        current.link.clone()
    }

    fn is_silent(&self, link: &Link<D::Connection>) -> bool {
        let since = *link.silent_since.lock();
        since.is_some_and(|since| since.elapsed() > self.patience.get(Instant::now()))
    }
}

impl<C> Link<C> {
    /// Uses the connection for no new call.
    pub(super) fn leave(&self) {
        self.left.send_replace(true);
    }

    /// Notes that an answer arrived, so the connection is not silent.
    pub(super) fn heard(&self) {
        self.silent_since.lock().take();
    }

    /// Waits until the connection is left. Cancel safe.
    pub(super) async fn is_left(&self) {
        // The sender is this object's, so that there is no error.
        let _ = self.left.subscribe().wait_for(|left| *left).await;
    }
}

impl<C> Deref for Link<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.connection
    }
}
