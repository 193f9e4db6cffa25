//! The command line: it is parsed and checked before anything is opened.

#![allow(rustdoc::invalid_html_tags, reason = "the comments are the help texts")]

use std::{ffi::OsString, net::SocketAddr, path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use pawl_crds::ApiDuration;
use pawl_kit::{
    cli::{self, LogArgs},
    config::{ConfigError, Setting, address, identity, number},
    telemetry::{LogFilter, LogFormat},
};
use pawl_lock::Owner;

use crate::{
    audience::Audience,
    engine::{Limits, OnTerm},
};

/// The program's name in help, logs and errors.
pub const PROGRAM: &str = "pawl-sidecar";

const EXAMPLES: &str = "\
Examples:
  Without a cluster, locks in the sidecar's memory:
    mkdir policies && cat > policies/demo.yaml <<END
    apiVersion: pawl.dev/v1alpha1
    kind: LockPolicy
    metadata: {name: demo}
    spec: {backend: {memory: {}}}
    END
    pawl-sidecar --policies policies
    curl -X POST http://127.0.0.1:4600/v1/locks/demo/account/42

  With a password for the policy `payments` in secrets/payments/password, and a socket for other containers:
    pawl-sidecar --policies policies --secrets secrets --socket /run/pawl/pawl.sock

  Check if the sidecar of this container is ready, for the kubelet's exec probes (waits up to 8 s; exit code 0 or 1):
    pawl-sidecar --probe

  Are these policies valid, and do their backends grant locks?
    pawl-sidecar --check policies
    pawl-sidecar --check policies --connect --secrets secrets

Signals:
  SIGTERM or SIGINT drains: acquires are refused with 503, leases end after --drain-timeout as --on-term says,
  exit code 0. A second signal ends the process at once.
  SIGHUP reads the policies again, for file systems that report no changes. SIGUSR1 and SIGUSR2 do nothing.

Exit codes:
  0   drained, or --check found nothing wrong
  1   a task failed, an address could not be bound, or --check found something wrong
  64  bad configuration
  70  the event loop stood still for 30 s; nothing was released";

/// Distributed locks for the application beside it: one HTTP call takes a lock, the sidecar keeps it renewed and
/// reports its loss.
#[expect(
    clippy::doc_markdown,
    reason = "it is shown as help, where backticks would be noise"
)]
#[derive(Parser, Debug)]
#[command(name = PROGRAM, version, after_help = EXAMPLES, max_term_width = 110)]
pub struct Args {
    /// Directory of policies, one LockPolicy (YAML or JSON) a file; watched for changes
    #[arg(
        long,
        env = "PAWL_POLICIES",
        value_name = "DIR",
        required_unless_present = "check",
        help_heading = "Policies"
    )]
    policies: Option<PathBuf>,
    /// Directory of secrets: DIR/<policy>/{username,password,ca.crt,tls.crt,tls.key}; re-read when they change
    #[arg(
        long,
        env = "PAWL_SECRETS",
        value_name = "DIR",
        help_heading = "Policies"
    )]
    secrets: Option<PathBuf>,
    /// Name of this sidecar: the owner of leases whose caller names none [default: POD_NAME, HOSTNAME or the host name]
    #[arg(
        long,
        env = "PAWL_IDENTITY",
        value_name = "NAME",
        help_heading = "Policies"
    )]
    identity: Option<String>,
    /// Check the policies in this directory, print the problems of each file, and exit; nothing is served
    #[arg(
        long,
        env = "PAWL_CHECK",
        value_name = "DIR",
        help_heading = "Policies"
    )]
    check: Option<PathBuf>,
    /// With --check: also connect to the backends, as a sidecar does at its start, and print whether they grant locks
    #[arg(
        long,
        env = "PAWL_CONNECT",
        requires = "check",
        help_heading = "Policies"
    )]
    connect: bool,

    /// Address of the lock API; only a loopback address. With 127.0.0.1 it also listens on [::1], if the machine has
    /// IPv6
    #[arg(
        long,
        env = "PAWL_LISTEN",
        value_name = "IP:PORT",
        default_value = "127.0.0.1:4600",
        help_heading = "Lock API"
    )]
    listen: String,
    /// Unix socket of the lock API, beside the address
    #[arg(
        long,
        env = "PAWL_SOCKET",
        value_name = "PATH",
        help_heading = "Lock API"
    )]
    socket: Option<PathBuf>,
    /// File with the pod's bearer token, which policies with `sidecar.auth: Token` require; created if it does not
    /// exist
    #[arg(
        long,
        env = "PAWL_TOKEN_FILE",
        value_name = "PATH",
        help_heading = "Lock API"
    )]
    token_file: Option<PathBuf>,
    /// Let every user read the token file and use the socket, not only their group. For volumes that only the pod
    /// mounts: every user that sees the files can lock
    #[arg(long, env = "PAWL_SHARED_FILES", help_heading = "Lock API")]
    shared_files: bool,
    /// Copy the program `pawl`, which is beside this one, to this file before serving; an existing file is kept
    #[arg(
        long,
        env = "PAWL_COPY_CLI",
        value_name = "PATH",
        help_heading = "Lock API"
    )]
    copy_cli: Option<PathBuf>,

    /// Address of /livez, /readyz, /metrics and /status
    #[arg(
        long,
        env = "PAWL_ADMIN",
        value_name = "IP:PORT",
        default_value = "0.0.0.0:4601",
        help_heading = "Operation"
    )]
    admin: String,
    /// How long leases live on after SIGTERM; then they are lost as `draining`. At most 1h; at least 3s with
    /// --on-term release
    #[arg(
        long,
        env = "PAWL_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "0s",
        help_heading = "Operation"
    )]
    drain_timeout: String,
    /// Fate of the leases that are left after --drain-timeout. lapse: their applications may live on, so each key stays
    /// locked until the expiry that its owner received; a lease on an event stream gets `lost` and is released. release:
    /// their applications have probably ended, so leases of policies for Efficiency are released, unless their owners
    /// are still connected or their processes run; the others lapse
    #[arg(
        long,
        env = "PAWL_ON_TERM",
        value_name = "ENDING",
        default_value = "lapse",
        hide_possible_values = true,
        help_heading = "Operation"
    )]
    on_term: OnTerm,
    #[command(flatten)]
    log: LogArgs,

    /// Most keys that are held or waited for at a time, over all policies
    #[arg(
        long,
        env = "PAWL_MAX_KEYS",
        value_name = "N",
        default_value = "100000",
        help_heading = "Limits"
    )]
    max_keys: String,
    /// Most leases at a time, over all policies
    #[arg(
        long,
        env = "PAWL_MAX_LEASES",
        value_name = "N",
        default_value = "100000",
        help_heading = "Limits"
    )]
    max_leases: String,
    /// Most callers that wait at a time, over all policies
    #[arg(
        long,
        env = "PAWL_MAX_WAITERS",
        value_name = "N",
        default_value = "20000",
        help_heading = "Limits"
    )]
    max_waiters: String,
}

