//! The options and variables that select a sidecar and a policy.

use std::{env, path::PathBuf, time::Duration};

use pawl_lock::PolicyName;
use serde::{Deserialize, Serialize};

use crate::duration;

/// The options that select a sidecar and a policy.
#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[command(next_help_heading = "Sidecar")]
pub(crate) struct SidecarOptions {
    /// The policy that the key belongs to; `-` selects the sidecar's only policy
    #[arg(long, env = unless_empty("PAWL_POLICY"), default_value = "-", value_name = "NAME", value_parser = parse_policy)]
    pub(super) policy: String,
    /// The sidecar's address, http://HOST:PORT or unix:/PATH. Default: the socket in PAWL_SOCKET,
    /// the address in PAWL_LISTEN, or else port 4600 [env: PAWL_URL]
    // These variables are not left to clap, which does not tell them apart from arguments.
    #[arg(long, value_name = "URL")]
    pub(super) sidecar: Option<String>,
    /// Start a private sidecar on this backend, such as redis://cache or s3://bucket/prefix. The
    /// environment variable may contain a password, and cannot be combined with PAWL_URL
    /// [env: PAWL_BACKEND]
    #[arg(long, value_name = "URL")]
    #[serde(skip)]
    pub(super) backend: Option<String>,
    /// Set a field of the private sidecar's policy, such as keys.prefix=shop. Can be repeated
    /// [env: PAWL_SET]
    #[arg(long = "set", value_name = "FIELD=VALUE")]
    #[serde(skip)]
    pub(super) policy_fields: Vec<String>,
    /// The file that contains the bearer token, if the policy requires one
    #[arg(long, env = unless_empty("PAWL_TOKEN_FILE"), value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
    /// How long to retry while the sidecar or its backend is unavailable. For run and acquire,
    /// -w replaces this limit
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = duration::parse)]
    pub(super) connect: Duration,
}

/// Returns the value of an environment variable, unless it is empty. One that is not UTF-8 must not
/// count as unset, because the lock would then be somewhere else.
pub(crate) fn variable(name: &'static str) -> Option<String> {
    let value = env::var_os(unless_empty(name)?)?;
    Some(value.to_string_lossy().into_owned())
}

/// Returns the name of an environment variable, or `None` if it is empty. Templates often set a
/// variable to the empty string to mean that it is unset.
pub(crate) fn unless_empty(variable: &'static str) -> Option<&'static str> {
    let is_empty = env::var_os(variable).is_some_and(|value| value.is_empty());
    (!is_empty).then_some(variable)
}

/// Validates the value of `--policy`.
fn parse_policy(name: &str) -> Result<String, pawl_lock::name::InvalidNameError> {
    if name != "-" {
        PolicyName::try_new(name)?;
    }
    Ok(name.into())
}
