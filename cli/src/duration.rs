//! Durations as text. `pawl_crds` has the same format, but depends on Kubernetes.

use std::time::Duration;

const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
/// The API has five digits for the hours.
const MAX: Duration = Duration::from_hours(99_999);

/// Reads a duration of the API, or a number of seconds as `flock` does.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    let duration = match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => with_units(text),
    };
    duration
        .filter(|duration| *duration <= MAX)
        .ok_or("expected seconds, or a duration such as 250ms, 10m or 1h30m, of at most 99999h")
}

fn with_units(mut text: &str) -> Option<Duration> {
    let mut millis = 0_u64;
    loop {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let (unit, rest) = rest.split_at(rest.find(char::is_numeric).unwrap_or(rest.len()));
        let (_, size) = UNITS.iter().find(|(name, _)| *name == unit)?;
        millis = millis.checked_add(size.checked_mul(number.parse().ok()?)?)?;
        if rest.is_empty() {
            return Some(Duration::from_millis(millis));
        }
        text = rest;
    }
}

/// Writes a duration as the API reads it, in whole milliseconds.
pub(crate) fn format(duration: Duration) -> String {
    let mut millis = duration.as_millis();
    let mut parts = Vec::new();
    for (unit, size) in UNITS {
        let count = millis / u128::from(size);
        millis %= u128::from(size);
        if count > 0 {
            parts.push(format!("{count}{unit}"));
        }
    }
    if parts.is_empty() {
        return "0s".into();
    }
    parts.concat()
}
