//! Converts the sidecar's error responses, and its silence, into errors.

use std::{io, time::Duration};

use serde_json::Value;

use super::SidecarClient;
use crate::{error::CliError, show::describe_success};

/// The request fields that an option sets, each with that option.
const FIELD_OPTIONS: [(&str, &str); 5] = [
    ("keep", "--keep"),
    ("minHold", "--min-hold"),
    ("reason", "--reason"),
    ("ttl", "--ttl"),
    ("wait", "--wait"),
];

impl SidecarClient<'_> {
    /// Converts a problem document, the API's error response, into an error.
    pub(crate) fn problem_to_error(&self, problem: &Value) -> CliError {
        let (Some(status), Some(detail)) = (problem["status"].as_u64(), problem["detail"].as_str())
        else {
            return self
                .unreachable_error(io::Error::other("the response is not from a Pawl sidecar"));
        };

        match status {
            401 => CliError::Usage(format!("{detail}; check --token-file (PAWL_TOKEN_FILE)")),
            _ if let Some("no_lease" | "other_lease" | "holder_no_answer") =
                problem["code"].as_str() =>
            {
                CliError::NotBroken(problem.clone())
            }
            404 if let Some(policies) = problem["policies"].as_array()
                && (problem["code"] == "unknown_policy" || policies.is_empty()) =>
            {
                CliError::UnknownPolicy {
                    detail: detail.into(),
                    has_others: !policies.is_empty(),
                }
            }
            _ if let Some("unknown_path" | "method_not_allowed") = problem["code"].as_str() => {
                CliError::Usage(format!(
                    "{detail}; upgrade the sidecar to this version of pawl"
                ))
            }
            404 if problem["code"] != "unknown_lease" => {
                CliError::Usage(format!("{detail}; check --policy (PAWL_POLICY)"))
            }
            409 if problem["code"] == "already_done" => {
                CliError::AlreadyDone(describe_success(&problem["done"]))
            }
            409 | 410 => CliError::Lost(detail.into()),
            423 => match problem["reason"].as_str() {
                Some("held" | "min_hold") => CliError::Held(detail.into()),
                _ => CliError::Blocked(detail.into()),
            },
            503 if problem["code"] == "backend_recovering" => CliError::Recovering {
                detail: detail.into(),
                remaining: Duration::from_millis(problem["retryAfterMs"].as_u64().unwrap_or(0)),
            },
            422 if problem["field"] == "maxHold" && problem["maxMs"].is_u64() => {
                let millis = problem["maxMs"].as_u64().unwrap_or_default();
                CliError::AbovePolicyMaxHold(Duration::from_millis(millis))
            }
            422 if problem["code"] == "too_many_occurrences" => {
                CliError::Usage(format!("{detail} (--keep)"))
            }
            422 => CliError::Usage(name_option(detail, &problem["field"])),
            408 | 429 | 500.. => CliError::from_outage(problem),
            _ => CliError::Usage(detail.into()),
        }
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

/// Rewrites the message about an invalid request field, so that it names the option instead.
fn name_option(detail: &str, field: &Value) -> String {
    let option = FIELD_OPTIONS.iter().find(|(name, _)| field == name);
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
