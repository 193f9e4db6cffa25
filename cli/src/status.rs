//! `pawl status`, which says whether locks are granted, and if not, why and until when.

use pawl_api::{PolicyStatus, RecoveryPause, Status};

use crate::{
    describe::describe_pause,
    error::{CliError, EXIT_UNAVAILABLE},
    print_stdout,
    show::{ShowOptions, WithJson},
    sidecar::{RESPONSE_TIMEOUT, SidecarClient},
    text::printable,
};

/// The reason of the finding that lists what a private sidecar cannot find out by reading.
const NOT_CHECKED: &str = "NotChecked";

/// The options of `pawl status`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusOptions {
    /// The same as --output json
    #[arg(short, long, conflicts_with = "output")]
    json: bool,
    #[command(flatten)]
    show: ShowOptions,
}

/// Prints the status of the selected policy or else of all, and returns the exit code.
pub(crate) fn status(options: &StatusOptions) -> Result<u8, CliError> {
    let sidecar = SidecarClient::new(&options.show.sidecar)?;
    let path = if sidecar.has_named_policy() {
        sidecar.policy_path("status")
    } else {
        "/v1/status".into()
    };

    // The caller wants the present state, so nothing is retried.
    let WithJson::<Status<'_>> { body: status, json } = sidecar.get(&path, RESPONSE_TIMEOUT)?;
    if options.json {
        print_stdout(&json)?;
    } else {
        sidecar.report_location();
        options.show.print(&json, format_status(&status))?;
    }

    Ok(if status.grants { 0 } else { EXIT_UNAVAILABLE })
}

pub(crate) fn format_status(status: &Status<'_>) -> String {
    let mut sections: Vec<String> = status.policies.iter().map(format_policy).collect();
    sections.extend(status.refused_files.iter().map(|refused| {
        let [file, reason, message] =
            [&refused.file, &refused.reason, &refused.message].map(|text| printable(text));
        format!("the policy in {file} is not served ({reason}): {message}")
    }));

    if let count @ 1.. = status.hidden_policies {
        sections.push(format!(
            "policies not checked because they require a valid --token-file (PAWL_TOKEN_FILE): \
             {count}"
        ));
    } else if sections.is_empty() {
        sections.push("the sidecar has no policy".into());
    }
    sections.join("\n\n")
}

fn format_policy(policy: &PolicyStatus<'_>) -> String {
    let findings = || policy.findings.iter();
    let is_partial = findings().any(|finding| finding.reason == NOT_CHECKED);
    let verdict = match (policy.grants, is_partial) {
        (true, false) => "yes",
        (true, true) => "yes, as far as reading can tell",
        (false, _) => "no",
    };

    let mut lines = vec![
        format!("policy {}", printable(&policy.policy)),
        format!("server: {}", printable(&policy.server)),
        format!("grants locks: {verdict}"),
    ];
    if let Some(pause) = policy.pause {
        let remaining = describe_pause(RecoveryPause {
            retry_after_ms: pause.retry_after_ms,
            pending: pause.pending,
        });
        lines.push(format!("pause: {remaining} ({})", pause.until));
    }

    // Otherwise the detail only repeats those findings.
    let is_explained = findings().any(|finding| finding.is_fatal);
    if let Some(detail) = policy.detail.as_ref().filter(|_| !is_explained) {
        lines.push(format!("error: {}", printable(detail)));
    }
    lines.extend(findings().map(|finding| {
        let (reason, message) = (printable(&finding.reason), printable(&finding.message));
        match reason.as_str() {
            NOT_CHECKED => format!("not checked: {message}"),
            _ if finding.is_fatal => format!("error ({reason}): {message}"),
            _ => format!("warning ({reason}): {message}"),
        }
    }));
    lines.join("\n  ")
}
