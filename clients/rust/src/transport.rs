//! The interface that both the sidecar's HTTP API and the test double implement.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::clock::{Clock, Instant};
use crate::error::{Error, Holder, Lost};
use crate::http::HttpTransport;
use crate::request::AcquireRequest;
use crate::testing::MemorySidecar;

/// The sidecar writes to a waiting stream at least every 4 s, unless it is stalled.
const MAX_SILENCE: Duration = Duration::from_secs(20);

/// The terms of a lease. It does not implement `Debug`, because the lease id is a secret.
pub(crate) struct Grant {
    pub(crate) lease_id: String,
    /// The keys of the request, in its order, or else the key of the permit.
    pub(crate) keys: Vec<String>,
    /// One token for each key.
    pub(crate) tokens: Vec<u64>,
    pub(crate) permit: Option<u32>,
    pub(crate) ttl: Duration,
    /// The time that was left when the sidecar sent the grant.
    pub(crate) expires_in: Duration,
    pub(crate) deadline: Instant,
}

/// What a release tells the sidecar.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReleaseKind {
    Plain,
    /// The run of a job is done.
    Mark,
    /// The client has declared the lease lost, which the sidecar logs and counts.
    GiveUp,
}

/// What a stream reports.
pub(crate) enum Event {
    /// The sidecar has sent something, which may be only a keep-alive comment.
    Activity,
    /// The caller waits at this position.
    Queued(u64),
    /// The caller still waits, but the backend calls for it fail for this reason.
    Failing(Error),
    Granted(Grant),
    /// The acquire has failed.
    Refused(Error),
    /// The lease lasts until this deadline.
    Extended(Instant),
    /// The lease is lost or released, or the stream has broken.
    Ended(Lost),
}

/// The events of one acquire and its lease. Dropping it leaves the queue, or releases the lease.
pub(crate) trait EventStream: Send {
    /// Returns the next event, or `None` after a final `Refused` or `Ended`.
    ///
    /// `Pending` means that no event has arrived, and not just that the runtime has seen none.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>>;
}

/// Opens streams and releases leases.
#[derive(Debug, Clone)]
pub(crate) enum Transport {
    Http(Arc<HttpTransport>),
    Memory(MemorySidecar),
}

impl Transport {
    /// Returns the clock of the deadlines in this transport's events.
    pub(crate) fn clock(&self) -> Clock {
        match self {
            Self::Http(http) => http.clock,
            Self::Memory(_) => MemorySidecar::CLOCK,
        }
    }

    /// Returns how long a waiting stream may be silent, if there is a limit.
    pub(crate) fn max_silence(&self) -> Option<Duration> {
        matches!(self, Self::Http(_)).then_some(MAX_SILENCE)
    }

    pub(crate) fn is_same_sidecar(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Http(own), Self::Http(other)) => own.url == other.url,
            (Self::Memory(own), Self::Memory(other)) => own.is_same(other),
            _ => false,
        }
    }

    /// Sends an acquire.
    pub(crate) async fn open(
        &self,
        request: &AcquireRequest,
    ) -> Result<Box<dyn EventStream>, Error> {
        Ok(match self {
            Self::Http(http) => Box::new(http.open(request).await?),
            Self::Memory(memory) => Box::new(memory.open(request)?),
        })
    }

    /// Returns `None` if the key is free.
    pub(crate) async fn holder(&self, policy: &str, key: &str) -> Result<Option<Holder>, Error> {
        match self {
            Self::Http(http) => http.inspect(policy, key).await?.holder,
            Self::Memory(memory) => memory.holder(policy, key),
        }
    }

    /// Releases a lease. A mark gets a single attempt, because the caller retries it.
    pub(crate) async fn release(
        &self,
        grant: &Grant,
        kind: ReleaseKind,
        give_up_at: Instant,
    ) -> Result<(), Error> {
        match self {
            Self::Http(http) => http.release(grant, kind, give_up_at).await,
            Self::Memory(memory) => memory.release(grant, kind == ReleaseKind::Mark),
        }
    }
}
