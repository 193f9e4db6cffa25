//! The idle connections of a client.

use std::io;
use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::address::Address;
use super::socket::Socket;
use crate::process::Creator;

const MAX_IDLE_CONNECTIONS: usize = 256;

/// Opens connections, and keeps idle ones for reuse.
///
/// An idle connection is a bare descriptor. It has no task or timer and belongs to no runtime, so a
/// client can outlive a runtime. A forked child does not use the pool that it has inherited.
#[derive(Debug)]
pub(super) struct ConnectionPool {
    pub(super) address: Address,
    creator: Creator,
    idle: Mutex<Vec<OwnedFd>>,
}

impl ConnectionPool {
    pub(super) fn new(address: Address) -> Self {
        Self {
            address,
            creator: Creator::current(),
            idle: Mutex::default(),
        }
    }

    /// Returns an idle connection, or else a new one.
    pub(super) async fn take(&self) -> io::Result<Socket> {
        match self.take_idle() {
            Some(fd) => Socket::from_fd(fd, &self.address),
            None => Socket::connect(&self.address).await,
        }
    }

    /// Keeps a connection that can serve another request, if there is room for it.
    pub(super) fn put(&self, socket: Socket) {
        if self.creator.has_forked() {
            return;
        }

        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_CONNECTIONS {
            idle.extend(socket.into_fd());
        }
    }

    pub(super) fn close_idle(&self) {
        if !self.creator.has_forked() {
            self.idle.lock().clear();
        }
    }

    fn take_idle(&self) -> Option<OwnedFd> {
        if self.creator.has_forked() {
            return None;
        }

        // An idle connection becomes readable only when the sidecar has closed it.
        let is_open = |fd: &OwnedFd| {
            let read = rustix::net::recv(fd, &mut [0u8; 1], RecvFlags::empty());
            read == Err(Errno::AGAIN)
        };
        std::iter::from_fn(|| self.idle.lock().pop()).find(is_open)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_forked_child_uses_no_inherited_connection() {
        for (creator, is_reused) in [(Creator::current(), true), (Creator::parent(), false)] {
            let (idle, _sidecar) = UnixStream::pair().unwrap();
            idle.set_nonblocking(true).unwrap();
            let pool = ConnectionPool {
                address: Address::Unix("/pawl.sock".into()),
                creator,
                idle: Mutex::new(vec![idle.into()]),
            };

            assert_eq!(pool.take_idle().is_some(), is_reused);
        }
    }
}
