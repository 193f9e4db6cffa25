//! `pawl run`: a command under a lock.
//!
//! Three processes hold the socket of the lease's event stream, and the lease lives until the last of them has ended:
//! * This one, the **wrapper**, acquires the lease ([`wait`]), follows its deadline ([`lease`]), and forwards signals to the
//!   command and ends it in time ([`supervise`]).
//! * The **command** leads a process group ([`group`]). Its children inherit the socket too.
//! * The **guard** kills that group if the wrapper dies, or is still stopped or blocked at the deadline ([`guard`]).
//!
//! The main thread makes all decisions. Two more threads read signals and the stream, and wake it.

use std::{
    ffi::OsString,
    io,
    sync::mpsc::{Receiver, sync_channel},
    thread::{self, Scope},
    time::Duration,
};

use pawl_lock::{Key, Owner};

use self::{signals::Signals, stream::Stream, wait::Waiter};
use crate::{
    duration,
    failure::Failure,
    say,
    sidecar::{self, Sidecar},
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

/// The options of `pawl run`.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Run {
    /// Try once, and do not wait
    #[arg(short, long, conflicts_with_all = ["wait", "standby"])]
    nonblock: bool,
    /// Wait at most this long, such as 10m; a bare number is seconds. Default: no limit
    #[arg(short, long, value_name = "DURATION", value_parser = duration::parse, conflicts_with = "standby")]
    wait: Option<Duration>,
    /// Hold the key beside other shared holders
    #[arg(short, long)]
    shared: bool,
    /// The exit code if the key is busy, instead of 75
    #[arg(short = 'E', long, value_name = "CODE")]
    conflict_exit_code: Option<u8>,
    /// When the lock is lost, wait for it and start the command again
    #[arg(long)]
    standby: bool,
    /// Skip the command if it has succeeded under this key before. {minute}, {hour} and {day} in the key become the time in UTC
    #[arg(long)]
    once: bool,
    /// How long --once remembers a success, at most 720h. Default: 24h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "once")]
    keep: Option<Duration>,
    /// Keep the key from others for this long after the grant, even if the command ends earlier
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    min_hold: Option<Duration>,
    /// The holder's name that others see. Default: the sidecar's name
    #[arg(long, value_name = "NAME")]
    owner: Option<Owner>,
    /// How long the lock lasts without a renewal. Default: `lease.ttl` of the policy
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    ttl: Option<Duration>,
    /// Do not report waiting, a busy key, or a run that was done before
    #[arg(short, long)]
    quiet: bool,
    /// Run this line with /bin/sh, instead of a command after `--`
    #[arg(
        short = 'c',
        long = "command",
        value_name = "LINE",
        conflicts_with = "words"
    )]
    line: Option<OsString>,
    /// The key to hold
    #[arg(value_parser = Key::try_new)]
    key: Key,
    /// The command and its arguments. It gets PAWL_FENCING_TOKEN, PAWL_KEY, PAWL_POLICY and PAWL_URL
    #[arg(last = true, value_name = "COMMAND", required_unless_present = "line")]
    words: Vec<OsString>,
    #[command(flatten)]
    sidecar: sidecar::Options,
}

impl Run {
    /// Checks the options of `--once`, and fixes its key: a caller that waits keeps its occurrence.
    fn prepare_once(&mut self) -> Result<(), Failure> {
        let conflict = if self.shared {
            "--shared, because only one caller may run the command"
        } else if self.standby {
            "--standby, because a leader runs in every term"
        } else {
            self.key = occurrence::key(&self.key)?;
            return Ok(());
        };
        Err(Failure::Usage(format!(
            "--once cannot be used with {conflict}; remove one of them"
        )))
    }

    fn command(&self) -> Vec<OsString> {
        match &self.line {
            Some(line) => vec!["/bin/sh".into(), "-c".into(), line.clone()],
            None => self.words.clone(),
        }
    }

    fn report(&self, line: impl std::fmt::Display) {
        if !self.quiet {
            say(line);
        }
    }
}

/// Returns the exit code.
pub(crate) fn run(mut run: Run) -> Result<u8, Failure> {
    if run.once {
        run.prepare_once()?;
    }
    let sidecar = Sidecar::new(&run.sidecar)?;
    match signals::catch(|signals| terms(&run, &sidecar, signals)) {
        Err(busy @ Failure::Busy(_)) => {
            run.report(&busy);
            Ok(run.conflict_exit_code.unwrap_or(busy.code()))
        }
        Err(done @ Failure::Done { .. }) => {
            run.report(format_args!("{}: {done}", run.key.as_str()));
            Ok(done.code())
        }
        ended => ended,
    }
}

/// Acquires the lease and runs the command, until it ends by itself or a failure is final.
fn terms(run: &Run, sidecar: &Sidecar<'_>, signals: &Signals) -> Result<u8, Failure> {
    let mut waiter = Waiter::new(run, sidecar, signals);
    loop {
        // The scope ends the stream, and with it the lease, after `supervise` has ended the command.
        let term = waiter.ask().and_then(|(socket, asked)| {
            thread::scope(|scope| {
                let stream = Stream::read(scope, sidecar, &socket)?;
                let lease = waiter.wait(&stream, asked)?;
                supervise::supervise(run, lease, &stream, signals)
            })
        });
        match term {
            Ok(code) => return Ok(code),
            Err(lost @ Failure::Lost(_)) if run.standby && !signals.was_asked_to_end() => {
                say(format_args!("{lost}; waiting for the next term"));
                waiter.stand_by()?;
            }
            Err(failure) => waiter.pause(failure)?,
        }
    }
}

/// Reads `items` on a thread, and unparks the calling thread for each. The thread ends with the items or the receiver.
fn feed<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    items: impl Iterator<Item = T> + Send + 'scope,
) -> io::Result<Receiver<T>> {
    let (sender, receiver) = sync_channel(16);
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
