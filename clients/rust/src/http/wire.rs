//! The formats of the sidecar's API: requests, events and errors.

use std::fmt::Display;
use std::time::Duration;

use hyper::StatusCode;
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};

use super::sse::SseMessage;
use crate::clock::{Clock, Instant};
use crate::error::{Error, Holder, Lost};
use crate::request::{AcquireRequest, Wait};
use crate::transport::{Event, Grant, ReleaseKind};

/// The longest notice. After a `lost` event, it keeps the key closed until the lease's deadline or
/// its release (invariant: Reported expiries are binding).
const NOTICE: &str = "1h";

/// Everything but the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// What the sidecar knows of a key.
pub(crate) struct KeyState {
    /// In a recovery pause, a key without a known holder has the error of an acquire.
    pub(crate) holder: Result<Option<Holder>, Error>,
    pub(super) policy: String,
    /// The holders whose token is known.
    pub(super) leases: Vec<KeyLease>,
}

pub(super) struct KeyLease {
    pub(super) token: u64,
    pub(super) is_shared: bool,
}

pub(super) fn acquire_path(request: &AcquireRequest) -> String {
    let resource = if request.is_once() { "once" } else { "locks" };
    let policy = segment(&request.policy);
    match request.keys.as_slice() {
        [key] => format!("/v1/{resource}/{policy}/{}", segment(key)),
        _ => format!("/v1/{resource}/{policy}"),
    }
}

pub(super) fn release_path(grant: &Grant, kind: ReleaseKind) -> String {
    let query = match kind {
        ReleaseKind::Plain => "",
        ReleaseKind::Mark => "?done=true",
        ReleaseKind::GiveUp => "?gaveUp=true",
    };
    format!("/v1/leases/{}{query}", segment(&grant.lease_id))
}

pub(super) fn renew_path(grant: &Grant) -> String {
    format!("/v1/leases/{}/renew", segment(&grant.lease_id))
}

pub(super) fn inspect_path(policy: &str, key: &str) -> String {
    format!("/v1/locks/{}/{}", segment(policy), segment(key))
}

fn segment(text: &str) -> impl Display {
    utf8_percent_encode(text, RESERVED)
}

pub(super) fn acquire_body(request: &AcquireRequest) -> String {
    let keys = (request.keys.len() > 1).then(|| request.keys.as_slice().into());
    let wait = match request.wait {
        Wait::Unlimited => Some("unlimited".into()),
        Wait::For(limit) => Some(encode_duration(limit)),
        Wait::ForDeadHolder => None,
    };
    // The policy's default may be manual renewal, which the caller has not asked for.
    let renew = if request.renew_by_client {
        "manual"
    } else {
        "auto"
    };

    let fields = [
        ("keys", keys),
        ("wait", wait),
        ("skipIfHeld", request.skip_if_held.then(|| true.into())),
        ("mode", request.is_shared.then(|| "shared".into())),
        ("permits", request.permits.map(Value::from)),
        ("owner", request.owner.as_deref().map(Value::from)),
        ("ttl", request.ttl.map(encode_duration)),
        ("maxHold", request.max_hold.map(encode_duration)),
        ("minHold", request.min_hold.map(encode_duration)),
        ("occurrence", request.occurrence.as_deref().map(Value::from)),
        ("keep", request.keep.map(encode_duration)),
        ("renew", Some(renew.into())),
        ("notice", Some(NOTICE.into())),
    ];
    let body: Map<String, Value> = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();
    Value::from(body).to_string()
}

/// Rounds up to milliseconds. The API accepts no fractions, and five digits for each unit.
fn encode_duration(duration: Duration) -> Value {
    let millis = duration.as_nanos().div_ceil(1_000_000);
    let (hours, seconds) = (millis / 3_600_000, millis / 1000 % 3600);
    format!("{hours}h{seconds}s{}ms", millis % 1000).into()
}

/// Decodes a message of the stream for `keys`. Returns `None` for an unknown event.
pub(super) fn decode_event(message: &SseMessage, keys: &[String], clock: Clock) -> Option<Event> {
    let data: Value = serde_json::from_slice(&message.data).unwrap_or_default();
    let error = || decode_status(&data).map(|status| decode_error(status, &message.data, keys));
    let event = match message.name.as_str() {
        "queued" => return data["position"].as_u64().map(Event::Queued),
        "failing" => return error().map(Event::Failing),
        "granted" => decode_grant(&data, keys, clock).map(Event::Granted),
        "renewed" | "uncertain" => decode_deadline(&data, clock).map(Event::Extended),
        "lost" => data["reason"].as_str().map(|reason| {
            let detail = data["detail"]
                .as_str()
                .unwrap_or("the sidecar reported the loss");
            Event::Ended(Lost::new(keys, reason, detail))
        }),
        "released" => Some(Event::Ended(Lost::released(keys))),
        "failed" => error().map(Event::Refused),
        _ => return None,
    };

    // The error must not quote the data, which may contain the lease id.
    Some(event.unwrap_or_else(|| {
        let detail = format!("malformed {} event", message.name);
        Event::Ended(Lost::disconnected(keys, detail))
    }))
}

