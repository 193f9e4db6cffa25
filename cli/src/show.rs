//! `pawl who`, `pawl list` and `pawl fence`: one call each.

use std::{fmt::Display, thread, time::Duration};

use pawl_lock::Key;
use serde_json::{Value, json};

use crate::{
    duration,
    failure::Failure,
    print,
    sidecar::{self, SILENCE, Sidecar},
};

/// The options of these commands.
#[derive(Debug, clap::Args)]
pub(crate) struct Show {
    /// The format: text, or json for the answer of the API
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    output: Output,
    #[command(flatten)]
    sidecar: sidecar::Options,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Output {
    Text,
    Json,
}

pub(crate) fn who(show: &Show, key: &Key) -> Result<(), Failure> {
    let sidecar = Sidecar::new(&show.sidecar)?;
    let state = call(&sidecar, "GET", &sidecar.key_path("locks", key), "")?;
    show.print(
        &state,
        format!("{}; waiters: {}", holders(&state), state["waiters"]),
    )
}

pub(crate) fn list(show: &Show) -> Result<(), Failure> {
    let sidecar = Sidecar::new(&show.sidecar)?;
    let overview = call(&sidecar, "GET", &sidecar.policy_path("locks"), "")?;
    let mut rows = vec![["KEY", "OWNER", "MODE", "STATE", "TOKEN", "AGE"].map(String::from)];
    rows.extend(items(&overview["leases"]).map(|lease| {
        let [key, owner, mode, state, token] =
            ["key", "owner", "mode", "state", "fencingToken"].map(|field| text(&lease[field]));
        [
            key,
            owner,
            mode,
            state,
            token,
            age(lease).unwrap_or_default(),
        ]
    }));
    let (leases, waiters) = (&overview["leaseCount"], &overview["waiters"]);
    show.print(
        &overview,
        format!("{}\nleases: {leases}; waiters: {waiters}", table(&rows)),
    )
}

pub(crate) fn fence(show: &Show, key: &Key, token: u64) -> Result<(), Failure> {
    let sidecar = Sidecar::new(&show.sidecar)?;
    let body = json!({ "fencingToken": token }).to_string();
    let answer = call(&sidecar, "POST", &sidecar.key_path("fences", key), &body)?;
    show.print(
        &answer,
        format!("{token} is the newest token of {}", key.as_str()),
    )
}

impl Show {
    fn print(&self, answer: &Value, text: impl Display) -> Result<(), Failure> {
        match self.output {
            Output::Text => print(text),
            Output::Json => print(answer),
        }
    }
}

fn call(sidecar: &Sidecar<'_>, method: &str, path: &str, body: &str) -> Result<Value, Failure> {
    let mut retries = sidecar.retries();
    loop {
        match sidecar.call(method, path, body, SILENCE) {
            Ok(answer) => return Ok(answer),
            Err(failure) => thread::sleep(retries.pause(failure)?),
        }
    }
}

/// Describes the holders in the state of a key.
pub(crate) fn holders(state: &Value) -> String {
    let describe = |holder: &Value| {
        let (owner, mode) = (text(&holder["owner"]), text(&holder["mode"]));
        let since = age(holder).map(|age| format!(" since {}, for {age}", text(&holder["since"])));
        format!("{owner} ({mode}){}", since.unwrap_or_default())
    };
    let holders: Vec<String> = items(&state["holders"]).map(describe).collect();
    let key = text(&state["key"]);
    if holders.is_empty() {
        return format!("{key} is free");
    }
    format!("{key} is held by {}", holders.join(" and "))
}

fn age(holder: &Value) -> Option<String> {
    let seconds = holder["heldForMs"].as_u64()? / 1_000;
    Some(duration::format(Duration::from_secs(seconds)))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A value without the quotes of JSON.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), Into::into)
}

fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let widths: [usize; N] = std::array::from_fn(|column| {
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.max().unwrap_or_default()
    });
    let line = |row: &[String; N]| {
        let cells: [String; N] = std::array::from_fn(|at| format!("{:1$}", row[at], widths[at]));
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
