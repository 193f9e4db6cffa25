//! Command-line arguments, which are parsed and validated before anything is opened.

#![allow(
    rustdoc::invalid_html_tags,
    reason = "the doc comments are the help text"
)]

use std::{
    ffi::OsString,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use pawl_crds::{ApiDuration, LeaderKey, names::DEFAULT_ADMIN_PORT};
use pawl_kit::{
    cli::{self, LogArgs},
    config::{ConfigError, SettingName, parse_address, parse_number, resolve_identity},
    telemetry::{LogFilter, LogFormat},
};
use pawl_lock::Owner;

use crate::{
    engine::EngineLimits, file_access::FileAccess, pod::is_in_pod, policy::PolicyTrust, private,
};
use policy_source::PolicySourceArgs;

pub use policy_source::PolicySource;

mod backend_url;
mod policy_source;

/// The program's name in help, logs and errors.
pub const PROGRAM: &str = "pawl-sidecar";

const EXAMPLES: &str = "\
Examples:
  Store locks in Redis, without a policy file:
    pawl-sidecar --backend redis://cache --set lease.ttl=30s
    curl -X POST http://127.0.0.1:4600/v1/locks/-/account/42

  Serve any policy name from memory, for an application's tests:
    pawl-sidecar --dev

  Read the `payments` policy's password from secrets/payments/password, and also listen on a socket:
    pawl-sidecar --policies policies --secrets secrets --socket /run/pawl/pawl.sock

  Check whether the sidecar in this container is ready, for exec probes (waits up to 8 s; exit code 0 or 1):
    pawl-sidecar --probe

  Validate policies, and optionally test their backends:
    helm template shop ./chart | pawl-sidecar --check -
    pawl-sidecar --check --policies policies --check-backends --secrets secrets

Signals:
  SIGTERM or SIGINT starts a drain: acquires fail with 503, leases end after --drain-timeout, and
  the exit code is 0. A second signal terminates the process immediately.
  SIGHUP reloads the policies, for file systems without change notifications.
  SIGUSR1 and SIGUSR2 are ignored.

Exit codes:
  0   drained, or --check found no problems
  1   a task failed, an address could not be bound, --check found a problem,
      or a second signal or a drain timeout forced the exit
  64  invalid configuration
  70  the event loop stalled for 30 s; no locks were released";

/// Distributed locks for the application next to it: one HTTP call acquires a lock, and the sidecar
/// keeps renewing it and reports if it is lost.
#[expect(
    clippy::doc_markdown,
    reason = "the doc comments are help text, where backticks would be noise"
)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
#[derive(Parser)]
#[command(name = PROGRAM, version, after_help = EXAMPLES, max_term_width = 110)]
pub struct Args {
    #[command(flatten)]
    policies: PolicySourceArgs,
    /// Directory of secrets: DIR/<policy>/{username,password,ca.crt,tls.crt,tls.key}, and
    /// sentinel-username and sentinel-password; re-read when they change
    #[arg(
        long,
        env = "PAWL_SECRETS",
        value_name = "DIR",
        help_heading = "Policies"
    )]
    #[arg(value_parser = pawl_kit::cli::path_parser())]
    secrets: Option<PathBuf>,
    /// Protect credentials from users who can edit the policies, as an injected sidecar does:
    /// secrets are read from DIR/<policy>/<name of the Secret>/, and this process's cloud identity
    /// is sent only over HTTPS, to S3, Google Cloud Storage and --cloud-identity-hosts
    #[arg(long, env = "PAWL_UNTRUSTED_POLICIES", help_heading = "Policies")]
    untrusted_policies: bool,
    /// With --untrusted-policies: additional hosts that may receive the cloud identity, as a
    /// comma-separated list of HOST or HOST:PORT
    #[arg(
        long,
        env = "PAWL_CLOUD_IDENTITY_HOSTS",
        value_name = "HOSTS",
        value_delimiter = ',',
        help_heading = "Policies"
    )]
    cloud_identity_hosts: Vec<String>,
    /// Name of this sidecar, used as the owner of a lease if the caller specifies none [default:
    /// POD_NAME, HOSTNAME or the host name]
    #[arg(
        long,
        env = "PAWL_IDENTITY",
        value_name = "NAME",
        help_heading = "Policies"
    )]
    identity: Option<String>,
    /// Validate the policies in these files and directories, or on standard input for `-`, and
    /// exit. Documents of other kinds are skipped. Without a path, check that all of --policies can
    /// be served
    #[arg(
        long,
        env = "PAWL_CHECK",
        value_name = "PATH",
        num_args = 0..,
        help_heading = "Policies"
    )]
    check: Option<Vec<PathBuf>>,
    /// With --check: also connect to the backends, as a sidecar does at startup, and print whether
    /// they grant locks
    #[arg(
        long,
        env = "PAWL_CHECK_BACKENDS",
        requires = "check",
        help_heading = "Policies"
    )]
    check_backends: bool,

    /// Address of the lock API, which must be a loopback address except with --dev. With 127.0.0.1
    /// it also listens on [::1] if the machine has IPv6
    #[arg(
        long,
        env = "PAWL_LISTEN",
        value_name = "IP:PORT",
        default_value = "127.0.0.1:4600",
        help_heading = "Lock API"
    )]
    listen: String,
    /// Unix socket on which to serve the lock API, in addition to --listen
    #[arg(
        long,
        env = "PAWL_SOCKET",
        value_name = "PATH",
        help_heading = "Lock API"
    )]
    #[arg(value_parser = pawl_kit::cli::path_parser())]
    socket: Option<PathBuf>,
    /// File with the pod's bearer token, which policies with `sidecar.auth: Token` require; created
    /// if it does not exist
    #[arg(
        long,
        env = "PAWL_TOKEN_FILE",
        value_name = "PATH",
        help_heading = "Lock API"
    )]
    #[arg(value_parser = pawl_kit::cli::path_parser())]
    token_file: Option<PathBuf>,
    /// Let all users read the token file and use the socket, not only the files' group. Use this
    /// only on volumes that are private to the pod: any user that can reach the files can acquire
    /// locks
    #[arg(long, env = "PAWL_SHARED_FILES", help_heading = "Lock API")]
    shared_files: bool,
    /// Copy the `pawl` binary from this program's directory to this path before serving; an
    /// existing file is kept
    #[arg(long, env = "PAWL_COPY_CLI", value_name = "PATH", hide = true)]
    copy_cli: Option<PathBuf>,
    /// Report the fencing token of an exclusive lease of this key in /status, for the operator
    #[arg(long, env = "PAWL_LEADER", value_name = "POLICY/KEY", hide = true)]
    leader: Option<LeaderKey>,

    /// Address of /livez, /readyz, /metrics and /status. Default: 127.0.0.1:4601, or 0.0.0.0:4601
    /// in a Kubernetes pod
    #[arg(
        long,
        env = "PAWL_ADMIN",
        value_name = "IP:PORT",
        help_heading = "Operation"
    )]
    admin: Option<String>,
    /// How long leases stay valid after SIGTERM before they are lost as `draining`. At most 1h. A
    /// lease with an event stream is released after its `lost` event, and any other one expires
    #[arg(
        long,
        env = "PAWL_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "0s",
        help_heading = "Operation"
    )]
    drain_timeout: String,
    /// Replace keys in the log with the first 16 digits of their SHA-256 hash, for keys that
    /// contain personal data. The debug log still shows the keys
    #[arg(long, env = "PAWL_HASH_KEYS", help_heading = "Operation")]
    hash_keys: bool,
    #[command(flatten)]
    log: LogArgs,

    /// Maximum number of keys held or waited for at the same time, across all policies
    #[arg(
        long,
        env = "PAWL_MAX_KEYS",
        value_name = "N",
        default_value = "40000",
        help_heading = "Limits"
    )]
    max_keys: String,
    /// Maximum number of concurrent leases, across all policies
    #[arg(
        long,
        env = "PAWL_MAX_LEASES",
        value_name = "N",
        default_value = "40000",
        help_heading = "Limits"
    )]
    max_leases: String,
    /// Maximum number of concurrent waiters, across all policies
    #[arg(
        long,
        env = "PAWL_MAX_WAITERS",
        value_name = "N",
        default_value = "10000",
        help_heading = "Limits"
    )]
    max_waiters: String,
}

