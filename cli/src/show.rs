//! The subcommands `who` and `list`, which each send one request and print the result.

use std::{fmt::Display, iter, time::Duration};

use pawl_lock::{
    Key, Occurrence,
    invisible::is_invisible,
    permit::{PermitCount, SemaphoreKeys},
};
use serde_json::{Value, json};

use crate::{
    clock, duration,
    error::{CliError, EXIT_FAILURE},
    print_stdout,
    sidecar::{self, RESPONSE_TIMEOUT, SidecarClient},
};

/// How many permits are inspected at a time.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// How many leases or waiters a sidecar lists at most.
const MAX_LISTED: u64 = 1_000;

/// The options that `who` and `list` share.
#[derive(Debug, clap::Args)]
pub(crate) struct ShowOptions {
    /// The output format: text, or json for the API's response
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    pub(crate) sidecar: sidecar::SidecarOptions,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    Text,
    Json,
}

/// Prints the holders of a key, the number of its waiters, and its last success.
pub(crate) fn who(options: &ShowOptions, key: &Key) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let path = sidecar.key_path("locks", key);
    let state = sidecar.with_retries(|| sidecar.get(&path, RESPONSE_TIMEOUT))?;

    let mut lines = vec![format!(
        "{}; {}",
        describe_key(&state),
        describe_waiters(&state)
    )];
    if matches!(options.output, OutputFormat::Text) && is_free(&state) {
        let permits = describe_other_permits(&sidecar, key);
        if !permits.is_empty() {
            lines = permits;
        }
    }
    if let Some(success) = state.get("lastSuccess") {
        lines.push(format!("last success: {}", describe_success(success)));
    } else if let Some(error) = state["lastSuccessError"].as_str() {
        lines.push(format!("the last success is unknown: {error}"));
    }

    options.print(&state, lines.join("\n"))
}

/// Prints whether a run is done, and returns the exit code that says so. If that is unknown, the
/// error has another code.
pub(crate) fn show_run(
    options: &ShowOptions,
    key: &Key,
    occurrence: &Occurrence,
) -> Result<u8, CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let name = sidecar::encode_key(occurrence.as_str());
    let path = format!("{}?occurrence={name}", sidecar.key_path("once", key));
    let run = sidecar.with_retries(|| sidecar.get(&path, RESPONSE_TIMEOUT))?;

    let (state, exit_code) = match run["done"].as_bool() {
        Some(true) => ("done", 0),
        Some(false) => ("not done", EXIT_FAILURE),
        None => {
            let error = std::io::Error::other("the response is not from a Pawl sidecar");
            return Err(sidecar.unreachable_error(error));
        }
    };

    let [occurrence, key] = ["occurrence", "key"].map(|field| plain_text(&run[field]));
    let mut lines = vec![format!("the occurrence {occurrence} of {key} is {state}")];
    if let Some(success) = run.get("lastSuccess") {
        lines.push(format!("last success: {}", describe_success(success)));
    }

    options.print(&run, lines.join("\n"))?;
    Ok(exit_code)
}

/// Returns whether an inspection shows a key that would be granted.
pub(crate) fn is_free(state: &Value) -> bool {
    state["reason"].is_null() && state["held"] != true
}

/// Describes each permit of a free key that is not free itself. Nothing tells how many permits the
/// callers use, so this looks at all that are possible.
pub(crate) fn describe_other_permits(sidecar: &SidecarClient<'_>, key: &Key) -> Vec<String> {
    if pawl_lock::permit::base_key(key.as_str()).is_some() {
        return Vec::new();
    }

    // A long key has room only for the suffixes of fewer permits, or for none.
    let mut counts = (2..=PermitCount::MAX)
        .rev()
        .map(|count| PermitCount::try_new(count.into()));
    let keys = counts.find_map(|count| SemaphoreKeys::new(key, count.ok()?).ok());
    let permits = keys.map_or_default(|keys| keys.permits);

    let mut lines = Vec::new();
    let numbered: Vec<(usize, &Key)> = permits.iter().enumerate().skip(1).collect();
    for batch in numbered.chunks(MAX_CONCURRENT_LOOKUPS) {
        let timeout_at = clock::now().saturating_add(RESPONSE_TIMEOUT);
        let send = |&(number, permit): &(usize, &Key)| {
            let path = sidecar.key_path("locks", permit);
            (number, sidecar.send_get(&path, RESPONSE_TIMEOUT))
        };

        for (number, response) in batch.iter().map(send).collect::<Vec<_>>() {
            match response.and_then(|response| response.wait_for_body(sidecar, timeout_at)) {
                Ok(state) if is_free(&state) => {}
                Ok(state) => lines.push(format!("permit {number}: {}", describe_key(&state))),
                Err(error) => {
                    let key = key.as_str();
                    lines.push(format!("{key} itself is not locked, but its permits from {number} on are unknown: {error}"));
                    return lines;
                }
            }
        }
    }
    lines
}

