//! The client and its settings.

use std::env::{self, VarError};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Holder};
use crate::http::HttpTransport;
use crate::operation::{Acquire, Lead, Lock, Once, TryLock};
use crate::request::{AcquireRequest, ONLY_POLICY};
use crate::testing::MemorySidecar;
use crate::transport::Transport;

const DEFAULT_URL: &str = "http://127.0.0.1:4600";
const DEFAULT_RETRY_FOR: Duration = Duration::from_secs(10);

/// Acquires locks through the sidecar.
///
/// Create one client, and clone it wherever it is needed. Clones share their idle connections, and
/// may be used in different runtimes. A lease stays valid when its client is dropped.
///
/// A task that acquires a key twice waits for itself, unless it passes its lease to
/// [`reentrant`](Acquire::reentrant).
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) transport: Transport,
    pub(crate) retry_for: Duration,
    policy: String,
}

impl Client {
    /// Creates a client from `PAWL_URL`, `PAWL_POLICY` and `PAWL_TOKEN_FILE`. It fails as
    /// [`ClientBuilder::build`] does.
    pub fn from_env() -> Result<Self, Error> {
        Self::builder().build()
    }

    /// Returns a builder, whose settings take precedence over the environment.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Waits for a key, by default without limit. Await the result to get the
    /// [`Lease`](crate::Lease).
    ///
    /// # Errors
    /// [`Error::Held`] if the key is still busy after [`wait`](Acquire::wait). See [`Acquire`] for
    /// the others.
    pub fn lock(&self, key: impl Into<String>) -> Acquire<Lock> {
        self.lock_all([key])
    }

    /// Like [`lock`](Self::lock), but acquires several keys, all or none. The sidecar sorts them,
    /// so two such calls cannot deadlock. If one key is lost, the whole lease is lost.
    pub fn lock_all(&self, keys: impl IntoIterator<Item: Into<String>>) -> Acquire<Lock> {
        self.prepare(keys)
    }

    /// Acquires a key unless somebody holds it. Await the result to get the
    /// [`Lease`](crate::Lease), or `None`.
    ///
    /// It fails at once with [`Error::Unavailable`] during an outage or a recovery pause, and with
    /// [`Error::Held`] if it is shared and a writer is queued. If the holder seems to have died, it
    /// waits for up to two ttls plus the lock delay, and then fails with [`Error::Held`].
    /// [`timeout`](Acquire::timeout) changes these waits.
    ///
    /// ```no_run
    /// # async fn sync() {}
    /// # async fn example(locks: pawl_client::Client) -> Result<(), pawl_client::Error> {
    /// if let Some(lease) = locks.try_lock("sync").await? {
    ///     sync().await;
    ///     lease.release().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn try_lock(&self, key: impl Into<String>) -> Acquire<TryLock> {
        self.try_lock_all([key])
    }

    /// Like [`try_lock`](Self::try_lock), but acquires several keys, all or none.
    pub fn try_lock_all(&self, keys: impl IntoIterator<Item: Into<String>>) -> Acquire<TryLock> {
        self.prepare(keys)
    }

    /// Runs a job under the lock, unless it is already done. Name the run with
    /// [`occurrence`](Acquire::occurrence) or set [`keep`](Acquire::keep), and pass the work to
    /// [`run`](Acquire#impl-Acquire%3COnce%3E).
    pub fn once(&self, key: impl Into<String>) -> Acquire<Once> {
        self.prepare([key])
    }

    /// Campaigns for a key, and runs a function in each term. Pass that function to
    /// [`run`](Acquire#impl-Acquire%3CLead%3E).
    pub fn lead(&self, key: impl Into<String>) -> Acquire<Lead> {
        self.prepare([key])
    }

    /// Asks who holds a key, and returns `None` if nobody does.
    ///
    /// The result is only a hint, for example for a follower that looks for its leader, because the
    /// key can move at any time.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the key is refused, and [`Error::Unavailable`] if the request fails or
    /// takes more than 10 s. It is not retried. If a recovery pause may hide the holder, the error
    /// has the reason `recovering`, and the time that is left.
    pub async fn holder(&self, key: &str) -> Result<Option<Holder>, Error> {
        self.holder_in(&self.policy, key).await
    }

    /// Like [`holder`](Self::holder), for a key of another policy than the client's.
    pub async fn holder_in(&self, policy: &str, key: &str) -> Result<Option<Holder>, Error> {
        self.transport.holder(policy, key).await
    }

    pub(crate) fn new(transport: Transport, policy: String, retry_for: Option<Duration>) -> Self {
        let default_retry_for = match transport {
            Transport::Http(_) => DEFAULT_RETRY_FOR,
            Transport::Memory(_) => Duration::ZERO,
        };

        Self {
            transport,
            retry_for: retry_for.unwrap_or(default_retry_for),
            policy,
        }
    }

    fn prepare<Op>(&self, keys: impl IntoIterator<Item: Into<String>>) -> Acquire<Op> {
        let mut request = AcquireRequest {
            policy: self.policy.clone(),
            ..AcquireRequest::default()
        };
        for key in keys.into_iter().map(Into::into) {
            if !request.keys.contains(&key) {
                request.keys.push(key);
            }
        }
        Acquire::new(self.clone(), request)
    }
}

