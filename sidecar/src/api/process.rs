//! Leases that end with the process that asked for them.

use std::rc::Rc;

use futures::future::{FutureExt, LocalBoxFuture};
use rustix::io::Errno;
use tokio::io::{Interest, unix::AsyncFd};

use super::error::ApiError;
use crate::transport::Socket;

/// The most leases that may be bound at a time, if the process may open so many files: each keeps one open.
const MAX_BOUND: usize = 4_096;

/// Ready when the process has ended.
pub(super) type Ended = LocalBoxFuture<'static, ()>;

/// The processes that are watched.
#[derive(Debug)]
pub(super) struct Processes {
    pub(super) max: usize,
    watched: Rc<()>,
}

impl Processes {
    /// Watches none. At most [`MAX_BOUND`], and an eighth of the files that this process may open.
    pub(super) fn new(files: usize) -> Self {
        Self {
            max: MAX_BOUND.min(files / 8),
            watched: Rc::default(),
        }
    }

    /// The end of the process that connected a socket. It is found by a file of the kernel that stands for this process,
    /// also in another PID namespace, and never for a later process with the same number.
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
            // An error of the event loop would end the lease early; it has none for a file that is open.
            let _ = file.readable().await;
            drop(watched);
        };
        Ok(ended.boxed_local())
    }
}
