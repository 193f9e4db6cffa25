//! `pawl acquire`, which starts the holder, and stays in the foreground until that has the lease.
//!
//! The holder does the waiting, because a private sidecar has to be its child. It has none of the
//! caller's descriptors, since `$(…)` and CI runners wait until those are closed. So `pawl acquire`
//! passes its messages on.

use std::{
    env,
    ffi::OsString,
    io::{self, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::ExitStatusExt},
    },
    path::Path,
    process::{self, Child, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use clap::Parser;
use pawl_lock::Key;
use rustix::process::setsid;

use super::{
    LeaseDirectory,
    holder::{Holder, HolderExit},
    protocol::StepTicket,
};
use crate::{
    duration,
    error::CliError,
    poll,
    run::{
        RunOptions,
        channel::Channel,
        command::CommandExit,
        helper, nesting,
        options::{self, CommandOptions, LockOptions},
        time_limit, with_lease,
    },
    sidecar::{SidecarAccess, SidecarOptions},
};

/// The lowest file descriptor that is not a standard stream.
const FIRST_EXTRA_FD: i32 = 3;

/// The options of `pawl acquire`.
#[derive(Debug, Parser)]
#[command(args_override_self = true)]
pub(crate) struct AcquireOptions {
    /// End the lease this long after the grant, so that a script that dies cannot keep the key. A
    /// step that is running then gets its stop signal, and exits with 124
    #[arg(long, value_name = "DURATION", value_parser = time_limit::parse)]
    max_hold: Duration,
    /// How long after --max-hold or `pawl release --stop` a step that is still running gets KILL
    #[arg(long, default_value = options::DEFAULT_KILL_AFTER, value_name = "DURATION", value_parser = duration::parse)]
    kill_after: Duration,
    #[command(flatten)]
    lock: LockOptions,
    /// The key to lock
    #[arg(value_parser = options::parse_key)]
    key: Key,
    #[command(flatten)]
    sidecar: SidecarOptions,
}

/// Executes `pawl acquire`, whose arguments are valid, and returns the exit code.
pub(crate) fn acquire(options: &AcquireOptions) -> Result<u8, CliError> {
    warn_of_live_lease();

    close_fds::set_fds_cloexec(FIRST_EXTRA_FD, &[]);
    let (socket, holder_end) = UnixStream::pair()?;
    let channel = Channel::from(OwnedFd::from(socket));
    let (messages, holder_stderr) = UnixStream::pair()?;
    messages.set_nonblocking(true)?;

    let mut holder = helper::command(helper::HOLDER_ROLE, holder_end)
        .args(env::args_os().skip(1))
        .stdout(Stdio::null())
        .stderr(OwnedFd::from(holder_stderr))
        .spawn()?;

    loop {
        poll::wait_readable(&[channel.as_fd(), messages.as_fd()], Duration::MAX)?;
        // The messages come second, so that they include all that precede the result.
        let result = channel.try_receive_until_closed::<String>();
        pass_on_messages(&messages, !matches!(result, Ok(None)));

        match result {
            Ok(None) => {}
            Ok(Some(path)) => {
                if let Err(error) = writeln!(io::stdout(), "{path}") {
                    // Without the confirmation, the holder releases a lease that nobody knows of.
                    drop(channel);
                    holder.wait()?;
                    return Err(undelivered_error(&options.key, &error));
                }
                channel.send(&(), &[])?;
                return Ok(0);
            }
            Err(_) => return exit_code_of(&mut holder),
        }
    }
}

/// Warns if the caller is likely to overwrite the only reference to a lease. A refusal would not
/// prevent that, because the shell assigns the empty output too. A step has its own copy of the
/// variable.
fn warn_of_live_lease() {
    let Ok(directory) = LeaseDirectory::from_env() else {
        return;
    };

    if let Some(entry) = directory.entry()
        && !nesting::is_inside(&entry)
        && matches!(directory.connect(), Ok(Some(_)))
    {
        options::warn(format_args!(
            "PAWL_LEASE already holds a key, which stays locked until its --max-hold if you \
             overwrite the variable. To release it, run `PAWL_LEASE={} pawl release`. To hold two \
             keys, take the second inside a step: `pawl run --lease -- pawl run KEY -- COMMAND`",
            directory.path().display()
        ));
    }
}

/// Explains that a lease was released because its path could not be printed.
fn undelivered_error(key: &Key, error: &io::Error) -> CliError {
    let cause = match error.kind() {
        io::ErrorKind::BrokenPipe => "the script that asked for it has ended".into(),
        _ => format!("the value for PAWL_LEASE cannot be printed: {error}"),
    };
    CliError::LeaseEnded(format!("released the key {key}, because {cause}"))
}

/// Copies what has arrived to standard error. Progress is dropped if nobody reads it, as in
/// [`options::warn`].
fn pass_on_messages(mut messages: &UnixStream, is_final: bool) {
    let mut text = Vec::new();
    // The read ends with `WouldBlock`, and a failed write cannot be reported.
    let _ = messages.read_to_end(&mut text);
    if is_final || poll::is_writable(io::stderr().as_fd()) {
        let _ = io::stderr().write_all(&text);
    }
}

/// Returns the exit code of a holder that has got no lease.
fn exit_code_of(holder: &mut Child) -> Result<u8, CliError> {
    let status = holder.wait()?;
    match status.code().and_then(|code| u8::try_from(code).ok()) {
        Some(code) => Ok(code),
        None => Err(CliError::Signal(status.signal().unwrap_or_default())),
    }
}

/// The entry point of the holder process. `args` are those of `pawl acquire`.
pub(in crate::run) fn run_holder(args: impl Iterator<Item = OsString>) -> Result<u8, CliError> {
    setsid()?;
    let mut caller = Some(CallerLink::watch()?);
    let acquire = AcquireOptions::try_parse_from(args).map_err(io::Error::other)?;
    let command = CommandOptions::with_kill_after(acquire.kill_after);
    let mut options = RunOptions::new(acquire.key, acquire.lock, command, acquire.sidecar);
    options.max_hold = Some(acquire.max_hold);

    let mut exit = None;
    let code = with_lease(&options, |sidecar, grant, signals| {
        let caller = caller.take().expect("no error below causes a second term");
        let ticket = StepTicket {
            sidecar: SidecarAccess::new(sidecar)?,
            payload: grant.payload.clone(),
            lease: grant.lease.clone(),
            is_exclusive: !options.lock.shared && options.lock.permits.is_none(),
            max_hold: acquire.max_hold,
            time_limit: grant.time_limit,
            earlier_steps: 0,
        };

        caller.is_granted.store(true, Ordering::SeqCst);
        let (directory, listener) = LeaseDirectory::create(&nesting::entry(&grant.payload))
            .map_err(|error| {
                let _ = grant.lease.release(sidecar);
                CliError::Usage(format!(
                    "cannot create the lease's directory: {error}; check TMPDIR"
                ))
            })?;

        if caller.deliver(directory.path()) {
            let holder = Holder::new(&options, sidecar, grant, ticket, directory, listener);
            exit = Some(holder.serve(signals));
        } else {
            let _ = grant.lease.release(sidecar);
            directory.remove();
        }
        Ok(CommandExit::SUCCESS)
    })?;

    // A private sidecar has drained by now, so the container may end as soon as the release
    // returns.
    exit.map(HolderExit::publish).transpose()?;
    Ok(code)
}

/// The holder's connection to `pawl acquire`.
struct CallerLink {
    channel: Channel,
    /// Until this is set, the holder exits when the caller does, which gives up its place in the
    /// queue (invariant: Cancellation).
    is_granted: Arc<AtomicBool>,
    /// Ends with whether the caller has printed the path.
    confirmation: JoinHandle<bool>,
}

impl CallerLink {
    /// Starts a thread, because no signal tells of the caller's death on every system. It ends
    /// before any step can start.
    fn watch() -> io::Result<Self> {
        let is_granted = Arc::new(AtomicBool::new(false));
        let reader: Channel = helper::parent_socket()?;
        let confirmation = thread::Builder::new().spawn({
            let is_granted = Arc::clone(&is_granted);
            move || {
                let is_confirmed = reader.receive::<()>().is_ok();
                if !is_granted.load(Ordering::SeqCst) {
                    process::exit(0);
                }
                is_confirmed
            }
        })?;

        Ok(Self {
            channel: helper::parent_socket()?,
            is_granted,
            confirmation,
        })
    }

    /// Sends the value of `PAWL_LEASE`, and returns whether the caller has printed it.
    fn deliver(self, path: &Path) -> bool {
        self.channel.send(&path, &[]).is_ok() && self.confirmation.join().unwrap_or(false)
    }
}
