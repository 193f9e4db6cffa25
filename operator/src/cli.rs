//! Command-line parsing. All settings are validated before any socket or connection is opened.

#![allow(rustdoc::invalid_html_tags, reason = "the comments are the help texts")]

use std::{ffi::OsString, net::SocketAddr, ops::RangeInclusive, path::PathBuf, time::Duration};

use clap::Parser;
use pawl_crds::ApiDuration;
use pawl_kit::{
    cli::{self, LogArgs, UsageError},
    config::{ConfigError, SettingName, parse_address},
};

use crate::inject::{PullPolicy, SidecarDefaults, is_image_reference};

/// The program's name, as shown in help, logs and error messages.
pub const PROGRAM: &str = "pawl-operator";

const EXAMPLE_IMAGE: &str = concat!("ghcr.io/pawl-dev/pawl-sidecar:", env!("CARGO_PKG_VERSION"));

fn after_help() -> String {
    format!(
        "\
The `pawl` chart runs it with arguments such as:
    pawl-operator --release=pawl --sidecar-image={EXAMPLE_IMAGE}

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
  64  invalid configuration"
    )
}

/// Injects the lock sidecar into pods, delivers LockPolicies to the sidecars, and writes the
/// policies' status.
#[derive(Parser, Clone, Debug)]
#[command(name = PROGRAM, version, after_help = after_help(), max_term_width = 110)]
pub struct OperatorConfig {
    /// Name prefix of the operator's objects: the Lease <release>-operator, the Service
    /// <release>-webhook and the MutatingWebhookConfiguration 00-<release>-inject
    #[arg(
        long,
        env = "PAWL_RELEASE",
        value_name = "NAME",
        default_value = "pawl",
        value_parser = |text: &str| parse_label(text, MAX_RELEASE_LEN),
        help_heading = "Identity"
    )]
    pub release: String,

    /// Namespace that the operator runs in
    #[arg(
        long,
        env = "POD_NAMESPACE",
        value_name = "NS",
        value_parser = parse_namespace,
        help_heading = "Identity"
    )]
    pub namespace: String,

    /// Name of the pod that the operator runs in
    #[arg(
        long,
        env = "POD_NAME",
        value_name = "NAME",
        value_parser = parse_object_name,
        help_heading = "Identity"
    )]
    pub pod_name: String,

    /// Watch only this namespace; can be repeated [default: all namespaces]
    #[arg(
        long = "watch-namespace",
        env = "PAWL_WATCH_NAMESPACES",
        value_name = "NS",
        value_delimiter = ',',
        value_parser = parse_namespace,
        help_heading = "Identity"
    )]
    pub watch_namespaces: Vec<String>,

    /// Sidecar image, unless a pod's annotations override it
    #[arg(
        long,
        env = "PAWL_SIDECAR_IMAGE",
        value_name = "IMAGE",
        value_parser = parse_image,
        help_heading = "Injection"
    )]
    pub sidecar_image: String,

    /// Pull policy of the sidecar image: Always, IfNotPresent or Never
    #[arg(
        long,
        env = "PAWL_SIDECAR_IMAGE_PULL_POLICY",
        value_name = "POLICY",
        default_value = "IfNotPresent",
        help_heading = "Injection"
    )]
    pub sidecar_image_pull_policy: PullPolicy,

    /// The injection settings for pods that do not override them.
    #[command(flatten)]
    pub defaults: SidecarDefaults,

    /// Listen address of the webhook (HTTPS, path /inject). [::] listens on all IPv4 and IPv6
    /// addresses
    #[allow(rustdoc::broken_intra_doc_links, reason = "this text is the help")]
    #[arg(
        long,
        env = "PAWL_WEBHOOK_LISTEN",
        value_name = "IP:PORT",
        default_value = "[::]:8443",
        value_parser = parse_address,
        help_heading = "Injection"
    )]
    pub webhook_listen: SocketAddr,

    /// Source of the webhook's certificate. With `self`, the operator issues it and adds its CA to
    /// the webhook configuration. A directory must contain tls.crt and tls.key, which are reloaded
    /// when they change
    #[arg(
        long,
        env = "PAWL_CERTS",
        value_name = "self|DIR",
        default_value = "self",
        value_parser = parse_certificate_mode,
        help_heading = "Injection"
    )]
    pub certs: CertificateMode,

    /// Lifetime of the certificates that the operator issues, from 4h to 720h. They are rotated
    /// after two thirds of their lifetime
    #[arg(
        long,
        env = "PAWL_CERTS_LIFETIME",
        value_name = "DURATION",
        default_value = "24h",
        value_parser = parse_lifetime,
        help_heading = "Injection"
    )]
    pub certs_lifetime: Duration,

    /// Listen address for /livez, /readyz, /metrics and /status
    #[arg(
        long,
        env = "PAWL_ADMIN",
        value_name = "IP:PORT",
        default_value = "[::]:4601",
        value_parser = parse_address,
        help_heading = "Operation"
    )]
    pub admin: SocketAddr,

    /// How long the webhook keeps accepting admission reviews after SIGTERM, because API servers
    /// keep sending them until they notice that the pod is terminating. At most 1m
    #[arg(
        long,
        env = "PAWL_LINGER",
        value_name = "DURATION",
        default_value = "5s",
        value_parser = parse_shutdown_period,
        help_heading = "Operation"
    )]
    pub linger: Duration,

    /// How long in-flight reviews and writes may take to finish after the linger period. At most 1m
    #[arg(
        long,
        env = "PAWL_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "10s",
        value_parser = parse_shutdown_period,
        help_heading = "Operation"
    )]
    pub drain_timeout: Duration,

    /// The format and the filter of the log.
    #[command(flatten)]
    pub log: LogArgs,
}

