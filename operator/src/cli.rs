//! Command-line parsing. All settings are validated before any socket or connection is opened.

#![allow(rustdoc::invalid_html_tags, reason = "the comments are the help texts")]

use std::{
    ffi::OsString, net::SocketAddr, ops::RangeInclusive, path::PathBuf, process::ExitCode,
    time::Duration,
};

use clap::Parser;
use pawl_crds::ApiDuration;
use pawl_kit::{
    cli::{self, LogArgs},
    config::{ConfigError, SettingName, parse_address},
    telemetry::{LogFilter, LogFormat},
};

use crate::inject::{PullPolicy, SidecarDefaults, is_image_reference};

mod defaults;

use defaults::InjectionDefaultArgs;

/// The program's name, as shown in help, logs and error messages.
pub const PROGRAM: &str = "pawl-operator";

const AFTER_HELP: &str = "\
The `pawl` chart runs it with arguments such as:
    pawl-operator --release=pawl --sidecar-image=ghcr.io/pawl-dev/pawl-sidecar:0.2.0

Outside a cluster, it uses KUBECONFIG. All replicas serve the webhook; the one that holds the
Lease <release>-operator also delivers policies to sidecars and writes their status.

  pawl-operator check-webhook --help   waits until the API server can reach the webhook

Signals:
  On SIGTERM or SIGINT, the operator releases the Lease, accepts admission reviews until --linger
  has passed, and exits with 0. A second signal terminates it immediately.

Exit codes:
  0   clean shutdown
  1   a task failed, an address could not be bound, the API server is unreachable,
      or a second signal or a drain timeout forced the exit
  64  invalid configuration";

/// Injects the lock sidecar into pods, delivers LockPolicies to the sidecars, and writes the
/// policies' status.
#[derive(Parser, Debug)]
#[command(name = PROGRAM, version, after_help = AFTER_HELP, max_term_width = 110)]
pub struct OperatorArgs {
    /// Name prefix of the operator's objects: the Lease <release>-operator, the Service
    /// <release>-webhook and the MutatingWebhookConfiguration 00-<release>-inject
    #[arg(
        long,
        env = "PAWL_RELEASE",
        value_name = "NAME",
        default_value = "pawl",
        help_heading = "Identity"
    )]
    release: String,

    /// Namespace that the operator runs in
    #[arg(
        long,
        env = "POD_NAMESPACE",
        value_name = "NS",
        help_heading = "Identity"
    )]
    namespace: String,

    /// Name of the pod that the operator runs in
    #[arg(long, env = "POD_NAME", value_name = "NAME", help_heading = "Identity")]
    pod_name: String,

    /// Watch only this namespace; can be repeated [default: all namespaces]
    #[arg(
        long = "watch-namespace",
        env = "PAWL_WATCH_NAMESPACES",
        value_name = "NS",
        value_delimiter = ',',
        help_heading = "Identity"
    )]
    watch_namespaces: Vec<String>,

    /// Sidecar image, unless a pod's annotations override it
    #[arg(
        long,
        env = "PAWL_SIDECAR_IMAGE",
        value_name = "IMAGE",
        help_heading = "Injection"
    )]
    sidecar_image: String,

    /// Pull policy of the sidecar image: Always, IfNotPresent or Never
    #[arg(
        long,
        env = "PAWL_SIDECAR_IMAGE_PULL_POLICY",
        value_name = "POLICY",
        default_value = "IfNotPresent",
        help_heading = "Injection"
    )]
    sidecar_image_pull_policy: String,

    #[command(flatten)]
    defaults: InjectionDefaultArgs,

    /// Listen address of the webhook (HTTPS, path /inject). [::] listens on all IPv4 and IPv6
    /// addresses
    #[arg(
        long,
        env = "PAWL_WEBHOOK_LISTEN",
        value_name = "IP:PORT",
        default_value = "[::]:8443",
        help_heading = "Injection"
    )]
    webhook_listen: String,

    /// Source of the webhook's certificate. With `self`, the operator issues it and adds its CA to
    /// the webhook configuration. A directory must contain tls.crt and tls.key, which are reloaded
    /// when they change
    #[arg(
        long,
        env = "PAWL_CERTS",
        value_name = "self|DIR",
        default_value = "self",
        help_heading = "Injection"
    )]
    certs: String,

    /// Lifetime of the certificates that the operator issues, from 4h to 720h. They are rotated
    /// after two thirds of their lifetime
    #[arg(
        long,
        env = "PAWL_CERTS_LIFETIME",
        value_name = "DURATION",
        default_value = "24h",
        help_heading = "Injection"
    )]
    certs_lifetime: String,

    /// Listen address for /livez, /readyz, /metrics and /status
    #[arg(
        long,
        env = "PAWL_ADMIN",
        value_name = "IP:PORT",
        default_value = "[::]:4601",
        help_heading = "Operation"
    )]
    admin: String,

    /// How long the webhook keeps accepting admission reviews after SIGTERM, because API servers
    /// keep sending them until they notice that the pod is terminating. At most 1m
    #[arg(
        long,
        env = "PAWL_LINGER",
        value_name = "DURATION",
        default_value = "5s",
        help_heading = "Operation"
    )]
    linger: String,

    /// How long in-flight reviews and writes may take to finish after the linger period. At most 1m
    #[arg(
        long,
        env = "PAWL_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "10s",
        help_heading = "Operation"
    )]
    drain_timeout: String,

    #[command(flatten)]
    log: LogArgs,
}

