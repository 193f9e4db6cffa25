//! Catches signals, and waits for them.

use std::{
    io, mem,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    time::Duration,
};

use rustix::process::{Pid, Signal};
use signal_hook::{
    iterator::{backend::SignalDelivery, exfiltrator::WithOrigin},
    low_level::signal_name,
};

use super::platform;
use crate::poll;

/// The highest signal number.
const MAX_SIGNAL: i32 = 64;

/// The signals that are never meant for the command: those that cannot be caught, SIGCHLD, and
/// those that report a fault of the process itself.
const NEVER_FORWARDED: [Signal; 11] = [
    Signal::KILL,
    Signal::STOP,
    Signal::CHILD,
    Signal::ABORT,
    Signal::BUS,
    Signal::FPE,
    Signal::ILL,
    Signal::PIPE,
    Signal::SEGV,
    Signal::SYS,
    Signal::TRAP,
];

/// The signals that stop a process by default. Some servers use them for other purposes.
const JOB_CONTROL: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// A set of signals, in which bit `n - 1` stands for signal `n`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SignalSet(pub(super) u64);

impl SignalSet {
    pub(super) const fn contains(self, signal: Signal) -> bool {
        self.0 & Self::bit(signal) != 0
    }

    /// Removes a signal, and returns whether it was in the set.
    pub(super) const fn remove(&mut self, signal: Signal) -> bool {
        let was_present = self.contains(signal);
        self.0 &= !Self::bit(signal);
        was_present
    }

    pub(super) const fn insert(&mut self, signal: Signal) {
        self.0 |= Self::bit(signal);
    }

    const fn bit(signal: Signal) -> u64 {
        1 << (signal.as_raw() - 1)
    }
}

/// A signal that this process has caught.
#[derive(Clone, Copy)]
pub(super) struct CaughtSignal {
    pub(super) signal: Signal,
    /// `None` if it came from the kernel, or from an outer PID namespace.
    pub(super) sender: Option<Pid>,
}

/// The signals that have been caught and not yet handled.
pub(super) struct SignalQueue {
    delivery: SignalDelivery<UnixStream, WithOrigin>,
    /// The signals that were ignored when this process started. They stay ignored: `exec` resets a
    /// handler to the default action, so catching them would undo `nohup` for the command.
    ignored: SignalSet,
    /// Whether [`Self::take`] has consumed a SIGCHLD since the last [`Self::wait`].
    has_child_event: bool,
    /// The signals that [`Self::take`] has returned so far.
    pub(super) seen: SignalSet,
}

impl SignalQueue {
    /// Catches all signals that can be forwarded, except for those of job control.
    pub(super) fn new() -> io::Result<Self> {
        let (read, write) = UnixStream::pair()?;
        let child = [Signal::CHILD.as_raw()];
        let queue = Self {
            delivery: SignalDelivery::with_pipe(read, write, WithOrigin::default(), child)?,
            ignored: platform::ignored_signals()?,
            has_child_event: false,
            seen: SignalSet::default(),
        };

        queue.catch(forwarded_signals().filter(|signal| !JOB_CONTROL.contains(signal)))?;
        Ok(queue)
    }

    /// Also catches the signals of job control, so that they no longer stop this process. This
    /// cannot be undone.
    pub(super) fn catch_job_control(&self) -> io::Result<()> {
        self.catch(JOB_CONTROL.into_iter())
    }

    fn catch(&self, signals: impl Iterator<Item = Signal>) -> io::Result<()> {
        let handle = self.delivery.handle();
        signals
            .filter(|signal| !self.ignored.contains(*signal))
            .try_for_each(|signal| handle.add_signal(signal.as_raw()))
    }

    /// Returns the signals that were caught since the last call, without SIGCHLD.
    pub(super) fn take(&mut self) -> Vec<CaughtSignal> {
        let mut caught = Vec::new();
        for origin in self.delivery.pending() {
            match platform::signal_from_raw(origin.signal) {
                Some(Signal::CHILD) => self.has_child_event = true,
                Some(signal) => {
                    self.seen.insert(signal);
                    let sender = origin.process.and_then(|sender| Pid::from_raw(sender.pid));
                    caught.push(CaughtSignal { signal, sender });
                }
                None => {}
            }
        }
        caught
    }

    /// Blocks until a signal arrives, a child changes its state, one of `sockets` is readable, or
    /// `timeout` has passed. It may also return earlier.
    pub(super) fn wait<'a>(
        &mut self,
        sockets: impl IntoIterator<Item = BorrowedFd<'a>>,
        timeout: Duration,
    ) -> io::Result<()> {
        // The caller may have reaped its children just before that SIGCHLD arrived.
        if mem::take(&mut self.has_child_event) {
            return Ok(());
        }

        let mut sockets: Vec<BorrowedFd<'_>> = sockets.into_iter().collect();
        sockets.push(self.delivery.get_read().as_fd());
        poll::wait_readable(&sockets, timeout)
    }
}

/// Parses the value of `--stop-signal`: a name with or without `SIG`, or a number.
pub(super) fn parse(text: &str) -> Result<Signal, &'static str> {
    let name = text.to_ascii_uppercase();
    let name = format!("SIG{}", name.trim_start_matches("SIG"));

    forwarded_signals()
        .find(|signal| {
            let number = signal.as_raw();
            text.parse() == Ok(number) || signal_name(number) == Some(&name)
        })
        .ok_or("expected the name or number of a signal that pawl forwards, such as QUIT or 3")
}

fn forwarded_signals() -> impl Iterator<Item = Signal> {
    (1..=MAX_SIGNAL)
        .filter_map(platform::signal_from_raw)
        .filter(|signal| !NEVER_FORWARDED.contains(signal))
}