/// What `--check` verifies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckScope {
    /// Only that the policy files are valid.
    Files,
    /// That the policy files are valid and that their backends grant locks.
    Backends,
}

/// The sidecar's validated configuration.
#[derive(Clone, Debug)]
pub struct SidecarConfig {
    /// If set, check the policies and exit instead of serving them.
    pub check: Option<CheckScope>,
    /// Where the policies come from. With `check`, it is a directory or manifests.
    pub policies: PolicySource,
    /// The directory that contains a subdirectory of secrets for each policy.
    pub secrets: Option<PathBuf>,
    /// Whether credentials are kept from those who may edit the policies.
    pub trust: PolicyTrust,
    /// The sidecar's name, which is the default owner of its leases.
    pub identity: Owner,
    /// The TCP address of the lock API. It is a loopback address, except with `--dev`.
    pub listen: SocketAddr,
    /// The path of the lock API's Unix socket.
    pub socket: Option<PathBuf>,
    /// The file that contains the bearer token.
    pub token_file: Option<PathBuf>,
    /// Which users may use the socket and read the token file.
    pub file_access: FileAccess,
    /// The path to which the `pawl` binary is copied at startup.
    pub copy_cli: Option<PathBuf>,
    /// The key whose fencing token `/status` reports.
    pub leader: Option<LeaderKey>,
    /// The address of the admin server.
    pub admin: SocketAddr,
    /// How long leases stay valid after SIGTERM.
    pub drain_timeout: Duration,
    /// Whether warnings show the digests of keys instead of the keys.
    pub hash_keys: bool,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The filter that selects which events are logged.
    pub log_filter: LogFilter,
    /// The limits that apply across all policies.
    pub limits: EngineLimits,
}

