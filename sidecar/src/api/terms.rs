//! The body of an acquire.

use pawl_lock::{
    Key, Owner,
    lease::{Mode, Renew},
};

use super::{
    checked::Request,
    error::ApiError,
    json::{self, BodyError, Given},
};
use crate::engine::Options;

const TERMS: &[&str] = &["ttl", "wait", "owner", "mode", "renew", "maxHold", "bind"];
const TERMS_AND_KEYS: &[&str] = &[
    "keys", "ttl", "wait", "owner", "mode", "renew", "maxHold", "bind",
];
const KEYS_EXAMPLE: &str = "[\"account/1\",\"account/2\"]";

/// The options of an acquire.
#[derive(Debug, Default)]
pub(super) struct Terms {
    pub(super) ask: Options,
    /// Whether the lease ends with the caller's process.
    pub(super) is_bound: bool,
}

/// Reads the options of an acquire whose key is in the path.
///
/// # Errors
/// [`ApiError::MediaType`], [`ApiError::Body`].
pub(super) fn of_one(request: &Request<'_>) -> Result<Terms, ApiError> {
    request.check_json()?;
    let mut terms = Terms::default();
    for (field, given) in json::fields(request.body, TERMS)? {
        set(&mut terms, &field, &given)?;
    }
    Ok(terms)
}

/// Reads the options and the keys of an acquire over several keys.
///
/// # Errors
/// [`ApiError::MediaType`], [`ApiError::Body`].
pub(super) fn of_several(request: &Request<'_>) -> Result<(Vec<Key>, Terms), ApiError> {
    request.check_json()?;
    let mut terms = Terms::default();
    let mut keys = None;
    for (field, given) in json::fields(request.body, TERMS_AND_KEYS)? {
        if field == "keys" {
            let texts = given.texts("keys", KEYS_EXAMPLE)?;
            let read = |text: Result<&str, BodyError>| {
                Key::try_new(text?).map_err(|why| json::invalid_name("keys", why, KEYS_EXAMPLE))
            };
            keys = Some(texts.map(read).collect::<Result<Vec<Key>, _>>()?);
        } else {
            set(&mut terms, &field, &given)?;
        }
    }
    let missing = BodyError::Missing {
        field: "keys",
        example: KEYS_EXAMPLE,
    };
    Ok((keys.ok_or(missing)?, terms))
}

/// Sets the option of a field. The field's name was checked before.
fn set(terms: &mut Terms, field: &str, given: &Given<'_>) -> Result<(), BodyError> {
    let ask = &mut terms.ask;
    match field {
        "ttl" => ask.ttl = Some(given.duration("ttl", "\"10s\"")?),
        "wait" => ask.wait = Some(given.duration("wait", "\"5s\"")?),
        "maxHold" => ask.max_hold = Some(given.duration("maxHold", "\"1m\"")?),
        "owner" => {
            let owner = Owner::try_new(given.text("owner", "\"orders-7\"")?);
            ask.owner =
                Some(owner.map_err(|why| json::invalid_name("owner", why, "\"orders-7\""))?);
        }
        "mode" => {
            let modes = [("exclusive", Mode::Exclusive), ("shared", Mode::Shared)];
            ask.mode = given.word("mode", &modes, "\"shared\"")?;
        }
        "bind" => {
            terms.is_bound = given.word("bind", &[("process", true)], "\"process\"")?;
        }
        _ => {
            let ways = [("auto", Renew::Auto), ("manual", Renew::Manual)];
            ask.renew = Some(given.word("renew", &ways, "\"auto\"")?);
        }
    }
    Ok(())
}
