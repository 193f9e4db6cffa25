//! Converts the sidecar's error responses, and its silence, into errors.

use std::{io, time::Duration};

use pawl_api::Problem;
use serde::de::DeserializeOwned;

use super::SidecarClient;
use crate::{describe::describe_success, error::CliError};

/// The request fields that an option sets, each with that option.
const FIELD_OPTIONS: [(&str, &str); 5] = [
    ("keep", "--keep"),
    ("minHold", "--min-hold"),
    ("reason", "--reason"),
    ("ttl", "--ttl"),
    ("wait", "--wait"),
];

impl SidecarClient<'_> {
    /// Parses the body of a response, or the data of an event.
    pub(crate) fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T, CliError> {
        serde_json::from_slice(json).map_err(|error| {
            self.unreachable_error(if error.is_data() {
                io::Error::other(format!("the response is not from a Pawl sidecar ({error})"))
            } else {
                error.into()
            })
        })
    }

    /// Builds the error for a sidecar that cannot be reached or sent no valid response.
    pub(crate) fn unreachable_error(&self, error: io::Error) -> CliError {
        let cause = match error.kind() {
            io::ErrorKind::UnexpectedEof => "it closed the connection".into(),
            _ => error.to_string(),
        };

        if self.has_lost_private_sidecar() {
            return CliError::Unavailable("the private sidecar has exited".into());
        } else if self.location.is_some() {
            return CliError::Unavailable(format!("no response from the private sidecar: {cause}"));
        }

        let option = if self.accepts_backend {
            "--backend"
        } else {
            "--sidecar"
        };
        CliError::Unavailable(format!(
            "no response from a sidecar at {}: {cause}; start pawl-sidecar, add the \
             pawl.dev/inject label to the pod, or set PAWL_URL or {option}",
            self.url
        ))
    }
}

impl From<Problem<'static>> for CliError {
    /// Converts a problem document, the API's error response, into an error.
    fn from(problem: Problem<'static>) -> Self {
        let detail = match problem.policies.as_deref() {
            None | Some([]) => problem.detail.to_string(),
            Some(names) => format!("{} (policies: {})", problem.detail, names.join(", ")),
        };
        let code: &str = &problem.code;

        match problem.status {
            401 => Self::Usage(format!("{detail}; check --token-file (PAWL_TOKEN_FILE)")),
            _ if matches!(code, "no_lease" | "other_lease" | "holder_no_answer") => {
                Self::NotBroken(Box::new(problem))
            }
            404 if let Some(policies) = &problem.policies
                && (code == "unknown_policy" || policies.is_empty()) =>
            {
                Self::UnknownPolicy {
                    detail,
                    has_others: !policies.is_empty(),
                }
            }
            _ if matches!(code, "unknown_path" | "method_not_allowed") => Self::Usage(format!(
                "{detail}; upgrade the sidecar to this version of pawl"
            )),
            404 if code != "unknown_lease" => {
                Self::Usage(format!("{detail}; check --policy (PAWL_POLICY)"))
            }
            409 if code == "already_done" => {
                Self::AlreadyDone(problem.done.as_ref().map_or_default(describe_success))
            }
            409 | 410 => Self::Lost(detail),
            423 => match problem.reason.as_deref() {
                Some("held" | "min_hold") => Self::Held(detail),
                _ => Self::Blocked(detail),
            },
            503 if code == "backend_recovering" => Self::Recovering {
                detail,
                remaining: Duration::from_millis(problem.retry_after_ms.unwrap_or(0)),
            },
            422 if let (Some("maxHold"), Some(max)) =
                (problem.field.as_deref(), problem.max_ms) =>
            {
                Self::AbovePolicyMaxHold(Duration::from_millis(max))
            }
            422 if code == "too_many_occurrences" => Self::Usage(format!("{detail} (--keep)")),
            422 => Self::Usage(name_option(&detail, problem.field.as_deref())),
            408 | 429 | 500.. => Self::from_outage(&problem),
            _ => Self::Usage(detail),
        }
    }
}

/// Rewrites the message about an invalid request field, so that it names the option instead.
fn name_option(detail: &str, field: Option<&str>) -> String {
    let option = FIELD_OPTIONS.iter().find(|(name, _)| field == Some(*name));
    let rewritten = option.and_then(|(name, option)| {
        // The sidecar's example is in JSON, which would be wrong on a command line.
        let problem = detail
            .strip_prefix(name)?
            .split("; for example, use")
            .next()?;
        let hint = match *name {
            "minHold" => "; to run a job once in a longer period, use --once-per",
            _ => "",
        };
        Some(format!("{option}{problem}{hint}"))
    });

    rewritten.unwrap_or_else(|| detail.into())
}
