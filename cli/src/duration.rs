//! Parses and formats durations.

use std::time::Duration;

use pawl_lock::duration::{self, DurationSyntax};

/// The API accepts at most five digits for the hours.
const MAX_DURATION: Duration = Duration::from_hours(99_999);

/// Parses a duration with units, or a plain number of seconds as `flock` accepts it.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    let parsed = match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => duration::parse(text, DurationSyntax::Lenient).ok(),
    };

    parsed
        .filter(|parsed| *parsed <= MAX_DURATION)
        .ok_or("expected seconds, or a duration such as 250ms, 10m or 1h30m, of at most 99999h")
}

/// Formats a duration for the API, in whole milliseconds.
pub(crate) fn format(value: Duration) -> String {
    duration::display(value).to_string()
}