/// The extent of `--check`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// The files only.
    Files,
    /// The files and the backends.
    Backends,
}

/// The checked configuration of the program.
#[derive(Clone, Debug)]
pub struct Config {
    /// Check the policies and end, instead of serving them.
    pub check: Option<Reach>,
    /// Directory of policies.
    pub policies: PathBuf,
    /// Directory of secrets.
    pub secrets: Option<PathBuf>,
    /// The sidecar's name.
    pub identity: Owner,
    /// Address of the lock API: a loopback address.
    pub listen: SocketAddr,
    /// Its Unix socket.
    pub socket: Option<PathBuf>,
    /// The file of the bearer token.
    pub token_file: Option<PathBuf>,
    /// The users that may use the socket and the token.
    pub audience: Audience,
    /// The file that the program `pawl` is copied to.
    pub copy_cli: Option<PathBuf>,
    /// Address of the admin server.
    pub admin: SocketAddr,
    /// How long leases live on after SIGTERM.
    pub drain_timeout: Duration,
    /// The fate of the leases that are left then.
    pub on_term: OnTerm,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The filter of log lines.
    pub log_filter: LogFilter,
    /// The sidecar's own bounds.
    pub limits: Limits,
}

const POLICIES: Setting = Setting::new("--policies", "PAWL_POLICIES");
const CHECK: Setting = Setting::new("--check", "PAWL_CHECK");
const SECRETS: Setting = Setting::new("--secrets", "PAWL_SECRETS");
const IDENTITY: Setting = Setting::new("--identity", "PAWL_IDENTITY");
const LISTEN: Setting = Setting::new("--listen", "PAWL_LISTEN");
pub(crate) const ADMIN: Setting = Setting::new("--admin", "PAWL_ADMIN");
const DRAIN_TIMEOUT: Setting = Setting::new("--drain-timeout", "PAWL_DRAIN_TIMEOUT");