/// Prints the holder of each permit of a key, and who waits for one.
pub(crate) fn who_has_permits(
    options: &ShowOptions,
    key: &Key,
    count: PermitCount,
) -> Result<(), CliError> {
    let keys = sidecar::semaphore_keys(key, count)?;
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let inspect = |key: &Key| {
        let path = sidecar.key_path("locks", key);
        sidecar.with_retries(|| sidecar.get(&path, RESPONSE_TIMEOUT))
    };
    let permits: Vec<Value> = keys.permits.iter().map(inspect).collect::<Result<_, _>>()?;
    let gate = keys.gate.as_ref().map(inspect).transpose()?;

    let mut lines: Vec<String> = (0_u8..)
        .zip(&permits)
        .map(|(number, state)| format!("permit {number}: {}", describe_key(state)))
        .collect();
    lines.push(match &gate {
        None => describe_waiters(&permits[0]),
        Some(gate) if gate["held"] == true => format!(
            "the first waiter is {}; behind it, {}",
            holder_name(gate),
            describe_waiters(gate)
        ),
        Some(gate) if gate["waitingCallers"].as_u64() > Some(0) => describe_waiters(gate),
        Some(_) => format!("no waiters with -j {}", permits.len()),
    });

    options.print(
        &json!({ "permits": permits, "gate": gate }),
        lines.join("\n"),
    )
}

/// Describes who waits for a key. A sidecar knows its own callers, but the backend's queue has one
/// entry for each sidecar, however many callers wait there.
fn describe_waiters(state: &Value) -> String {
    let callers = &state["waitingCallers"];
    let sidecars = state["waitingSidecars"]
        .as_u64()
        .map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    format!("callers waiting here: {callers}; sidecars in the backend's queue: {sidecars}")
}

/// Prints the sidecar's leases and waiters, for the selected policy or else for all of them.
pub(crate) fn list(options: &ShowOptions, only_key: Option<&Key>) -> Result<(), CliError> {
    let sidecar = SidecarClient::for_running_sidecar(&options.sidecar)?;
    let query = only_key.map_or_else(String::new, |key| {
        format!("?key={}", crate::sidecar::encode_key(key.as_str()))
    });
    let get = |path: &str| {
        sidecar.with_retries(|| sidecar.get(&format!("{path}{query}"), RESPONSE_TIMEOUT))
    };

    let response = if sidecar.has_named_policy() {
        json!({ "policies": [get(&sidecar.policy_path("locks"))?], "hiddenPolicies": 0 })
    } else {
        get("/v1/locks")?
    };

    let mut sections: Vec<String> = array_items(&response["policies"])
        .map(format_overview)
        .collect();
    if let Some(count @ 1..) = response["hiddenPolicies"].as_u64() {
        sections.push(format!(
            "policies hidden because they require a valid --token-file (PAWL_TOKEN_FILE): {count}"
        ));
    } else if sections.is_empty() {
        sections.push("the sidecar has no policy".into());
    }

    options.print(&response, sections.join("\n\n"))
}

