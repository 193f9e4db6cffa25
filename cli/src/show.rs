//! The subcommands `who`, `list` and `fence`, which each send one request and print the result.

use std::{fmt::Display, thread, time::Duration};

use pawl_lock::Key;
use serde_json::{Value, json};

use crate::{
    duration,
    failure::Failure,
    print,
    sidecar::{self, SILENCE, Sidecar},
};

/// The options that `who`, `list` and `fence` share.
#[derive(Debug, clap::Args)]
pub(crate) struct Show {
    /// The output format: text, or json for the API's response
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

/// Prints the holders of a key and the number of its waiters.
pub(crate) fn who(show: &Show, key: &Key) -> Result<(), Failure> {
    let sidecar = Sidecar::new(&show.sidecar)?;
    let state = call(&sidecar, "GET", &sidecar.key_path("locks", key), "")?;

    show.print(
        &state,
        format!("{}; waiters: {}", holders(&state), state["waiters"]),
    )
}

/// Prints a table of the sidecar's leases.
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

    let leases = &overview["leaseCount"];
    let waiters = &overview["waiters"];
    show.print(
        &overview,
        format!("{}\nleases: {leases}; waiters: {waiters}", table(&rows)),
    )
}

/// Presents a fencing token for a key. Fails if a newer one was presented before.
pub(crate) fn fence(show: &Show, key: &Key, token: u64) -> Result<(), Failure> {
    let sidecar = Sidecar::new(&show.sidecar)?;
    let body = json!({ "fencingToken": token }).to_string();
    let response = call(&sidecar, "POST", &sidecar.key_path("fences", key), &body)?;

    show.print(
        &response,
        format!("{token} is the newest token of {}", key.as_str()),
    )
}

impl Show {
    fn print(&self, response: &Value, text: impl Display) -> Result<(), Failure> {
        match self.output {
            Output::Text => print(text),
            Output::Json => print(response),
        }
    }
}

/// Sends a request, and retries it while the sidecar or its backend is unavailable.
fn call(sidecar: &Sidecar<'_>, method: &str, path: &str, body: &str) -> Result<Value, Failure> {
    let mut retries = sidecar.retries();
    loop {
        match sidecar.call(method, path, body, SILENCE) {
            Ok(response) => return Ok(response),
            Err(failure) => thread::sleep(retries.pause(failure)?),
        }
    }
}

/// Describes who holds a key, given the key's state as the API returns it.
pub(crate) fn holders(state: &Value) -> String {
    let describe = |holder: &Value| {
        let owner = text(&holder["owner"]);
        let mode = text(&holder["mode"]);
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

/// Formats how long a holder has had its key, in whole seconds.
fn age(holder: &Value) -> Option<String> {
    let seconds = holder["heldForMs"].as_u64()? / 1_000;
    Some(duration::format(Duration::from_secs(seconds)))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Formats a JSON value, without quotes if it is a string.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), Into::into)
}

/// Formats rows as left-aligned columns.
fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let widths: [usize; N] = std::array::from_fn(|column| {
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.max().unwrap_or_default()
    });

    let format_row = |row: &[String; N]| {
        let cells: [String; N] =
            std::array::from_fn(|column| format!("{:1$}", row[column], widths[column]));
        cells.join("  ").trim_end().to_owned()
    };

    rows.iter().map(format_row).collect::<Vec<_>>().join("\n")
}
