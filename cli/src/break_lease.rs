//! `pawl break`, which ends the lease of a holder that hangs.

use std::io::{self, IsTerminal as _};

use pawl_lock::Key;
use serde_json::{Value, json};

use crate::{
    error::CliError,
    print_stderr, print_stdout,
    show::{
        array_items, describe_key, describe_other_permits, format_age, holder_name, is_free,
        plain_text,
    },
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, SidecarOptions},
};

const WARNING: &str = "only `pawl run` kills its work when its lease is broken. Any other owner \
                       may keep working while the next holder has the key, until its fencing token \
                       is rejected";

/// The options of `pawl break`.
#[derive(Debug, clap::Args)]
pub(crate) struct BreakOptions {
    #[command(flatten)]
    args: BreakArgs,
    #[command(flatten)]
    sidecar: SidecarOptions,
}

/// The arguments that `pawl break` and `kubectl pawl break` share.
#[derive(Debug, clap::Args)]
pub(crate) struct BreakArgs {
    /// The reason for breaking the lease, which is sent to its owner and logged by the sidecar
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: String,
    /// The fencing token of the lease; required if the key has several
    #[arg(long)]
    token: Option<u64>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// The key to free
    #[arg(value_parser = crate::args::parse_any_key)]
    pub(crate) key: Key,
}

/// Executes `pawl break`. The request carries the token of the lease that the user was shown, so it
/// cannot hit a later holder.
pub(crate) fn break_lease(BreakOptions { args, sidecar }: &BreakOptions) -> Result<(), CliError> {
    let sidecar = SidecarClient::for_running_sidecar(sidecar)?;
    let path = sidecar.key_path("locks", &args.key);
    let state = sidecar.with_retries(|| sidecar.get(&path, RESPONSE_TIMEOUT))?;
    if is_free(&state) {
        let permits = describe_other_permits(&sidecar, &args.key);
        if !permits.is_empty() {
            let permits = permits.join("\n  ");
            let message = format!("to break a permit, specify the permit's key:\n  {permits}");
            return Err(CliError::Failed(message));
        }
    }
    if state["local"] != true {
        let remedy = if array_items(&state["holders"]).next().is_some() {
            "only the holder's own sidecar can break a lease"
        } else {
            "if it is held under another policy, specify that with --policy"
        };
        let found = describe_key(&state);
        return Err(CliError::Failed(format!("{found}; {remedy}")));
    }

    let holders: Vec<Value> = array_items(&state["holders"]).cloned().collect();
    let token_of = |holder: &Value| holder["fencingToken"].as_u64().unwrap_or(0);
    let holder = args.select(&holders, token_of, describe_holder)?;
    args.confirm(&describe_holder(holder))?;

    // This is not retried, because a repetition would find no lease, and hide the success.
    let body = json!({ "fencingToken": token_of(holder), "reason": args.reason });
    let path = sidecar.key_path("breaks", &args.key);
    let response = sidecar.post(&path, &body.to_string(), RESPONSE_TIMEOUT)?;

    let key = args.key.as_str();
    let seconds = response["freeInMs"].as_u64().unwrap_or(0).div_ceil(1_000);
    print_stdout(format_args!(
        "broke the lease; {key} stays locked for {seconds}s, or less if its owner releases it"
    ))
}

impl BreakArgs {
    /// Returns the lease that has the given token, or the only lease if no token is given.
    pub(crate) fn select<'a, T>(
        &self,
        leases: &'a [T],
        token_of: impl Fn(&T) -> u64,
        describe: impl Fn(&T) -> String,
    ) -> Result<&'a T, CliError> {
        let matches: Vec<&T> = leases
            .iter()
            .filter(|lease| self.token.is_none_or(|token| token_of(lease) == token))
            .collect();
        if let [only] = matches[..] {
            return Ok(only);
        }

        let list = leases.iter().map(describe).collect::<Vec<_>>().join("\n  ");
        Err(match self.token {
            Some(token) if matches.is_empty() => CliError::Failed(format!(
                "no lease has token {token}. The key is held by:\n  {list}"
            )),
            _ => CliError::Usage(format!(
                "the key has several leases; select one with --token:\n  {list}"
            )),
        })
    }

    /// Shows the holder and a warning. Fails unless the user confirms, or has given `--yes`.
    pub(crate) fn confirm(&self, holder: &str) -> Result<(), CliError> {
        print_stderr(format_args!("{} is held by {holder}", self.key.as_str()));
        print_stderr(WARNING);
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            let message = "cannot ask for confirmation without a terminal; add --yes";
            return Err(CliError::Usage(message.into()));
        }

        print_stderr("break this lease? [y/N]");
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        match answer.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(CliError::Failed(
                "cancelled; the lease was not broken".into(),
            )),
        }
    }
}

fn describe_holder(holder: &Value) -> String {
    let owner = holder_name(holder);
    let [mode, token] = ["mode", "fencingToken"].map(|field| plain_text(&holder[field]));
    let age = format_age(&holder["heldForMs"]).unwrap_or_default();
    format!("{owner} ({mode}) for {age}, with token {token}")
}
