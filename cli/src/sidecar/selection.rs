//! Decides which sidecar a command uses, and what the command of `pawl run` inherits of that.
//!
//! An outer run must never change where the runs inside it lock (invariant: Mutual exclusion). So
//! it leaves alone all variables that select a sidecar or a policy, with two exceptions, if it has
//! taken its own backend from `PAWL_BACKEND`:
//!
//! * It replaces a URL that contains a password with a placeholder. An inner run that finds
//!   this value shares the outer run's sidecar, if both have the same policy.
//! * It sets `PAWL_URL` for client libraries, unless it has `--set`, or their variables are meant
//!   for another sidecar. An inner run recognizes that value, and does not take it for the user's
//!   choice.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    process::Command,
};

use serde::{Deserialize, Serialize};

use super::{SidecarOptions, private::BackendUrl, variable};
use crate::error::CliError;

/// The variable with the backend's URL, which may contain a password.
pub(crate) const BACKEND_VARIABLE: &str = "PAWL_BACKEND";
const SET_VARIABLE: &str = "PAWL_SET";
const URL_VARIABLE: &str = "PAWL_URL";
/// The variables that show that client libraries are meant to use a running sidecar.
const RUNNING_SIDECAR_VARIABLES: [&str; 2] = ["PAWL_POLICY", "PAWL_TOKEN_FILE"];
/// The variable with an [`OuterSidecar`], as JSON.
const OUTER_VARIABLE: &str = "PAWL_OUTER_SIDECAR";

/// The start of the placeholder for the backend of an [`OuterSidecar`]. If `PAWL_BACKEND` were
/// removed instead, a script would fall back to its default, and lock somewhere else.
const PLACEHOLDER_PREFIX: &str = "outer-run:";

const DEFAULT_URL: &str = "http://127.0.0.1:4600";

/// The sidecar that the options and the environment select.
pub(super) enum SelectedSidecar {
    /// The one at this URL.
    Running(String),
    /// A new private one.
    Private(BackendUrl),
    Outer(OuterSidecar),
}

/// The private sidecar of an enclosing run that has taken its backend from `PAWL_BACKEND`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OuterSidecar {
    pub(super) url: String,
    /// The server and the prefix.
    pub(super) location: String,
    /// The assignments of `PAWL_SET` and `--set` that define its policy.
    pub(super) policy_fields: Vec<String>,
    /// Whether the URL of its backend contains a password.
    pub(super) has_password: bool,
}

impl OuterSidecar {
    fn from_env() -> Option<Self> {
        serde_json::from_str(&variable(OUTER_VARIABLE)?).ok()
    }

    /// Returns the value of `PAWL_BACKEND` that stands for the backend of this sidecar.
    fn placeholder(&self) -> String {
        format!("{PLACEHOLDER_PREFIX}{}", self.url)
    }

    /// Makes this sidecar the outer one of `command`.
    pub(super) fn export(&self, command: &mut Command, options: &SidecarOptions) {
        let json = serde_json::to_string(self).expect("strings can be serialized");
        command.env(OUTER_VARIABLE, json);

        if self.has_password {
            command.env(BACKEND_VARIABLE, self.placeholder());
        }

        let expects_other_sidecar = RUNNING_SIDECAR_VARIABLES
            .into_iter()
            .any(|name| variable(name).is_some());
        if options.policy_fields.is_empty() && !expects_other_sidecar {
            command.env(URL_VARIABLE, &self.url);
        } else {
            // The user has not set it, so it can only be that of a run further out.
            command.env_remove(URL_VARIABLE);
        }
    }
}

