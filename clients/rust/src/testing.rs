//! A test double, with which an application tests its use of locks without any server.
//!
//! ```
//! use pawl_client::testing::MemorySidecar;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), pawl_client::Error> {
//! let sidecar = MemorySidecar::new();
//! let locks = sidecar.client();
//!
//! sidecar.hold("sync")?;
//! assert!(locks.try_lock("sync").await?.is_none());
//! # Ok(()) }
//! ```

use std::fmt;
use std::sync::{Arc, LazyLock};

use parking_lot::{Mutex, MutexGuard};

use crate::client::Client;
use crate::clock::Clock;
use crate::error::{Error, Holder};
use crate::request::{AcquireRequest, ONLY_POLICY};
use crate::transport::{Grant, Transport};

mod limits;
mod mark;
mod stream;
mod table;

use limits::{check_key, check_request};
use stream::MemoryStream;
use table::LockTable;

/// Grants locks within this process. Clones refer to the same double.
///
/// It supports all operations and options, and refuses the keys and ranges that every sidecar
/// refuses. It has no policies: it accepts every name, keeps their keys apart, and applies none of
/// their limits. Its controls apply to a key in every policy. It does not exclude other processes,
/// so it is never safe in production.
///
/// It grants the lowest free permit. To its controls, each permit is a key: `k`, `k~1`, and so on.
///
/// Only `max_hold` makes a lease expire, so a breakpoint does not. All times count on tokio's
/// clock, so tests can [pause](https://docs.rs/tokio/1/tokio/time/fn.pause.html) and advance it.
#[derive(Clone, Default)]
pub struct MemorySidecar(Arc<Mutex<LockTable>>);

impl MemorySidecar {
    pub(crate) const CLOCK: Clock = Clock::Runtime;

    /// Creates a double that shares nothing with others, so that tests can run in parallel.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the double of all clients in this process whose URL is `memory:`.
    pub fn shared() -> Self {
        static SHARED: LazyLock<MemorySidecar> = LazyLock::new(MemorySidecar::new);
        SHARED.clone()
    }

    /// Returns a client of this double, without reading the environment. For other settings, use
    /// [`ClientBuilder::memory`](crate::ClientBuilder::memory).
    pub fn client(&self) -> Client {
        let transport = Transport::Memory(self.clone());
        Client::new(transport, ONLY_POLICY.to_owned(), None)
    }

    /// Lets another owner hold a key, until [`free`](Self::free) is called.
    ///
    /// # Errors
    /// [`Error::Held`] if the key is busy, and [`Error::Invalid`] if it is not a valid key.
    pub fn hold(&self, key: &str) -> Result<(), Error> {
        check_key(key)?;
        self.table().hold(key)
    }

    /// Ends a [`hold`](Self::hold).
    ///
    /// # Errors
    /// [`Error::Invalid`] if `hold` was not called for the key.
    pub fn free(&self, key: &str) -> Result<(), Error> {
        self.table().free(key)
    }

    /// Ends the application's leases of a key with the reason `not_owner`, and frees the key, as a
    /// backend does that forgets the lock.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the application does not hold the key, so the test would show nothing.
    pub fn lose(&self, key: &str) -> Result<(), Error> {
        self.table().lose(key)
    }

    /// Lets acquires, waiters and marks fail with [`Error::Unavailable`], until
    /// [`recover`](Self::recover) is called. Leases stay valid.
    pub fn fail(&self) {
        self.table().set_failing(true);
    }

    /// Ends the effect of [`fail`](Self::fail).
    pub fn recover(&self) {
        self.table().set_failing(false);
    }

    /// Loses all leases, and forgets all holds, marks and failures.
    pub fn reset(&self) {
        self.table().reset();
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn open(&self, request: &AcquireRequest) -> Result<MemoryStream, Error> {
        check_request(request)?;
        Ok(MemoryStream::open(self.clone(), request))
    }

    pub(crate) fn holder(&self, policy: &str, key: &str) -> Result<Option<Holder>, Error> {
        check_key(key)?;
        Ok(self.table().holder(policy, key))
    }

    pub(crate) fn release(&self, grant: &Grant, is_done: bool) -> Result<(), Error> {
        let id = grant.lease_id.parse();
        let id = id.expect("the double's lease ids are the numbers of their claims");
        self.table().release(id, is_done)
    }

    /// Locks the table, and ends the claims whose time is over.
    fn table(&self) -> MutexGuard<'_, LockTable> {
        let mut table = self.0.lock();
        table.expire(Self::CLOCK.now());
        table
    }
}

impl fmt::Debug for MemorySidecar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemorySidecar").finish_non_exhaustive()
    }
}