/// Formats the counts of one policy, and a table each for its leases and its waiters.
fn format_overview(overview: &Value) -> String {
    let [policy, leases, waiters] =
        ["policy", "leaseCount", "waiters"].map(|field| plain_text(&overview[field]));
    let host = overview["host"]
        .as_str()
        .map_or_default(|host| format!(" on {host}"));
    let mut parts = vec![format!(
        "policy {policy}{host}; leases: {leases}; waiters: {waiters}"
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
    let leases = array_items(&overview["leases"]).map(|lease| {
        let [key, owner, mode, state, token] = ["key", "owner", "mode", "state", "fencingToken"]
            .map(|field| plain_text(&lease[field]));
        let age = format_age(&lease["heldForMs"]).unwrap_or_default();
        let sign_of_life = format_age(&lease["lastCallAgoMs"]).map_or_else(
            || plain_text(&lease["signOfLife"]),
            |age| format!("call {age} ago"),
        );
        [key, owner, mode, state, token, age, sign_of_life]
    });
    parts.extend(format_table(header, leases));
    parts.extend(describe_omitted(overview, "leases", "leaseCount", "leases"));

    let header = ["AWAITED KEY", "OWNER", "MODE", "WAITED"];
    let waiters = array_items(&overview["waiting"]).map(|waiter| {
        let [key, owner, mode] = ["key", "owner", "mode"].map(|field| plain_text(&waiter[field]));
        let waited = format_age(&waiter["waitedMs"]).unwrap_or_default();
        [key, owner, mode, waited]
    });
    parts.extend(format_table(header, waiters));
    parts.extend(describe_omitted(overview, "waiting", "waiters", "waiters"));

    parts.join("\n")
}

/// Says that the field `list` is cut short, if the field `count` is larger than that.
fn describe_omitted(overview: &Value, list: &str, count: &str, noun: &str) -> Option<String> {
    let shown = array_items(&overview[list]).count() as u64;
    let total = overview[count].as_u64()?;

    // Below the limit, the two differ only by entries that are just starting or ending.
    (shown >= MAX_LISTED && total > shown).then(|| {
        format!(
            "these are only the oldest {shown} of {total} {noun}; name a key, or list all held \
             keys with --all"
        )
    })
}

impl ShowOptions {
    pub(crate) fn print(&self, response: &Value, text: impl Display) -> Result<(), CliError> {
        match self.output {
            OutputFormat::Text => print_stdout(text),
            OutputFormat::Json => print_stdout(response),
        }
    }
}

/// Describes who holds a key, or why else it would be refused, given the API's state of the key.
pub(crate) fn describe_key(state: &Value) -> String {
    let describe = |holder: &Value| {
        if !is_local_lease(state, holder) {
            return describe_hold(holder);
        }

        let owner = holder_name(holder);
        let mode = plain_text(&holder["mode"]);
        let since = format_age(&holder["heldForMs"])
            .map(|age| format!(" since {}, for {age}", plain_text(&holder["since"])));
        format!("{owner} ({mode}){}", since.unwrap_or_default())
    };

    let mut holders: Vec<String> = array_items(&state["holders"]).map(describe).collect();
    holders.extend(state.get("omittedHolders").map(|it| format!("{it} more")));
    let holders = holders.join(" and ");
    let key = plain_text(&state["key"]);

    match (state["reason"].as_str(), holders.as_str()) {
        (None, "") => format!("{key} is free"),
        (Some("held"), "") => format!("{key} is held"),
        (None | Some("held"), _) => format!("{key} is held by {holders}"),
        (Some(reason), _) => {
            let mut text = format!("{key} is unavailable ({reason}): {}", explain(reason));
            if state["retryAfterMs"].is_u64() {
                text = format!("{text}; {}", describe_pause(state));
            }
            if holders.is_empty() {
                return text;
            }
            format!("{text}; it was granted to {holders}")
        }
    }
}

/// Says how long a recovery pause still lasts, given an object with its `retryAfterMs`.
pub(crate) fn describe_pause(pause: &Value) -> String {
    let remaining = Duration::from_millis(pause["retryAfterMs"].as_u64().unwrap_or(0));
    let remaining = pawl_lock::duration::display_rounded_up(remaining);
    if pause["pending"] == true {
        format!("pending; locks resume in about {remaining} if a sidecar connects now")
    } else {
        format!("locks resume in {remaining}")
    }
}

/// Returns whether a holder in the state of a key is a lease of the responding sidecar. Beside
/// those, no other holder has a token.
pub(crate) fn is_local_lease(state: &Value, holder: &Value) -> bool {
    state["local"] == true && holder["fencingToken"].is_u64()
}

/// Describes a holder as the backend knows it. Its age is that of the sidecar's hold, which may
/// have served many leases.
pub(crate) fn describe_hold(hold: &Value) -> String {
    let owner = holder_name(hold);
    let mode = plain_text(&hold["mode"]);
    let taken = format_age(&hold["heldForMs"]).map_or_default(|age| {
        let since = plain_text(&hold["since"]);
        format!(", whose sidecar took the key at {since} ({age} ago)")
    });
    format!("{owner} ({mode}){taken}")
}

/// Names a holder's owner and its host, unless that is unknown or the owner's name too.
pub(crate) fn holder_name(holder: &Value) -> String {
    let owner = plain_text(&holder["owner"]);
    match holder.get("host").map(plain_text) {
        Some(host) if host != owner => format!("{owner} on {host}"),
        _ => owner,
    }
}

/// Explains why a key is refused although nobody is known to be using it.
fn explain(reason: &str) -> &'static str {
    match reason {
        "overdue" => "its holder appears to be dead, but the lock has not expired yet",
        "lock_delay" => "its holder lost it, and the policy's lease.lockDelay has not passed",
        "min_hold" => "it was released, but its minHold has not passed",
        "reserved" => {
            "it is reserved for an earlier waiter, or until a former holder's lease expires"
        }
        "contended" => "several callers are competing for it, and none has a majority of the nodes",
        "recovering" => "the backend may have lost locks, so grants are paused",
        _ => "this version of pawl does not recognize this reason",
    }
}

/// Describes a successful run. The API gives only the occurrence, unless the run is the newest.
pub(crate) fn describe_success(success: &Value) -> String {
    // A run over HTTP may have the empty name.
    let occurrence = success["occurrence"]
        .as_str()
        .filter(|name| !name.is_empty());
    let details = format_age(&success["agoMs"]).map(|age| {
        let [at, owner, token] =
            ["at", "owner", "fencingToken"].map(|field| plain_text(&success[field]));
        format!("at {at} ({age} ago), by {owner} with token {token}")
    });

    let parts: Vec<&str> = occurrence.into_iter().chain(details.as_deref()).collect();
    parts.join(", ")
}

/// Like [`format_millis`], but returns `None` if the value is not a number.
pub(crate) fn format_age(millis: &Value) -> Option<String> {
    millis.as_u64().map(format_millis)
}

/// Formats a number of milliseconds as a duration in whole seconds.
pub(crate) fn format_millis(millis: u64) -> String {
    duration::format(Duration::from_secs(millis / 1_000))
}

pub(crate) fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Formats a JSON value, without quotes if it is a string.
pub(crate) fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), printable)
}