/// Where the webhook's certificate comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CertificateMode {
    /// The operator issues the certificate itself.
    SelfSigned,
    /// The certificate is read from `tls.crt` and `tls.key` in this directory.
    Directory(PathBuf),
}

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
    /// Parses and validates the command line and the environment. The watched namespaces are
    /// sorted, and have no duplicates.
    ///
    /// # Errors
    /// Fails for an invalid configuration, and for `--help` and `--version`.
    pub fn from_args(args: impl IntoIterator<Item = OsString>) -> Result<Self, UsageError> {
        let mut config: Self = cli::parse(args)?;

        let watched = &mut config.watch_namespaces;
        if watched.len() > MAX_NAMESPACES {
            return Err(UsageError::Setting(ConfigError::new(
                SettingName::new("--watch-namespace", "PAWL_WATCH_NAMESPACES"),
                format!("too many namespaces ({})", watched.len()),
                format!("specify at most {MAX_NAMESPACES}, or none to watch all namespaces"),
            )));
        }
        watched.sort();
        watched.dedup();

        Ok(config)
    }

    /// Returns the name of the webhook's MutatingWebhookConfiguration.
    pub fn webhook_configuration(&self) -> String {
        // The API server calls webhooks in the order of their configurations' names. The prefix
        // `00-` puts this one before those of service meshes.
        format!("00-{}-inject", self.release)
    }
}

fn parse_namespace(text: &str) -> Result<String, String> {
    parse_label(text, MAX_LABEL_LEN)
}

/// Parses a DNS label (RFC 1123) of at most `max_len` characters.
fn parse_label(text: &str, max_len: usize) -> Result<String, String> {
    if text.len() <= max_len && has_label_syntax(text) {
        return Ok(text.to_owned());
    }

    Err(format!(
        "`{}` is not a valid name; use 1 to {max_len} lower-case letters, digits and hyphens, \
         starting and ending with a letter or digit",
        text.escape_debug()
    ))
}

/// Parses the name of an object such as a pod, which must be a DNS subdomain (RFC 1123).
fn parse_object_name(text: &str) -> Result<String, String> {
    if text.len() <= MAX_NAME_LEN && text.split('.').all(has_label_syntax) {
        return Ok(text.to_owned());
    }

    Err(format!(
        "`{}` is not a valid object name; use the object's metadata.name",
        text.escape_debug()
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

fn parse_image(text: &str) -> Result<String, String> {
    if is_image_reference(text) {
        return Ok(text.to_owned());
    }

    Err(format!(
        "`{}` is not a valid image reference; use an image with a tag or digest, such as \
         {EXAMPLE_IMAGE}",
        text.escape_debug()
    ))
}

/// Parses the value of `--certs`. A regular file is rejected. A path that does not exist yet is
/// accepted, because the directory may be mounted later.
fn parse_certificate_mode(text: &str) -> Result<CertificateMode, String> {
    if text == "self" {
        return Ok(CertificateMode::SelfSigned);
    }

    let path = PathBuf::from(text);
    if text.is_empty() || path.is_file() {
        return Err(format!(
            "`{text}` is not a directory; use `self`, or a directory that contains tls.crt and \
             tls.key"
        ));
    }

    Ok(CertificateMode::Directory(path))
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let range = Duration::from_hours(4)..=Duration::from_hours(720);
    parse_duration(text, range, "use a duration from 4h to 720h, such as 24h")
}

fn parse_shutdown_period(text: &str) -> Result<Duration, String> {
    let range = Duration::ZERO..=Duration::from_mins(1);
    parse_duration(text, range, "use a duration from 0s to 1m, such as 5s")
}

/// Parses a duration that must be within `range`. `remedy` is the advice that the error gives.
fn parse_duration(
    text: &str,
    range: RangeInclusive<Duration>,
    remedy: &str,
) -> Result<Duration, String> {
    match text.parse().map(ApiDuration::as_std) {
        Ok(duration) if range.contains(&duration) => Ok(duration),
        _ => Err(format!(
            "`{}` is not a duration in the allowed range; {remedy}",
            text.escape_debug()
        )),
    }
}

#[cfg(test)]
mod tests;
