//! Leases that end with the process that asked for them.

use std::rc::Rc;

use futures::future::{FutureExt, LocalBoxFuture};
use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::transport::Socket;

/// The most leases that may be bound at a time, if the process may open so many files: each keeps one open.
const MAX_BOUND: usize = 4_096;

/// Ready when the process has ended.
pub(crate) type Ended = LocalBoxFuture<'static, ()>;

/// Why the process at the other end of a socket cannot be watched.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProcessError {
    /// TCP does not say which process it is.
    #[error("is for requests on the Unix socket: a TCP connection does not show its process")]
    Tcp,
    /// The kernel has no file that stands for the process.
    #[error("needs Linux 6.5 or newer (SO_PEERPIDFD)")]
    Kernel,
    /// It has ended.
    #[error("found no living process at the other end")]
    Gone,
    /// As many processes are watched as may be.
    #[error("can watch at most {max} processes")]
    TooMany {
        /// The bound.
        max: usize,
    },
    /// The event loop does not take the file.
    #[error("cannot watch the process")]
    Unwatchable,
}

/// The processes that are watched.
#[derive(Debug)]
pub(crate) struct Processes {
    max: usize,
    watched: Rc<()>,
}

impl Processes {
    /// Watches none. At most [`MAX_BOUND`], and an eighth of the files that this process may open.
    pub(super) fn new() -> Self {
        Self {
            max: Self::max(getrlimit(Resource::Nofile).current),
            watched: Rc::default(),
        }
    }

    /// How many processes may be watched if so many files may be open.
    pub(crate) fn max(files: Option<u64>) -> usize {
        let files = files.unwrap_or(u64::MAX);
        usize::try_from(files / 8).map_or(MAX_BOUND, |eighth| eighth.min(MAX_BOUND))
    }

    /// The end of the process that connected a socket. It is found by a file of the kernel that stands for this process,
    /// also in another PID namespace, and never for a later process with the same number.
    ///
    /// # Errors
    /// [`ProcessError`].
    pub(super) fn watch(&self, socket: &Socket) -> Result<Ended, ProcessError> {
        let Socket::Right(socket) = socket else {
            return Err(ProcessError::Tcp);
        };
        if Rc::strong_count(&self.watched) > self.max {
            return Err(ProcessError::TooMany { max: self.max });
        }
        let file =
            pawl_peer::process(socket).map_err(|error| match Errno::from_io_error(&error) {
                Some(Errno::NOPROTOOPT) => ProcessError::Kernel,
                _ => ProcessError::Gone,
            })?;
        #[expect(
            deprecated,
            reason = "unsound for types that may close their file; an OwnedFd keeps it open"
        )]
        let file = AsyncFd::with_interest(file, Interest::READABLE)
            .map_err(|_| ProcessError::Unwatchable)?;
        let watched = Rc::clone(&self.watched);
        let ended = async move {
            // An error of the event loop would end the lease early; it has none for a file that is open.
            let _ = file.readable().await;
            drop(watched);
        };
        Ok(ended.boxed_local())
    }
}
