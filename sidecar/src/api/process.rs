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
const MAX_BOUND_LEASES: usize = 4_096;

/// Watches may use at most the file limit divided by this number.
const FILE_LIMIT_DIVISOR: usize = 8;

/// A future that completes when the watched process exits.
pub(super) type ProcessExit = LocalBoxFuture<'static, ()>;

/// Watches client processes, and limits the number of watches.
#[derive(Debug)]
pub(super) struct ProcessWatcher {
    pub(super) max_watches: usize,
    /// Each active watch holds a clone, so the strong count is the number of watches plus one.
    watch_counter: Rc<()>,
}

impl ProcessWatcher {
    /// Creates a watcher that allows [`MAX_BOUND_LEASES`] watches or an eighth of `file_limit`,
    /// whichever is less.
    pub(super) fn new(file_limit: usize) -> Self {
        Self {
            max_watches: MAX_BOUND_LEASES.min(file_limit / FILE_LIMIT_DIVISOR),
            watch_counter: Rc::default(),
        }
    }

    /// Returns a future that completes when the process at the other end of `socket` exits.
    ///
    /// On Linux, the process is identified by a pidfd, which works across PID namespaces and never
    /// refers to a later process that reuses the PID. On macOS, a kqueue takes its place.
    pub(super) fn watch(&self, socket: &Socket) -> Result<ProcessExit, ApiError> {
        // `Socket::Right` is a Unix stream.
        let Socket::Right(socket) = socket else {
            return Err(ApiError::CannotBind(
                "is for requests on the Unix socket: a TCP connection does not show its process",
            ));
        };
        if Rc::strong_count(&self.watch_counter) > self.max_watches {
            return Err(ApiError::LimitReached("bound_leases", self.max_watches));
        }

        let pidfd =
            pawl_peer::watch_peer_exit(socket).map_err(|error| {
                match Errno::from_io_error(&error) {
                    Some(Errno::NOPROTOOPT) => {
                        ApiError::CannotBind("needs Linux 6.5 or newer (SO_PEERPIDFD)")
                    }
                    _ => ApiError::CannotBind("found no living process at the other end"),
                }
            })?;
        #[expect(
            deprecated,
            reason = "unsound for types that may close their file; an OwnedFd keeps it open"
        )]
        let pidfd = AsyncFd::with_interest(pidfd, Interest::READABLE)
            .map_err(|_| ApiError::CannotBind("cannot watch the process"))?;

        let count_guard = Rc::clone(&self.watch_counter);
        let exit = async move {
            // A pidfd becomes readable when its process exits. An error would release the lease
            // early, but the event loop reports none for an open file.
            let _ = pidfd.readable().await;
            drop(count_guard);
        };
        Ok(exit.boxed_local())
    }
}
