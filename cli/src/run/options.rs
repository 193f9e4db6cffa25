//! The options of `pawl run`.

use std::{ffi::OsString, fmt::Display, io, os::fd::AsFd, process, time::Duration};

use clap::ArgGroup;
use pawl_lock::{Key, Occurrence, Owner, permit::PermitCount};
use rustix::process::Signal;

use super::{
    occurrence::{self, Period},
    signals::{self, SignalSet},
    time_limit::{self, TimeLimit},
};
use crate::{
    database_guard::GuardedDatabase, duration, error::CliError, poll, print_stderr,
    sidecar::SidecarOptions,
};

pub(super) const DEFAULT_KILL_AFTER: &str = "10s";

/// The options of `pawl run`. Those that `flock` has too accept all of its spellings.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
#[command(group = ArgGroup::new("once").conflicts_with_all(["shared", "permits", "standby"]))]
#[command(mut_arg("guarded_database", |guard| guard.conflicts_with_all(["shared", "permits"])))]
pub(crate) struct RunOptions {
    #[command(flatten)]
    pub(super) lock: LockOptions,
    /// The exit code if another owner holds the key, instead of 75
    #[arg(short = 'E', long, value_name = "CODE")]
    pub(super) conflict_exit_code: Option<u8>,
    /// If the lock is lost, wait for it again and restart the command
    #[arg(long, conflicts_with_all = ["nonblock", "wait"])]
    pub(super) standby: bool,
    /// Skip the command if it has already succeeded in the current period. Days, weeks and months
    /// follow the local date
    #[arg(long, value_name = "PERIOD", group = "once")]
    once_per: Option<Period>,
    /// Skip the command if it has already succeeded for this name, such as a Job's name
    #[arg(long = "once-for", value_name = "NAME", value_parser = occurrence::parse_name, group = "once")]
    pub(super) occurrence: Option<Occurrence>,
    /// How long --once-per and --once-for remember a success, if it stays among the key's last
    /// 256. At most 400d. --once-per raises it to two periods. Without this option, a century
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "once")]
    pub(super) keep: Option<Duration>,
    /// Send the stop signal after this long, KILL after --kill-after, and exit with 124
    #[arg(long, value_name = "DURATION", value_parser = time_limit::parse)]
    pub(super) max_hold: Option<Duration>,
    /// Run the command under the lock of `pawl acquire`, which PAWL_LEASE names. Omit the key, and
    /// put -- before the command. Only -c, -o, --guard, --stop-signal and --kill-after apply
    // With this flag, the arguments are parsed as `StepOptions` instead.
    #[arg(long)]
    lease: bool,
    /// The key to lock
    #[arg(value_parser = parse_key)]
    pub(super) key: Key,
    #[command(flatten)]
    pub(super) command: CommandOptions,
    #[command(flatten)]
    pub(super) sidecar: SidecarOptions,
}

/// The options that say which lock to take, and how long to wait for it.
#[derive(Debug, Default, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct LockOptions {
    /// Fail instead of waiting if another owner holds the key. If the holder appears to be dead,
    /// wait for up to two ttls plus the lock delay, and then exit with 69
    #[arg(short, long, aliases = ["nb", "nonblocking"])]
    nonblock: bool,
    /// Wait at most this long, such as 10m, even during an outage; a bare number is seconds.
    /// Default: no limit
    #[arg(short, long, visible_alias = "timeout", value_name = "DURATION", value_parser = duration::parse)]
    pub(super) wait: Option<Duration>,
    /// Take a shared lock, which several owners can hold at the same time
    #[arg(short, long, conflicts_with = "min_hold")]
    pub(super) shared: bool,
    /// Take an exclusive lock, which is the default
    #[arg(short = 'x', short_alias = 'e', long, overrides_with = "shared")]
    exclusive: bool,
    /// Take one of N permits, so that at most N commands run at a time. The command gets its
    /// permit's number, from 0 to N-1, in PAWL_PERMIT
    #[arg(short = 'j', long, value_name = "N", conflicts_with = "shared")]
    pub(super) permits: Option<PermitCount>,
    /// Keep the key locked for at least this long after the grant, even if the command exits
    /// earlier
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(super) min_hold: Option<Duration>,
    /// The holder's name, as others see it. Default: USER@HOST:PID
    #[arg(long, value_name = "NAME")]
    owner: Option<Owner>,
    /// How long the lock lasts without a renewal. Default: `lease.ttl` of the policy
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(super) ttl: Option<Duration>,
    /// Suppress messages about waiting, a busy key, or a run that is already done
    #[arg(short, long)]
    quiet: bool,
    /// Also print where the locks are stored
    #[arg(long, overrides_with = "quiet")]
    pub(super) verbose: bool,
}

/// The command, and how it is run and stopped.
#[derive(Debug, Default, clap::Args)]
pub(super) struct CommandOptions {
    /// Release the key as soon as the command exits, and leave its background processes running.
    /// The command does not inherit the lease
    #[arg(short = 'o', long)]
    pub(super) close: bool,
    /// Pass the key and the fencing token on the command's database connections, for the SQL from
    /// `pawl guard` to check. For postgres, this extends PGOPTIONS
    #[arg(long = "guard", value_name = "DATABASE")]
    pub(super) guarded_database: Option<GuardedDatabase>,
    /// The signal that stops the command instead of TERM, such as QUIT for nginx. It also
    /// interrupts a run, as TERM, INT and HUP do. If the option is repeated, the first signal is
    /// sent
    #[arg(long = "stop-signal", value_name = "SIGNAL", value_parser = signals::parse)]
    stop_signals: Vec<Signal>,
    /// How long to wait before sending KILL: after --max-hold, or after sending TERM to the
    /// command's leftover processes
    #[arg(long, default_value = DEFAULT_KILL_AFTER, value_name = "DURATION", value_parser = duration::parse)]
    pub(super) kill_after: Duration,
    /// Run this command line with /bin/sh, instead of COMMAND
    #[arg(
        short = 'c',
        long = "command",
        value_name = "LINE",
        conflicts_with = "words"
    )]
    line: Option<OsString>,
    /// The command and its arguments. Its environment includes PAWL_FENCING_TOKEN, PAWL_KEY and,
    /// if they apply, PAWL_OCCURRENCE and PAWL_PERMIT
    #[arg(
        trailing_var_arg = true,
        value_name = "COMMAND",
        required_unless_present = "line"
    )]
    words: Vec<OsString>,
}

