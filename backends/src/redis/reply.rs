//! Parses the replies of the scripts. Each reply is a string of space-separated fields, with one
//! line for each lock or holder.
//!
//! Returning a string costs the server a sixth as much as returning an array. A reply that cannot
//! be parsed is an error with an unknown outcome, never a grant.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken,
    backend::{
        AbandonResponse, AcquireResponse, BusyInfo, BusyReason, CallOutcome, ErrorCategory,
        HoldGrant, Holder, KeyInspection, ReleaseResponse, RemoteWaiter, RenewResponse,
    },
    breaks::BreakableHold,
    lease::LockMode,
    mark::MarkResponse,
    name::percent,
};
use redis::Value;

/// The result of the probe script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbeReport {
    /// The server's clock, in milliseconds since the Unix epoch.
    pub clock_millis: u64,
    /// Whether scripts may publish hints.
    pub can_publish: bool,
}

/// Decodes a RESP value with one of this module's parsers.
///
/// # Errors
/// Returns [`ErrorCategory::Protocol`] if the value is not a string, or if the parser rejects it.
pub fn decode<T>(value: &Value, parse: impl FnOnce(&str) -> Option<T>) -> Result<T, BackendError> {
    let text = match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        _ => None,
    };
    text.and_then(parse).ok_or_else(unexpected_reply)
}

/// Creates the error for a reply that cannot be parsed.
pub(super) fn unexpected_reply() -> BackendError {
    BackendError::new(
        ErrorCategory::Protocol,
        CallOutcome::Unknown,
        "failed to parse the Redis server's response",
    )
}

/// Splits a string into its first `N - 1` fields and the remainder. Missing fields are empty.
pub(super) fn split_fields<const N: usize>(text: &str) -> [&str; N] {
    let mut fields = text.splitn(N, ' ');
    std::array::from_fn(|_| fields.next().unwrap_or_default())
}

pub(super) fn parse_millis(field: &str) -> Option<Duration> {
    field.parse().ok().map(Duration::from_millis)
}

fn parse_token(field: &str) -> Option<BackendToken> {
    field.parse().ok()
}

fn parse_mode(field: &str) -> Option<LockMode> {
    match field {
        "x" => Some(LockMode::Exclusive),
        "s" => Some(LockMode::Shared),
        _ => None,
    }
}

fn parse_waiter(text: &str) -> Option<RemoteWaiter> {
    let [mode, age] = split_fields(text);
    Some(RemoteWaiter {
        mode: parse_mode(mode)?,
        age: parse_millis(age)?,
    })
}

fn parse_holder(text: &str) -> Option<Holder> {
    let [mode, token, held_for, expires_in, state, id, owner] = split_fields(text);
    let (id, additions) = id.split_once(';').unwrap_or((id, ""));
    let host = additions.split(';').find_map(|it| it.strip_prefix("host="));
    Some(Holder {
        id: id.parse().ok(),
        mode: parse_mode(mode)?,
        token: parse_token(token),
        held_for: parse_millis(held_for),
        expires_in: parse_millis(expires_in),
        owner: owner.parse().ok()?,
        host: host.and_then(|host| percent::decode(host).ok()?.parse().ok()),
        may_be_idle: state == "1",
        reason: match state {
            "0" | "1" => BusyReason::Held,
            "2" => BusyReason::LockDelay,
            "4" => BusyReason::MinHold,
            // The states from 5 on are left to later versions.
            "3" | "5" | "6" | "7" | "8" | "9" => BusyReason::Reserved,
            _ => return None,
        },
    })
}

/// Parses the reply to an acquire: `granted TOKEN PREVIOUS [WAITER]` or
/// `busy CAUSE [AHEAD RETRY_IN [HOLDER]]`.
pub fn parse_acquire(text: &str) -> Option<AcquireResponse> {
    match split_fields(text) {
        ["granted", details] => {
            let [token, previous, waiter] = split_fields(details);
            Some(AcquireResponse::Granted(HoldGrant {
                token: parse_token(token)?,
                previous: parse_token(previous),
                session: 0,
                valid_for: None,
                remote_waiter: parse_waiter(waiter),
            }))
        }
        ["busy", details] => parse_busy(details).map(AcquireResponse::Busy),
        _ => None,
    }
}