/// The operator's validated settings.
#[derive(Clone, Debug)]
pub struct OperatorConfig {
    /// The name prefix of the operator's objects.
    pub release: String,
    /// The name of the webhook's MutatingWebhookConfiguration.
    pub webhook_configuration: String,
    /// The namespace that the operator runs in.
    pub namespace: String,
    /// The name of the pod that the operator runs in.
    pub pod_name: String,
    /// The namespaces to watch, sorted and without duplicates. An empty list means all namespaces.
    pub watch_namespaces: Vec<String>,
    /// The sidecar image for pods that do not override it.
    pub sidecar_image: String,
    /// The pull policy of the sidecar image.
    pub sidecar_image_pull_policy: PullPolicy,
    /// The injection settings for pods that do not override them.
    pub defaults: SidecarDefaults,
    /// The address that the webhook listens on.
    pub webhook_listen: SocketAddr,
    /// Where the webhook's certificate comes from.
    pub certs: CertificateMode,
    /// The lifetime of the certificates that the operator issues, from 4 to 720 hours.
    pub certs_lifetime: Duration,
    /// The address that the admin server listens on.
    pub admin: SocketAddr,
    /// How long the webhook keeps accepting new reviews after the drain has begun.
    pub linger: Duration,
    /// How long the drain may take after the linger period.
    pub drain_timeout: Duration,
    /// Whether log lines are written as text or as JSON.
    pub log_format: LogFormat,
    /// Selects the events that are logged.
    pub log_filter: LogFilter,
}

/// Where the webhook's certificate comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CertificateMode {
    /// The operator issues the certificate itself.
    SelfSigned,
    /// The certificate is read from `tls.crt` and `tls.key` in this directory.
    Directory(PathBuf),
}