/// The settings of a [`Client`]. One that is not set comes from its environment variable, and an
/// empty variable counts as unset.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct ClientBuilder {
    target: Option<Target>,
    policy: Option<String>,
    token_file: Option<PathBuf>,
    retry_for: Option<Duration>,
}

#[derive(Debug, Clone)]
enum Target {
    Url(String),
    Memory(MemorySidecar),
}

impl ClientBuilder {
    /// Sets the sidecar's address: `http://HOST:PORT`, `unix:/PATH`, or `memory:` for
    /// [`MemorySidecar::shared`]. Default: `PAWL_URL`, or else `http://127.0.0.1:4600`.
    pub fn url(mut self, url: impl Into<String>) -> Self {
        self.target = Some(Target::Url(url.into().trim().to_owned()));
        self
    }

    /// Uses a test double instead of the sidecar at [`url`](Self::url).
    pub fn memory(mut self, sidecar: &MemorySidecar) -> Self {
        self.target = Some(Target::Memory(sidecar.clone()));
        self
    }

    /// Sets the policy of calls that name none. Default: `PAWL_POLICY`, or else the sidecar's only
    /// policy.
    pub fn policy(mut self, name: impl Into<String>) -> Self {
        self.policy = Some(name.into());
        self
    }

    /// Sets the file with the bearer token, which is read for each request. While it does not
    /// exist, the sidecar counts as unavailable. Default: `PAWL_TOKEN_FILE`, or else none.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token_file = Some(path.into());
        self
    }

    /// Sets how long an acquire is retried while it fails with [`Error::Unavailable`], even if its
    /// `wait` is shorter. Time in the queue does not count. Default: 10 s, or zero with a test
    /// double. It does not apply to [`Client::try_lock`]. After the wait, a recovery pause that
    /// outlasts this time is not retried, except with [`skip_if_held`](Acquire::skip_if_held).
    pub fn retry_for(mut self, duration: Duration) -> Self {
        self.retry_for = Some(duration);
        self
    }

    /// Creates the client. This needs no runtime and does not connect, so the sidecar need not be
    /// running yet.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the URL has none of the three forms, or a variable is not Unicode.
    pub fn build(self) -> Result<Client, Error> {
        let target = match self.target {
            Some(target) => target,
            None => match variable("PAWL_URL", DEFAULT_URL)?.trim() {
                "" => Target::Url(DEFAULT_URL.to_owned()),
                url => Target::Url(url.to_owned()),
            },
        };
        let policy = match self.policy {
            Some(policy) => policy,
            None => variable("PAWL_POLICY", ONLY_POLICY)?,
        };
        let token_file = self.token_file.or_else(|| {
            let path = env::var_os("PAWL_TOKEN_FILE");
            path.filter(|path| !path.is_empty()).map(PathBuf::from)
        });

        let transport = match target {
            Target::Memory(sidecar) => Transport::Memory(sidecar),
            Target::Url(url) if url == "memory:" => Transport::Memory(MemorySidecar::shared()),
            Target::Url(url) => Transport::Http(Arc::new(HttpTransport::new(url, token_file)?)),
        };
        Ok(Client::new(transport, policy, self.retry_for))
    }
}

/// Reads an environment variable, and returns `default` if it is unset or empty.
fn variable(name: &str, default: &str) -> Result<String, Error> {
    match env::var(name) {
        Ok(value) if !value.is_empty() => Ok(value),
        Ok(_) | Err(VarError::NotPresent) => Ok(default.to_owned()),
        Err(VarError::NotUnicode(_)) => {
            let detail = format!("{name} must be Unicode");
            Err(Error::invalid("invalid_field", detail))
        }
    }
}
