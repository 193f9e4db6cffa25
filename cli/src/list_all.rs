//! `pawl list --all`, which lists the held keys of all sidecars from the backend.
//!
//! A parsed key takes fifty times the memory of its row, so each key is kept only as the text that
//! will be printed.

use std::{collections::BTreeMap, fmt, mem};

use pawl_api::{Holder, KeyPage, ListedKey};
use pawl_lock::KeyPrefix;
use serde_json::Value;

use crate::{
    describe::describe_pause,
    error::CliError,
    print_stderr, print_stdout,
    show::{OutputFormat, ShowOptions, WithJson},
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, encode_key},
    text::{EMPTY_CELL, display_table, format_millis, printable},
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

type Page = WithJson<KeyPage<'static>>;

/// All pages of a list.
struct KeyList<T> {
    /// What is kept of each key, by its name.
    keys: BTreeMap<Box<str>, T>,
    /// The last page, without its keys.
    summary: Page,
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
        OutputFormat::Text => {
            print_text(&fetch_pages(&sidecar, prefix, |key, _| KeyText::of(key))?)
        }
        OutputFormat::Json => print_json(&fetch_pages(&sidecar, prefix, |_, json| {
            json.to_string().as_str().into()
        })?),
    }
}

fn print_text(KeyList { keys, summary }: &KeyList<KeyText>) -> Result<(), CliError> {
    let held = keys.values().filter_map(|text| match text {
        KeyText::Rows(rows) => Some(rows),
        KeyText::Damaged(_) => None,
    });
    let policy = printable(&summary.body.policy);
    let count = held.clone().count();
    print_stdout(format_args!("policy {policy}; held keys: {count}"))?;
    if let Some(pause) = summary.body.pause {
        print_stdout(format_args!(
            "grants are paused, because the backend may have lost locks that are missing here; {}",
            describe_pause(pause)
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

        for (name, value) in summary.json.as_object().into_iter().flatten() {
            write!(f, ",{}:{value}", Value::from(name.as_str()))?;
        }
        f.write_str("}")
    }))
}

/// Requests all pages, and keeps what `render` returns for each key and its JSON.
fn fetch_pages<T>(
    sidecar: &SidecarClient<'_>,
    prefix: &KeyPrefix,
    render: impl Fn(&ListedKey<'_>, &Value) -> T,
) -> Result<KeyList<T>, CliError> {
    let encoded_prefix = encode_key(prefix.as_str());
    let first_page = format!("{}?prefix={encoded_prefix}", sidecar.policy_path("keys"));

    let mut keys = BTreeMap::new();
    let mut path = first_page.clone();
    let summary = loop {
        let mut page = fetch_page(sidecar, &path)?;
        let raw_keys = page.json.as_object_mut().and_then(|it| it.remove("keys"));
        let raw_keys = raw_keys.iter().filter_map(Value::as_array).flatten();
        for (key, json) in mem::take(&mut page.body.keys).iter().zip(raw_keys) {
            keys.insert(Box::from(&*key.key), render(key, json));
        }

        match &page.body.next_cursor {
            Some(cursor) => path = format!("{first_page}&cursor={}", encode_key(cursor)),
            None => break page,
        }
    };

    if keys.is_empty() && prefix.as_str().ends_with('*') {
        print_stderr("note: a prefix is not a pattern; leave out the `*`");
    }
    Ok(KeyList { keys, summary })
}

/// Requests a page. A missing permission is not retried, because it may be missing on purpose.
fn fetch_page(sidecar: &SidecarClient<'_>, path: &str) -> Result<Page, CliError> {
    sidecar.with_retries(|| match sidecar.get(path, RESPONSE_TIMEOUT) {
        Err(error @ CliError::Misconfigured(_)) => Ok(Err(error)),
        result => result.map(Ok),
    })?
}

impl KeyText {
    fn of(key: &ListedKey<'_>) -> Self {
        if let Some(error) = &key.error {
            let (key, error) = (printable(&key.key), printable(error));
            return Self::Damaged(format!("the state of {key} is unknown: {error}").into());
        }

        let holders = key.holders.iter().flatten();
        let rows: Vec<_> = holders.map(|it| holder_row(key, it).join("\t")).collect();
        Self::Rows(rows.join("\n").into())
    }
}

/// Returns the cells for one holder of a key.
fn holder_row(key: &ListedKey<'_>, holder: &Holder<'_>) -> [String; 8] {
    let state = match (key.reason.as_deref(), key.confirmed) {
        (Some("held"), Some(false)) => Some("held_or_idle"),
        (reason, _) => reason,
    };

    let cells = [
        Some(printable(&key.key)),
        Some(printable(&holder.owner)),
        holder.host.as_deref().map(printable),
        holder.mode.as_deref().map(printable),
        state.map(printable),
        holder.fencing_token.map(|token| token.to_string()),
        holder.held_for_ms.map(format_millis),
        key.waiting_sidecars.map(|count| count.to_string()),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| EMPTY_CELL.into()))
}