const RELEASE: SettingName = SettingName::new("--release", "PAWL_RELEASE");
const NAMESPACE: SettingName = SettingName::new("--namespace", "POD_NAMESPACE");
const POD_NAME: SettingName = SettingName::new("--pod-name", "POD_NAME");
const WATCH_NAMESPACE: SettingName = SettingName::new("--watch-namespace", "PAWL_WATCH_NAMESPACES");
const IMAGE: SettingName = SettingName::new("--sidecar-image", "PAWL_SIDECAR_IMAGE");
const PULL_POLICY: SettingName = SettingName::new(
    "--sidecar-image-pull-policy",
    "PAWL_SIDECAR_IMAGE_PULL_POLICY",
);
const WEBHOOK_LISTEN: SettingName = SettingName::new("--webhook-listen", "PAWL_WEBHOOK_LISTEN");
const CERTS: SettingName = SettingName::new("--certs", "PAWL_CERTS");
const CERTS_LIFETIME: SettingName = SettingName::new("--certs-lifetime", "PAWL_CERTS_LIFETIME");
const ADMIN: SettingName = SettingName::new("--admin", "PAWL_ADMIN");
const LINGER: SettingName = SettingName::new("--linger", "PAWL_LINGER");
const DRAIN_TIMEOUT: SettingName = SettingName::new("--drain-timeout", "PAWL_DRAIN_TIMEOUT");

/// The maximum length of a release name. With the longest suffix, `-operator`, the name must still
/// fit in a DNS label.
const MAX_RELEASE_LEN: usize = 53;
/// The maximum length of a DNS label (RFC 1123).
const MAX_LABEL_LEN: usize = 63;
/// The maximum length of a DNS subdomain (RFC 1123).
const MAX_NAME_LEN: usize = 253;
/// The maximum number of `--watch-namespace` values.
const MAX_NAMESPACES: usize = 100;

impl OperatorConfig {
    /// Parses and validates the command line and the environment.
    ///
    /// # Errors
    /// Prints the help text or an error, and returns the code to exit with: 0 for `--help` and
    /// `--version`, or 64 for an invalid configuration.
    pub fn from_args(args: impl IntoIterator<Item = OsString>) -> Result<Self, ExitCode> {
        let args: OperatorArgs = cli::parse(args)?;
        Self::try_from(args).map_err(|error| error.report(PROGRAM))
    }
}

impl TryFrom<OperatorArgs> for OperatorConfig {
    type Error = ConfigError;

    fn try_from(args: OperatorArgs) -> Result<Self, ConfigError> {
        let OperatorArgs {
            release,
            namespace,
            pod_name,
            watch_namespaces,
            sidecar_image,
            sidecar_image_pull_policy,
            defaults,
            webhook_listen,
            certs,
            certs_lifetime,
            admin,
            linger,
            drain_timeout,
            log,
        } = args;

        let (log_format, log_filter) = log.validate()?;

        if watch_namespaces.len() > MAX_NAMESPACES {
            return Err(ConfigError::new(
                WATCH_NAMESPACE,
                format!("too many namespaces ({})", watch_namespaces.len()),
                format!("specify at most {MAX_NAMESPACES}, or none to watch all namespaces"),
            ));
        }
        let mut watched = watch_namespaces
            .into_iter()
            .map(|name| validate_label(WATCH_NAMESPACE, name, MAX_LABEL_LEN))
            .collect::<Result<Vec<_>, _>>()?;
        watched.sort();
        watched.dedup();

        let release = validate_label(RELEASE, release, MAX_RELEASE_LEN)?;
        Ok(Self {
            // The API server calls webhooks in the order of their configurations' names. The prefix
            // `00-` puts this one before those of service meshes.
            webhook_configuration: format!("00-{release}-inject"),
            release,
            namespace: validate_label(NAMESPACE, namespace, MAX_LABEL_LEN)?,
            pod_name: validate_object_name(POD_NAME, pod_name)?,
            watch_namespaces: watched,
            sidecar_image: validate_image(sidecar_image)?,
            sidecar_image_pull_policy: parse_pull_policy(&sidecar_image_pull_policy)?,
            defaults: defaults.try_into()?,
            webhook_listen: parse_address(WEBHOOK_LISTEN, &webhook_listen)?,
            certs: parse_certificate_mode(certs)?,
            certs_lifetime: parse_duration(
                CERTS_LIFETIME,
                &certs_lifetime,
                Duration::from_hours(4)..=Duration::from_hours(720),
                "use a duration from 4h to 720h, such as 24h",
            )?,
            admin: parse_address(ADMIN, &admin)?,
            linger: parse_duration(
                LINGER,
                &linger,
                Duration::ZERO..=Duration::from_mins(1),
                "use a duration from 0s to 1m, such as 5s",
            )?,
            drain_timeout: parse_duration(
                DRAIN_TIMEOUT,
                &drain_timeout,
                Duration::ZERO..=Duration::from_mins(1),
                "use a duration from 0s to 1m, such as 10s",
            )?,
            log_format,
            log_filter,
        })
    }
}

