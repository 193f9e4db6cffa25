//! macOS has no pidfds, but a kqueue can watch a process.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
};

use nix::sys::{
    event::{EvFlags, EventFilter, FilterFlag, KEvent, Kqueue},
    socket::{getsockopt, sockopt::LocalPeerPid},
};

/// Returns a kqueue for the process that last used the other end of `socket` (`LOCAL_PEERPID`).
///
/// The descriptor becomes readable when the process exits. If the process has exited just before
/// this call and its id has been reused, the new process is watched. That can only delay the event.
///
/// # Errors
/// Fails if the process has exited or closed its end, or if the socket is not a Unix socket.
pub fn watch_peer_exit(socket: impl AsFd) -> io::Result<OwnedFd> {
    let pid = getsockopt(&socket, LocalPeerPid)?;
    let exit = KEvent::new(
        usize::try_from(pid).map_err(io::Error::other)?,
        EventFilter::EVFILT_PROC,
        EvFlags::EV_ADD,
        FilterFlag::NOTE_EXIT,
        0,
        0,
    );

    // Without room for events, the call does not block.
    let queue = Kqueue::new()?;
    queue.kevent(&[exit], &mut [], None)?;
    Ok(queue.into())
}
