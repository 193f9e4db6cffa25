//! Linux has pidfds for this purpose.

use std::{
    io,
    os::{
        fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
        raw::c_int,
    },
};

/// Returns a pidfd for the process that connected `socket` (`SO_PEERPIDFD`, since Linux 6.5).
///
/// The descriptor becomes readable when the process exits. It works across PID namespaces, and
/// never refers to a later process that reuses the id.
///
/// # Errors
/// Fails with `ENOPROTOOPT` if the kernel lacks the option, and with other errors if the process
/// has exited or the socket is not a Unix socket.
pub fn watch_peer_exit(socket: impl AsFd) -> io::Result<OwnedFd> {
    let mut pidfd: c_int = -1;
    let mut length = libc::socklen_t::try_from(size_of::<c_int>()).map_err(io::Error::other)?;

    // SAFETY: the descriptor is open for as long as `socket` is borrowed. The kernel writes at most
    // `length` bytes to `pidfd`, which has that size, and reads nothing from it.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERPIDFD,
            (&raw mut pidfd).cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    if pidfd < 0 {
        return Err(io::ErrorKind::NotFound.into());
    }

    // SAFETY: the kernel has just opened this descriptor for the caller, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(pidfd) })
}

#[cfg(test)]
mod tests {
    use std::{io::Read, os::unix::net::UnixStream};

    use super::watch_peer_exit;

    #[test]
    fn the_process_at_the_other_end_is_found() {
        let (socket, _other) = UnixStream::pair().expect("a socket pair can be created");
        let pidfd = watch_peer_exit(&socket).expect("Linux 6.5 or newer");

        let mut info = String::new();
        let path = format!(
            "/proc/self/fdinfo/{}",
            std::os::fd::AsRawFd::as_raw_fd(&pidfd)
        );
        std::fs::File::open(path)
            .and_then(|mut fdinfo| fdinfo.read_to_string(&mut info))
            .expect("the pidfd is open");
        assert!(
            info.contains(&format!("Pid:\t{}\n", std::process::id())),
            "{info}"
        );
    }

    #[test]
    fn tcp_has_no_process() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        assert!(watch_peer_exit(&socket).is_err());
    }
}
