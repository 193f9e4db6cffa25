//! Parses and formats durations such as `250ms`, `10s` and `1h30m`.
//!
//! A duration is a sequence of components that add up, as in Go. Each is a number and a unit.

use std::{fmt, time::Duration};

/// The longest duration that can be parsed, `99999h59m59s999ms`.
pub const MAX: Duration = Duration::from_millis(100_000 * 3_600_000 - 1);

/// Each unit with its length in milliseconds, longest first.
const UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];
const GATEWAY_API_MAX_COMPONENTS: usize = 4;
const GATEWAY_API_MAX_DIGITS: usize = 5;

/// The spellings that [`parse`] accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DurationSyntax {
    /// The syntax of policies: at most four integers of at most five digits each, with the units
    /// `h`, `m`, `s` and `ms`, as in [GEP-2257](https://gateway-api.sigs.k8s.io/geps/gep-2257/).
    GatewayApi,
    /// The syntax of requests and of `pawl`: any number of components and digits, fractions such as
    /// `1.5s`, and also the unit `d`, which is 24 hours.
    Lenient,
}

impl DurationSyntax {
    /// Formats a duration in its shortest form in this syntax, rounded down to milliseconds.
    pub fn display(self, duration: Duration) -> impl fmt::Display {
        fmt::from_fn(move |f| {
            let mut remaining = duration.as_millis();
            if remaining == 0 {
                return f.write_str("0s");
            }

            for &(unit, millis) in self.units() {
                let count = remaining / u128::from(millis);
                remaining %= u128::from(millis);
                if count > 0 {
                    write!(f, "{count}{unit}")?;
                }
            }
            Ok(())
        })
    }

    fn units(self) -> &'static [(&'static str, u64)] {
        match self {
            Self::GatewayApi => &UNITS[1..],
            Self::Lenient => &UNITS,
        }
    }

    const fn unit_names(self) -> &'static str {
        match self {
            Self::GatewayApi => "h, m, s and ms",
            Self::Lenient => "d, h, m, s and ms",
        }
    }
}

/// The reason why a string is not a valid duration. The messages never repeat the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseDurationError {
    /// The string is empty.
    #[error("the duration is empty; use a value such as 250ms, 10s or 1h30m")]
    Empty,
    /// A component does not start with a digit, or has no digit after its point.
    #[error("a duration must have digits before each unit, and no sign or spaces, such as 1h30m")]
    NoDigits,
    /// A component has six digits or more.
    #[error("a duration must have at most 5 digits before each unit")]
    TooManyDigits,
    /// A number has no unit.
    #[error("a duration needs a unit after each number; the units are {}", .0.unit_names())]
    NoUnit(DurationSyntax),
    /// The syntax has no such unit.
    #[error("unknown duration unit; the units are {}", .0.unit_names())]
    UnknownUnit(DurationSyntax),
    /// A number has a fraction, which [`DurationSyntax::GatewayApi`] does not allow.
    #[error("a duration must use whole numbers, such as 1s500ms")]
    Fraction,
    /// The string has five components or more.
    #[error("a duration must have at most 4 components")]
    TooManyComponents,
    /// The sum is larger than [`MAX`].
    #[error("a duration must be at most 99999h59m59s999ms")]
    TooLong,
}

/// Parses a duration of at most [`MAX`]. Each component is rounded down to milliseconds.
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

/// Formats a duration for a message or a request: 90 seconds are `1m30s`, and 48 hours are `2d`.
pub fn display(duration: Duration) -> impl fmt::Display {
    DurationSyntax::Lenient.display(duration)
}

/// Formats a time that somebody has to wait, rounded up to whole seconds.
pub fn display_rounded_up(duration: Duration) -> impl fmt::Display {
    let seconds = duration
        .as_secs()
        .saturating_add((duration.subsec_nanos() > 0).into());
    display(Duration::from_secs(seconds))
}

/// Removes the first component from `text`, and returns its value.
fn take_component(text: &mut &str, syntax: DurationSyntax) -> Result<Duration, ParseDurationError> {
    let whole = take_digits(text)?;
    if syntax == DurationSyntax::GatewayApi && whole.len() > GATEWAY_API_MAX_DIGITS {
        return Err(ParseDurationError::TooManyDigits);
    }

    let fraction = match text.strip_prefix('.') {
        None => "",
        Some(_) if syntax == DurationSyntax::GatewayApi => {
            return Err(ParseDurationError::Fraction);
        }
        Some(rest) => {
            *text = rest;
            take_digits(text)?
        }
    };

    let unit = take_while(text, u8::is_ascii_alphabetic);
    if unit.is_empty() {
        return Err(ParseDurationError::NoUnit(syntax));
    }
    let known_unit = syntax.units().iter().find(|(name, _)| *name == unit);
    let &(_, millis) = known_unit.ok_or(ParseDurationError::UnknownUnit(syntax))?;

    // Long multiplication from the last digit is exact, and never overflows.
    let fraction_millis = fraction.bytes().rev().fold(0, |carry, digit| {
        (u64::from(digit - b'0') * millis + carry) / 10
    });
    let count: u64 = whole.parse().map_err(|_| ParseDurationError::TooLong)?;
    let total = count.saturating_mul(millis).saturating_add(fraction_millis);
    Ok(Duration::from_millis(total))
}

/// Removes and returns the digits at the start of `text`. Fails if there are none.
fn take_digits<'a>(text: &mut &'a str) -> Result<&'a str, ParseDurationError> {
    match take_while(text, u8::is_ascii_digit) {
        "" => Err(ParseDurationError::NoDigits),
        digits => Ok(digits),
    }
}

/// Removes and returns the longest prefix whose bytes pass `test`, which accepts only ASCII.
fn take_while<'a>(text: &mut &'a str, test: fn(&u8) -> bool) -> &'a str {
    let (prefix, rest) = text.split_at(text.bytes().take_while(test).count());
    *text = rest;
    prefix
}
