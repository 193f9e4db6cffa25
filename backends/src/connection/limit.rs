//! Bounds the memory that one response of a server can take (invariant: Bounded resources).
//!
//! The drivers for Redis and Postgres buffer a response of any size. [`LimitedStream`] sits between
//! such a driver and its socket, and fails the connection before a response grows too large.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum size of a response, including an estimate of the driver's memory for its parts.
/// Pawl's largest responses list the shared holders of a key, or the slots of a Redis Cluster.
pub(crate) const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// Follows the bytes from a server closely enough to know where each response ends.
pub(crate) trait Framing: Unpin {
    /// Takes the next bytes of the stream, which may be split anywhere.
    ///
    /// # Errors
    /// Fails if a response is too large or malformed.
    fn observe(&mut self, bytes: &[u8]) -> io::Result<()>;
}

/// The size of the response that is being received.
#[derive(Default)]
pub(crate) struct ResponseSize(usize);

impl ResponseSize {
    /// Adds bytes that have arrived or were announced. Fails above [`MAX_RESPONSE_BYTES`].
    pub(crate) fn add(&mut self, bytes: usize) -> io::Result<()> {
        self.0 = self.0.saturating_add(bytes);
        if self.0 > MAX_RESPONSE_BYTES {
            let message = format!(
                "the response is larger than {} MiB",
                MAX_RESPONSE_BYTES >> 20
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(())
    }

    /// Returns whether no response is being received.
    pub(crate) const fn is_zero(&self) -> bool {
        self.0 == 0
    }
}

/// A stream whose reads fail once its [`Framing`] does.
pub(crate) struct LimitedStream<S, F> {
    pub(crate) stream: S,
    framing: F,
}

impl<S, F: Default> LimitedStream<S, F> {
    /// Wraps a stream on which the next byte starts a response.
    pub(crate) fn new(stream: S) -> Self {
        let framing = F::default();
        Self { stream, framing }
    }
}

impl<S: AsyncRead + Unpin, F: Framing> AsyncRead for LimitedStream<S, F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;

        let result = self.framing.observe(&buffer.filled()[start..]);
        if let Err(error) = &result {
            tracing::warn!(%error, "closing the connection to a backend");
            buffer.set_filled(start);
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin, F: Framing> AsyncWrite for LimitedStream<S, F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
