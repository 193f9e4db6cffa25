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

use clap::{Parser, builder::TypedValueParser};
use pawl_crds::{ApiDuration, LeaderKey, names::DEFAULT_ADMIN_PORT};
use pawl_kit::{
    cli::{self, LogArgs, UsageError, path_parser},
    config::{ConfigError, SettingName, parse_address, parse_number, resolve_identity},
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
#[derive(Parser)]
#[command(name = PROGRAM, version, after_help = EXAMPLES, max_term_width = 110)]
struct Args {
    #[command(flatten)]
    policies: PolicySourceArgs,
    #[command(flatten)]
    flags: SidecarFlags,
}

/// All flags except those that select the policies.
#[expect(
    clippy::doc_markdown,
    reason = "the doc comments are help text, where backticks would be noise"
)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
#[derive(clap::Args, Clone, Debug)]
pub struct SidecarFlags {
    /// Directory of secrets: DIR/<policy>/{username,password,ca.crt,tls.crt,tls.key}, and
    /// sentinel-username and sentinel-password; re-read when they change
    #[arg(
        long,
        env = "PAWL_SECRETS",
        value_name = "DIR",
        value_parser = directory_parser(),
        help_heading = "Policies"
    )]
    pub secrets: Option<PathBuf>,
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
    #[allow(rustdoc::broken_intra_doc_links, reason = "this text is the help")]
    #[arg(
        long,
        env = "PAWL_LISTEN",
        value_name = "IP:PORT",
        default_value = "127.0.0.1:4600",
        value_parser = parse_address,
        help_heading = "Lock API"
    )]
    pub listen: SocketAddr,
    /// Unix socket on which to serve the lock API, in addition to --listen
    #[arg(
        long,
        env = "PAWL_SOCKET",
        value_name = "PATH",
        value_parser = path_parser(),
        help_heading = "Lock API"
    )]
    pub socket: Option<PathBuf>,
    /// File with the pod's bearer token, which policies with `sidecar.auth: Token` require; created
    /// if it does not exist
    #[arg(
        long,
        env = "PAWL_TOKEN_FILE",
        value_name = "PATH",
        value_parser = path_parser(),
        help_heading = "Lock API"
    )]
    pub token_file: Option<PathBuf>,
    /// Let all users read the token file and use the socket, not only the files' group. Use this
    /// only on volumes that are private to the pod: any user that can reach the files can acquire
    /// locks
    #[arg(long, env = "PAWL_SHARED_FILES", help_heading = "Lock API")]
    shared_files: bool,
    /// Copy the `pawl` binary from this program's directory to this path before serving; an
    /// existing file is kept
    #[arg(long, env = "PAWL_COPY_CLI", value_name = "PATH", hide = true)]
    pub copy_cli: Option<PathBuf>,
    /// Report the fencing token of an exclusive lease of this key in /status, for the operator
    #[arg(long, env = "PAWL_LEADER", value_name = "POLICY/KEY", hide = true)]
    pub leader: Option<LeaderKey>,

    /// Address of /livez, /readyz, /metrics and /status. Default: 127.0.0.1:4601, or 0.0.0.0:4601
    /// in a Kubernetes pod
    #[arg(
        long,
        env = "PAWL_ADMIN",
        value_name = "IP:PORT",
        value_parser = parse_address,
        help_heading = "Operation"
    )]
    admin: Option<SocketAddr>,
    /// How long leases stay valid after SIGTERM before they are lost as `draining`. At most 1h. A
    /// lease with an event stream is released after its `lost` event, and any other one expires
    #[arg(
        long,
        env = "PAWL_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "0s",
        value_parser = parse_drain_timeout,
        help_heading = "Operation"
    )]
    pub drain_timeout: Duration,
    /// Replace keys in the log with the first 16 digits of their SHA-256 hash, for keys that
    /// contain personal data. The debug log still shows the keys
    #[arg(long, env = "PAWL_HASH_KEYS", help_heading = "Operation")]
    pub hash_keys: bool,
    /// The format and the filter of the log.
    #[command(flatten)]
    pub log: LogArgs,

    /// Maximum number of keys held or waited for at the same time, across all policies
    #[arg(
        long,
        env = "PAWL_MAX_KEYS",
        value_name = "N",
        default_value = "40000",
        value_parser = parse_limit,
        help_heading = "Limits"
    )]
    max_keys: usize,
    /// Maximum number of concurrent leases, across all policies
    #[arg(
        long,
        env = "PAWL_MAX_LEASES",
        value_name = "N",
        default_value = "40000",
        value_parser = parse_limit,
        help_heading = "Limits"
    )]
    max_leases: usize,
    /// Maximum number of concurrent waiters, across all policies
    #[arg(
        long,
        env = "PAWL_MAX_WAITERS",
        value_name = "N",
        default_value = "10000",
        value_parser = parse_limit,
        help_heading = "Limits"
    )]
    max_waiters: usize,
}

impl SidecarFlags {
    /// Returns what to check, if the sidecar is to exit after that instead of serving the policies.
    pub fn check_scope(&self) -> Option<CheckScope> {
        self.check.is_some().then_some(if self.check_backends {
            CheckScope::Backends
        } else {
            CheckScope::Files
        })
    }

    /// Returns whether credentials are kept from those who may edit the policies.
    pub fn trust(&self) -> PolicyTrust {
        if self.untrusted_policies {
            PolicyTrust::Untrusted {
                cloud_identity_hosts: self.cloud_identity_hosts.clone(),
            }
        } else {
            PolicyTrust::Trusted
        }
    }

