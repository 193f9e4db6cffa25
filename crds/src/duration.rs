//! Gateway API duration strings (GEP-2257), such as `250ms`, `10s` or `1h30m`.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use pawl_lock::duration::{self, DurationSyntax, ParseDurationError};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

// Units of time, in milliseconds.
pub(crate) const SECOND: u64 = 1_000;
pub(crate) const MINUTE: u64 = 60 * SECOND;
pub(crate) const HOUR: u64 = 60 * MINUTE;

/// A duration in whole milliseconds, written as a Gateway API duration string.
///
/// The string has one to four components, each consisting of one to five digits and the unit `h`,
/// `m`, `s` or `ms`. The components are added up, as in Go. Signs, fractions, spaces and other
/// units are not allowed. The range is `0s` to `99999h59m59s999ms`. Source:
/// <https://gateway-api.sigs.k8s.io/geps/gep-2257/>.
///
/// A duration is formatted in normalized form (`90s` becomes `1m30s`), which parses to the same
/// value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ApiDuration {
    millis: u64,
}

impl ApiDuration {
    /// The maximum duration, `99999h59m59s999ms`.
    pub const MAX: Self = Self {
        millis: 99_999 * 3_600_000 + 3_599_999,
    };
    /// A duration of `0s`.
    pub const ZERO: Self = Self { millis: 0 };
    /// The pattern in the schema. It accepts the same strings as [`FromStr`], except that it cannot
    /// limit the sum of the components.
    pub const PATTERN: &'static str = "^([0-9]{1,5}(h|m|s|ms)){1,4}$";
    /// The maximum length of a string that matches [`Self::PATTERN`], in bytes.
    pub const MAX_LENGTH: usize = 28;

    /// Creates a duration from milliseconds, saturating at [`Self::MAX`].
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        if millis > Self::MAX.millis {
            Self::MAX
        } else {
            Self { millis }
        }
    }

    /// Creates a duration from seconds, saturating at [`Self::MAX`].
    #[must_use]
    pub const fn from_secs(seconds: u64) -> Self {
        Self::from_millis(seconds.saturating_mul(1_000))
    }

    /// Returns the duration in milliseconds.
    pub const fn as_millis(self) -> u64 {
        self.millis
    }

    /// Converts the duration to a [`std::time::Duration`].
    pub const fn as_std(self) -> Duration {
        Duration::from_millis(self.millis)
    }
}

impl From<ApiDuration> for Duration {
    fn from(duration: ApiDuration) -> Self {
        duration.as_std()
    }
}

impl FromStr for ApiDuration {
    type Err = ParseDurationError;

    fn from_str(text: &str) -> Result<Self, ParseDurationError> {
        let parsed = duration::parse(text, DurationSyntax::GatewayApi)?;
        let millis = u64::try_from(parsed.as_millis()).map_err(|_| ParseDurationError::TooLong)?;
        Ok(Self { millis })
    }
}

impl fmt::Display for ApiDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&DurationSyntax::GatewayApi.display(self.as_std()), f)
    }
}

impl fmt::Debug for ApiDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for ApiDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ApiDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct DurationVisitor;

        impl de::Visitor<'_> for DurationVisitor {
            type Value = ApiDuration;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a duration such as 250ms, 10s or 1h30m")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<ApiDuration, E> {
                text.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_str(DurationVisitor)
    }
}

impl JsonSchema for ApiDuration {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Duration".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "pattern": Self::PATTERN,
            "minLength": 2,
            "maxLength": Self::MAX_LENGTH,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_gateway_api_durations() {
        for (text, millis) in [
            ("0s", 0),
            ("0h", 0),
            ("250ms", 250),
            ("10s", 10_000),
            ("1h30m", 5_400_000),
            ("1h30m10s5ms", 5_410_005),
            ("30m1h", 5_400_000),
            ("1s1s", 2_000),
            ("00010s", 10_000),
            ("99999h59m59s999ms", ApiDuration::MAX.as_millis()),
        ] {
            assert_eq!(text.parse(), Ok(ApiDuration { millis }), "{text}");
        }
    }

    #[test]
    fn invalid_durations_return_specific_errors() {
        use ParseDurationError::*;

        let syntax = DurationSyntax::GatewayApi;
        for (text, error) in [
            ("", Empty),
            ("s", NoDigits),
            ("-1s", NoDigits),
            ("+1s", NoDigits),
            (" 1s", NoDigits),
            ("1.5s", Fraction),
            ("1 s", NoUnit(syntax)),
            ("10", NoUnit(syntax)),
            ("1h30", NoUnit(syntax)),
            ("١s", NoDigits),
            ("1d", UnknownUnit(syntax)),
            ("1us", UnknownUnit(syntax)),
            ("1S", UnknownUnit(syntax)),
            ("1sm", UnknownUnit(syntax)),
            ("1s ", NoDigits),
            ("123456s", TooManyDigits),
            ("1h1m1s1ms1ms", TooManyComponents),
            ("99999h60m", TooLong),
        ] {
            assert_eq!(text.parse::<ApiDuration>(), Err(error), "{text:?}");
        }
    }

    #[test]
    fn deserializes_from_json_with_helpful_errors() {
        let parse =
            |json: &str| serde_json::from_str::<ApiDuration>(json).map_err(|e| e.to_string());

        assert_eq!(
            parse(r#""90s""#).map(|d| d.to_string()),
            Ok("1m30s".to_owned())
        );
        assert!(
            parse("10")
                .unwrap_err()
                .contains("expected a duration such as 250ms")
        );
        assert!(
            parse(r#""10x""#)
                .unwrap_err()
                .contains("the units are h, m, s and ms")
        );
    }

    proptest! {
        #[test]
        fn formatted_durations_parse_to_the_same_value(millis in 0..=ApiDuration::MAX.as_millis()) {
            let duration = ApiDuration::from_millis(millis);
            let text = duration.to_string();
            prop_assert_eq!(text.parse(), Ok(duration));
            prop_assert!(text.len() <= ApiDuration::MAX_LENGTH);
        }

        #[test]
        fn parser_accepts_the_same_strings_as_the_pattern(
            text in "[0-9]{0,6}[hms]{0,2}([0-9]{1,6}(h|m|s|ms|d)){0,5}",
        ) {
            let pattern = regex_lite::Regex::new(ApiDuration::PATTERN).unwrap();
            let parsed = text.parse::<ApiDuration>();

            prop_assert_eq!(
                pattern.is_match(&text),
                parsed.is_ok() || parsed == Err(ParseDurationError::TooLong)
            );
        }

        #[test]
        fn never_panics(text in ".{0,40}") {
            let _ = text.parse::<ApiDuration>();
        }
    }
}
