//! `pawl break`, which ends the lease of a holder that hangs.

use std::{
    io::{self, IsTerminal as _},
    thread,
    time::Duration,
};

use clap::builder::NonEmptyStringValueParser;
use pawl_api::{Broken, Holder, KeyState, Problem};
use pawl_lock::{
    FencingToken, Instant, Key,
    breaks::{MAX_REASON_CHARS, is_older_than},
};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::{
    args::user_at_host,
    clock,
    describe::{self, describe_key, is_free, is_local_lease, name_and_mode},
    error::CliError,
    print_stderr, print_stdout,
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, SidecarOptions},
    text::{format_millis, printable},
    who::describe_other_permits,
};

const WARNING: &str = "only `pawl run` kills its work when its lease is broken. Any other owner \
                       may keep working while the next holder has the key, until its fencing token \
                       is rejected";

/// How long after the look at another sidecar's lease the request is sent, at the earliest.
///
/// A response is read up to 100 ms after it was stored, so its leases appear that much younger than
/// they are. With this delay, one that was granted before the look is still older than the request.
const AGE_TOLERANCE: Duration = Duration::from_millis(250);

/// Introduces the user and the host in a reason.
const SIGNATURE_START: &str = " (requested by ";

/// How much longer than its ttls a break at another sidecar may take: for other callers' turns, or
/// for the longest lock delay.
const REMOTE_MARGIN: Duration = Duration::from_mins(10);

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
    /// The reason for breaking the lease, which is sent to its owner and logged by the sidecar,
    /// together with your user and host
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    reason: String,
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

/// Executes `pawl break`. Each request carries the token of one lease, so it cannot hit a later
/// holder.
pub(crate) fn break_lease(BreakOptions { args, sidecar }: &BreakOptions) -> Result<(), CliError> {
    let sidecar = SidecarClient::for_repair(sidecar)?;
    sidecar.report_location();
    let state = find_held_key(&sidecar, &args.key)?;
    let seen_at = clock::now();

    let holders = &state.holders;
    let local_leases = local_leases(&state);
    // Whether the lease to break is at this sidecar, which may share the key with others.
    let is_local = local_leases.len() == holders.len()
        || local_leases
            .iter()
            .any(|it| args.token == Some(token_of(it)));
    let is_shared = holders.first().and_then(|it| it.mode.as_deref()) == Some("shared");
    let describe = if is_local {
        describe_lease
    } else {
        describe_hold
    };
    let holder = match (args.select(holders, token_of, describe), args.token) {
        // The backend has one entry for each sidecar, which says nothing about its shared leases.
        (_, None) if !is_local && is_shared => None,
        (_, Some(token)) if !is_local && is_shared => Some(unknown_lease(token)),
        (Ok(holder), _) => Some(holder.clone()),
        // The backend lists one token for each sidecar, which may have leases with others.
        (Err(_), Some(token)) if !is_local || is_shared => Some(unknown_lease(token)),
        (Err(error), _) => return Err(error),
    };
    if let Some(holder) = &holder {
        args.confirm(&describe(holder))?;
    }

    let mut granted_before = None;
    if !is_local {
        print_stderr(
            "waiting for the holder's sidecar, which can take up to twice the lease's ttl, and if \
             it is dead, the lock delay too",
        );
        thread::sleep(clock::time_until(seen_at.saturating_add(AGE_TOLERANCE)));
        granted_before = Some(clock::now());
    }

    let call = BreakCall {
        sidecar: &sidecar,
        args,
        timeout: if is_local {
            RESPONSE_TIMEOUT
        } else {
            remote_timeout(holders)
        },
        granted_before,
        local_leases,
    };
    // No lease has the lowest token, so a request for it only makes each sidecar list its leases.
    let holder = holder.unwrap_or_else(|| unknown_lease(FencingToken::MIN.get()));
    match call.break_shown_lease(&holder) {
        Ok(response) => print_stdout(describe_break(&args.key, &response, is_shared)),
        // The lease is gone, as the user wanted.
        Err(CliError::NotBroken(problem)) if problem.code == "no_lease" => {
            print_stdout(printable(&problem.detail))
        }
        Err(error) => Err(error),
    }
}

