//! Describes keys, holders, pauses and runs in words, for the messages of all subcommands.

use std::time::Duration;

use pawl_api::{Holder, KeyState, ListedLease, RecoveryPause, Success, Timestamp};

use crate::text::{format_millis, printable};

/// Returns whether an inspection shows a key that would be granted.
pub(crate) const fn is_free(state: &KeyState<'_>) -> bool {
    state.reason.is_none() && !state.held
}

/// Describes who holds a key, or why else it would be refused.
pub(crate) fn describe_key(state: &KeyState<'_>) -> String {
    let describe = |holder: &Holder<'_>| {
        if !is_local_lease(state, holder) {
            return describe_hold(holder);
        }

        let since = start_and_age(holder).map(|(start, age)| format!(" since {start}, for {age}"));
        format!("{}{}", name_and_mode(holder), since.unwrap_or_default())
    };

    let mut holders: Vec<String> = state.holders.iter().map(describe).collect();
    if state.omitted_holders > 0 {
        holders.push(format!("{} more", state.omitted_holders));
    }
    let holders = holders.join(" and ");
    let key = printable(&state.key);

    let text = match (state.reason.as_deref(), holders.as_str()) {
        (None, "") => format!("{key} is free"),
        (Some("held"), "") => format!("{key} is held"),
        (None | Some("held"), _) => format!("{key} is held by {holders}"),
        (Some(reason), _) => {
            let mut text = format!("{key} is unavailable ({reason}): {}", explain(reason));
            if let Some(pause) = state.pause {
                text = format!("{text}; {}", describe_pause(pause));
            }
            if holders.is_empty() {
                return text;
            }
            return format!("{text}; it was granted to {holders}");
        }
    };

    // A lease of the responding sidecar can last into a pause.
    match state.pause {
        Some(pause) => format!(
            "{text}; {}; {}",
            explain("recovering"),
            describe_pause(pause)
        ),
        None => text,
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

/// Says how long a recovery pause still lasts.
pub(crate) fn describe_pause(pause: RecoveryPause) -> String {
    let remaining = Duration::from_millis(pause.retry_after_ms);
    let remaining = pawl_lock::duration::display_rounded_up(remaining);
    if pause.pending {
        format!("pending; locks resume in about {remaining} if a sidecar connects now")
    } else {
        format!("locks resume in {remaining}")
    }
}

/// Returns whether a holder in the state of a key is a lease of the responding sidecar. Beside
/// those, no other holder has a token.
pub(crate) const fn is_local_lease(state: &KeyState<'_>, holder: &Holder<'_>) -> bool {
    state.local && holder.fencing_token.is_some()
}

/// Describes a holder as the backend knows it. Its age is that of the sidecar's hold, which may
/// have served many leases.
pub(crate) fn describe_hold(hold: &Holder<'_>) -> String {
    let taken = start_and_age(hold).map_or_default(|(start, age)| {
        format!(", whose sidecar took the key at {start} ({age} ago)")
    });
    format!("{}{taken}", name_and_mode(hold))
}

fn start_and_age(holder: &Holder<'_>) -> Option<(Timestamp, String)> {
    holder.since.zip(holder.held_for_ms.map(format_millis))
}

/// Names a holder, and its mode if that is known.
pub(crate) fn name_and_mode(holder: &Holder<'_>) -> String {
    let name = holder_name(holder);
    match &holder.mode {
        Some(mode) => format!("{name} ({})", printable(mode)),
        None => name,
    }
}

/// Names a holder's owner and its host, unless that is unknown or the owner's name too.
pub(crate) fn holder_name(holder: &Holder<'_>) -> String {
    let owner = printable(&holder.owner);
    match &holder.host {
        Some(host) if *host != holder.owner => format!("{owner} on {}", printable(host)),
        _ => owner,
    }
}

/// Describes what shows that the owner of a lease is alive, as a cell of a table.
pub(crate) fn describe_sign_of_life(lease: &ListedLease<'_>) -> String {
    match lease.last_call_ago_ms {
        Some(millis) => format!("call {} ago", format_millis(millis)),
        None => lease.sign_of_life.to_string(),
    }
}

/// Describes a successful run. The API gives only the occurrence, unless the run is the newest.
pub(crate) fn describe_success(success: &Success<'_>) -> String {
    let mut parts = Vec::new();
    // A run over HTTP may have the empty name.
    if !success.occurrence.is_empty() {
        parts.push(success.occurrence.to_string());
    }
    if let Success {
        ago_ms: Some(age),
        at: Some(at),
        fencing_token: Some(token),
        owner: Some(owner),
        ..
    } = success
    {
        let (age, owner) = (format_millis(*age), printable(owner));
        parts.push(format!(
            "at {at} ({age} ago), by {owner} with token {token}"
        ));
    }
    parts.join(", ")
}
