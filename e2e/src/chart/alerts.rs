//! The chart's alert rules, sped up for tests with a real Prometheus.

use serde_json::Value;

use super::{chart_dir, read_file};

/// The factor by which the durations in the alert rules are shortened.
const SPEEDUP: u32 = 20;

/// Returns the chart's alert rules, with each range, offset, age and `for` divided by 20.
///
/// # Panics
/// If the rule file is missing or invalid.
pub fn shortened_rules() -> Value {
    let mut text = read_file(&chart_dir("pawl").join("files/alerts.yaml"));
    for minutes in 1..=60 {
        let seconds = minutes * 60 / SPEEDUP;
        text = text
            .replace(&format!("[{minutes}m]"), &format!("[{seconds}s]"))
            .replace(&format!("[{minutes}m:]"), &format!("[{seconds}s:]"))
            .replace(&format!("[{minutes}m:1m]"), &format!("[{seconds}s:3s]"))
            .replace(&format!("offset {minutes}m"), &format!("offset {seconds}s"))
            .replace(
                &format!("process_start_time_seconds < {}\n", minutes * 60),
                &format!("process_start_time_seconds < {seconds}\n"),
            )
            .replace(&format!("> {minutes} * 60\n"), &format!("> {seconds}\n"))
            .replace(&format!("for: {minutes}m\n"), &format!("for: {seconds}s\n"));
    }
    serde_saphyr::from_str(&text).expect("the rule file is valid YAML")
}