/// Escapes the invisible characters but the space, because somebody else's key or name could
/// otherwise start a line or reverse its direction. The joiners are part of many scripts.
fn printable(text: &str) -> String {
    let mut printed = String::with_capacity(text.len());
    for character in text.chars() {
        if is_invisible(character) && !matches!(character, ' ' | '\u{200c}' | '\u{200d}') {
            printed.extend(character.escape_unicode());
        } else {
            printed.push(character);
        }
    }
    printed
}

/// Formats rows as left-aligned columns. Returns `None` if there are no rows.
pub(crate) fn format_table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Option<String> {
    let rows: Vec<_> = rows.collect();
    display_table(header, rows.into_iter()).map(|table| table.to_string())
}

/// Like [`format_table`], for a table that is too long to keep in memory. It iterates over the
/// rows twice.
pub(crate) fn display_table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]> + Clone,
) -> Option<impl Display> {
    rows.clone().next()?;
    let rows = rows.map(|row| row.map(|cell| printable(&cell)));
    let rows = iter::once(header.map(String::from)).chain(rows);

    let widths = rows.clone().fold([0; N], |widths, row| {
        std::array::from_fn(|column| widths[column].max(row[column].chars().count()))
    });

    Some(std::fmt::from_fn(move |f| {
        for (number, row) in rows.clone().enumerate() {
            let cells: [String; N] =
                std::array::from_fn(|column| format!("{:1$}", row[column], widths[column]));
            let separator = if number == 0 { "" } else { "\n" };
            write!(f, "{separator}{}", cells.join("  ").trim_end())?;
        }
        Ok(())
    }))
}