/// Returns the state of a key. Fails if no lease holds it.
fn find_held_key(sidecar: &SidecarClient<'_>, key: &Key) -> Result<KeyState<'static>, CliError> {
    let path = sidecar.key_path("locks", key);
    let read_state = || sidecar.get_with_retries::<KeyState<'_>>(&path);
    let state = read_state()?;
    if is_free(&state) {
        remove_expired_hold(sidecar, key)?;
    } else if !state.held && state.reason.as_deref() == Some("lock_delay") {
        print_stderr("the holder has expired; this may wait until its lock delay ends");
        remove_expired_hold(sidecar, key)?;

        // Any holder by now is a new one, which the user has not meant.
        let found = describe_key(&read_state()?);
        return Err(CliError::Failed(format!("{found}; no lease was broken")));
    }

    let found = describe_key(&state);
    if is_free(&state) {
        let permits = describe_other_permits(sidecar, key);
        return Err(CliError::Failed(if permits.is_empty() {
            let option = match sidecar.location {
                Some(_) => "--set keys.prefix=PREFIX",
                None => "--policy",
            };
            format!("{found}; if it is held under another policy, specify that with {option}")
        } else {
            let permits = permits.join("\n  ");
            format!("to break a permit, specify the permit's key:\n  {permits}")
        }));
    }

    let is_only_closed = !state.local
        && matches!(
            state.reason.as_deref(),
            Some("reserved" | "lock_delay" | "min_hold")
        );
    if is_only_closed || state.holders.is_empty() {
        return Err(CliError::Failed(format!(
            "{found}; there is no lease to break"
        )));
    }
    Ok(state)
}

/// The sidecar may have seen a hold expire, for which new ones would have to wait again. A request
/// for a token that no lease has makes it remove that hold.
fn remove_expired_hold(sidecar: &SidecarClient<'_>, key: &Key) -> Result<(), CliError> {
    let path = sidecar.key_path("breaks", key);
    let body = json!({ "fencingToken": FencingToken::MIN.get(), "reason": "no holder" });
    match sidecar.post(&path, &body.to_string(), REMOTE_MARGIN) {
        Ok(IgnoredAny) | Err(CliError::NotBroken(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the holders that are leases of this sidecar.
fn local_leases<'a>(state: &KeyState<'a>) -> Vec<Holder<'a>> {
    let holders = state.holders.iter();
    holders
        .filter(|it| is_local_lease(state, it))
        .cloned()
        .collect()
}

/// Returns how long to wait for a break at another sidecar, which needs up to two ttls. A holder
/// that is being renewed has at least a third of its ttl left.
fn remote_timeout(holders: &[Holder<'_>]) -> Duration {
    let remaining = holders.iter().map(|it| millis(it.expires_in_ms)).max();
    REMOTE_MARGIN.saturating_add(remaining.unwrap_or_default().saturating_mul(6))
}

/// What the requests of one `pawl break` have in common.
struct BreakCall<'a> {
    sidecar: &'a SidecarClient<'a>,
    args: &'a BreakArgs,
    timeout: Duration,
    /// Only a lease from before this instant may stand in for the one that was shown. `None` if
    /// that one's token is exact.
    granted_before: Option<Instant>,
    /// The leases that were shown for this sidecar. A response lists only those of the others.
    local_leases: Vec<Holder<'static>>,
}

impl BreakCall<'_> {
    /// Breaks the lease that `holder` stands for.
    ///
    /// For another sidecar, the user was shown the token of a lease that may since have been
    /// followed by others, or nothing if the key is shared. That sidecar then lists its current
    /// leases. The selected one is broken if it is older than the first request, and the user has
    /// confirmed its token.
    fn break_shown_lease(&self, holder: &Holder<'_>) -> Result<Broken<'static>, CliError> {
        let (problem, granted_before) = match self.send(holder) {
            Err(CliError::NotBroken(problem))
                if (problem.leases.is_some()
                    || (problem.code == "other_lease" && !self.local_leases.is_empty()))
                    && let Some(granted_before) = self.granted_before =>
            {
                (problem, granted_before)
            }
            Err(CliError::NotBroken(problem))
                if problem.code == "other_lease"
                    && let Some(token) = self.args.token =>
            {
                return Err(CliError::Failed(format!("no lease has token {token}")));
            }
            result => return result,
        };
        let waited = clock::now().saturating_since(granted_before);

        let mut leases = self.local_leases.clone();
        leases.extend(problem.leases.iter().flatten().cloned());
        let selected = self.args.select(&leases, token_of, describe_lease);
        let lease = selected.map_err(|error| count_omitted_leases(error, &problem))?;
        if !is_older_than(millis(lease.held_for_ms), waited) {
            return Err(CliError::Failed(format!(
                "broke no lease: {} is now held by {}, which may have been granted after the \
                 request; to break that lease, add --token {}",
                self.args.key.as_str(),
                describe_lease(lease),
                token_of(lease)
            )));
        }

        // Owners do not tell leases apart, because all callers of a pod have the same by default.
        if token_of(lease) != token_of(holder) {
            if is_known(holder) {
                let shown = token_of(holder);
                print_stderr(format_args!("the lease with token {shown} has ended"));
            }
            self.args.confirm(&describe_lease(lease))?;
        }
        self.send(lease)
    }

    /// This is not retried, because a repetition would find no lease, and hide the success.
    fn send(&self, lease: &Holder<'_>) -> Result<Broken<'static>, CliError> {
        let path = self.sidecar.key_path("breaks", &self.args.key);
        let body = json!({ "fencingToken": token_of(lease), "reason": self.args.signed_reason() });
        self.sidecar.post(&path, &body.to_string(), self.timeout)
    }
}

/// Adds to an error that ends with a list of leases how many the sidecar has left out.
fn count_omitted_leases(mut error: CliError, problem: &Problem<'_>) -> CliError {
    if let CliError::Usage(message) | CliError::Failed(message) = &mut error
        && let Some(omitted @ 1..) = problem.omitted_leases
    {
        *message =
            format!("{message}\n  and {omitted} more, which `pawl list` shows on their hosts");
    }
    error
}

fn describe_break(key: &Key, response: &Broken<'_>, is_shared: bool) -> String {
    let key = key.as_str();
    let seconds = response.free_in_ms.div_ceil(1_000);
    let others = if is_shared {
        ", and for as long as it has other shared leases"
    } else {
        ""
    };
    format!(
        "broke the lease; {key} stays locked for {seconds}s, or less if its owner releases \
         it{others}"
    )
}

impl BreakArgs {
    /// Returns the reason with the user and the host, unless the plugin for kubectl has added them.
    pub(crate) fn signed_reason(&self) -> String {
        let length = self.reason.chars().count();
        let is_signed = self.reason.contains(SIGNATURE_START) && self.reason.ends_with(')');
        // The sidecar refuses a reason that is too long, with its limit.
        if is_signed || length > MAX_REASON_CHARS {
            return self.reason.clone();
        }

        let signature = format!("{SIGNATURE_START}{})", user_at_host());
        let room = MAX_REASON_CHARS.saturating_sub(signature.chars().count());
        self.reason
            .chars()
            .take(room)
            .chain(signature.chars())
            .collect()
    }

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

/// Stands for a lease of which only the token is known.
fn unknown_lease(token: u64) -> Holder<'static> {
    Holder {
        fencing_token: Some(token),
        ..Holder::default()
    }
}

/// Returns `false` for an [`unknown_lease`]. Every real one has an owner.
fn is_known(lease: &Holder<'_>) -> bool {
    !lease.owner.is_empty()
}

/// Describes a lease, of which only the token may be known.
fn describe_lease(lease: &Holder<'_>) -> String {
    let token = token_of(lease);
    if !is_known(lease) {
        return format!("a lease with token {token}, if there is one");
    }

    let age = lease.held_for_ms.map_or_default(format_millis);
    format!("{} for {age}, with token {token}", name_and_mode(lease))
}

/// Like [`describe_lease`], for what the backend knows of another sidecar.
fn describe_hold(hold: &Holder<'_>) -> String {
    if !is_known(hold) {
        return describe_lease(hold);
    }
    format!(
        "{}, with token {}",
        describe::describe_hold(hold),
        token_of(hold)
    )
}

fn token_of(holder: &Holder<'_>) -> u64 {
    holder.fencing_token.unwrap_or(0)
}

fn millis(value: Option<u64>) -> Duration {
    Duration::from_millis(value.unwrap_or(0))
}
