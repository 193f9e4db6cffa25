//! A connection to the sidecar, as hyper uses it.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::rt::ReadBufCursor;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use super::address::Address;

const READ_SIZE: usize = 4096;

#[cfg(not(target_vendor = "apple"))]
const NO_SIGPIPE: SendFlags = SendFlags::NOSIGNAL;
/// There is no such flag here. Tokio's sockets have the option `SO_NOSIGPIPE` instead.
#[cfg(target_vendor = "apple")]
const NO_SIGPIPE: SendFlags = SendFlags::empty();

trait Stream: AsyncRead + AsyncWrite + AsFd + Send + Unpin {
    /// Deregisters the socket from its runtime.
    fn into_fd(self: Box<Self>) -> io::Result<OwnedFd>;
}

impl Stream for TcpStream {
    fn into_fd(self: Box<Self>) -> io::Result<OwnedFd> {
        self.into_std().map(OwnedFd::from)
    }
}

impl Stream for UnixStream {
    fn into_fd(self: Box<Self>) -> io::Result<OwnedFd> {
        self.into_std().map(OwnedFd::from)
    }
}

/// A TCP or Unix socket that is registered with a runtime.
pub(super) struct Socket(Box<dyn Stream>);

impl Socket {
    /// Opens a connection. No proxy setting applies to it.
    pub(super) async fn connect(address: &Address) -> io::Result<Self> {
        match address {
            Address::Tcp(authority) => {
                let host = authority.host().trim_matches(['[', ']']);
                let port = authority.port_u16().unwrap_or(80);
                let stream = TcpStream::connect((host, port)).await?;
                stream.set_nodelay(true)?;
                Ok(Self(Box::new(stream)))
            }
            Address::Unix(path) => Ok(Self(Box::new(UnixStream::connect(path).await?))),
        }
    }

    /// Registers an idle connection to `address` with the current runtime.
    pub(super) fn from_fd(fd: OwnedFd, address: &Address) -> io::Result<Self> {
        Ok(match address {
            Address::Tcp(_) => Self(Box::new(TcpStream::from_std(fd.into())?)),
            Address::Unix(_) => Self(Box::new(UnixStream::from_std(fd.into())?)),
        })
    }

    pub(super) fn into_fd(self) -> io::Result<OwnedFd> {
        self.0.into_fd()
    }

    /// Ends the connection, even if a forked child still has a descriptor for it.
    pub(super) fn close(self) {
        // This fails only if the connection has ended already.
        let _ = rustix::net::shutdown(self.0.as_fd(), Shutdown::Both);
    }
}

impl hyper::rt::Read for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut cursor: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let mut bytes = [0; READ_SIZE];
        let bytes = &mut bytes[..READ_SIZE.min(cursor.remaining())];

        let mut buffer = ReadBuf::new(bytes);
        let length = match Pin::new(&mut *self.0).poll_read(cx, &mut buffer)? {
            Poll::Ready(()) => buffer.filled().len(),
            // Tokio reads only if its reactor has seen the socket become readable, and a runtime
            // that was blocked or paused has not. Ask the kernel, so that no event is overlooked.
            Poll::Pending => {
                match rustix::net::recv(self.0.as_fd(), &mut *bytes, RecvFlags::empty()) {
                    Ok((length, _)) => length,
                    Err(Errno::AGAIN) => return Poll::Pending,
                    Err(error) => return Poll::Ready(Err(error.into())),
                }
            }
        };

        cursor.put_slice(&bytes[..length]);
        Poll::Ready(Ok(()))
    }
}

impl hyper::rt::Write for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Tokio would first wait until its reactor has seen that the socket is writable.
        match rustix::net::send(self.0.as_fd(), bytes, NO_SIGPIPE) {
            Err(Errno::AGAIN) => Pin::new(&mut *self.0).poll_write(cx, bytes),
            result => Poll::Ready(Ok(result?)),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0).poll_shutdown(cx)
    }
}
