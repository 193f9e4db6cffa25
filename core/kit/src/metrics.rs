//! Prometheus metrics: the registry that every daemon starts with, and histogram buckets.

use prometheus::core::Collector;
#[cfg(target_os = "linux")]
use prometheus::process_collector::ProcessCollector;
use prometheus::{IntGaugeVec, Opts, Registry};

use crate::telemetry::stderr::DROPPED_LINES;

/// Bucket bounds for lock and backend latencies, in seconds: 0.25 ms to 60 s.
pub const LATENCY_BUCKETS: [f64; 17] = [
    0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
    10.0, 30.0, 60.0,
];

/// The labels of `pawl_build_info`.
#[derive(Clone, Copy, Debug)]
pub struct BuildInfo {
    /// The daemon: `sidecar` or `operator`.
    pub component: &'static str,
    /// The daemon's version, from `CARGO_PKG_VERSION`.
    pub version: &'static str,
    /// The commit that the daemon was built from, or `unknown`.
    pub revision: &'static str,
}

/// Creates a registry that contains `pawl_build_info`, `pawl_log_lines_dropped_total` and the
/// standard `process_*` metrics.
///
/// # Errors
/// Does not fail in practice, because the metric names are fixed and unique.
pub fn registry(build: BuildInfo) -> prometheus::Result<Registry> {
    let registry = Registry::new();
    let info = IntGaugeVec::new(
        Opts::new(
            "pawl_build_info",
            "Build information about this program; always 1.",
        ),
        &["component", "version", "revision"],
    )?;
    info.with_label_values(&[build.component, build.version, build.revision])
        .set(1);

    register(&registry, info)?;
    register(&registry, DROPPED_LINES.clone())?;
    #[cfg(target_os = "linux")]
    registry.register(Box::new(ProcessCollector::for_self()))?;
    Ok(registry)
}

/// Registers a metric and returns it.
///
/// # Errors
/// Fails if a metric with the same name is already registered.
pub fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    metric: C,
) -> prometheus::Result<C> {
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}

#[cfg(test)]
mod tests {
    use prometheus::{Encoder, TextEncoder};

    use super::*;

    #[test]
    fn the_registry_has_build_info_and_process_metrics() {
        let registry = registry(BuildInfo {
            component: "sidecar",
            version: "1.2.3",
            revision: "abc",
        })
        .unwrap();

        let mut text = Vec::new();
        TextEncoder::new()
            .encode(&registry.gather(), &mut text)
            .unwrap();
        let text = String::from_utf8(text).unwrap();

        let info = r#"pawl_build_info{component="sidecar",revision="abc",version="1.2.3"} 1"#;
        assert!(text.contains(info), "{text}");

        let value = |name: &str| -> f64 {
            let line = text
                .lines()
                .find(|line| line.starts_with(&format!("{name} ")));
            let line = line.unwrap_or_else(|| panic!("{name} in {text}"));
            let (_name, value) = line.split_once(' ').unwrap();
            value.parse().unwrap()
        };
        assert!(value("process_resident_memory_bytes") > 1e6);
        assert!(value("process_virtual_memory_bytes") >= value("process_resident_memory_bytes"));
        assert!((3.0..10_000.0).contains(&value("process_open_fds")));
        assert!(value("process_max_fds") >= value("process_open_fds"));
        assert!(value("process_threads") >= 1.0);
        assert!(value("process_cpu_seconds_total") >= 0.0);

        let started = value("process_start_time_seconds");
        let now = crate::clock::Clock::system().wall().unix_seconds();
        #[expect(clippy::cast_precision_loss, reason = "seconds since 1970 fit")]
        let age = now as f64 - started;
        assert!((-2.0..3600.0).contains(&age), "started {age} s ago");
    }

    #[test]
    fn buckets_increase_from_a_quarter_millisecond_to_a_minute() {
        assert!(LATENCY_BUCKETS.is_sorted_by(|a, b| a < b));
        assert_eq!((LATENCY_BUCKETS[0], LATENCY_BUCKETS[16]), (0.000_25, 60.0));
    }
}
