//! `pawl break`, which ends the lease of a holder that hangs.

use std::io::{self, IsTerminal as _};

use pawl_lock::Key;
use serde_json::{Value, json};

use crate::{
    error::CliError,
    print_stderr, print_stdout,
    show::{array_items, describe_key, format_age, plain_text},
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, SidecarOptions},
};

const WARNING: &str = "only `pawl run` stops its work by force. Any other owner may work on next to \
    the key's next holder, until the fencing token stops it";

/// The options of `pawl break`.
#[derive(Debug, clap::Args)]
pub(crate) struct BreakOptions {
    /// Why the lease is broken, for the sidecar's log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// The fencing token of the lease; required if the key has several
    #[arg(long)]
    token: Option<u64>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// The key to free
    #[arg(value_parser = Key::try_new)]
    key: Key,
    #[command(flatten)]
    sidecar: SidecarOptions,
}

/// Executes `pawl break`. The request carries the token of the lease that the user was shown, so it
/// cannot hit a later holder.
pub(crate) fn break_lease(options: &BreakOptions) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    let path = sidecar.key_path("locks", &options.key);
    let state = sidecar.with_retries(|| sidecar.get(&path, RESPONSE_TIMEOUT))?;

    let holder = select_holder(&state, options.token)?;
    let key = options.key.as_str();
    print_stderr(format_args!("{key} is held by {}", describe_holder(holder)));
    print_stderr(WARNING);
    if !options.yes {
        confirm()?;
    }

    // This is not retried, because a repetition would find no lease, and hide the success.
    let body = json!({ "fencingToken": holder["fencingToken"], "reason": options.reason });
    let path = sidecar.key_path("breaks", &options.key);
    let response = sidecar.post(&path, &body.to_string(), RESPONSE_TIMEOUT)?;

    let seconds = response["freeInMs"].as_u64().unwrap_or(0).div_ceil(1_000);
    print_stdout(format_args!(
        "broke the lease; {key} stays closed for {seconds}s, or less if its owner releases it"
    ))
}

/// Returns the holder that has the token, or the only holder if no token is given.
fn select_holder(state: &Value, token: Option<u64>) -> Result<&Value, CliError> {
    if state["local"] != true {
        return Err(CliError::NotBroken(format!(
            "{}; only the holder's own sidecar can break a lease",
            describe_key(state)
        )));
    }

    let holders = || array_items(&state["holders"]);
    let matches: Vec<&Value> = holders()
        .filter(|holder| token.is_none_or(|token| holder["fencingToken"] == token))
        .collect();
    if let [only] = matches[..] {
        return Ok(only);
    }

    let list: Vec<String> = holders().map(describe_holder).collect();
    let list = list.join("\n  ");
    Err(match token {
        Some(token) => CliError::NotBroken(format!(
            "no lease has the token {token}. The key is held by:\n  {list}"
        )),
        None => CliError::Usage(format!(
            "the key has several leases; select one with --token:\n  {list}"
        )),
    })
}

fn describe_holder(holder: &Value) -> String {
    let [owner, mode, token] =
        ["owner", "mode", "fencingToken"].map(|field| plain_text(&holder[field]));
    let age = format_age(&holder["heldForMs"]).unwrap_or_default();
    format!("{owner} ({mode}) for {age}, with the token {token}")
}

/// Asks the user, and fails unless the answer is yes.
fn confirm() -> Result<(), CliError> {
    if !io::stdin().is_terminal() {
        let message = "there is no terminal to ask for confirmation; add --yes";
        return Err(CliError::Usage(message.into()));
    }

    print_stderr("break this lease? [y/N]");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::NotBroken("nothing was broken".into())),
    }
}