    /// Returns which users may use the socket and read the token file.
    pub const fn file_access(&self) -> FileAccess {
        if self.shared_files {
            FileAccess::Everyone
        } else {
            FileAccess::Group
        }
    }

    /// Returns the address of the admin server.
    pub fn admin_address(&self) -> SocketAddr {
        self.admin.unwrap_or_else(default_admin_address)
    }

    /// Returns the limits that apply across all policies.
    pub const fn limits(&self) -> EngineLimits {
        EngineLimits {
            keys: self.max_keys,
            leases: self.max_leases,
            waiters: self.max_waiters,
        }
    }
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
    /// Where the policies come from. With `--check`, it is a directory or manifests.
    pub policies: PolicySource,
    /// The sidecar's name, which is the default owner of its leases.
    pub identity: Owner,
    /// All other settings.
    pub flags: SidecarFlags,
}

const CHECK: SettingName = SettingName::new("--check", "PAWL_CHECK");
const IDENTITY: SettingName = SettingName::new("--identity", "PAWL_IDENTITY");
const LISTEN: SettingName = SettingName::new("--listen", "PAWL_LISTEN");

/// The maximum value of `--drain-timeout`.
const MAX_DRAIN_TIMEOUT: Duration = Duration::from_hours(1);

impl SidecarConfig {
    /// Parses the command line and the environment.
    ///
    /// # Errors
    /// Returns the exit code after printing the help or an error message: 0 for `--help` and
    /// `--version`, or 64 for an invalid configuration.
    pub fn from_args(args: impl IntoIterator<Item = OsString>) -> Result<Self, ExitCode> {
        // After an invalid value, clap does not say which other flags were given.
        let args: Vec<_> = args.into_iter().collect();
        let is_private = args.iter().any(|arg| arg == "--private");

        Self::parse(args).map_err(|error| match error {
            UsageError::Setting(error) if is_private => private::announce_error(&error),
            error => error.report(PROGRAM),
        })
    }

    /// Lets clap parse each flag, and then makes the checks that involve several of them.
    fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Self, UsageError> {
        let Args { policies, flags } = cli::parse(args)?;

        let policies = match &flags.check {
            Some(paths) => source_to_check(paths, policies)?,
            None => policies.into_source()?,
        };
        check_listen_address(flags.listen, &policies)?;

        Ok(Self {
            policies,
            identity: parse_identity(flags.identity.as_deref())?,
            flags,
        })
    }
}

/// Returns what `--check` reads: its own paths, or else the directory of `--policies`.
fn source_to_check(
    paths: &[PathBuf],
    policies: PolicySourceArgs,
) -> Result<PolicySource, ConfigError> {
    if !paths.is_empty() {
        return Ok(PolicySource::Manifests(paths.to_vec()));
    }
    if policies.has_directory() {
        return policies.into_source();
    }

    let remedy = "name files or directories, `-` for standard input, or add --policies";
    Err(ConfigError::new(CHECK, "there is nothing to check", remedy))
}

/// Returns the parser of a directory's path. It must not be a file, but it need not exist yet,
/// because a mount can create it later.
fn directory_parser() -> impl TypedValueParser<Value = PathBuf> {
    path_parser().try_map(|path| {
        if path.is_file() {
            let path = path.display();
            return Err(format!("`{path}` is not a directory; specify a directory"));
        }
        Ok(path)
    })
}

fn parse_identity(name: Option<&str>) -> Result<Owner, ConfigError> {
    let name = resolve_identity(IDENTITY, name)?;
    Owner::try_new(&name).map_err(|error| {
        let remedy = "use 1 to 128 printable ASCII characters without spaces";
        ConfigError::new(IDENTITY, error.to_string(), remedy)
    })
}

/// Checks that the lock API has a loopback address, because it serves any client that can reach
/// it. Only the locks of `--dev` protect nothing.
fn check_listen_address(listen: SocketAddr, policies: &PolicySource) -> Result<(), ConfigError> {
    if listen.ip().is_loopback() || matches!(policies, PolicySource::Dev(_)) {
        return Ok(());
    }

    let problem = format!("{} is reachable from other machines", listen.ip());
    let remedy =
        "use a loopback address such as 127.0.0.1:4600, or --socket to serve other containers";
    Err(ConfigError::new(LISTEN, problem, remedy))
}

/// Returns the default address of the admin port, which has no authentication. In a pod, the
/// kubelet and Prometheus must be able to reach it.
pub(crate) fn default_admin_address() -> SocketAddr {
    if is_in_pod() {
        (Ipv4Addr::UNSPECIFIED, DEFAULT_ADMIN_PORT).into()
    } else {
        (Ipv4Addr::LOCALHOST, DEFAULT_ADMIN_PORT).into()
    }
}

fn parse_drain_timeout(text: &str) -> Result<Duration, String> {
    let remedy = "use a duration from 0s to 1h, such as 10s";
    match text.parse::<ApiDuration>() {
        Ok(timeout) if timeout.as_std() <= MAX_DRAIN_TIMEOUT => Ok(timeout.as_std()),
        Ok(timeout) => Err(format!("{timeout} is too long; {remedy}")),
        Err(error) => Err(format!("{error}; {remedy}")),
    }
}

fn parse_limit(text: &str) -> Result<usize, String> {
    parse_number(text, 1..=1_000_000)
}

#[cfg(test)]
mod tests;
