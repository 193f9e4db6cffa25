//! A client of the Pawl sidecar: everything that a program needs to hold a lock.
//!
//! ```no_run
//! # use pawl_demo::pawl::{Pawl, PawlError, Terms};
//! # async fn change(token: u64) -> Result<(), std::io::Error> { Ok(()) }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let pawl = Pawl::new("http://127.0.0.1:4600", "payments")?;
//! let lease = pawl.acquire(&["account/42"], &Terms::default()).await?; // an error is never a grant
//! let outcome = if lease.is_held() { Some(change(lease.token()).await) } else { None };
//! let released = pawl.release(&lease).await; // after any outcome, so no `?` before it
//! if let Err(PawlError::Lost { reason }) = released { /* another holder may have interfered: check the outcome */ }
//! # Ok(()) }
//! ```
//!
//! Four rules make it safe. A missing answer is not a grant. A lease ends by the *local* clock, counted from before the
//! request. The fencing token is sent with the write, so that the store can refuse a late one. A release that is
//! answered with 410 means that the lock had been lost. Run all of it in a task that is not cancelled: a lease that is
//! never released remains until its idle limit or `maxHold`, or until its `ttl` if it is renewed manually.

use std::path::PathBuf;
use std::time::Duration;

use hyper::{Method, StatusCode, http::request::Builder};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::clock;
use crate::http::{Client, HttpError};

mod error;
mod lease;
mod stream;
mod terms;
pub use error::PawlError;
pub use lease::Lease;
pub use stream::{Event, Stream};
pub use terms::Terms;

/// The time for an answer, in addition to the time that a call may wait in the queue.
const ANSWER: Duration = Duration::from_secs(5);
/// The pause between two checks of the backend while a call waits: the first and the longest.
const LOOK: Duration = Duration::from_millis(300);
const LONGEST_LOOK: Duration = Duration::from_secs(5);
/// All characters except letters, digits and `._:/@-`, which keys may contain unescaped.
const NOT_IN_KEY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'.')
    .remove(b'_')
    .remove(b':')
    .remove(b'/')
    .remove(b'@')
    .remove(b'-');

/// A client of the sidecar for one policy.
#[derive(Debug)]
pub struct Pawl {
    sidecar: Client,
    policy: String,
    token_file: Option<PathBuf>,
}

impl Pawl {
    /// A client of the sidecar at `address` (`http://HOST:PORT` or `unix:/PATH`) for `policy`.
    pub fn new(address: &str, policy: &str) -> Result<Self, HttpError> {
        let sidecar = Client::new(address)?;
        Ok(Self {
            sidecar,
            policy: policy.to_owned(),
            token_file: None,
        })
    }

    /// Sends the bearer token in this file, for a policy with `auth: Token`. The file is read for each call, because it
    /// is small and may be created after this process has started.
    #[must_use]
    pub fn with_token_file(self, token_file: Option<PathBuf>) -> Self {
        Self { token_file, ..self }
    }

    /// Acquires all of `keys` or none, and waits in the queue for `terms.wait`. If cancelled, it gives up its place.
    pub async fn acquire(&self, keys: &[&str], terms: &Terms) -> Result<Lease, PawlError> {
        let (path, body) = match keys {
            [key] => (self.path(key), terms.body(None)),
            keys => (self.list(), terms.body(Some(keys))),
        };
        let asked = clock::now();
        let grant = self
            .call(Method::POST, &path, &body, terms.wait.unwrap_or_default())
            .await?;
        Lease::granted(keys, &grant, asked).ok_or(PawlError::Strange("a grant without its terms"))
    }

    /// Like [`Pawl::acquire`], but gives up its place if the backend is unavailable. Otherwise a waiting caller learns
    /// of that only at the end of its wait, because the backend may recover in time.
    pub async fn acquire_if_reachable(
        &self,
        keys: &[&str],
        terms: &Terms,
    ) -> Result<Lease, PawlError> {
        tokio::select! {
            biased;
            lease = self.acquire(keys, terms) => lease,
            error = self.unreachable(keys) => Err(error),
        }
    }

