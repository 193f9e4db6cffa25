//! The witness, a process that notices the signals that are sent to the caller's process group.
//!
//! The wrapper and the command are both in that group, so forwarding such a signal would deliver it
//! twice, and many programs take a second Ctrl-C as the order to quit without cleaning up. The
//! kernel does not tell a process whether a signal was sent to it or to its group. But the witness
//! is in the group too, and nobody addresses it alone.
//!
//! The wrapper writes one byte, and the witness responds with the signals that it has caught since
//! its last response. Linux and macOS 15 signal the newest member of a group first, so the witness
//! has a signal by the time the wrapper asks about it.

use std::{
    io::{self, Read, Write},
    mem,
    os::unix::net::UnixStream,
    process::{Child, Stdio},
    time::Duration,
};

use super::{
    helper,
    signals::{SignalQueue, SignalSet},
};
use crate::{error::CliError, sidecar::BACKEND_VARIABLE};

/// The wrapper's handle to the witness. Dropping it kills the witness.
pub(super) struct WitnessHandle {
    process: Child,
    socket: UnixStream,
    /// The number of requests whose responses have not been read.
    open_requests: usize,
}

impl WitnessHandle {
    pub(super) fn start() -> io::Result<Self> {
        let (socket, witness_end) = UnixStream::pair()?;
        let process = helper::command(helper::WITNESS_ROLE, witness_end)
            .env_remove(BACKEND_VARIABLE)
            .stdout(Stdio::null())
            .spawn()?;

        Ok(Self {
            process,
            socket,
            open_requests: 0,
        })
    }

    /// Returns the signals that the witness has caught since the last call.
    ///
    /// If the witness is dead, or does not respond within `timeout`, the result is empty. A signal
    /// may then be delivered twice, but it is not lost.
    pub(super) fn take_signals(&mut self, timeout: Duration) -> SignalSet {
        self.request_signals(timeout).unwrap_or_default()
    }

    fn request_signals(&mut self, timeout: Duration) -> io::Result<SignalSet> {
        self.socket.set_read_timeout(Some(timeout))?;
        self.socket.set_write_timeout(Some(timeout))?;
        self.socket.write_all(&[0])?;
        self.open_requests += 1;

        // Only the last response counts. The others are late, and their signals were forwarded.
        let mut response = [0; 8];
        while self.open_requests > 0 {
            self.socket.read_exact(&mut response)?;
            self.open_requests -= 1;
        }
        Ok(SignalSet(u64::from_ne_bytes(response)))
    }
}

impl Drop for WitnessHandle {
    fn drop(&mut self) {
        helper::kill(&mut self.process);
    }
}

/// The entry point of the witness process. It returns when the wrapper has died.
pub(super) fn run_witness() -> Result<(), CliError> {
    let mut signals = SignalQueue::new()?;
    signals.catch_job_control()?;
    let mut wrapper: UnixStream = helper::parent_socket()?;

    while wrapper.read_exact(&mut [0]).is_ok() {
        signals.take();
        let SignalSet(bits) = mem::take(&mut signals.seen);
        // If the wrapper has died, the next read fails too.
        let _ = wrapper.write_all(&bits.to_ne_bytes());
    }
    Ok(())
}
