//! The limits of every sidecar, whatever its policies.

use std::time::Duration;

use crate::clock::MAX_DURATION;
use crate::error::Error;
use crate::request::AcquireRequest;

const MAX_KEY_BYTES: usize = 253;
const MAX_KEYS: usize = 64;
const MAX_PERMITS: u32 = 64;
const MAX_OCCURRENCE_BYTES: usize = 128;
const MIN_TTL: Duration = Duration::from_millis(100);
const MIN_KEEP: Duration = Duration::from_millis(1);
const MAX_KEEP: Duration = Duration::from_hours(400 * 24);
const MAX_KEEP_WITHOUT_OCCURRENCE: Duration = Duration::from_hours(30 * 24);

/// Refuses what every sidecar refuses, so that an application's tests find it.
pub(super) fn check_request(request: &AcquireRequest) -> Result<(), Error> {
    request.keys.iter().try_for_each(|key| check_key(key))?;
    let count = request.keys.len();
    if count > MAX_KEYS {
        return refuse(format!(
            "a lease can have at most {MAX_KEYS} keys, but got {count}"
        ));
    }

    check_range("ttl", request.ttl, MIN_TTL, MAX_DURATION)?;
    check_range("max_hold", request.max_hold, MIN_TTL, MAX_DURATION)?;
    if request.is_shared && request.min_hold.is_some() {
        return refuse("min_hold requires an exclusive lease; remove either it or shared");
    }
    if request.is_once() {
        check_run(request.occurrence.as_deref(), request.keep)?;
    }
    if let Some(permits) = request.permits {
        check_permits(request, permits)?;
    }
    Ok(())
}

/// Refuses the keys that the sidecar refuses.
pub(super) fn check_key(key: &str) -> Result<(), Error> {
    let is_valid = (1..=MAX_KEY_BYTES).contains(&key.len())
        && !key.contains(char::is_control)
        && !key.split('/').any(|segment| matches!(segment, "." | ".."));
    if is_valid {
        return Ok(());
    }

    let detail = format!(
        "the key {key:?} is invalid: a key must have 1 to {MAX_KEY_BYTES} bytes, no control \
         characters, and no . or .. segment"
    );
    Err(Error::invalid("invalid_key", detail))
}

fn check_permits(request: &AcquireRequest, permits: u32) -> Result<(), Error> {
    if !(1..=MAX_PERMITS).contains(&permits) {
        return refuse(format!(
            "permits must be from 1 to {MAX_PERMITS}, but is {permits}"
        ));
    }

    match request.keys.as_slice() {
        [_] if !request.is_shared && permits == 1 => Ok(()),
        // The gate, for which the sidecar's waiters queue, has a longer key than any permit.
        [key] if !request.is_shared => check_key(&format!("{key}~q{permits}")),
        _ => refuse("permits requires an exclusive lease on a single key"),
    }
}

fn check_run(occurrence: Option<&str>, keep: Option<Duration>) -> Result<(), Error> {
    match occurrence {
        None if keep.is_none() => refuse("keep is required if no occurrence is given"),
        None => check_range("keep", keep, MIN_KEEP, MAX_KEEP_WITHOUT_OCCURRENCE),
        Some(name) if (1..=MAX_OCCURRENCE_BYTES).contains(&name.len()) => {
            check_range("keep", keep, MIN_KEEP, MAX_KEEP)
        }
        Some(_) => refuse(format!(
            "occurrence must have 1 to {MAX_OCCURRENCE_BYTES} bytes, or be omitted"
        )),
    }
}

fn check_range(
    name: &str,
    value: Option<Duration>,
    min: Duration,
    max: Duration,
) -> Result<(), Error> {
    // The sidecar would get the value rounded up to milliseconds.
    match value {
        Some(value) if value.as_nanos().div_ceil(1_000_000) < min.as_millis() || value > max => {
            refuse(format!(
                "{name} must be from {min:?} to {max:?}, but is {value:?}"
            ))
        }
        _ => Ok(()),
    }
}

fn refuse(detail: impl Into<String>) -> Result<(), Error> {
    Err(Error::invalid("invalid_field", detail))
}
