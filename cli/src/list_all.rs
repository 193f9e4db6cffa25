//! `pawl list --all` and `pawl list --done`, which list the held keys of all sidecars and the
//! finished jobs from the backend.
//!
//! A parsed key takes fifty times the memory of its row, so each key is kept only as the text that
//! will be printed.

use std::{collections::BTreeMap, fmt, mem};

use pawl_api::{KeyPage, ListedKey, MarkedKey};
use pawl_lock::KeyPrefix;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    describe::describe_pause,
    error::CliError,
    print_stderr, print_stdout,
    show::{OutputFormat, ShowOptions, WithJson},
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, encode_key},
    text::{EMPTY_CELL, display_table, format_millis, printable},
};

/// A key in one kind of list, whose table has `N` columns.
trait Entry<const N: usize>: DeserializeOwned {
    /// The segment of the API's path that selects the list.
    const PATH: &str;
    /// What the first line counts.
    const COUNTED: &str;
    /// What the list lacks if the backend has lost data.
    const LOST: &str;
    const HEADER: [&str; N];

    fn key(&self) -> &str;

    /// Returns why the key's state is unknown, if it is.
    fn error(&self) -> Option<&str>;

    /// Returns the printable cells of its rows.
    fn rows(&self) -> impl Iterator<Item = [Option<String>; N]>;
}

type Page<E> = WithJson<KeyPage<'static, Vec<E>>>;

/// All pages of a list.
struct KeyList<E, T> {
    /// What is kept of each key, by its name.
    keys: BTreeMap<Box<str>, T>,
    /// The last page, without its keys.
    summary: Page<E>,
}

/// What the text output says about a key.
enum KeyText {
    /// A line for each row, with tab-separated cells. No cell contains a control character.
    Rows(Box<str>),
    /// The sentence that says why the key's state is unknown.
    Damaged(Box<str>),
}

/// Prints the held keys that start with `prefix`.
pub(crate) fn list_held(options: &ShowOptions, prefix: &KeyPrefix) -> Result<(), CliError> {
    list::<ListedKey<'static>, _>(options, prefix)
}

/// Prints the keys that start with `prefix` and have a mark.
pub(crate) fn list_done(options: &ShowOptions, prefix: &KeyPrefix) -> Result<(), CliError> {
    list::<MarkedKey<'static>, _>(options, prefix)
}

/// Prints a list. If a page fails, it prints no key, because part of the list could be taken for
/// all of it.
fn list<E: Entry<N>, const N: usize>(
    options: &ShowOptions,
    prefix: &KeyPrefix,
) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();

    match options.output {
        OutputFormat::Text => print_text(&fetch_pages(&sidecar, prefix, |key: &E, _| {
            KeyText::of(key)
        })?),
        OutputFormat::Json => print_json(&fetch_pages(&sidecar, prefix, |_: &E, json| {
            json.to_string().as_str().into()
        })?),
    }
}

fn print_text<E: Entry<N>, const N: usize>(
    KeyList { keys, summary }: &KeyList<E, KeyText>,
) -> Result<(), CliError> {
    let readable = keys.values().filter_map(|text| match text {
        KeyText::Rows(rows) => Some(rows),
        KeyText::Damaged(_) => None,
    });
    let policy = printable(&summary.body.policy);
    let count = readable.clone().count();
    print_stdout(format_args!("policy {policy}; {}: {count}", E::COUNTED))?;
    if let Some(pause) = summary.body.pause {
        print_stdout(format_args!(
            "grants are paused, because the backend may have lost {} that are missing here; {}",
            E::LOST,
            describe_pause(pause)
        ))?;
    }

    let rows = readable.flat_map(|rows| rows.lines()).map(|row| {
        let mut cells = row.split('\t');
        E::HEADER.map(|_| cells.next().unwrap_or_default().to_owned())
    });
    if let Some(table) = display_table(E::HEADER, rows) {
        print_stdout(table)?;
    }

    keys.values().try_for_each(|text| match text {
        KeyText::Rows(_) => Ok(()),
        KeyText::Damaged(sentence) => print_stdout(sentence),
    })
}