const CHECK: SettingName = SettingName::new("--check", "PAWL_CHECK");
const SECRETS: SettingName = SettingName::new("--secrets", "PAWL_SECRETS");
const IDENTITY: SettingName = SettingName::new("--identity", "PAWL_IDENTITY");
const LISTEN: SettingName = SettingName::new("--listen", "PAWL_LISTEN");
pub(crate) const ADMIN: SettingName = SettingName::new("--admin", "PAWL_ADMIN");
const DRAIN_TIMEOUT: SettingName = SettingName::new("--drain-timeout", "PAWL_DRAIN_TIMEOUT");

/// The maximum value of `--drain-timeout`.
const MAX_DRAIN_TIMEOUT: Duration = Duration::from_hours(1);

impl SidecarConfig {
    /// Parses the command line and the environment.
    ///
    /// # Errors
    /// Returns the exit code after printing the help or an error message: 0 for `--help` and
    /// `--version`, or 64 for an invalid configuration.
    pub fn from_args(args: impl IntoIterator<Item = OsString>) -> Result<Self, ExitCode> {
        let args: Args = cli::parse(args)?;
        let is_private = args.policies.is_private();
        Self::try_from(args).map_err(|error| {
            if is_private {
                private::announce_error(&error)
            } else {
                error.report(PROGRAM)
            }
        })
    }
}

impl TryFrom<Args> for SidecarConfig {
    type Error = ConfigError;

    fn try_from(args: Args) -> Result<Self, ConfigError> {
        let Args {
            policies,
            secrets,
            untrusted_policies,
            cloud_identity_hosts,
            check,
            check_backends,
            identity,
            listen,
            socket,
            token_file,
            shared_files,
            copy_cli,
            leader,
            admin,
            drain_timeout,
            hash_keys,
            log,
            max_keys,
            max_leases,
            max_waiters,
        } = args;

        let (log_format, log_filter) = log.validate()?;
        let parse_limit = |flag, env, text: &str| {
            parse_number(SettingName::new(flag, env), text, 1..=1_000_000_usize)
        };
        let scope = if check_backends {
            CheckScope::Backends
        } else {
            CheckScope::Files
        };
        let (policies, check) = match check {
            Some(paths) => (source_to_check(paths, policies)?, Some(scope)),
            None => (policies.into_source()?, None),
        };

        Ok(Self {
            check,
            listen: parse_listen_address(&listen, &policies)?,
            policies,
            secrets: secrets
                .map(|dir| check_directory(SECRETS, dir))
                .transpose()?,
            trust: if untrusted_policies {
                PolicyTrust::Untrusted {
                    cloud_identity_hosts,
                }
            } else {
                PolicyTrust::Trusted
            },
            identity: parse_identity(identity.as_deref())?,
            socket,
            token_file,
            file_access: if shared_files {
                FileAccess::Everyone
            } else {
                FileAccess::Group
            },
            copy_cli,
            leader,
            admin: parse_admin_address(admin.as_deref())?,
            drain_timeout: parse_drain_timeout(&drain_timeout)?,
            hash_keys,
            log_format,
            log_filter,
            limits: EngineLimits {
                keys: parse_limit("--max-keys", "PAWL_MAX_KEYS", &max_keys)?,
                leases: parse_limit("--max-leases", "PAWL_MAX_LEASES", &max_leases)?,
                waiters: parse_limit("--max-waiters", "PAWL_MAX_WAITERS", &max_waiters)?,
            },
        })
    }
}

