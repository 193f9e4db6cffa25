//! Parses and formats human-readable durations, booleans and amounts of money.

use std::time::Duration;

use jiff::SignedDuration;

/// The maximum duration that an option or header may specify.
pub const MAX_DURATION: Duration = Duration::from_hours(24);

/// Parses a duration such as `1h30m`, `10s`, `250ms` or `0s`. The maximum is 24 hours.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match text.parse::<SignedDuration>().and_then(Duration::try_from) {
        Ok(duration) if duration <= MAX_DURATION => Ok(duration),
        Ok(_) => Err(format!("`{text:.40}` is too long; the maximum is 24h")),
        Err(_) => Err(format!(
            "`{text:.40}` is not a duration; use a value such as 250ms, 10s or 1h30m"
        )),
    }
}

/// Parses a boolean from a flag or an environment variable. An empty string means `false`.
pub fn parse_bool(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "on" | "yes" | "1" => Ok(true),
        "" | "false" | "off" | "no" | "0" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Formats a duration in the syntax of [`parse_duration`], truncated to whole milliseconds.
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    if ms.is_multiple_of(1000) {
        format!("{}s", ms / 1000)
    } else {
        format!("{ms}ms")
    }
}

/// Converts a duration to milliseconds, rounded to two decimal places, for tables and reports.
pub fn rounded_millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 100_000.0).round() / 100.0
}

/// Formats an amount of money with thousands separators, such as `4,000`.
pub fn format_amount(amount: i64) -> String {
    match amount / 1000 {
        0 => amount.to_string(),
        thousands => format!("{},{:03}", format_amount(thousands), (amount % 1000).abs()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_formatted() {
        for (text, ms) in [
            ("250ms", 250),
            ("1.5s", 1_500),
            ("10s", 10_000),
            ("1h30m", 5_400_000),
            ("0s", 0),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }

        assert_eq!(
            parse_duration(&format_duration(Duration::from_millis(1500))),
            Ok(Duration::from_millis(1500))
        );
        assert_eq!(format_duration(Duration::from_secs(3)), "3s");
    }

    #[test]
    fn amounts_have_thousands_separators() {
        let formatted = [0, 999, 4000, -3050, 1_000_007].map(format_amount);
        assert_eq!(formatted, ["0", "999", "4,000", "-3,050", "1,000,007"]);
    }

    #[test]
    fn booleans_accept_common_spellings() {
        for (text, expected) in [
            ("true", Ok(true)),
            ("1", Ok(true)),
            ("", Ok(false)),
            ("False", Ok(false)),
        ] {
            assert_eq!(parse_bool(text), expected, "{text}");
        }

        assert!(parse_bool("maybe").is_err());
    }

    #[test]
    fn invalid_durations_are_rejected() {
        for text in ["", "10", "s", "-1s", "1d", "ms", "1sé"] {
            let error = parse_duration(text).unwrap_err();
            assert!(error.contains("is not a duration"), "{text}");
        }

        assert!(parse_duration("25h").unwrap_err().contains("too long"));
    }
}
