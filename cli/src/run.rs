//! `pawl run`, which runs a command under a lock.
//!
//! Three processes share the socket of the lease's event stream, and the lease lasts until all of
//! them have exited:
//! * This process is the **wrapper**. It acquires the lease ([`wait`]) and tracks its deadline
//!   ([`lease`]). It also forwards signals to the command, and terminates it before the deadline
//!   ([`supervise`]).
//! * The **command** is the leader of its own process group ([`group`]). Its children inherit the
//!   socket too.
//! * The **guard** kills that group if the wrapper dies, or if the wrapper is stopped or blocked at
//!   the deadline ([`guard`]).
//!
//! The wrapper's main thread makes all decisions. Two other threads read the signals and the event
//! stream, and wake the main thread.

use std::{
    ffi::OsString,
    io,
    sync::mpsc::{Receiver, sync_channel},
    thread::{self, Scope},
    time::Duration,
};

use pawl_lock::{Key, Owner};

use self::{signals::SignalQueue, stream::EventStream, wait::LeaseWaiter};
use crate::{
    duration,
    error::CliError,
    print_stderr,
    sidecar::{self, SidecarClient},
};

mod group;
mod guard;
pub(crate) mod helper;
mod lease;
mod occurrence;
mod signals;
mod stream;
mod supervise;
mod terminal;
mod wait;

/// How many items a forwarding thread may queue before it blocks.
const FORWARDER_CAPACITY: usize = 16;

/// The options of `pawl run`.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct RunOptions {
    /// Fail immediately if the key is busy, instead of waiting
    #[arg(short, long, conflicts_with_all = ["wait", "standby"])]
    nonblock: bool,
    /// Wait at most this long, such as 10m; a bare number is seconds. Default: no limit
    #[arg(short, long, value_name = "DURATION", value_parser = duration::parse, conflicts_with = "standby")]
    wait: Option<Duration>,
    /// Take a shared lock, which other shared holders can have at the same time
    #[arg(short, long)]
    shared: bool,
    /// The exit code if the key is busy, instead of 75
    #[arg(short = 'E', long, value_name = "CODE")]
    conflict_exit_code: Option<u8>,
    /// If the lock is lost, wait for it again and restart the command
    #[arg(long)]
    standby: bool,
    /// Skip the command if it has already succeeded under this key. {minute}, {hour} and {day} in
    /// the key are replaced with the current time in UTC
    #[arg(long)]
    once: bool,
    /// How long --once remembers a success, at most 720h. Default: 24h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "once")]
    keep: Option<Duration>,
    /// Keep the key locked for at least this long after the grant, even if the command exits
    /// earlier
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    min_hold: Option<Duration>,
    /// The holder's name, as others see it. Default: the sidecar's name
    #[arg(long, value_name = "NAME")]
    owner: Option<Owner>,
    /// How long the lock lasts without a renewal. Default: `lease.ttl` of the policy
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    ttl: Option<Duration>,
    /// Print no messages about waiting, a busy key, or a run that is already done
    #[arg(short, long)]
    quiet: bool,
    /// Run this command line with /bin/sh, instead of a command after `--`
    #[arg(
        short = 'c',
        long = "command",
        value_name = "LINE",
        conflicts_with = "words"
    )]
    line: Option<OsString>,
    /// The key to lock
    #[arg(value_parser = Key::try_new)]
    key: Key,
    /// The command and its arguments. Its environment includes PAWL_FENCING_TOKEN, PAWL_KEY,
    /// PAWL_POLICY and PAWL_URL
    #[arg(last = true, value_name = "COMMAND", required_unless_present = "line")]
    words: Vec<OsString>,
    #[command(flatten)]
    sidecar: sidecar::SidecarOptions,
}

impl RunOptions {
    /// Rejects options that conflict with `--once`, and expands placeholders such as `{day}` in the
    /// key. They are expanded only once, so a caller that waits past midnight still uses the same
    /// key.
    fn prepare_once(&mut self) -> Result<(), CliError> {
        let conflict = if self.shared {
            "--shared, because only one caller may run the command"
        } else if self.standby {
            "--standby, because a leader runs in every term"
        } else {
            self.key = occurrence::expand_key(&self.key)?;
            return Ok(());
        };

        Err(CliError::Usage(format!(
            "--once cannot be used with {conflict}; remove one of them"
        )))
    }

    /// Returns the program to run, followed by its arguments.
    fn argv(&self) -> Vec<OsString> {
        match &self.line {
            Some(line) => vec!["/bin/sh".into(), "-c".into(), line.clone()],
            None => self.words.clone(),
        }
    }

    /// Prints a progress message, unless `--quiet` is set.
    fn report(&self, line: impl std::fmt::Display) {
        if !self.quiet {
            print_stderr(line);
        }
    }
}

/// Executes `pawl run`, and returns the exit code.
pub(crate) fn run(mut options: RunOptions) -> Result<u8, CliError> {
    if options.once {
        options.prepare_once()?;
    }

    let sidecar = SidecarClient::new(&options.sidecar)?;
    match signals::with_handlers(|signals| acquire_and_run(&options, &sidecar, signals)) {
        Err(busy @ CliError::Busy { .. }) => {
            options.report(&busy);
            Ok(options.conflict_exit_code.unwrap_or(busy.exit_code()))
        }
        Err(done @ CliError::AlreadyDone { .. }) => {
            options.report(format_args!("{}: {done}", options.key.as_str()));
            Ok(done.exit_code())
        }
        result => result,
    }
}

/// Acquires the lease and runs the command. Repeats that after a retryable error, or after a loss
/// with `--standby`, until the command exits on its own or an error is final.
///
/// Each period in which the command runs under one lease is called a *term*.
fn acquire_and_run(
    options: &RunOptions,
    sidecar: &SidecarClient<'_>,
    signals: &SignalQueue,
) -> Result<u8, CliError> {
    let mut waiter = LeaseWaiter::new(options, sidecar, signals);
    loop {
        // Leaving the scope closes the stream and so releases the lease. By then the command has
        // exited, or has been killed.
        let result = waiter.send_acquire().and_then(|(socket, sent_at)| {
            thread::scope(|scope| {
                let stream = EventStream::spawn(scope, sidecar, &socket)?;
                let lease = waiter.wait_for_grant(&stream, sent_at)?;
                supervise::supervise(options, lease, &stream, signals)
            })
        });

        match result {
            Ok(code) => return Ok(code),
            Err(lost @ CliError::Lost(_))
                if options.standby && !signals.is_termination_requested() =>
            {
                print_stderr(format_args!("{lost}; waiting for the next term"));
                waiter.enter_standby()?;
            }
            Err(error) => waiter.wait_before_retry(error)?,
        }
    }
}

/// Spawns a thread that forwards `items` to the returned channel, and unparks the calling thread
/// after each one. The thread exits when the iterator ends or the receiver is dropped.
fn spawn_forwarder<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    items: impl Iterator<Item = T> + Send + 'scope,
) -> io::Result<Receiver<T>> {
    let (sender, receiver) = sync_channel(FORWARDER_CAPACITY);
    let caller = thread::current();

    thread::Builder::new().spawn_scoped(scope, move || {
        for item in items {
            if sender.send(item).is_err() {
                break;
            }
            caller.unpark();
        }
    })?;

    Ok(receiver)
}