fn decode_grant(grant: &Value, keys: &[String], clock: Clock) -> Option<Grant> {
    let (permit, keys) = match grant["permit"].as_u64() {
        Some(permit) => {
            let key = grant["key"].as_str()?.to_owned();
            (Some(permit.try_into().ok()?), vec![key])
        }
        None => (None, keys.to_vec()),
    };

    // A grant of several keys lists them, in the sidecar's order.
    let entries = match grant["grants"].as_array() {
        Some(entries) => entries.as_slice(),
        None => std::slice::from_ref(grant),
    };
    let token_of = |key: &String| {
        let entry = entries.iter().find(|entry| entry["key"] == *key)?;
        entry["fencingToken"].as_u64()
    };

    Some(Grant {
        lease_id: grant["leaseId"].as_str()?.to_owned(),
        tokens: keys.iter().map(token_of).collect::<Option<_>>()?,
        keys,
        permit,
        ttl: decode_millis(&grant["ttlMs"])?,
        expires_in: decode_millis(&grant["expiresInMs"])?,
        deadline: decode_deadline(grant, clock)?,
    })
}

/// Returns the earlier of an event's arrival plus `expiresInMs`, and its `validUntil`.
///
/// The first is too late if the event was delayed, and the second if the wall clock was set back.
fn decode_deadline(event: &Value, clock: Clock) -> Option<Instant> {
    let expires_in = decode_millis(&event["expiresInMs"])?;
    let valid_until: Timestamp = event["validUntil"].as_str()?.parse().ok()?;

    // In this order, a pause between the two clock reads can only make the deadline earlier.
    let arrived_at = clock.now();
    let valid_for = valid_until.duration_since(Timestamp::now());
    Some(if valid_for.is_negative() {
        arrived_at - valid_for.unsigned_abs()
    } else {
        arrived_at + expires_in.min(valid_for.unsigned_abs())
    })
}

/// Returns `None` for anything else, such as the response of another server.
pub(super) fn decode_key_state(body: &[u8]) -> Option<KeyState> {
    let state: Value = serde_json::from_slice(body).ok()?;
    let owner = state["owner"].as_str().unwrap_or("an unknown owner");
    let holder = state["held"].as_bool()?.then(|| Holder {
        owner: owner.to_owned(),
        token: state["fencingToken"].as_u64(),
    });
    let leases = state["holders"].as_array()?.iter().filter_map(|holder| {
        Some(KeyLease {
            token: holder["fencingToken"].as_u64()?,
            is_shared: holder["mode"] == "shared",
        })
    });

    let holder = match holder {
        None if state["reason"] == "recovering" => {
            Err(pause_error(decode_millis(&state["retryAfterMs"])))
        }
        holder => Ok(holder),
    };

    Some(KeyState {
        holder,
        policy: state["policy"].as_str()?.to_owned(),
        leases: leases.collect(),
    })
}

fn pause_error(left: Option<Duration>) -> Error {
    let end = match left {
        Some(left) => format!("for another {} s", left.as_millis().div_ceil(1000)),
        None => "until those have expired".to_owned(),
    };

    Error::Unavailable {
        code: "backend_recovering".to_owned(),
        reason: Some("recovering".to_owned()),
        detail: format!(
            "the holder is unknown: the server may have lost locks, and grants are paused {end}"
        ),
        retry_after: left,
    }
}

fn decode_millis(value: &Value) -> Option<Duration> {
    value.as_u64().map(Duration::from_millis)
}

fn decode_status(problem: &Value) -> Option<StatusCode> {
    StatusCode::from_u16(problem["status"].as_u64()?.try_into().ok()?).ok()
}

/// Converts an error response. The status decides, so that new codes need no new client.
pub(super) fn decode_error(status: StatusCode, body: &[u8], keys: &[String]) -> Error {
    let problem: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |name: &str| problem[name].as_str().map(str::to_owned);

    let code = text("code").unwrap_or_else(|| format!("http_{}", status.as_u16()));
    let detail = text("detail").unwrap_or_else(|| format!("unexpected HTTP status {status}"));
    let reason = text("reason");
    let retry_after = decode_millis(&problem["retryAfterMs"]);

    match status.as_u16() {
        423 => Error::Held {
            reason: reason.unwrap_or_else(|| "held".to_owned()),
            holder: problem["holder"]["owner"].as_str().map(|owner| Holder {
                owner: owner.to_owned(),
                token: problem["holder"]["fencingToken"].as_u64(),
            }),
            detail,
            retry_after,
        },
        410 => Lost::new(keys, &reason.unwrap_or(code), detail).into(),
        408 | 429 | 500.. => Error::Unavailable {
            code,
            reason,
            detail,
            retry_after,
        },
        _ => Error::Invalid {
            code,
            reason,
            detail,
            retry_after,
            has_no_policies: problem["policies"].as_array().is_some_and(Vec::is_empty),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_grant_of(keys: [&str; 2]) -> Event {
        let data = r#"{"leaseId": "secret", "ttlMs": 9, "expiresInMs": 9,
            "validUntil": "2027-01-01T00:00:00Z",
            "grants": [{"key": "a", "fencingToken": 1}, {"key": "b", "fencingToken": 2}]}"#;
        let message = SseMessage {
            name: "granted".to_owned(),
            data: data.into(),
        };
        decode_event(&message, &keys.map(str::to_owned), Clock::boot()).unwrap()
    }

    #[test]
    fn tokens_follow_the_order_of_the_requested_keys() {
        let event = decode_grant_of(["b", "a"]);
        assert!(matches!(event, Event::Granted(grant) if grant.tokens == [2, 1]));
    }

    #[test]
    fn a_grant_that_lacks_a_key_is_no_grant_and_is_not_quoted() {
        let event = decode_grant_of(["a", "c"]);
        assert!(matches!(event, Event::Ended(lost) if !lost.to_string().contains("secret")));
    }
}
