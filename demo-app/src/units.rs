//! Parses and formats durations and other values for people.

use std::time::Duration;

/// The longest duration of any option or header.
pub const LONGEST: Duration = Duration::from_hours(24);

/// Parses a Gateway-API duration: `1h30m`, `10s`, `250ms`, `0s`. At most 24 hours.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let shown: String = text.chars().take(40).collect();
    let malformed = || format!("`{shown}` is not a duration; write it like 250ms, 10s or 1h30m");
    let mut rest = text;
    let mut total = Duration::ZERO;
    if rest.is_empty() {
        return Err(malformed());
    }
    while !rest.is_empty() {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        if digits == 0 || digits > 9 {
            return Err(malformed());
        }
        let number: u64 = rest[..digits].parse().map_err(|_| malformed())?;
        rest = &rest[digits..];
        let unit = rest.bytes().take_while(u8::is_ascii_alphabetic).count();
        let millis = match &rest[..unit] {
            "ms" => 1,
            "s" => 1000,
            "m" => 60_000,
            "h" => 3_600_000,
            _ => return Err(malformed()),
        };
        rest = &rest[unit..];
        total += Duration::from_millis(number.saturating_mul(millis));
        if total > LONGEST {
            return Err(format!("`{shown}` is too long; at most 24h"));
        }
    }
    Ok(total)
}

/// Parses `true` or `false` from an environment variable. An empty text means `false`.
pub fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "on" | "yes" | "1" => Ok(true),
        "" | "false" | "off" | "no" | "0" => Ok(false),
        _ => Err("write true or false"),
    }
}

/// Formats a duration as [`parse_duration`] accepts it, in whole milliseconds.
pub fn format_duration(d: Duration) -> String {
    let ms = d.as_millis();
    if ms.is_multiple_of(1000) {
        format!("{}s", ms / 1000)
    } else {
        format!("{ms}ms")
    }
}

/// Milliseconds with two decimal places, for tables and reports.
pub fn millis(d: Duration) -> f64 {
    (d.as_secs_f64() * 100_000.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_of_the_api_are_parsed() {
        for (text, ms) in [
            ("250ms", 250),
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
    fn a_switch_is_on_or_off() {
        for (text, on) in [
            ("true", Ok(true)),
            ("1", Ok(true)),
            ("", Ok(false)),
            ("False", Ok(false)),
        ] {
            assert_eq!(parse_switch(text), on, "{text}");
        }
        assert!(parse_switch("maybe").is_err());
    }

    #[test]
    fn invalid_durations_are_refused() {
        for text in [
            "",
            "10",
            "s",
            "-1s",
            "1.5s",
            "10 s",
            "1d",
            "ms",
            "9999999999s",
            "1sé",
        ] {
            let error = parse_duration(text).unwrap_err();
            assert!(error.contains("is not a duration"), "{text}");
        }
        assert!(parse_duration("25h").unwrap_err().contains("too long"));
    }
}