/// Prints all pages as one.
fn print_json<E>(KeyList { keys, summary }: &KeyList<E, Box<str>>) -> Result<(), CliError> {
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
fn fetch_pages<E: Entry<N>, const N: usize, T>(
    sidecar: &SidecarClient<'_>,
    prefix: &KeyPrefix,
    render: impl Fn(&E, &Value) -> T,
) -> Result<KeyList<E, T>, CliError> {
    let encoded_prefix = encode_key(prefix.as_str());
    let first_page = format!("{}?prefix={encoded_prefix}", sidecar.policy_path(E::PATH));

    let mut keys = BTreeMap::new();
    let mut path = first_page.clone();
    let summary = loop {
        let mut page = fetch_page::<E>(sidecar, &path)?;
        let raw_keys = page.json.as_object_mut().and_then(|it| it.remove("keys"));
        let raw_keys = raw_keys.iter().filter_map(Value::as_array).flatten();
        for (key, json) in mem::take(&mut page.body.keys).iter().zip(raw_keys) {
            keys.insert(Box::from(key.key()), render(key, json));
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
fn fetch_page<E: DeserializeOwned>(
    sidecar: &SidecarClient<'_>,
    path: &str,
) -> Result<Page<E>, CliError> {
    sidecar.with_retries(|| match sidecar.get(path, RESPONSE_TIMEOUT) {
        Err(error @ CliError::Misconfigured(_)) => Ok(Err(error)),
        result => result.map(Ok),
    })?
}

impl KeyText {
    fn of<const N: usize>(entry: &impl Entry<N>) -> Self {
        if let Some(error) = entry.error() {
            let (key, error) = (printable(entry.key()), printable(error));
            return Self::Damaged(format!("the state of {key} is unknown: {error}").into());
        }

        let line = |cells: [Option<String>; N]| {
            let cells = cells.map(|cell| cell.unwrap_or_else(|| EMPTY_CELL.into()));
            cells.join("\t")
        };
        Self::Rows(Vec::from_iter(entry.rows().map(line)).join("\n").into())
    }
}

impl Entry<8> for ListedKey<'static> {
    const PATH: &'static str = "keys";
    const COUNTED: &'static str = "held keys";
    const LOST: &'static str = "locks";
    /// The backend knows only when a sidecar took the key, and not the age of its current lease.
    const HEADER: [&'static str; 8] = [
        "KEY",
        "OWNER",
        "HOST",
        "MODE",
        "STATE",
        "TOKEN",
        "ON HOST FOR",
        "WAITERS",
    ];

    fn key(&self) -> &str {
        &self.key
    }

    fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    fn rows(&self) -> impl Iterator<Item = [Option<String>; 8]> {
        let state = match (self.reason.as_deref(), self.confirmed) {
            (Some("held"), Some(false)) => Some("held_or_idle"),
            (reason, _) => reason,
        };

        self.holders.iter().flatten().map(move |holder| {
            [
                Some(printable(&self.key)),
                Some(printable(&holder.owner)),
                holder.host.as_deref().map(printable),
                holder.mode.as_deref().map(printable),
                state.map(printable),
                holder.fencing_token.map(|token| token.to_string()),
                holder.held_for_ms.map(format_millis),
                self.waiting_sidecars.map(|count| count.to_string()),
            ]
        })
    }
}

impl Entry<6> for MarkedKey<'static> {
    const PATH: &'static str = "marks";
    const COUNTED: &'static str = "keys with a mark";
    const LOST: &'static str = "marks";
    const HEADER: [&'static str; 6] = ["KEY", "OCCURRENCE", "DONE", "SUCCEEDED", "AGO", "OWNER"];

    fn key(&self) -> &str {
        &self.key
    }

    fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    fn rows(&self) -> impl Iterator<Item = [Option<String>; 6]> {
        self.last_success.iter().map(|run| {
            [
                Some(printable(&self.key)),
                // A run over HTTP may have the empty name.
                (!run.occurrence.is_empty()).then(|| printable(&run.occurrence)),
                self.done.map(|done| if done { "yes" } else { "no" }.into()),
                run.at.map(|at| at.to_string()),
                run.ago_ms.map(format_millis),
                run.owner.as_deref().map(printable),
            ]
        })
    }
}
