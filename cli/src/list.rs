//! `pawl list`, which shows the leases and waiters of one sidecar.

use pawl_api::{Overview, OverviewList};
use pawl_lock::Key;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{
    describe::describe_sign_of_life,
    error::CliError,
    print_stdout,
    show::{OutputFormat, ShowOptions},
    sidecar::{SidecarClient, encode_key},
    text::{format_millis, format_table, printable},
};

/// How many leases or waiters a sidecar lists at most.
const MAX_LISTED: usize = 1_000;

/// Prints the sidecar's leases and waiters, for the selected policy or else for all of them.
pub(crate) fn list(options: &ShowOptions, only_key: Option<&Key>) -> Result<(), CliError> {
    let sidecar = SidecarClient::for_running_sidecar(&options.sidecar)?;
    let query = only_key.map_or_default(|key| format!("?key={}", encode_key(key.as_str())));
    let path_of_all = format!("/v1/locks{query}");

    // The list can be long, so it is parsed only into the form that is printed.
    match (options.output, sidecar.has_named_policy()) {
        (OutputFormat::Json, true) => print_stdout(json!(get_one::<Value>(&sidecar, &query)?)),
        (OutputFormat::Json, false) => {
            print_stdout(sidecar.get_with_retries::<Value>(&path_of_all)?)
        }
        (OutputFormat::Text, true) => print_text(&get_one(&sidecar, &query)?),
        (OutputFormat::Text, false) => print_text(&sidecar.get_with_retries(&path_of_all)?),
    }
}

/// Returns the overview of the selected policy, in the same format as that of all.
fn get_one<T: DeserializeOwned>(
    sidecar: &SidecarClient<'_>,
    query: &str,
) -> Result<OverviewList<Vec<T>>, CliError> {
    let path = format!("{}{query}", sidecar.policy_path("locks"));
    Ok(OverviewList {
        policies: vec![sidecar.get_with_retries(&path)?],
        hidden_policies: 0,
    })
}

fn print_text(list: &OverviewList) -> Result<(), CliError> {
    let mut sections: Vec<String> = list.policies.iter().map(format_overview).collect();
    if let count @ 1.. = list.hidden_policies {
        sections.push(format!(
            "policies hidden because they require a valid --token-file (PAWL_TOKEN_FILE): {count}"
        ));
    } else if sections.is_empty() {
        sections.push("the sidecar has no policy".into());
    }

    print_stdout(sections.join("\n\n"))
}

/// Formats the counts of one policy, and a table each for its leases and its waiters.
fn format_overview(overview: &Overview<'_>) -> String {
    let Overview {
        leases,
        lease_count,
        waiting,
        waiter_count,
        ..
    } = overview;
    let (policy, host) = (printable(&overview.policy), printable(&overview.host));
    let mut parts = vec![format!(
        "policy {policy} on {host}; leases: {lease_count}; waiters: {waiter_count}"
    )];

    let header = [
        "KEY",
        "OWNER",
        "MODE",
        "STATE",
        "TOKEN",
        "AGE",
        "SIGN OF LIFE",
    ];
    let rows = leases.iter().map(|lease| {
        [
            lease.key.to_string(),
            lease.owner.to_string(),
            lease.mode.to_string(),
            lease.state.to_string(),
            lease.fencing_token.to_string(),
            format_millis(lease.held_for_ms),
            describe_sign_of_life(lease),
        ]
    });
    parts.extend(format_table(header, rows));
    parts.extend(describe_omitted(leases.len(), *lease_count, "leases"));

    let header = ["AWAITED KEY", "OWNER", "MODE", "WAITED"];
    let rows = waiting.iter().map(|waiter| {
        [
            waiter.key.to_string(),
            waiter.owner.to_string(),
            waiter.mode.to_string(),
            format_millis(waiter.waited_ms),
        ]
    });
    parts.extend(format_table(header, rows));
    parts.extend(describe_omitted(waiting.len(), *waiter_count, "waiters"));

    parts.join("\n")
}

/// Says that a list is cut short, if it is.
fn describe_omitted(shown: usize, total: u64, noun: &str) -> Option<String> {
    // Below the limit, the two differ only by entries that are just starting or ending.
    (shown >= MAX_LISTED && total > shown as u64).then(|| {
        format!(
            "these are only the oldest {shown} of {total} {noun}; name a key, or list all held \
             keys with --all"
        )
    })
}
