//! Catches the signals that are sent to the wrapper.

use std::{cell::Cell, fs, sync::mpsc::Receiver, thread};

use rustix::process::{Signal, getpid};
use signal_hook::{iterator::Handle, low_level::emulate_default_handler};

use super::spawn_forwarder;
use crate::error::{CliError, signal_exit_code};

/// The signals that are forwarded to the command. If the wrapper runs as PID 1, the kernel would
/// discard them without a handler.
const FORWARDED_SIGNALS: [Signal; 9] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::WINCH,
    Signal::TSTP,
];

/// The signals that have been caught and not yet handled.
pub(super) struct SignalQueue {
    received: Receiver<i32>,
    handle: Handle,
    /// The last signal that asked the program to terminate.
    termination_signal: Cell<Option<Signal>>,
}

/// Runs `work` with signal handlers installed, and returns its exit code. The calling thread is
/// unparked for each signal, and whenever a child changes its state.
pub(super) fn with_handlers(
    work: impl FnOnce(&SignalQueue) -> Result<u8, CliError>,
) -> Result<u8, CliError> {
    // Leave ignored signals alone. `exec` resets a handler to the default action, so installing one
    // would undo `nohup` for the command.
    let ignored = ignored_signal_mask().unwrap_or_default();
    let forwarded = FORWARDED_SIGNALS.into_iter().map(Signal::as_raw);
    let caught = forwarded.filter(|signal| ignored & (1 << (signal - 1)) == 0);
    let mut source = signal_hook::iterator::Signals::new(caught.chain([Signal::CHILD.as_raw()]))?;
    let handle = source.handle();

    thread::scope(|scope| {
        let signals = SignalQueue {
            received: spawn_forwarder(scope, source.forever())?,
            handle,
            termination_signal: Cell::new(None),
        };
        let result = work(&signals);

        // A calling script continues after Ctrl-C unless its child was killed by SIGINT. So if the
        // exit code reports that signal, raise it again instead of exiting. PID 1 cannot be killed
        // that way.
        let sigint = Signal::INT.as_raw();
        let code = result
            .as_ref()
            .map_or_else(CliError::exit_code, |code| *code);
        if signals.termination_signal.get() == Some(Signal::INT)
            && code == signal_exit_code(sigint)
            && !getpid().is_init()
        {
            emulate_default_handler(sigint)?;
        }

        result
    })
}

/// Returns the bit mask of ignored signals, in which bit `n - 1` stands for signal `n`. It is read
/// from `/proc`, because `sigaction` would require unsafe code.
fn ignored_signal_mask() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

impl SignalQueue {
    /// Returns the next pending signal that is meant for the command, without blocking.
    pub(super) fn try_next(&self) -> Option<Signal> {
        let mut received = self.received.try_iter().filter_map(Signal::from_named_raw);
        let signal = received.find(|signal| *signal != Signal::CHILD)?;

        if matches!(signal, Signal::INT | Signal::QUIT | Signal::TERM) {
            self.termination_signal.set(Some(signal));
        }
        Some(signal)
    }

    pub(super) fn is_termination_requested(&self) -> bool {
        self.termination_signal.get().is_some()
    }
}

impl Drop for SignalQueue {
    fn drop(&mut self) {
        self.handle.close();
    }
}