impl SidecarOptions {
    /// Selects a sidecar. An argument wins over all variables. Fails if the variables contradict
    /// each other, because the lock might then not be the one that the user meant.
    pub(super) fn select(&self) -> Result<SelectedSidecar, CliError> {
        let usage = |message: &str| Err(CliError::Usage(message.into()));
        let user_url = user_url();

        let url = match (&self.backend, &self.sidecar, variable(BACKEND_VARIABLE)) {
            (Some(_), Some(_), _) => {
                return usage("--sidecar cannot be combined with --backend; remove one of them");
            }
            (Some(url), None, _) => url.clone(),
            (None, Some(url), _) => return Ok(SelectedSidecar::Running(url.clone())),
            (None, None, Some(_)) if user_url.is_some() => {
                return usage(
                    "PAWL_BACKEND and PAWL_URL are both set; unset one of them, or choose with \
                     --backend or --sidecar",
                );
            }
            (None, None, Some(url)) => url,
            (None, None, None) if variable(SET_VARIABLE).is_some() => {
                return usage(
                    "PAWL_SET cannot change the policy of a running sidecar; unset it, add \
                     --backend or PAWL_BACKEND, or choose that sidecar with --sidecar",
                );
            }
            (None, None, None) => {
                return Ok(SelectedSidecar::Running(user_url.unwrap_or_else(local_url)));
            }
        };

        // The variable is meant for another sidecar, but the argument would be ignored.
        if self.policy != "-" && variable("PAWL_POLICY").as_ref() != Some(&self.policy) {
            return Err(CliError::Usage(format!(
                "--policy cannot select the policy of a private sidecar; use --set \
                 metadata.name={}, or --set keys.prefix with that policy's prefix",
                self.policy
            )));
        }

        if !url.starts_with(PLACEHOLDER_PREFIX) {
            let is_argument = self.backend.is_some();
            return Ok(SelectedSidecar::Private(BackendUrl { url, is_argument }));
        }
        match OuterSidecar::from_env().filter(|outer| outer.placeholder() == url) {
            Some(outer) if outer.policy_fields == self.all_policy_fields() => {
                Ok(SelectedSidecar::Outer(outer))
            }
            None => usage(
                "PAWL_BACKEND was inherited from a `pawl run` other than the innermost enclosing \
                 one; set PAWL_BACKEND again, or choose with --backend or --sidecar",
            ),
            Some(_) => usage(
                "cannot reuse the sidecar of the outer `pawl run`, which has a different --set or \
                 PAWL_SET and does not pass on the credentials in PAWL_BACKEND; use the same \
                 settings for both, set PAWL_BACKEND again, or choose with --backend or --sidecar",
            ),
        }
    }

    /// Returns the URL for a command that only a running sidecar can serve.
    pub(super) fn running_url(&self) -> String {
        let url = self.sidecar.clone().or_else(user_url);
        url.unwrap_or_else(local_url)
    }

    /// Returns whether `PAWL_BACKEND` is set, and neither `--sidecar` nor `PAWL_URL` is.
    pub(super) fn has_only_backend_variable(&self) -> bool {
        variable(BACKEND_VARIABLE).is_some() && self.sidecar.is_none() && user_url().is_none()
    }

    /// Returns the assignments for a private sidecar, in the order in which it applies them.
    pub(super) fn all_policy_fields(&self) -> Vec<String> {
        let from_variable = variable(SET_VARIABLE).unwrap_or_default();
        let lines = from_variable.lines().filter(|line| !line.is_empty());
        let lines = lines.map(str::to_owned);
        lines.chain(self.policy_fields.iter().cloned()).collect()
    }
}

/// Returns a digest of the variables that an [`OuterSidecar`] stands for or replaces.
pub(super) fn variables_digest() -> u64 {
    let values = [BACKEND_VARIABLE, SET_VARIABLE, URL_VARIABLE, OUTER_VARIABLE].map(variable);
    BuildHasherDefault::<DefaultHasher>::new().hash_one(values)
}

/// Returns the value of `PAWL_URL`, unless an outer run has set it.
fn user_url() -> Option<String> {
    let outer_url = OuterSidecar::from_env().map(|outer| outer.url);
    variable(URL_VARIABLE).filter(|url| Some(url) != outer_url.as_ref())
}

/// Returns the URL from the sidecar's own variables, so `pawl` needs no options in its container.
fn local_url() -> String {
    variable("PAWL_SOCKET")
        .map(|path| format!("unix:{path}"))
        .or(variable("PAWL_LISTEN").map(|address| format!("http://{address}")))
        .unwrap_or_else(|| DEFAULT_URL.into())
}
