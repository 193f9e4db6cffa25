//! Messages between the processes of `pawl run`.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use rustix::{
    io::{FdFlags, fcntl_setfd, retry_on_intr},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
    },
};
use serde::{Serialize, de::DeserializeOwned};

use super::platform;

/// The maximum size of a message. The largest one contains a few paths.
pub(super) const MAX_MESSAGE_BYTES: usize = 16 << 10;
/// The maximum number of file descriptors in a message.
const MAX_FDS: usize = 6;

/// One end of a pair of datagram sockets. Each message is JSON, and can carry file descriptors. A
/// stream socket works too if its two sides take turns, because their messages then cannot merge.
pub(super) struct Channel(OwnedFd);

impl Channel {
    pub(super) fn pair() -> io::Result<(Self, Self)> {
        let (first, second) = platform::datagram_pair()?;
        Ok((Self(first.into()), Self(second.into())))
    }

    /// Sends a message without blocking. Fails with `WouldBlock` if the other end's queue is full.
    pub(super) fn send(&self, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
            return Err(io::Error::other("too many file descriptors in a message"));
        }

        let data = [IoSlice::new(&bytes)];
        sendmsg(&self.0, &data, &mut control, SendFlags::DONTWAIT).map_err(platform::send_error)?;
        Ok(())
    }

    /// Blocks until a message arrives. Returns it, and its file descriptors.
    pub(super) fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<OwnedFd>)> {
        self.receive_with(RecvFlags::empty())
    }

    /// Returns the next message if there is one, without blocking.
    pub(super) fn try_receive<T: DeserializeOwned>(&self) -> Option<T> {
        let (message, _) = self.receive_with(RecvFlags::DONTWAIT).ok()?;
        Some(message)
    }

    /// Like [`Self::try_receive`], for a stream socket. Fails once the other side has closed it.
    pub(super) fn try_receive_until_closed<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        match self.receive_with(RecvFlags::DONTWAIT) {
            Ok((message, _)) => Ok(Some(message)),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Err(error),
            Err(_) => Ok(None),
        }
    }

    fn receive_with<T: DeserializeOwned>(&self, flags: RecvFlags) -> io::Result<(T, Vec<OwnedFd>)> {
        let mut bytes = [0; MAX_MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut data = [IoSliceMut::new(&mut bytes)];
        let length = retry_on_intr(|| recvmsg(&self.0, &mut data, &mut control, flags))?.bytes;
        if length == 0 {
            return Err(io::ErrorKind::ConnectionReset.into());
        }

        let mut fds = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                fds.extend(received);
            }
        }
        for fd in &fds {
            fcntl_setfd(fd, FdFlags::CLOEXEC)?;
        }

        Ok((serde_json::from_slice(&bytes[..length])?, fds))
    }
}

impl From<OwnedFd> for Channel {
    fn from(socket: OwnedFd) -> Self {
        Self(socket)
    }
}

impl From<Channel> for OwnedFd {
    fn from(channel: Channel) -> Self {
        channel.0
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
