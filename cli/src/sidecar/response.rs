//! Reads a response without blocking, so that a process can wait for several things at once.

use std::{
    io::{self, ErrorKind, Read},
    os::fd::{AsFd, BorrowedFd},
    time::Duration,
};

use pawl_api::Problem;
use pawl_lock::Instant;
use serde::de::DeserializeOwned;

use super::{SidecarClient, Socket};
use crate::{clock, error::CliError, poll};

/// The maximum size of a response or an event. A page of 100 keys that each have 500 holders with
/// the longest names is about 22 MB.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// A response that may not have arrived completely.
pub(crate) struct PendingResponse {
    socket: Socket,
    /// The bytes that have been received and not yet returned.
    buffer: Vec<u8>,
    /// Whether the response is a success, or `None` until the head has arrived.
    is_success: Option<bool>,
    is_closed: bool,
}

impl PendingResponse {
    /// Starts reading the response to the request that was sent on `socket`.
    pub(super) fn new(socket: Socket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            buffer: Vec::new(),
            is_success: None,
            is_closed: false,
        })
    }

    /// Continues reading an event stream whose earlier events another process has read.
    pub(crate) fn resume(socket: Socket) -> io::Result<Self> {
        Ok(Self {
            is_success: Some(true),
            ..Self::new(socket)?
        })
    }

    /// Blocks until the whole body has arrived, and returns it as [`Self::try_body`] does.
    pub(crate) fn wait_for_body<T: DeserializeOwned>(
        mut self,
        sidecar: &SidecarClient<'_>,
        timeout_at: Instant,
    ) -> Result<T, CliError> {
        loop {
            if let Some(result) = self.try_body(sidecar, timeout_at) {
                return result;
            }
            poll::wait_readable(&[self.as_fd()], clock::time_until(timeout_at))?;
        }
    }

    /// Returns the body once it is complete, or `null` if it is empty. Returns an error instead if
    /// the status is not a success, or if `timeout_at` has passed.
    pub(crate) fn try_body<T: DeserializeOwned>(
        &mut self,
        sidecar: &SidecarClient<'_>,
        timeout_at: Instant,
    ) -> Option<Result<T, CliError>> {
        // Read the clock first, so that a response that arrived during a pause is no timeout.
        let is_timed_out = clock::time_until(timeout_at) == Duration::ZERO;
        self.receive();
        if !self.is_closed {
            let timeout = || Err(sidecar.unreachable_error(ErrorKind::TimedOut.into()));
            return is_timed_out.then(timeout);
        }

        Some(match self.is_success {
            Some(true) if self.buffer.is_empty() => sidecar.parse(b"null"),
            Some(true) => sidecar.parse(&self.buffer),
            _ => Err(self.failure(sidecar)),
        })
    }

    /// Returns the next block of an event stream once it is complete. Returns an error instead if
    /// the status is not a success, or if the stream has ended.
    pub(crate) fn try_block(
        &mut self,
        sidecar: &SidecarClient<'_>,
    ) -> Option<Result<String, CliError>> {
        self.receive();
        if self.is_success == Some(true)
            && let Some(block) = self.take_until(b"\n\n")
        {
            return Some(Ok(block));
        }

        self.is_closed.then(|| Err(self.failure(sidecar)))
    }

    /// Buffers what has arrived, and parses the head as soon as it is complete.
    fn receive(&mut self) {
        if !self.is_closed {
            let room = MAX_RESPONSE_BYTES.saturating_sub(self.buffer.len());
            let mut socket = (&self.socket).take(room as u64);
            let result = socket.read_to_end(&mut self.buffer);
            self.is_closed = !result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        }

        if self.is_success.is_none()
            && let Some(head) = self.take_until(b"\r\n\r\n")
        {
            // The head starts with a status line, such as `HTTP/1.0 200 OK`.
            let is_2xx = head
                .split(' ')
                .nth(1)
                .is_some_and(|status| status.starts_with('2'));
            self.is_success = Some(is_2xx);
        }
    }

    /// Removes and returns the buffer's contents up to and including `end`, if it is there.
    fn take_until(&mut self, end: &[u8]) -> Option<String> {
        let start = self.buffer.windows(end.len()).position(|it| it == end)?;
        let bytes: Vec<u8> = self.buffer.drain(..start + end.len()).collect();
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the error for a connection that has closed without the expected result.
    fn failure(&self, sidecar: &SidecarClient<'_>) -> CliError {
        if self.is_success != Some(false) {
            return sidecar.unreachable_error(ErrorKind::UnexpectedEof.into());
        }

        match sidecar.parse::<Problem<'_>>(&self.buffer) {
            Ok(problem) => problem.into(),
            Err(error) => error,
        }
    }
}

impl AsFd for PendingResponse {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