/// Validates a DNS label (RFC 1123) of at most `max_len` characters.
fn validate_label(
    setting: SettingName,
    text: String,
    max_len: usize,
) -> Result<String, ConfigError> {
    if text.len() <= max_len && !text.contains('.') && has_label_syntax(&text) {
        return Ok(text);
    }

    Err(ConfigError::new(
        setting,
        format!("`{}` is not a valid name", text.escape_debug()),
        format!(
            "use 1 to {max_len} lower-case letters, digits and hyphens, starting and ending with \
             a letter or digit"
        ),
    ))
}

/// Validates the name of an object such as a pod, which must be a DNS subdomain (RFC 1123).
fn validate_object_name(setting: SettingName, text: String) -> Result<String, ConfigError> {
    if text.len() <= MAX_NAME_LEN && text.split('.').all(has_label_syntax) {
        return Ok(text);
    }

    Err(ConfigError::new(
        setting,
        format!("`{}` is not a valid object name", text.escape_debug()),
        "use the object's metadata.name",
    ))
}

/// Returns whether `text` consists of lower-case letters, digits and hyphens, and begins and ends
/// with a letter or digit. The length is not checked.
fn has_label_syntax(text: &str) -> bool {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    bytes
        .iter()
        .all(|byte| is_alphanumeric(*byte) || *byte == b'-')
        && bytes.first().is_some_and(|first| is_alphanumeric(*first))
        && bytes.last().is_some_and(|last| is_alphanumeric(*last))
}

fn validate_image(text: String) -> Result<String, ConfigError> {
    if is_image_reference(&text) {
        return Ok(text);
    }

    let problem = format!("`{}` is not a valid image reference", text.escape_debug());
    let remedy = "use an image with a tag or digest, such as ghcr.io/pawl-dev/pawl-sidecar:0.2.0";
    Err(ConfigError::new(IMAGE, problem, remedy))
}

fn parse_pull_policy(text: &str) -> Result<PullPolicy, ConfigError> {
    text.parse().map_err(|_| {
        let problem = format!("`{}` is not a valid pull policy", text.escape_debug());
        ConfigError::new(PULL_POLICY, problem, "use Always, IfNotPresent or Never")
    })
}

/// Parses the value of `--certs`. A regular file is rejected. A path that does not exist yet is
/// accepted, because the directory may be mounted later.
fn parse_certificate_mode(text: String) -> Result<CertificateMode, ConfigError> {
    if text == "self" {
        return Ok(CertificateMode::SelfSigned);
    }

    let path = PathBuf::from(text);
    if path.as_os_str().is_empty() || path.is_file() {
        let problem = format!("`{}` is not a directory", path.display());
        let remedy = "use `self`, or a directory that contains tls.crt and tls.key";
        return Err(ConfigError::new(CERTS, problem, remedy));
    }

    Ok(CertificateMode::Directory(path))
}

/// Parses a duration that must be within `range`. `remedy` is the advice that the error gives.
fn parse_duration(
    setting: SettingName,
    text: &str,
    range: RangeInclusive<Duration>,
    remedy: &str,
) -> Result<Duration, ConfigError> {
    let parsed: Result<ApiDuration, _> = text.parse();
    match parsed {
        Ok(value) if range.contains(&value.as_std()) => Ok(value.as_std()),
        _ => Err(ConfigError::new(
            setting,
            format!(
                "`{}` is not a duration in the allowed range",
                text.escape_debug()
            ),
            remedy,
        )),
    }
}

#[cfg(test)]
mod tests;
