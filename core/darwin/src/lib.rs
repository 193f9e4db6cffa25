//! The system calls that Pawl needs only on macOS. On other systems this crate is empty.
//!
//! It exists to isolate `unsafe` code, and makes no decisions. The sources that it cites are those
//! of Apple's kernel, xnu-11417 (macOS 15).
//!
//! # Must not depend on
//! Any other crate of the workspace.

#![cfg(target_os = "macos")]

use std::{
    ffi::c_int,
    io, mem,
    os::fd::{AsFd, AsRawFd},
    ptr,
    time::Duration,
};

use nix::time::ClockId;

pub mod process;

/// From `netinet/tcp.h`.
const TCP_RXT_CONNDROPTIME: c_int = 0x80;

/// Returns the time since boot, including the time that the machine has slept.
///
/// `CLOCK_MONOTONIC_RAW` is `mach_continuous_time`, which advances during sleep
/// (`mach/mach_time.h`). The standard library's clock does not, and `CLOCK_MONOTONIC` is computed
/// from the wall time.
#[must_use]
#[expect(clippy::missing_panics_doc, reason = "the clock always exists")]
pub fn time_since_boot() -> Duration {
    let time = ClockId::from_raw(libc::CLOCK_MONOTONIC_RAW).now();
    time.expect("macOS has this clock since 10.12").into()
}

/// Returns whether this process ignores the signal with this number.
#[must_use]
pub fn is_signal_ignored(signal: c_int) -> bool {
    // SAFETY: the structure consists of integers, for which zero is valid.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    // SAFETY: without a new action, the call changes nothing, and only writes to `action`.
    let result = unsafe { libc::sigaction(signal, ptr::null(), &raw mut action) };

    result == 0 && action.sa_sigaction == libc::SIG_IGN
}

/// Makes TCP drop the connection when it has retransmitted data for `timeout`, in whole seconds.
/// This is the closest match for Linux's `TCP_USER_TIMEOUT`.
///
/// # Errors
/// Fails if `socket` is not a TCP socket, or if its connection has been reset.
pub fn set_retransmission_timeout(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    let seconds = c_int::try_from(timeout.as_secs()).map_err(io::Error::other)?;
    let length = libc::socklen_t::try_from(size_of::<c_int>()).map_err(io::Error::other)?;

    // SAFETY: the descriptor is open for as long as `socket` is borrowed. The kernel reads `length`
    // bytes from `seconds`, which has that size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            TCP_RXT_CONNDROPTIME,
            (&raw const seconds).cast(),
            length,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ignored_signal_is_reported() {
        // Rust's runtime ignores SIGPIPE, and handles SIGSEGV.
        assert!(is_signal_ignored(libc::SIGPIPE));
        assert!(!is_signal_ignored(libc::SIGSEGV));
    }
}
