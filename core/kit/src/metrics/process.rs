//! Process metrics, under the standard names that all Prometheus client libraries use.

use std::fs;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Counter, Gauge};
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

/// Reads the value of one gauge. Returns `None` if the system does not expose it.
type GaugeReader = fn(&ProcessStat) -> Option<u64>;

/// The name, help text and reader of each gauge.
const GAUGES: [(&str, &str, GaugeReader); 6] = [
    (
        "process_open_fds",
        "Number of open file descriptors.",
        count_open_fds,
    ),
    (
        "process_max_fds",
        "Maximum number of open file descriptors.",
        |_| getrlimit(Resource::Nofile).current,
    ),
    (
        "process_resident_memory_bytes",
        "Resident memory size in bytes.",
        |stat| Some(stat.resident_pages * page_size() as u64),
    ),
    (
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        |stat| Some(stat.virtual_bytes),
    ),
    (
        "process_threads",
        "Number of OS threads in the process.",
        |stat| Some(stat.threads),
    ),
    (
        "process_start_time_seconds",
        "Start time of the process since unix epoch in seconds.",
        start_time,
    ),
];

/// Reads `/proc/self` at each scrape. Metrics whose source cannot be read keep their last value.
#[derive(Clone, Debug)]
pub(super) struct ProcessCollector {
    cpu: Counter,
    gauges: Vec<(Gauge, GaugeReader)>,
}

/// The fields of `/proc/self/stat` that the metrics use (see `proc_pid_stat(5)`).
struct ProcessStat {
    cpu_ticks: u64,
    threads: u64,
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl ProcessStat {
    fn parse(text: &str) -> Option<Self> {
        // The fields start after the program's name, which is in parentheses and may itself contain
        // spaces and parentheses.
        let (_pid_and_name, rest) = text.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        // The manual page counts fields from 1, and the first two (pid and name) were skipped.
        let field = |n: usize| fields.get(n - 3)?.parse::<u64>().ok();

        Some(Self {
            // The sum of `utime` and `stime`.
            cpu_ticks: field(14)?.checked_add(field(15)?)?,
            threads: field(20)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

/// Counts the open file descriptors, except the one that is opened to list them.
fn count_open_fds(_: &ProcessStat) -> Option<u64> {
    (fs::read_dir("/proc/self/fd").ok()?.count() as u64).checked_sub(1)
}

/// Returns the start time of the process in Unix seconds.
fn start_time(stat: &ProcessStat) -> Option<u64> {
    let system_stat = fs::read_to_string("/proc/stat").ok()?;
    let boot_time = system_stat
        .lines()
        .find_map(|line| line.strip_prefix("btime "))?;

    Some(boot_time.trim().parse::<u64>().ok()? + stat.start_ticks / clock_ticks_per_second())
}

impl ProcessCollector {
    pub(super) fn new() -> prometheus::Result<Self> {
        let help = "Total user and system CPU time spent in seconds.";
        let gauges = GAUGES.map(|(name, help, read)| Ok((Gauge::new(name, help)?, read)));
        Ok(Self {
            cpu: Counter::new("process_cpu_seconds_total", help)?,
            gauges: gauges.into_iter().collect::<prometheus::Result<_>>()?,
        })
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        let gauges = self.gauges.iter().flat_map(|(gauge, _)| gauge.desc());
        gauges.chain(self.cpu.desc()).collect()
    }

    #[expect(clippy::cast_precision_loss, reason = "far below 2^53")]
    fn collect(&self) -> Vec<MetricFamily> {
        let text = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        if let Some(stat) = ProcessStat::parse(&text) {
            let cpu = stat.cpu_ticks as f64 / clock_ticks_per_second() as f64;
            // A counter cannot be set, so add the time that was used since the last scrape.
            self.cpu.inc_by((cpu - self.cpu.get()).max(0.0));
            for (gauge, read) in &self.gauges {
                gauge.set(read(&stat).map_or(gauge.get(), |value| value as f64));
            }
        }

        let gauges = self.gauges.iter().flat_map(|(gauge, _)| gauge.collect());
        gauges.chain(self.cpu.collect()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_name_with_brackets_and_spaces_does_not_shift_the_fields() {
        let fields: Vec<String> = (3..=52)
            .map(|n| if n == 3 { "S".into() } else { n.to_string() })
            .collect();
        let stat = ProcessStat::parse(&format!("7 (a) b (c)) {}", fields.join(" "))).unwrap();

        assert_eq!(
            (stat.cpu_ticks, stat.threads, stat.start_ticks),
            (14 + 15, 20, 22)
        );
        assert_eq!((stat.virtual_bytes, stat.resident_pages), (23, 24));
        assert!(ProcessStat::parse("7 (cut) S 1 2").is_none());
    }
}
