//! `pawl status`, which says whether locks are granted, and if not, why and until when.

use serde_json::Value;

use crate::{
    error::{CliError, EXIT_UNAVAILABLE},
    print_stdout,
    show::{ShowOptions, array_items, describe_pause, plain_text},
    sidecar::{RESPONSE_TIMEOUT, SidecarClient},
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
    let status = sidecar.get(&path, RESPONSE_TIMEOUT)?;
    if options.json {
        print_stdout(&status)?;
    } else {
        sidecar.report_location();
        options.show.print(&status, format_status(&status))?;
    }

    Ok(if status["grants"] == true {
        0
    } else {
        EXIT_UNAVAILABLE
    })
}

fn format_status(status: &Value) -> String {
    let mut sections: Vec<String> = array_items(&status["policies"])
        .map(format_policy)
        .collect();
    sections.extend(array_items(&status["refusedFiles"]).map(|refused| {
        let [file, reason, message] =
            ["file", "reason", "message"].map(|field| plain_text(&refused[field]));
        format!("the policy in {file} is not served ({reason}): {message}")
    }));

    if let Some(count @ 1..) = status["hiddenPolicies"].as_u64() {
        sections.push(format!(
            "policies not checked because they require a valid --token-file (PAWL_TOKEN_FILE): \
             {count}"
        ));
    } else if sections.is_empty() {
        sections.push("the sidecar has no policy".into());
    }
    sections.join("\n\n")
}

fn format_policy(policy: &Value) -> String {
    let findings = || array_items(&policy["findings"]);
    let is_partial = findings().any(|finding| finding["reason"] == NOT_CHECKED);
    let verdict = match (policy["grants"] == true, is_partial) {
        (true, false) => "yes",
        (true, true) => "yes, as far as reading can tell",
        (false, _) => "no",
    };

    let [name, server] = ["policy", "server"].map(|field| plain_text(&policy[field]));
    let mut lines = vec![
        format!("policy {name}"),
        format!("server: {server}"),
        format!("grants locks: {verdict}"),
    ];
    if let Some(pause) = policy.get("pause") {
        let until = plain_text(&pause["until"]);
        lines.push(format!("pause: {} ({until})", describe_pause(pause)));
    }

    // Otherwise the detail only repeats those findings.
    let is_explained = findings().any(|finding| finding["isFatal"] == true);
    if let Some(detail) = policy.get("detail").filter(|_| !is_explained) {
        lines.push(format!("error: {}", plain_text(detail)));
    }
    lines.extend(findings().map(|finding| {
        let [reason, message] = ["reason", "message"].map(|field| plain_text(&finding[field]));
        match reason.as_str() {
            NOT_CHECKED => format!("not checked: {message}"),
            _ if finding["isFatal"] == true => format!("error ({reason}): {message}"),
            _ => format!("warning ({reason}): {message}"),
        }
    }));
    lines.join("\n  ")
}
