//! A client for the Pawl sidecar, with everything that a program needs to hold a lock.
//!
//! ```no_run
//! # use pawl_demo::pawl::{AcquireOptions, PawlClient, PawlError};
//! # async fn update_account(token: u64) -> Result<(), std::io::Error> { Ok(()) }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let pawl = PawlClient::new("http://127.0.0.1:4600", "payments")?;
//!
//! // An error never means that the lock was granted.
//! let lease = pawl.acquire(&["account/42"], &AcquireOptions::default()).await?;
//!
//! // Do not use `?` here: the lease must be released even if the update fails.
//! let result = if lease.is_held() {
//!     Some(update_account(lease.token()).await)
//! } else {
//!     None
//! };
//!
//! if let Err(PawlError::Lost { reason }) = pawl.release(&lease).await {
//!     // Another holder may have interfered, so verify the result.
//! }
//! # Ok(()) }
//! ```
//!
//! Four rules make this safe:
//! 1. A request that gets no response is not a grant.
//! 2. A lease expires by the *local* clock, counted from before the request was sent.
//! 3. Every write carries the fencing token, so that the store can reject a late write.
//! 4. A 410 response to a release means that the lock had already been lost.
//!
//! Run the whole sequence in a task that is never cancelled. If a lease is never released, the
//! sidecar keeps renewing it until the owner has been inactive for the policy's `idle` time, or
//! until `maxHold` has passed. A manually renewed lease expires after its `ttl`.

use std::path::PathBuf;
use std::time::Duration;

use hyper::{Method, StatusCode, http::request::Builder};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::clock;
use crate::http::{HttpClient, HttpError};

mod error;
mod lease;
mod options;
mod stream;
pub use error::PawlError;
pub use lease::GrantedLease;
pub use options::AcquireOptions;
pub use stream::{LockStream, StreamEvent};

/// How long to wait for a response, on top of the time that the request may spend in the queue.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times a release that gets no response is sent again.
const MAX_RELEASE_RETRIES: u32 = 2;
/// The initial interval at which a waiting acquire checks whether the backend is available.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The interval doubles after each check that finds no outage, up to this maximum.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The characters to percent-encode in a key: everything except letters, digits and `._:/@-`.
const KEY_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'.')
    .remove(b'_')
    .remove(b':')
    .remove(b'/')
    .remove(b'@')
    .remove(b'-');

/// A sidecar client that is bound to one policy.
#[derive(Debug)]
pub struct PawlClient {
    http: HttpClient,
    policy: String,
    token_file: Option<PathBuf>,
}

impl PawlClient {
    /// Creates a client for `policy` on the sidecar at `address` (`http://HOST:PORT` or
    /// `unix:/PATH`).
    pub fn new(address: &str, policy: &str) -> Result<Self, HttpError> {
        let http = HttpClient::new(address)?;
        Ok(Self {
            http,
            policy: policy.to_owned(),
            token_file: None,
        })
    }

    /// Sets the file that contains the bearer token, for a policy with `auth: Token`. The file is
    /// read on every request, because it is small and may be created after this process has
    /// started.
    #[must_use]
    pub fn with_token_file(self, token_file: Option<PathBuf>) -> Self {
        Self { token_file, ..self }
    }

    /// Acquires either all of `keys` or none of them, waiting in the queue for up to
    /// `options.wait`. Dropping the future leaves the queue.
    pub async fn acquire(
        &self,
        keys: &[&str],
        options: &AcquireOptions,
    ) -> Result<GrantedLease, PawlError> {
        let (path, body) = match keys {
            [key] => (self.key_path(key), options.request_body(None)),
            keys => (self.policy_path(), options.request_body(Some(keys))),
        };

        let sent_at = clock::now();
        let grant = self
            .call(Method::POST, &path, &body, options.wait.unwrap_or_default())
            .await?;

        GrantedLease::from_grant(keys, &grant, sent_at)
            .ok_or(PawlError::InvalidResponse("a grant without its terms"))
    }

    /// Like [`PawlClient::acquire`], but leaves the queue and fails early if the backend is
    /// unavailable. A plain acquire reports an outage only when its wait times out, because the
    /// backend may recover before then.
    pub async fn acquire_if_reachable(
        &self,
        keys: &[&str],
        options: &AcquireOptions,
    ) -> Result<GrantedLease, PawlError> {
        tokio::select! {
            biased;
            lease = self.acquire(keys, options) => lease,
            error = self.wait_for_outage(keys) => Err(error),
        }
    }

