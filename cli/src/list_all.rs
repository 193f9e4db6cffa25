//! `pawl list --all`, which lists the held keys of all sidecars from the backend.

use std::collections::BTreeMap;

use pawl_lock::KeyPrefix;
use serde_json::{Value, json};

use crate::{
    error::CliError,
    print_stderr,
    show::{ShowOptions, array_items, format_age, format_table, plain_text},
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, encode_key},
};

/// The backend knows only when a sidecar took the key, and not the age of its current lease.
const HEADER: [&str; 8] = [
    "KEY",
    "OWNER",
    "HOST",
    "MODE",
    "STATE",
    "TOKEN",
    "ON HOST FOR",
    "WAITERS",
];

/// Prints the held keys that start with `prefix`. If a page fails, it prints none, because part of
/// the list could be taken for all of it.
pub(crate) fn list_all(options: &ShowOptions, prefix: &KeyPrefix) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let list = fetch_pages(&sidecar, prefix)?;

    let (damaged, held): (Vec<_>, Vec<_>) =
        array_items(&list["keys"]).partition(|key| key["error"].is_string());
    let policy = plain_text(&list["policy"]);
    if held.is_empty() && damaged.is_empty() && prefix.as_str().ends_with('*') {
        print_stderr("note: a prefix is not a pattern; leave out the `*`");
    }

    let mut parts = vec![format!("policy {policy}; held keys: {}", held.len())];
    parts.extend(format_table(HEADER, held.into_iter().flat_map(holder_rows)));
    parts.extend(damaged.into_iter().map(|key| {
        let [key, error] = ["key", "error"].map(|field| plain_text(&key[field]));
        format!("the state of {key} is unknown: {error}")
    }));
    options.print(&list, parts.join("\n"))
}

/// Returns all pages as one, with each key once and in order.
fn fetch_pages(sidecar: &SidecarClient<'_>, prefix: &KeyPrefix) -> Result<Value, CliError> {
    let prefix = encode_key(prefix.as_str());
    let first_page = format!("{}?prefix={prefix}", sidecar.policy_path("keys"));

    let mut keys = BTreeMap::new();
    let mut path = first_page.clone();
    loop {
        let page = fetch_page(sidecar, &path)?;
        for key in array_items(&page["keys"]) {
            keys.insert(key["key"].as_str().map(String::from), key.clone());
        }

        let Some(cursor) = page["nextCursor"].as_str() else {
            let keys: Value = keys.into_values().collect();
            return Ok(json!({ "policy": page["policy"], "keys": keys }));
        };
        path = format!("{first_page}&cursor={}", encode_key(cursor));
    }
}

/// Requests a page. A missing permission is not retried, because it may be missing on purpose.
fn fetch_page(sidecar: &SidecarClient<'_>, path: &str) -> Result<Value, CliError> {
    sidecar.with_retries(|| match sidecar.get(path, RESPONSE_TIMEOUT) {
        Err(error @ CliError::Misconfigured(_)) => Ok(Err(error)),
        result => result.map(Ok),
    })?
}

/// Returns a row for each holder of a key.
fn holder_rows(key: &Value) -> impl Iterator<Item = [String; 8]> {
    let cell = |value: &Value| match value {
        Value::Null => "-".into(),
        value => plain_text(value),
    };

    array_items(&key["holders"]).map(move |holder| {
        let [owner, host, mode, token] =
            ["owner", "host", "mode", "fencingToken"].map(|field| cell(&holder[field]));
        let [name, mut state, waiters] =
            ["key", "reason", "waitingSidecars"].map(|field| cell(&key[field]));
        if state == "held" && key["confirmed"] == false {
            state = "held_or_idle".into();
        }

        let age = format_age(&holder["heldForMs"]).unwrap_or_else(|| "-".into());
        [name, owner, host, mode, state, token, age, waiters]
    })
}
