//! Parses and formats durations such as `250ms`, `10s` and `1h30m`.
//!
//! A duration is a sequence of components that add up, as in Go. Each is an integer and one of the
//! units `h`, `m`, `s` and `ms`.

use std::{fmt, time::Duration};

/// The longest duration that can be parsed, `99999h59m59s999ms`.
pub const MAX: Duration = Duration::from_millis(100_000 * 3_600_000 - 1);

/// Each unit with its length in milliseconds, longest first.
const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
const GATEWAY_API_MAX_COMPONENTS: usize = 4;
const GATEWAY_API_MAX_DIGITS: usize = 5;

/// The spellings that [`parse`] accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DurationSyntax {
    /// At most four components of at most five digits each, as in
    /// [GEP-2257](https://gateway-api.sigs.k8s.io/geps/gep-2257/).
    GatewayApi,
    /// Any number of components and digits.
    Lenient,
}

/// The reason why a string is not a valid duration. The messages never repeat the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseDurationError {
    /// The string is empty.
    #[error("a duration is empty; write for example 250ms, 10s or 1h30m")]
    Empty,
    /// A component does not start with a digit.
    #[error(
        "a duration has digits before each unit, without sign, point or space, for example 1h30m"
    )]
    NoDigits,
    /// A component has six digits or more.
    #[error("a duration has at most 5 digits before each unit")]
    TooManyDigits,
    /// A number has no unit.
    #[error("a duration needs a unit after each number: h, m, s or ms")]
    NoUnit,
    /// A unit is not `h`, `m`, `s` or `ms`.
    #[error("a duration has only the units h, m, s and ms")]
    UnknownUnit,
    /// The string has five components or more.
    #[error("a duration has at most 4 components")]
    TooManyComponents,
    /// The sum is larger than [`MAX`].
    #[error("a duration is at most 99999h59m59s999ms")]
    TooLong,
}

/// Parses a duration of at most [`MAX`], in whole milliseconds.
pub fn parse(text: &str, syntax: DurationSyntax) -> Result<Duration, ParseDurationError> {
    if text.is_empty() {
        return Err(ParseDurationError::Empty);
    }

    let mut rest = text;
    let mut total = Duration::ZERO;
    let mut components = 0;
    while !rest.is_empty() {
        if syntax == DurationSyntax::GatewayApi && components == GATEWAY_API_MAX_COMPONENTS {
            return Err(ParseDurationError::TooManyComponents);
        }
        total = total.saturating_add(take_component(&mut rest, syntax)?);
        components += 1;
    }

    if total > MAX {
        return Err(ParseDurationError::TooLong);
    }
    Ok(total)
}

/// Formats a duration in its shortest form, rounded down to milliseconds: 90 seconds are `1m30s`.
pub fn display(duration: Duration) -> impl fmt::Display {
    fmt::from_fn(move |f| {
        let mut remaining = duration.as_millis();
        if remaining == 0 {
            return f.write_str("0s");
        }

        for (unit, millis) in UNITS {
            let count = remaining / u128::from(millis);
            remaining %= u128::from(millis);
            if count > 0 {
                write!(f, "{count}{unit}")?;
            }
        }
        Ok(())
    })
}

/// Removes the first component from `text`, and returns its value.
fn take_component(text: &mut &str, syntax: DurationSyntax) -> Result<Duration, ParseDurationError> {
    let digits = take_while(text, u8::is_ascii_digit);
    if digits.is_empty() {
        return Err(ParseDurationError::NoDigits);
    }
    if syntax == DurationSyntax::GatewayApi && digits.len() > GATEWAY_API_MAX_DIGITS {
        return Err(ParseDurationError::TooManyDigits);
    }

    let unit = take_while(text, u8::is_ascii_alphabetic);
    if unit.is_empty() {
        return Err(ParseDurationError::NoUnit);
    }
    let (_, millis) = UNITS
        .into_iter()
        .find(|(name, _)| *name == unit)
        .ok_or(ParseDurationError::UnknownUnit)?;

    let count: u64 = digits.parse().map_err(|_| ParseDurationError::TooLong)?;
    Ok(Duration::from_millis(count.saturating_mul(millis)))
}

/// Removes and returns the longest prefix whose bytes pass `test`, which accepts only ASCII.
fn take_while<'a>(text: &mut &'a str, test: fn(&u8) -> bool) -> &'a str {
    let (prefix, rest) = text.split_at(text.bytes().take_while(test).count());
    *text = rest;
    prefix
}
