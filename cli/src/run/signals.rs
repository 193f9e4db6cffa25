//! The signals that the wrapper catches.

use std::{cell::Cell, fs, sync::mpsc::Receiver, thread};

use rustix::process::{Signal, getpid};
use signal_hook::{iterator::Handle, low_level::emulate_default_handler};

use super::feed;
use crate::failure::{Failure, code_of_signal};

/// The signals that the command gets. PID 1 would ignore them without a handler.
const FORWARDED: [Signal; 9] = [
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

/// The signals that have arrived.
pub(super) struct Signals {
    received: Receiver<i32>,
    handle: Handle,
    /// The last signal that asked the program to end.
    ending: Cell<Option<Signal>>,
}

/// Catches signals while `work` runs, which returns the exit code. Each signal unparks the calling thread, and so does
/// each change of a child's state.
pub(super) fn catch(work: impl FnOnce(&Signals) -> Result<u8, Failure>) -> Result<u8, Failure> {
    // A handler would undo `nohup` for the command, because `exec` resets it to the default.
    let ignored = ignored().unwrap_or_default();
    let forwarded = FORWARDED.into_iter().map(Signal::as_raw);
    let caught = forwarded.filter(|signal| ignored & (1 << (signal - 1)) == 0);
    let mut source = signal_hook::iterator::Signals::new(caught.chain([Signal::CHILD.as_raw()]))?;
    let handle = source.handle();
    thread::scope(|scope| {
        let signals = Signals {
            received: feed(scope, source.forever())?,
            handle,
            ending: Cell::new(None),
        };
        let done = work(&signals);
        // A script goes on after Ctrl-C unless its child died of the signal. PID 1 cannot.
        let (int, code) = (
            Signal::INT.as_raw(),
            done.as_ref().map_or_else(Failure::code, |code| *code),
        );
        if signals.ending.get() == Some(Signal::INT)
            && code == code_of_signal(int)
            && !getpid().is_init()
        {
            emulate_default_handler(int)?;
        }
        done
    })
}

/// The mask of ignored signals. `sigaction` would need unsafe code.
fn ignored() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

impl Signals {
    /// Takes the next signal that is meant for the command.
    pub(super) fn take(&self) -> Option<Signal> {
        let mut received = self.received.try_iter().filter_map(Signal::from_named_raw);
        let signal = received.find(|signal| *signal != Signal::CHILD)?;
        if matches!(signal, Signal::INT | Signal::QUIT | Signal::TERM) {
            self.ending.set(Some(signal));
        }
        Some(signal)
    }

    pub(super) fn was_asked_to_end(&self) -> bool {
        self.ending.get().is_some()
    }
}

impl Drop for Signals {
    fn drop(&mut self) {
        self.handle.close();
    }
}