/// The longest time that leases may live on while the sidecar drains.
const MAX_DRAIN: Duration = Duration::from_hours(1);

impl Config {
    /// Parses the command line and the environment.
    ///
    /// # Errors
    /// The exit code, after help or an explanation was printed: 0 for `--help` and `--version`, 64 for a configuration
    /// that cannot be used.
    pub fn from_args(args: impl IntoIterator<Item = OsString>) -> Result<Self, ExitCode> {
        let args: Args = cli::parse(args)?;
        Self::try_from(args).map_err(|error| error.report(PROGRAM))
    }
}

impl TryFrom<Args> for Config {
    type Error = ConfigError;

    fn try_from(args: Args) -> Result<Self, ConfigError> {
        let Args {
            policies,
            secrets,
            check,
            connect,
            identity: name,
            listen,
            socket,
            token_file,
            shared_files,
            copy_cli,
            admin,
            drain_timeout,
            on_term,
            log,
            max_keys,
            max_leases,
            max_waiters,
        } = args;
        let (log_format, log_filter) = log.check()?;
        let most =
            |flag, env, text: &str| number(Setting::new(flag, env), text, 1..=1_000_000_usize);
        let (setting, policies, check) = match check {
            Some(dir) if connect => (CHECK, dir, Some(Reach::Backends)),
            Some(dir) => (CHECK, dir, Some(Reach::Files)),
            // clap requires it if there is no --check.
            None => (POLICIES, policies.unwrap_or_default(), None),
        };
        Ok(Self {
            check,
            policies: directory(setting, policies)?,
            secrets: secrets.map(|dir| directory(SECRETS, dir)).transpose()?,
            identity: owner(name.as_deref())?,
            listen: loopback(&listen)?,
            socket,
            token_file,
            audience: if shared_files {
                Audience::Everyone
            } else {
                Audience::Group
            },
            copy_cli,
            admin: address(ADMIN, &admin)?,
            drain_timeout: drain(&drain_timeout)?,
            on_term,
            log_format,
            log_filter,
            limits: Limits {
                keys: most("--max-keys", "PAWL_MAX_KEYS", &max_keys)?,
                leases: most("--max-leases", "PAWL_MAX_LEASES", &max_leases)?,
                waiters: most("--max-waiters", "PAWL_MAX_WAITERS", &max_waiters)?,
            },
        })
    }
}

/// Checks a directory. It may not exist yet, because a mount can create it later, but it must not be a file.
fn directory(setting: Setting, path: PathBuf) -> Result<PathBuf, ConfigError> {
    if path.as_os_str().is_empty() || path.is_file() {
        let problem = format!("`{}` is not a directory", path.display());
        return Err(ConfigError::new(setting, problem, "give a directory"));
    }
    Ok(path)
}

fn owner(name: Option<&str>) -> Result<Owner, ConfigError> {
    let name = identity(IDENTITY, name)?;
    Owner::try_new(&name).map_err(|error| {
        let remedy = "give 1 to 128 printable ASCII characters without spaces";
        ConfigError::new(IDENTITY, error.to_string(), remedy)
    })
}

/// Checks the address of the lock API. It must be a loopback address, because the API serves every client that reaches
/// it.
fn loopback(text: &str) -> Result<SocketAddr, ConfigError> {
    let listen = address(LISTEN, text)?;
    if listen.ip().is_loopback() {
        return Ok(listen);
    }
    let problem = format!("{} can be reached from other machines", listen.ip());
    let remedy =
        "give a loopback address such as 127.0.0.1:4600; for other containers share --socket";
    Err(ConfigError::new(LISTEN, problem, remedy))
}

fn drain(text: &str) -> Result<Duration, ConfigError> {
    let wrong = |problem: String| {
        ConfigError::new(
            DRAIN_TIMEOUT,
            problem,
            "give a duration from 0s to 1h, such as 10s",
        )
    };
    let timeout: ApiDuration = text
        .parse()
        .map_err(|error: pawl_lock::duration::InvalidDuration| wrong(error.to_string()))?;
    if timeout.as_std() > MAX_DRAIN {
        return Err(wrong(format!("{timeout} is too long")));
    }
    Ok(timeout.as_std())
}

#[cfg(test)]
mod tests;