fn parse_busy(text: &str) -> Option<BusyInfo> {
    let [cause, ahead, retry_in, holder] = split_fields(text);
    let holder = parse_holder(holder);
    let reason = match (cause, &holder) {
        ("hold", Some(holder)) => holder.reason,
        ("delay", None) => BusyReason::LockDelay,
        ("queue", None) => BusyReason::Reserved,
        ("recovering", None) => BusyReason::Recovering,
        // Only this attempt is shut out, and a new one may succeed at once.
        ("abandoned", None) => BusyReason::Contended,
        _ => return None,
    };

    Some(BusyInfo {
        reason,
        holder,
        ahead: ahead.parse().ok(),
        retry_in: parse_millis(retry_in).filter(|retry| !retry.is_zero()),
        refresh_in: None,
    })
}

/// Parses the reply to a batch of `expected_count` renewals. The entry of a failed renewal is
/// `None`.
pub fn parse_renewals(text: &str, expected_count: usize) -> Option<Vec<Option<RenewResponse>>> {
    let responses = text.lines().map(|line| match split_fields(line) {
        ["extended" | "break", token, waiter] => Some(Some(RenewResponse::Extended {
            token: parse_token(token),
            remote_waiter: parse_waiter(waiter),
            valid_for: None,
        })),
        ["ended", ..] => Some(Some(RenewResponse::NotOwner)),
        ["failed", ..] => Some(None),
        _ => None,
    });

    let responses: Vec<_> = responses.collect::<Option<_>>()?;
    (responses.len() == expected_count).then_some(responses)
}

/// Returns for each renewal in a reply whether its hold has a request to break a lease.
pub(super) fn parse_break_flags(text: &str) -> impl Iterator<Item = bool> {
    text.lines().map(|line| line.starts_with("break "))
}

/// Parses one line `ID MODE TOKEN EXPIRES_IN [NOTE]` for each hold.
pub fn parse_breaks(text: &str) -> Option<Vec<BreakableHold>> {
    let parse_hold = |line| {
        let [id, mode, token, expires_in, note] = split_fields(line);
        Some(BreakableHold {
            // What remains of a released hold has the id "0", which is too short to parse.
            id: id.parse().ok(),
            mode: parse_mode(mode)?,
            token: parse_token(token)?,
            expires_in: parse_millis(expires_in)?,
            is_lost: false,
            note: note.parse().ok(),
        })
    };
    text.lines().map(parse_hold).collect()
}

/// Parses the reply to a release. With `has_next`, it must include the reply to the next attempt.
pub fn parse_release(text: &str, has_next: bool) -> Option<ReleaseResponse> {
    let [was_owner @ ("0" | "1"), next] = split_fields(text) else {
        return None;
    };

    Some(ReleaseResponse {
        was_owner: was_owner == "1",
        next: if has_next {
            Some(parse_acquire(next)?)
        } else {
            None
        },
    })
}

/// Parses the reply to an abandon request, which is always `settled`.
pub fn parse_abandon(text: &str) -> Option<AbandonResponse> {
    (text == "settled").then_some(AbandonResponse::Settled)
}

/// Parses the reply to a request to raise a token. The inner value is the hold's token, or `None`
/// if the hold does not exist.
pub fn parse_raise(text: &str) -> Option<Option<BackendToken>> {
    match text {
        "0" => Some(None),
        token => parse_token(token).map(Some),
    }
}

/// Parses the line `WAITERS [LOST_FOR]`, followed by one line for each holder. The line
/// `recovering` may come first.
pub fn parse_inspection(text: &str) -> Option<KeyInspection> {
    let mut lines = text.lines().peekable();
    let is_recovering = lines.next_if_eq(&"recovering").is_some();
    let [waiters, lost_for] = split_fields(lines.next()?);
    Some(KeyInspection {
        waiters: waiters.parse().ok()?,
        lost_for: parse_millis(lost_for),
        holders: lines.filter_map(parse_holder).collect(),
        is_recovering,
        ..KeyInspection::default()
    })
}

/// Parses the reply to a change of a mark: `applied` or `ended`.
pub fn parse_mark_change(text: &str) -> Option<MarkResponse> {
    match text {
        "applied" => Some(MarkResponse::Applied),
        "ended" => Some(MarkResponse::NotOwner),
        _ => None,
    }
}

/// Parses the reply of the probe script: the server's clock, and 1 if scripts may publish.
pub fn parse_probe(text: &str) -> Option<ProbeReport> {
    let [clock, can_publish] = split_fields(text);
    Some(ProbeReport {
        clock_millis: clock.parse().ok()?,
        can_publish: can_publish == "1",
    })
}
