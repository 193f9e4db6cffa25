//! Checks whether file descriptors are ready for reading or writing.

use std::{io, os::fd::BorrowedFd, time::Duration};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};

/// Blocks until one of `sockets` is readable or closed, a signal arrives, or `timeout` has passed.
pub(crate) fn wait_readable(sockets: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<()> {
    let mut sockets: Vec<PollFd<'_>> = sockets
        .iter()
        .map(|socket| PollFd::new(socket, PollFlags::IN))
        .collect();

    // A timeout that is too long to convert is as good as none.
    match poll(&mut sockets, Timespec::try_from(timeout).ok().as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a short write to `file` would not block.
pub(crate) fn is_writable(file: BorrowedFd<'_>) -> bool {
    let mut files = [PollFd::new(&file, PollFlags::OUT)];
    poll(&mut files, Some(&Timespec::default())) != Ok(0)
}

/// Returns whether `file` becomes readable or is closed within `timeout`.
pub(crate) fn is_readable_within(file: BorrowedFd<'_>, timeout: Duration) -> bool {
    let mut files = [PollFd::new(&file, PollFlags::IN)];
    poll(&mut files, Timespec::try_from(timeout).ok().as_ref()) != Ok(0)
}