/// Returns what `--check` reads: its own paths, or else the directory of `--policies`.
fn source_to_check(
    paths: Vec<PathBuf>,
    policies: PolicySourceArgs,
) -> Result<PolicySource, ConfigError> {
    if !paths.is_empty() {
        return Ok(PolicySource::Manifests(paths));
    }
    if policies.has_directory() {
        return policies.into_source();
    }

    let remedy = "name files or directories, `-` for standard input, or add --policies";
    Err(ConfigError::new(CHECK, "there is nothing to check", remedy))
}

/// Validates a directory path. It must not be a file, but it need not exist yet, because a mount
/// can create it later.
fn check_directory(setting: SettingName, path: PathBuf) -> Result<PathBuf, ConfigError> {
    if path.as_os_str().is_empty() || path.is_file() {
        let problem = format!("`{}` is not a directory", path.display());
        return Err(ConfigError::new(setting, problem, "specify a directory"));
    }
    Ok(path)
}

fn parse_identity(name: Option<&str>) -> Result<Owner, ConfigError> {
    let name = resolve_identity(IDENTITY, name)?;
    Owner::try_new(&name).map_err(|error| {
        let remedy = "use 1 to 128 printable ASCII characters without spaces";
        ConfigError::new(IDENTITY, error.to_string(), remedy)
    })
}

/// Parses the address of the lock API. It must be a loopback address, because the API serves any
/// client that can reach it. Only the locks of `--dev` protect nothing.
fn parse_listen_address(text: &str, policies: &PolicySource) -> Result<SocketAddr, ConfigError> {
    let listen = parse_address(LISTEN, text)?;
    if listen.ip().is_loopback() || matches!(policies, PolicySource::Dev(_)) {
        return Ok(listen);
    }

    let problem = format!("{} is reachable from other machines", listen.ip());
    let remedy =
        "use a loopback address such as 127.0.0.1:4600, or --socket to serve other containers";
    Err(ConfigError::new(LISTEN, problem, remedy))
}

/// Parses the address of the admin port, which has no authentication. In a pod, the kubelet and
/// Prometheus must be able to reach it.
pub(crate) fn parse_admin_address(text: Option<&str>) -> Result<SocketAddr, ConfigError> {
    match text {
        Some(text) => parse_address(ADMIN, text),
        None if is_in_pod() => Ok((Ipv4Addr::UNSPECIFIED, DEFAULT_ADMIN_PORT).into()),
        None => Ok((Ipv4Addr::LOCALHOST, DEFAULT_ADMIN_PORT).into()),
    }
}

fn parse_drain_timeout(text: &str) -> Result<Duration, ConfigError> {
    let invalid = |problem: String| {
        ConfigError::new(
            DRAIN_TIMEOUT,
            problem,
            "use a duration from 0s to 1h, such as 10s",
        )
    };

    let timeout: ApiDuration = text
        .parse()
        .map_err(|error: pawl_lock::duration::ParseDurationError| invalid(error.to_string()))?;
    if timeout.as_std() > MAX_DRAIN_TIMEOUT {
        return Err(invalid(format!("{timeout} is too long")));
    }

    Ok(timeout.as_std())
}

#[cfg(test)]
mod tests;
