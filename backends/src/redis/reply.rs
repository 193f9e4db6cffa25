//! Parses the replies of the scripts. Each reply is a string of space-separated fields, with one
//! line for each lock or holder.
//!
//! Returning a string costs the server a sixth as much as returning an array. A reply that cannot
//! be parsed is an error with an unknown outcome, never a grant.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken, FencingToken,
    backend::{
        AbandonResponse, AcquireResponse, BusyInfo, CallOutcome, ErrorCategory, FenceResult,
        HoldGrant, Holder, KeyInspection, Mark, ReleaseResponse, RemoteWaiter, RenewResponse,
    },
    lease::LockMode,
};
use redis::Value;

/// The result of the probe script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probed {
    /// The server's clock, in milliseconds since the Unix epoch.
    pub clock_millis: u64,
    /// Whether scripts may publish hints.
    pub can_tell: bool,
}

/// Decodes a RESP value with one of this module's parsers.
///
/// # Errors
/// Returns [`ErrorCategory::Protocol`] if the value is not a string, or if the parser rejects it.
pub fn read<T>(value: &Value, parse: impl FnOnce(&str) -> Option<T>) -> Result<T, BackendError> {
    let text = match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        _ => None,
    };
    text.and_then(parse).ok_or_else(not_understood)
}

/// Creates the error for a reply that cannot be parsed.
pub(super) fn not_understood() -> BackendError {
    BackendError::new(
        ErrorCategory::Protocol,
        CallOutcome::Unknown,
        "the Redis server answered something that is not understood",
    )
}

/// Splits a string into its first `N - 1` fields and the remainder. Missing fields are empty.
fn words<const N: usize>(text: &str) -> [&str; N] {
    let mut words = text.splitn(N, ' ');
    std::array::from_fn(|_| words.next().unwrap_or_default())
}

fn millis(word: &str) -> Option<Duration> {
    word.parse().ok().map(Duration::from_millis)
}

fn token(word: &str) -> Option<BackendToken> {
    BackendToken::try_new(word.parse().ok()?).ok()
}

fn mode(word: &str) -> Option<LockMode> {
    match word {
        "x" => Some(LockMode::Exclusive),
        "s" => Some(LockMode::Shared),
        _ => None,
    }
}

fn wanted(text: &str) -> Option<RemoteWaiter> {
    let [letter, age] = words(text);
    Some(RemoteWaiter {
        mode: mode(letter)?,
        age: millis(age)?,
    })
}

fn holder(text: &str) -> Option<Holder> {
    let [letter, number, held_for, expires_in, idle, owner] = words(text);
    Some(Holder {
        mode: mode(letter)?,
        token: token(number),
        held_for: millis(held_for),
        expires_in: millis(expires_in),
        owner: owner.parse().ok()?,
        may_be_idle: idle == "1",
    })
}

/// Parses the reply to an acquire: `granted TOKEN PREVIOUS [WAITER]` or
/// `busy [AHEAD RETRY_IN [HOLDER]]`.
pub fn acquired(text: &str) -> Option<AcquireResponse> {
    match words(text) {
        ["granted", number, previous, waiter] => Some(AcquireResponse::Granted(HoldGrant {
            token: token(number)?,
            previous: token(previous),
            session: 0,
            valid_for: None,
            wanted: wanted(waiter),
        })),
        ["busy", ahead, retry_in, shown] => Some(AcquireResponse::Busy(BusyInfo {
            ahead: ahead.parse().ok(),
            retry_in: millis(retry_in).filter(|retry| !retry.is_zero()),
            holder: holder(shown),
            is_overdue: false,
        })),
        _ => None,
    }
}

/// Parses the reply to a batch of `expected_count` renewals. The entry of a failed renewal is
/// `None`.
pub fn renewed(text: &str, requests: usize) -> Option<Vec<Option<RenewResponse>>> {
    let answers = text.lines().map(|line| match words(line) {
        ["extended", number, waiter] => Some(Some(RenewResponse::Extended {
            token: token(number),
            wanted: wanted(waiter),
            valid_for: None,
        })),
        ["ended", ..] => Some(Some(RenewResponse::NotOwner)),
        ["failed", ..] => Some(None),
        _ => None,
    });

    let answers: Vec<_> = answers.collect::<Option<_>>()?;
    (answers.len() == requests).then_some(answers)
}

/// Parses the reply to a release. With `has_next`, it must include the reply to the next attempt.
pub fn released(text: &str, has_next: bool) -> Option<ReleaseResponse> {
    let [was_owner @ ("0" | "1"), next] = words(text) else {
        return None;
    };

    Some(ReleaseResponse {
        was_owner: was_owner == "1",
        next: if has_next {
            Some(acquired(next)?)
        } else {
            None
        },
    })
}

/// Parses the reply to an abandon request, which is always `settled`.
pub fn abandoned(text: &str) -> Option<AbandonResponse> {
    (text == "settled").then_some(AbandonResponse::Settled)
}

/// Parses the reply to a request to raise a token. The inner value is the hold's token, or `None`
/// if the hold does not exist.
pub fn raised(text: &str) -> Option<Option<BackendToken>> {
    match text {
        "0" => Some(None),
        number => token(number).map(Some),
    }
}

/// Parses the number of a key's waiters, followed by one line for each holder.
pub fn inspected(text: &str) -> Option<KeyInspection> {
    let mut lines = text.lines();
    Some(KeyInspection {
        waiters: lines.next()?.parse().ok()?,
        holders: lines.filter_map(holder).collect(),
    })
}

/// Parses the reply of the fence script: 0 if the token is the newest, or else the highest token.
pub fn fenced(text: &str) -> Option<FenceResult> {
    Some(match text.parse().ok()? {
        0 => FenceResult::Newest,
        highest => FenceResult::Stale {
            highest: FencingToken::try_new(highest).ok()?,
        },
    })
}

/// Parses the reply of the mark script. The inner value is `None` if the key has no mark.
pub fn marked(text: &str) -> Option<Option<Mark>> {
    match words(text) {
        ["", ""] => Some(None),
        [number, age] => Some(Some(Mark {
            token: FencingToken::try_new(number.parse().ok()?).ok()?,
            age: millis(age)?,
        })),
    }
}

/// Parses the reply of the probe script: the server's clock, and 1 if scripts may publish.
pub fn probed(text: &str) -> Option<Probed> {
    let [clock, can_tell] = words(text);
    Some(Probed {
        clock_millis: clock.parse().ok()?,
        can_tell: can_tell == "1",
    })
}
