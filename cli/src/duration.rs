//! Parses and formats durations.

use std::time::Duration;

use pawl_lock::duration::{self, DurationSyntax};

/// Parses a duration with units, or a plain number of seconds as `flock` accepts it.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    let parsed = match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => duration::parse(text, DurationSyntax::Lenient).ok(),
    };

    parsed
        .filter(|parsed| *parsed <= duration::MAX)
        .ok_or("expected seconds, or a duration such as 250ms, 1.5s, 1h30m or 7d, up to 4166d")
}

/// Formats a duration for the API or a message, in whole milliseconds.
pub(crate) fn format(value: Duration) -> String {
    duration::display(value).to_string()
}
