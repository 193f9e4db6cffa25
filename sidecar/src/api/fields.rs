//! The fields of request bodies and query strings.
//!
//! A `null` field counts as absent, because many clients send that for unset values.

use std::{fmt::Display, time::Duration};

use pawl_lock::{
    FencingToken, Key, KeyPrefix, Occurrence, Owner,
    breaks::MAX_REASON_CHARS,
    duration::{self, DurationSyntax},
    lease::{LockMode, RenewMode},
    name::InvalidNameError,
    permit::PermitCount,
};
use serde::{Deserialize, Deserializer, de::Error};

/// The body of an acquire. [`AcquireOptions`](crate::engine::AcquireOptions) explains most fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct AcquireBody {
    #[serde(deserialize_with = "duration")]
    pub(super) ttl: Option<Duration>,
    #[serde(deserialize_with = "duration_or_unlimited")]
    pub(super) wait: Option<Duration>,
    pub(super) skip_if_held: Option<bool>,
    #[serde(deserialize_with = "owner")]
    pub(super) owner: Option<Owner>,
    pub(super) mode: Option<LockMode>,
    pub(super) renew: Option<RenewMode>,
    #[serde(deserialize_with = "duration")]
    pub(super) max_hold: Option<Duration>,
    #[serde(deserialize_with = "duration")]
    pub(super) min_hold: Option<Duration>,
    #[serde(deserialize_with = "permits")]
    pub(super) permits: Option<PermitCount>,
    #[serde(deserialize_with = "duration")]
    pub(super) notice: Option<Duration>,
    pub(super) events: Option<EventFilter>,
    #[serde(deserialize_with = "keys")]
    pub(super) keys: Option<Vec<Key>>,
    #[serde(deserialize_with = "occurrence")]
    pub(super) occurrence: Option<Occurrence>,
    #[serde(deserialize_with = "duration")]
    pub(super) keep: Option<Duration>,
}

/// Which events follow the grant on a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(variant_identifier, rename_all = "lowercase", expecting = "a string")]
pub(super) enum EventFilter {
    All,
    Last,
}

/// The body of a renewal.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct RenewBody {
    #[serde(deserialize_with = "duration")]
    pub(super) ttl: Option<Duration>,
    #[serde(deserialize_with = "duration")]
    pub(super) max_hold: Option<Duration>,
}

/// The body of a break. Its handler requires both fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct BreakBody {
    #[serde(deserialize_with = "token")]
    pub(super) fencing_token: Option<FencingToken>,
    #[serde(deserialize_with = "reason")]
    pub(super) reason: Option<String>,
}

/// The query of a release.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ReleaseQuery {
    /// Whether to mark the lease's `once` run as done.
    pub(super) done: bool,
    /// How long that run counts as done.
    #[serde(deserialize_with = "duration")]
    pub(super) keep: Option<Duration>,
    /// Whether the owner releases because the lease's deadline was near.
    pub(super) gave_up: bool,
}

/// The query of a request for the state of a run.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RunQuery {
    /// The name of the run, unless the key itself names it.
    #[serde(deserialize_with = "occurrence")]
    pub(super) occurrence: Option<Occurrence>,
}

/// The query of a request to forget a mark.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForgetQuery {
    /// The only run to forget.
    #[serde(deserialize_with = "occurrence")]
    pub(super) occurrence: Option<Occurrence>,
    #[serde(deserialize_with = "duration")]
    pub(super) wait: Option<Duration>,
}

/// The query of a list.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ListQuery {
    /// The only key that the list covers, with its permits.
    #[serde(deserialize_with = "key")]
    pub(super) key: Option<Key>,
}

/// The query of a list of the held keys of all sidecars, or of the marks.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeysQuery {
    #[serde(deserialize_with = "prefix")]
    pub(super) prefix: Option<KeyPrefix>,
    /// The `nextCursor` of the previous page.
    pub(super) cursor: Option<String>,
}

/// Deserializes an optional value, and validates it with `convert`.
fn parse_with<'de, D: Deserializer<'de>, Raw: Deserialize<'de>, T, E: Display>(
    input: D,
    convert: impl FnOnce(Raw) -> Result<T, E>,
) -> Result<Option<T>, D::Error> {
    let raw = Option::<Raw>::deserialize(input)?;
    raw.map(convert).transpose().map_err(D::Error::custom)
}

fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    parse_with(input, |text: String| {
        duration::parse(&text, DurationSyntax::Lenient)
    })
}

fn duration_or_unlimited<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<Duration>, D::Error> {
    parse_with(input, |text: String| match text.as_str() {
        "unlimited" => Ok(Duration::MAX),
        text => duration::parse(text, DurationSyntax::Lenient),
    })
}

fn owner<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Owner>, D::Error> {
    parse_with(input, |name: String| Owner::try_new(&name))
}

fn key<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Key>, D::Error> {
    parse_with(input, |key: String| Key::try_new(&key))
}

fn prefix<'de, D: Deserializer<'de>>(input: D) -> Result<Option<KeyPrefix>, D::Error> {
    parse_with(input, |prefix: String| prefix.parse())
}

fn keys<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<Key>>, D::Error> {
    parse_with(input, |keys: Vec<String>| {
        keys.iter().map(|key| Key::try_new(key)).collect()
    })
}

/// Refuses an empty name, which usually comes from an unset variable, and would give all runs the
/// same name.
fn occurrence<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Occurrence>, D::Error> {
    parse_with(input, |name: String| match name.as_str() {
        "" => Err(InvalidNameError::Empty),
        name => Occurrence::try_new(name),
    })
}

fn reason<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    parse_with(input, |text: String| match text.chars().count() {
        1..=MAX_REASON_CHARS => Ok(text),
        _ => Err(format!(
            "it must be 1 to {MAX_REASON_CHARS} characters long"
        )),
    })
}

fn permits<'de, D: Deserializer<'de>>(input: D) -> Result<Option<PermitCount>, D::Error> {
    parse_with(input, |number| {
        PermitCount::try_new(integer_or_zero(number)).map_err(|error| format!("it {error}"))
    })
}

fn token<'de, D: Deserializer<'de>>(input: D) -> Result<Option<FencingToken>, D::Error> {
    let min = FencingToken::MIN.get();
    let max = FencingToken::MAX.get();
    parse_with(input, |number| {
        FencingToken::try_new(integer_or_zero(number))
            .map_err(|_| format!("it must be an integer from {min} to {max}"))
    })
}

/// Returns a positive integer, or zero for any other number. Forms such as `7.0` and `1e3` are
/// accepted, because some languages have only floating-point numbers.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "every valid value is exact as a double, and the cast saturates to invalid ones"
)]
fn integer_or_zero(number: f64) -> u64 {
    if number.fract() == 0.0 {
        number as u64
    } else {
        0
    }
}
