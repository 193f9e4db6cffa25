//! A client socket with buffered reads, timeouts and disconnect detection.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::{FutureExt, poll_immediate};
use rustix::net::{RecvFlags, recv};
use tokio::{
    io::{AsyncWriteExt, Interest},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::io::poll_read_buf;

use super::{BufferPool, Socket};

/// How long a caller may take to read a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a closing connection waits for the caller to close its side. A rejected caller that
/// keeps sending for up to this long can still read the response before the connection is reset.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of bytes to read and discard while lingering.
const MAX_LINGER_BYTES: usize = 1 << 20;
/// How many bytes of pipelined requests to buffer while a request is waiting. Reading them reveals
/// a disconnect that follows them.
const MAX_READ_AHEAD: usize = 32 * 1024;
/// How often to check for a disconnect once the read-ahead buffer is full.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A socket and its read buffer.
///
/// The methods box their timers, which would otherwise enlarge the task of every connection.
#[derive(Debug)]
pub(crate) struct BufferedSocket {
    pub(crate) inner: Socket,
    /// Bytes that have been received but not consumed yet. The buffer goes back to the pool when a
    /// read leaves it empty.
    buffer: Vec<u8>,
    is_reset: bool,
    pool: Rc<BufferPool>,
}

impl BufferedSocket {
    pub(crate) const fn new(socket: Socket, pool: Rc<BufferPool>) -> Self {
        Self {
            inner: socket,
            buffer: Vec::new(),
            is_reset: false,
            pool,
        }
    }

    pub(crate) fn buffer(&self) -> &[u8] {
        &self.buffer
    }

    /// Removes `count` bytes from the front of the buffer.
    pub(crate) fn consume(&mut self, count: usize) {
        self.buffer.drain(..count);
    }

    /// Reads the available bytes into the buffer and returns their number. Zero means that the
    /// caller has closed its side.
    pub(crate) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.buffer.capacity() == 0 {
            self.buffer = self.pool.take();
        }

        let read = poll_read_buf(Pin::new(&mut self.inner), cx, &mut self.buffer);
        if self.buffer.is_empty() {
            self.pool.recycle(std::mem::take(&mut self.buffer));
        }

        read.map_err(|error| self.record_error(error))
    }

    /// Like [`BufferedSocket::poll_fill`], but waits for bytes until `deadline`.
    ///
    /// # Errors
    /// Returns the socket's I/O errors, or [`ErrorKind::TimedOut`] at the deadline.
    pub(crate) async fn fill(&mut self, deadline: Instant) -> io::Result<usize> {
        Box::pin(timeout_at(deadline, poll_fn(|cx| self.poll_fill(cx)))).await?
    }

    /// Awaits `work`. If the caller disconnects first, drops the work and returns `None`.
    pub(crate) async fn unless_disconnected<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            () = self.wait_for_disconnect() => None,
            output = work => Some(output),
        }
    }

    /// Waits until the caller closes its side or the connection breaks. Cancel safe.
    async fn wait_for_disconnect(&mut self) {
        while self.buffer.len() < MAX_READ_AHEAD {
            if let Ok(0) | Err(_) = poll_fn(|cx| self.poll_fill(cx)).await {
                return;
            }
        }

        // The buffer is full, so poll the socket's readiness instead of reading more.
        while !self.is_half_closed() {
            Box::pin(sleep(DISCONNECT_POLL_INTERVAL)).await;
        }
    }

    /// Returns whether the event loop has seen the caller close its side, even if there are still
    /// bytes to read.
    fn is_half_closed(&self) -> bool {
        let ready = match &self.inner {
            Socket::Left(socket) => socket.ready(Interest::READABLE).now_or_never(),
            Socket::Right(socket) => socket.ready(Interest::READABLE).now_or_never(),
        };
        ready.is_some_and(|ready| ready.ok().is_none_or(tokio::io::Ready::is_read_closed))
    }

    /// Returns whether the caller has closed its side and left no bytes to read, in which case it
    /// is not waiting for a response. This queries the kernel directly, because the event loop's
    /// view may be out of date.
    pub(crate) fn is_closed_now(&mut self) -> bool {
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let peeked = match &self.inner {
            Socket::Left(socket) => recv(socket, &mut [0], flags),
            Socket::Right(socket) => recv(socket, &mut [0], flags),
        };

        match peeked.map_err(|error| self.record_error(error.into()).kind()) {
            Ok((_, read)) => read == 0,
            Err(kind) => !matches!(kind, ErrorKind::WouldBlock | ErrorKind::Interrupted),
        }
    }

    /// Returns whether the caller is known to have reset the connection. That happens when it
    /// closes without reading all responses, for example because its process died.
    pub(crate) fn is_reset(&self) -> bool {
        // If the caller closed its side just before a response was written, the reset follows the
        // end of the input, and no read has reported it.
        let pending_error = match &self.inner {
            Socket::Left(socket) => socket.take_error(),
            Socket::Right(socket) => socket.take_error(),
        };
        self.is_reset
            || pending_error
                .ok()
                .flatten()
                .is_some_and(|error| is_reset(&error))
    }

    /// Records whether `error` is a reset, because the kernel reports a reset only once. Returns
    /// the error unchanged.
    fn record_error(&mut self, error: io::Error) -> io::Error {
        self.is_reset |= is_reset(&error);
        error
    }

    /// Writes all of `bytes`, then returns the buffer to the pool. After an error, the client
    /// cannot have received all of them.
    ///
    /// # Errors
    /// Returns the socket's I/O errors, or [`ErrorKind::TimedOut`] if the caller does not read.
    pub(crate) async fn write(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        let mut write = pin!(self.inner.write_all(&bytes));
        let written = match poll_immediate(&mut write).await {
            Some(written) => written,
            None => Box::pin(timeout(WRITE_TIMEOUT, write)).await?,
        };

        self.pool.recycle(bytes);
        written.map_err(|error| self.record_error(error))
    }

    /// Like [`BufferedSocket::write`], but waits for as long as the caller stays connected.
    pub(crate) async fn write_without_timeout(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        let written = self.inner.write_all(&bytes).await;

        self.pool.recycle(bytes);
        written.map_err(|error| self.record_error(error))
    }

    /// Shuts down the write side. If `linger` is set, it then discards input until the caller
    /// closes its side.
    ///
    /// Lingering makes sure that the last response arrives: closing a socket with unread input
    /// resets the connection, and the caller may then never see the response.
    pub(crate) async fn close(&mut self, linger: bool) {
        if self.inner.shutdown().await.is_err() || !linger {
            return;
        }

        let deadline = Instant::now() + LINGER_TIMEOUT;
        let mut discarded = 0;
        while discarded < MAX_LINGER_BYTES {
            self.buffer.clear();
            match self.fill(deadline).await {
                Ok(0) | Err(_) => return,
                Ok(read) => discarded += read,
            }
        }
    }
}

fn is_reset(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
    )
}