/// Parses the key. An invisible character would silently select another lock.
pub(super) fn parse_key(text: &str) -> Result<Key, String> {
    let key = Key::try_new(text).map_err(|error| error.to_string())?;
    match key.stray_character() {
        Some(stray) => Err(format!("a segment {stray}; remove that")),
        None => Ok(key),
    }
}

impl CommandOptions {
    /// Returns the options for a lease whose commands are not known yet.
    pub(super) fn with_kill_after(kill_after: Duration) -> Self {
        Self {
            kill_after,
            ..Self::default()
        }
    }
}

impl RunOptions {
    /// Returns the options of a plain run, which has no occurrence and is no standby.
    pub(super) const fn new(
        key: Key,
        lock: LockOptions,
        command: CommandOptions,
        sidecar: SidecarOptions,
    ) -> Self {
        Self {
            lock,
            conflict_exit_code: None,
            standby: false,
            once_per: None,
            occurrence: None,
            keep: None,
            max_hold: None,
            lease: false,
            key,
            command,
            sidecar,
        }
    }

    /// Derives the occurrence from `--once-per`. This happens only at the start, so a caller that
    /// waits past midnight keeps its occurrence. Fails if a run could be marked although it failed.
    pub(super) fn resolve_occurrence(&mut self) -> Result<(), CliError> {
        if let Some(period) = self.once_per {
            self.occurrence = Some(period.current()?);
            self.keep = self.keep.map(|keep| keep.max(period.min_keep()));
        }

        let line = self
            .command
            .line
            .as_deref()
            .unwrap_or_default()
            .to_string_lossy();
        if self.occurrence.is_some() && super::pipeline::has_pipeline(&line) {
            return Err(CliError::Usage(format!(
                "/bin/sh ignores a failure inside a pipeline, so the run would be marked as done; \
                 replace -c with: -- bash -eo pipefail -c '{}'",
                line.replace('\'', r"'\''")
            )));
        }
        Ok(())
    }

    /// Returns whether the caller gives up when the key is held. As in `flock`, `-w 0` means `-n`.
    pub(super) fn skips_if_held(&self) -> bool {
        self.lock.nonblock || self.lock.wait == Some(Duration::ZERO)
    }

    /// Returns the program to run, followed by its arguments.
    pub(super) fn argv(&self) -> Vec<OsString> {
        match &self.command.line {
            Some(line) => vec!["/bin/sh".into(), "-c".into(), line.clone()],
            None => self.command.words.clone(),
        }
    }

    /// Returns the holder's name, or `None` if the default would not be a valid one.
    pub(super) fn owner(&self) -> Option<Owner> {
        self.lock.owner.clone().or_else(|| {
            Owner::try_new(&format!(
                "{}:{}",
                crate::args::user_at_host(),
                process::id()
            ))
            .ok()
        })
    }

    pub(super) fn time_limit(&self) -> Option<TimeLimit> {
        Some(TimeLimit {
            stop_after: self.max_hold?,
            kill_after: self.command.kill_after,
        })
    }

    /// Returns the signal that asks the command to exit.
    pub(super) fn stop_signal(&self) -> Signal {
        self.command
            .stop_signals
            .first()
            .copied()
            .unwrap_or(Signal::TERM)
    }

    /// Returns the signals that interrupt a run.
    fn interrupting_signals(&self) -> impl Iterator<Item = Signal> {
        // A leader is usually a server, and many servers reload their configuration on HUP.
        let hangup = (!self.standby).then_some(Signal::HUP);
        let named = self.command.stop_signals.iter().copied();
        named.chain([Signal::TERM, Signal::INT]).chain(hangup)
    }

    /// Returns whether any of `signals` interrupts a run.
    pub(super) fn is_interrupted_by(&self, signals: SignalSet) -> bool {
        self.interrupting_signal(signals).is_some()
    }

    /// Returns one of `signals` that interrupts a run.
    pub(super) fn interrupting_signal(&self, signals: SignalSet) -> Option<Signal> {
        self.interrupting_signals()
            .find(|signal| signals.contains(*signal))
    }

    /// Fails if `signal` ends `pawl` while no command is running.
    pub(super) fn check_signal_while_waiting(&self, signal: Signal) -> Result<(), CliError> {
        let mut ending_signals = self.interrupting_signals().chain([Signal::QUIT]);
        if ending_signals.any(|ending| ending == signal) {
            return Err(CliError::Signal(signal.as_raw()));
        }
        Ok(())
    }

    /// Prints a progress message as [`warn`] does, unless `--quiet` is set.
    pub(super) fn report(&self, line: impl Display) {
        if !self.lock.quiet {
            warn(line);
        }
    }
}

/// Prints a message, unless nobody reads the messages. A write to a full pipe would block, and the
/// sidecar would keep the key for a command that never starts.
pub(super) fn warn(line: impl Display) {
    if poll::is_writable(io::stderr().as_fd()) {
        print_stderr(line);
    }
}