    /// Polls the first key, and returns the error once the backend has been unavailable for two
    /// polls in a row.
    async fn wait_for_outage(&self, keys: &[&str]) -> PawlError {
        let mut interval = MIN_POLL_INTERVAL;
        let mut was_unavailable = false;

        loop {
            tokio::time::sleep(interval).await;

            match self.inspect(keys.first().unwrap_or(&"")).await {
                Err(error @ PawlError::Unavailable { .. }) => {
                    if was_unavailable {
                        return error;
                    }
                    interval = MIN_POLL_INTERVAL;
                    was_unavailable = true;
                }
                _ => {
                    interval = (interval * 2).min(MAX_POLL_INTERVAL);
                    was_unavailable = false;
                }
            }
        }
    }

    /// Extends a lease by its ttl, or fails with [`PawlError::Lost`]. After any error, the lease
    /// keeps its previous deadline.
    pub async fn renew(&self, lease: &mut GrantedLease) -> Result<(), PawlError> {
        let sent_at = clock::now();
        let path = format!("/v1/leases/{}/renew", lease.id);
        let renewal = self
            .call(Method::POST, &path, &json!({}), Duration::ZERO)
            .await?;

        let expires_in = renewal["expiresInMs"].as_u64().map(Duration::from_millis);
        lease.deadline =
            sent_at + expires_in.ok_or(PawlError::InvalidResponse("a renewal without its end"))?;
        Ok(())
    }

    /// Releases a lease, retrying up to twice if there is no response.
    ///
    /// [`PawlError::Lost`] means that the lease had already been lost, so another holder may have
    /// had the lock while the caller was still working.
    pub async fn release(&self, lease: &GrantedLease) -> Result<(), PawlError> {
        let path = format!("/v1/leases/{}", lease.id);
        // All attempts share one idempotency key. Otherwise, if the first response went missing,
        // the retry would find no lease and report the lock as lost.
        let idempotency_key = format!("{:032x}", rand::random::<u128>());
        let mut retries = 0;

        loop {
            let head = self.request(Method::DELETE, &path);
            let head = head.header("idempotency-key", &idempotency_key);
            match self.http.send(head, &Value::Null, RESPONSE_TIMEOUT).await {
                Ok(response) => return error::parse_response(&response).map(drop),
                Err(error) if retries == MAX_RELEASE_RETRIES => return Err(error.into()),
                Err(_) => retries += 1,
            }
        }
    }

    /// Acquires a key and holds it until the returned stream is dropped. The stream reports changes
    /// in the state of the lock.
    pub async fn acquire_stream(
        &self,
        key: &str,
        options: &AcquireOptions,
    ) -> Result<LockStream, PawlError> {
        let head = self.request(Method::POST, &self.key_path(key));
        let head = head.header("accept", "text/event-stream");

        let timeout = RESPONSE_TIMEOUT + options.wait.unwrap_or_default();
        let response = self
            .http
            .send_streaming(head, &options.request_body(None), timeout)
            .await?;

        if response.status() == StatusCode::OK {
            return Ok(LockStream::new(response.into_body()));
        }

        // An error response is returned as the error that it describes. Any other is unexpected.
        error::parse_response(&self.http.read_body(response).await?)?;
        Err(PawlError::InvalidResponse("a success without a stream"))
    }

    /// Fetches the state of `key`: who holds it, since when, and how many callers are waiting.
    pub async fn inspect(&self, key: &str) -> Result<Value, PawlError> {
        self.get(&self.key_path(key)).await
    }

    /// Lists the sidecar's leases, holds and waiters for this policy.
    pub async fn list_locks(&self) -> Result<Value, PawlError> {
        self.get(&self.policy_path()).await
    }

    fn policy_path(&self) -> String {
        format!("/v1/locks/{}", self.policy)
    }

    fn key_path(&self, key: &str) -> String {
        format!(
            "{}/{}",
            self.policy_path(),
            utf8_percent_encode(key, KEY_ENCODE_SET)
        )
    }

    async fn get(&self, path: &str) -> Result<Value, PawlError> {
        self.call(Method::GET, path, &Value::Null, Duration::ZERO)
            .await
    }

    /// Sends a request and returns the JSON body of the response. `wait` is how long the request
    /// may spend in the queue.
    async fn call(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        wait: Duration,
    ) -> Result<Value, PawlError> {
        let head = self.request(method, path);
        error::parse_response(&self.http.send(head, body, wait + RESPONSE_TIMEOUT).await?)
    }

    /// Starts building a request, and adds the bearer token if the token file can be read.
    fn request(&self, method: Method, path: &str) -> Builder {
        let head = self.http.request(method, path);
        match self.token_file.as_ref().map(std::fs::read_to_string) {
            Some(Ok(token)) => head.header("authorization", format!("Bearer {}", token.trim_end())),
            _ => head,
        }
    }
}
