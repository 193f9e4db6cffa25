//! `pawl list --all`, which lists the held keys of all sidecars from the backend.
//!
//! A parsed key takes fifty times the memory of its row, so each key is kept only as the text that
//! will be printed.

use std::{collections::BTreeMap, fmt};

use pawl_lock::KeyPrefix;
use serde_json::Value;

use crate::{
    error::CliError,
    print_stderr, print_stdout,
    show::{OutputFormat, ShowOptions, array_items, display_table, format_age, plain_text},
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

/// All pages of a list.
struct KeyList<T> {
    /// What is kept of each key, by its name.
    keys: BTreeMap<Box<str>, T>,
    /// The last page, without its keys and its cursor.
    summary: Value,
}

/// What the text output says about a key.
enum KeyText {
    /// A line for each holder, with tab-separated cells. No cell contains a control character.
    Rows(Box<str>),
    /// The sentence that says why the key's state is unknown.
    Damaged(Box<str>),
}

/// Prints the held keys that start with `prefix`. If a page fails, it prints none, because part of
/// the list could be taken for all of it.
pub(crate) fn list_all(options: &ShowOptions, prefix: &KeyPrefix) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();

    match options.output {
        OutputFormat::Text => print_text(&fetch_pages(&sidecar, prefix, KeyText::of)?),
        OutputFormat::Json => print_json(&fetch_pages(&sidecar, prefix, |key| {
            key.to_string().as_str().into()
        })?),
    }
}

fn print_text(KeyList { keys, summary }: &KeyList<KeyText>) -> Result<(), CliError> {
    let held = keys.values().filter_map(|text| match text {
        KeyText::Rows(rows) => Some(rows),
        KeyText::Damaged(_) => None,
    });
    let policy = plain_text(&summary["policy"]);
    let count = held.clone().count();
    print_stdout(format_args!("policy {policy}; held keys: {count}"))?;
    if summary["reason"] == "recovering" {
        print_stdout(format_args!(
            "grants are paused, because the backend may have lost locks that are missing here; {}",
            crate::show::describe_pause(summary)
        ))?;
    }

    let rows = held.flat_map(|rows| rows.lines()).map(|row| {
        let mut cells = row.split('\t');
        HEADER.map(|_| cells.next().unwrap_or_default().to_owned())
    });
    if let Some(table) = display_table(HEADER, rows) {
        print_stdout(table)?;
    }

    keys.values().try_for_each(|text| match text {
        KeyText::Rows(_) => Ok(()),
        KeyText::Damaged(sentence) => print_stdout(sentence),
    })
}

/// Prints all pages as one.
fn print_json(KeyList { keys, summary }: &KeyList<Box<str>>) -> Result<(), CliError> {
    print_stdout(fmt::from_fn(|f| {
        f.write_str(r#"{"keys":["#)?;
        for (number, key) in keys.values().enumerate() {
            let separator = if number == 0 { "" } else { "," };
            write!(f, "{separator}{key}")?;
        }
        f.write_str("]")?;

        for (name, value) in summary.as_object().into_iter().flatten() {
            write!(f, ",{}:{value}", Value::from(name.as_str()))?;
        }
        f.write_str("}")
    }))
}

/// Requests all pages, and keeps what `render` returns for each key.
fn fetch_pages<T>(
    sidecar: &SidecarClient<'_>,
    prefix: &KeyPrefix,
    render: impl Fn(&Value) -> T,
) -> Result<KeyList<T>, CliError> {
    let encoded_prefix = encode_key(prefix.as_str());
    let first_page = format!("{}?prefix={encoded_prefix}", sidecar.policy_path("keys"));

    let mut keys = BTreeMap::new();
    let mut page = fetch_page(sidecar, &first_page)?;
    loop {
        for key in array_items(&page["keys"]) {
            keys.insert(key["key"].as_str().unwrap_or_default().into(), render(key));
        }

        let Some(cursor) = page["nextCursor"].as_str() else {
            break;
        };
        let path = format!("{first_page}&cursor={}", encode_key(cursor));
        page = fetch_page(sidecar, &path)?;
    }

    if keys.is_empty() && prefix.as_str().ends_with('*') {
        print_stderr("note: a prefix is not a pattern; leave out the `*`");
    }
    if let Some(fields) = page.as_object_mut() {
        fields.retain(|name, _| name != "keys" && name != "nextCursor");
    }
    Ok(KeyList {
        keys,
        summary: page,
    })
}

/// Requests a page. A missing permission is not retried, because it may be missing on purpose.
fn fetch_page(sidecar: &SidecarClient<'_>, path: &str) -> Result<Value, CliError> {
    sidecar.with_retries(|| match sidecar.get(path, RESPONSE_TIMEOUT) {
        Err(error @ CliError::Misconfigured(_)) => Ok(Err(error)),
        result => result.map(Ok),
    })?
}

impl KeyText {
    fn of(key: &Value) -> Self {
        if key["error"].is_string() {
            let [key, error] = ["key", "error"].map(|field| plain_text(&key[field]));
            return Self::Damaged(format!("the state of {key} is unknown: {error}").into());
        }

        let rows: Vec<_> = holder_rows(key).map(|cells| cells.join("\t")).collect();
        Self::Rows(rows.join("\n").into())
    }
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
