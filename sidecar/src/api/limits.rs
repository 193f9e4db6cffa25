//! The limits on connections, open requests and large responses (invariant: Bounded resources).
//!
//! A request is *open* while it waits for something that its caller can cancel, or streams events.
//! Open requests cannot take all connections. Some are kept for the calls that renew or end leases,
//! so that finished work is never refused, and some for finding out who holds the keys. Idle
//! connections may use these reserves, because a new connection evicts one of them.

use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::{error::ApiError, route::ApiVerb};

/// The maximum number of waiting acquires and streams. A low file limit reduces it, and the next
/// two numbers too. With the engine's default limits, it must fit the chart's memory limit.
const MAX_LOCK_REQUESTS: usize = 12_288;
/// The size of each of the two reserves of connections.
const MAX_RESERVE: usize = 512;
/// The number of file descriptors kept for backends, policies and the admin server.
const MAX_OTHER_DESCRIPTORS: usize = 2_048;
/// The fewest of them, unless that is more than half of the file limit.
const MIN_OTHER_DESCRIPTORS: usize = 64;
/// The file limit from which none of these numbers is reduced.
const WANTED_FILE_LIMIT: usize = MAX_LOCK_REQUESTS + 2 * MAX_RESERVE + MAX_OTHER_DESCRIPTORS;
/// The highest file limit that every macOS accepts, whatever the hard limit says.
const FALLBACK_FILE_LIMIT: usize = 10_240;

/// How many large responses of each of the two kinds are built or written at a time. A list takes
/// up to about 2 MB for each policy.
const MAX_LARGE_RESPONSES: usize = 4;
/// How long a list waits for its turn.
const LARGE_RESPONSE_WAIT: Duration = Duration::from_secs(2);

/// The limits of one server, and how much of them is in use.
#[derive(Debug)]
pub(super) struct ApiLimits {
    pub(super) max_connections: usize,
    reserve: usize,
    open_requests: Rc<Cell<usize>>,
    large_responses: Arc<Semaphore>,
    /// A page of all keys waits for the backend, which must not hold up the local lists.
    key_pages: Arc<Semaphore>,
}

/// Counts a request as open until it is dropped.
#[derive(Debug)]
pub(super) struct OpenRequest(Rc<Cell<usize>>);

/// Raises the process's soft limit of open files as far as the API can use it, and returns the
/// limit that applies afterwards.
pub(super) fn raise_file_limit() -> usize {
    let to_count = |limit: Option<u64>| {
        let count = limit.and_then(|limit| limit.try_into().ok());
        count.unwrap_or(usize::MAX)
    };
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);

    for wanted in [WANTED_FILE_LIMIT, FALLBACK_FILE_LIMIT] {
        let wanted = wanted.min(to_count(maximum));
        let raised = Rlimit {
            current: Some(wanted as u64),
            maximum,
        };
        if wanted > to_count(current) && setrlimit(Resource::Nofile, raised).is_ok() {
            return wanted;
        }
    }
    to_count(current)
}

impl ApiLimits {
    /// Derives the limits from the process's file limit.
    pub(super) fn new(file_limit: usize) -> Self {
        let file_limit = file_limit.min(WANTED_FILE_LIMIT);
        let others = (file_limit / 4).clamp(MIN_OTHER_DESCRIPTORS, MAX_OTHER_DESCRIPTORS);
        let max_connections = (file_limit - others.min(file_limit / 2)).max(1);

        Self {
            max_connections,
            reserve: MAX_RESERVE.min(max_connections / 16),
            open_requests: Rc::default(),
            large_responses: Arc::new(Semaphore::new(MAX_LARGE_RESPONSES)),
            key_pages: Arc::new(Semaphore::new(MAX_LARGE_RESPONSES)),
        }
    }

    /// Fails if a request for `verb` would use a connection that is kept for other verbs.
    pub(super) fn admit(&self, verb: ApiVerb) -> Result<(), ApiError> {
        let max = match verb {
            ApiVerb::Renew | ApiVerb::Release | ApiVerb::GetLease | ApiVerb::Break => return Ok(()),
            ApiVerb::Inspect
            | ApiVerb::InspectRun
            | ApiVerb::ListKeys
            | ApiVerb::ListMarks
            | ApiVerb::Overview
            | ApiVerb::OverviewOfAll
            | ApiVerb::Status
            | ApiVerb::StatusOfAll
            | ApiVerb::Version => self.max_connections - self.reserve,
            ApiVerb::Acquire
            | ApiVerb::AcquireMultiple
            | ApiVerb::Once
            | ApiVerb::Forget
            | ApiVerb::WatchLease => self.max_lock_requests(),
        };

        if self.open_requests.get() >= max {
            return Err(ApiError::LimitReached("connections", max));
        }
        Ok(())
    }

    const fn max_lock_requests(&self) -> usize {
        self.max_connections - 2 * self.reserve
    }

    pub(super) fn open_request(&self) -> OpenRequest {
        self.open_requests.set(self.open_requests.get() + 1);
        OpenRequest(Rc::clone(&self.open_requests))
    }

    /// Waits until a large response may be built. The future is cancel safe.
    pub(super) fn large_response(
        &self,
    ) -> impl Future<Output = Result<OwnedSemaphorePermit, ApiError>> + use<> {
        wait_for_turn(Arc::clone(&self.large_responses))
    }

    /// Like [`Self::large_response`], for a page of the keys of all sidecars.
    pub(super) fn key_page(
        &self,
    ) -> impl Future<Output = Result<OwnedSemaphorePermit, ApiError>> + use<> {
        wait_for_turn(Arc::clone(&self.key_pages))
    }
}

async fn wait_for_turn(turns: Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ApiError> {
    match timeout(LARGE_RESPONSE_WAIT, turns.acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        _ => Err(ApiError::LimitReached("lists", MAX_LARGE_RESPONSES)),
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_follow_the_file_limit() {
        for (files, expected) in [
            (1 << 20, (13_312, 12_288)),
            (1_024, (768, 672)),
            (64, (32, 28)),
            (2, (1, 1)),
            (0, (1, 1)),
        ] {
            let limits = ApiLimits::new(files);
            let actual = (limits.max_connections, limits.max_lock_requests());
            assert_eq!(actual, expected, "{files} files");
        }
    }
}