    /// Checks the first key repeatedly, and returns when the backend was unavailable twice in a row.
    async fn unreachable(&self, keys: &[&str]) -> PawlError {
        let (mut pause, mut is_away) = (LOOK, false);
        loop {
            tokio::time::sleep(pause).await;
            match self.holder(keys.first().unwrap_or(&"")).await {
                Err(error @ PawlError::Unavailable { .. }) => {
                    if is_away {
                        return error;
                    }
                    (pause, is_away) = (LOOK, true);
                }
                _ => (pause, is_away) = ((pause * 2).min(LONGEST_LOOK), false),
            }
        }
    }

    /// Extends a lease by its ttl, or returns that it was lost. Without an answer, the old deadline remains.
    pub async fn renew(&self, lease: &mut Lease) -> Result<(), PawlError> {
        let asked = clock::now();
        let path = format!("/v1/leases/{}/renew", lease.id);
        let renewed = self
            .call(Method::POST, &path, &json!({}), Duration::ZERO)
            .await?;
        let expires_in = renewed["expiresInMs"].as_u64().map(Duration::from_millis);
        lease.deadline =
            asked + expires_in.ok_or(PawlError::Strange("a renewal without its end"))?;
        Ok(())
    }

    /// Releases a lease. [`PawlError::Lost`] means that it had been lost before: another holder may have had the lock
    /// while this one still worked. The call is repeated if there is no answer.
    pub async fn release(&self, lease: &Lease) -> Result<(), PawlError> {
        let path = format!("/v1/leases/{}", lease.id);
        // The same key for every attempt, so that a repeated release whose first answer was lost is not reported as
        // lost.
        let once = format!("{:032x}", rand::random::<u128>());
        let mut tries = 0;
        loop {
            let head = self.request(Method::DELETE, &path);
            let head = head.header("idempotency-key", &once);
            match self.sidecar.send(head, &Value::Null, ANSWER).await {
                Ok(answer) => return error::check(&answer).map(drop),
                Err(e) if tries == 2 => return Err(e.into()),
                Err(_) => tries += 1,
            }
        }
    }

    /// Acquires a key and holds it while the returned stream exists. The stream reports the state of the lock.
    pub async fn stream(&self, key: &str, terms: &Terms) -> Result<Stream, PawlError> {
        let head = self.request(Method::POST, &self.path(key));
        let head = head.header("accept", "text/event-stream");
        let limit = ANSWER + terms.wait.unwrap_or_default();
        let answer = self.sidecar.open(head, &terms.body(None), limit).await?;
        if answer.status() == StatusCode::OK {
            return Ok(Stream::new(answer.into_body()));
        }
        error::check(&self.sidecar.read(answer).await?)?;
        Err(PawlError::Strange("a success without a stream"))
    }

    /// The holder of `key`, since when it has held it, and the number of waiters.
    pub async fn holder(&self, key: &str) -> Result<Value, PawlError> {
        self.get(&self.path(key)).await
    }

    /// The leases, holds and waiters of this sidecar.
    pub async fn locks(&self) -> Result<Value, PawlError> {
        self.get(&self.list()).await
    }

    fn list(&self) -> String {
        format!("/v1/locks/{}", self.policy)
    }

    fn path(&self, key: &str) -> String {
        format!("{}/{}", self.list(), utf8_percent_encode(key, NOT_IN_KEY))
    }

    async fn get(&self, path: &str) -> Result<Value, PawlError> {
        self.call(Method::GET, path, &Value::Null, Duration::ZERO)
            .await
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        wait: Duration,
    ) -> Result<Value, PawlError> {
        let head = self.request(method, path);
        error::check(&self.sidecar.send(head, body, wait + ANSWER).await?)
    }

    /// The head of a request, with the pod's token if there is one.
    fn request(&self, method: Method, path: &str) -> Builder {
        let head = self.sidecar.request(method, path);
        match self.token_file.as_ref().map(std::fs::read_to_string) {
            Some(Ok(token)) => head.header("authorization", format!("Bearer {}", token.trim_end())),
            _ => head,
        }
    }
}
