//! Watches the processes that leases are bound to, so that a lease is released when its process
//! exits.

use std::rc::Rc;

use futures::future::{FutureExt, LocalBoxFuture};
use rustix::io::Errno;
use tokio::io::{Interest, unix::AsyncFd};

use super::error::ApiError;
use crate::transport::Socket;

/// The maximum number of leases that can be bound to a process at a time. Each needs a file
/// descriptor, so a low file limit reduces this number.
const MAX_BOUND: usize = 4_096;

/// A future that completes when the watched process exits.
pub(super) type Ended = LocalBoxFuture<'static, ()>;

/// Watches client processes, and limits the number of watches.
#[derive(Debug)]
pub(super) struct Processes {
    pub(super) max: usize,
    /// Each active watch holds a clone, so the strong count is the number of watches plus one.
    watched: Rc<()>,
}

impl Processes {
    /// Creates a watcher that allows [`MAX_BOUND_LEASES`] watches or an eighth of `file_limit`,
    /// whichever is less.
    pub(super) fn new(files: usize) -> Self {
        Self {
            max: MAX_BOUND.min(files / 8),
            watched: Rc::default(),
        }
    }

    /// Returns a future that completes when the process at the other end of `socket` exits.
    ///
    /// The process is identified by a pidfd, which works across PID namespaces and never refers to
    /// a later process that reuses the PID.
    pub(super) fn watch(&self, socket: &Socket) -> Result<Ended, ApiError> {
        let Socket::Right(socket) = socket else {
            return Err(ApiError::Bind(
                "is for requests on the Unix socket: a TCP connection does not show its process",
            ));
        };
        if Rc::strong_count(&self.watched) > self.max {
            return Err(ApiError::Limit("bound_leases", self.max));
        }

        let file =
            pawl_peer::process(socket).map_err(|error| match Errno::from_io_error(&error) {
                Some(Errno::NOPROTOOPT) => {
                    ApiError::Bind("needs Linux 6.5 or newer (SO_PEERPIDFD)")
                }
                _ => ApiError::Bind("found no living process at the other end"),
            })?;
        #[expect(
            deprecated,
            reason = "unsound for types that may close their file; an OwnedFd keeps it open"
        )]
        let file = AsyncFd::with_interest(file, Interest::READABLE)
            .map_err(|_| ApiError::Bind("cannot watch the process"))?;

        let watched = Rc::clone(&self.watched);
        let ended = async move {
            // An error here would release the lease early, but the event loop reports none for an
            // open file.
            let _ = file.readable().await;
            drop(watched);
        };
        Ok(ended.boxed_local())
    }
}
