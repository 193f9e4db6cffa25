//! Turns the timeline's samples into the bands and the bars that the page draws.

use serde::{Deserialize, Serialize};

use crate::bank::mode::LockMode;

/// Samples are about a second apart. Nothing is known about a longer interval than this.
const MAX_INTERVAL_MS: i64 = 3000;
/// A rate is averaged over at least this time. A replica's last sample can follow the previous one
/// so closely that a single loss would dwarf all other bars.
const MIN_RATE_INTERVAL_MS: i64 = 700;

/// The fields of a stored sample that the chart depends on.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TimelineSample {
    at_ms: i64,
    /// The modes that were in use since the previous sample.
    modes: Vec<LockMode>,
    backends: Vec<String>,
    totals: SampleTotals,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SampleTotals {
    lost_updates: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum PhaseKind {
    /// No replica was without a lock.
    Locked,
    /// No replica had a lock.
    Unlocked,
    /// Only some replicas had a lock, as during a rolling update.
    Partial,
    /// No samples were recorded, usually because no replica was running.
    Gap,
}

/// A time with the same lock modes and backends.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TimelinePhase {
    kind: PhaseKind,
    label: String,
    from_ms: i64,
    to_ms: i64,
}

/// The interval between two samples, in which updates were lost.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LossInterval {
    from_ms: i64,
    to_ms: i64,
    per_second: f64,
}

impl TimelinePhase {
    fn gap(from_ms: i64, to_ms: i64) -> Option<Self> {
        (to_ms - from_ms > MAX_INTERVAL_MS).then(|| Self {
            kind: PhaseKind::Gap,
            label: "No data".to_owned(),
            from_ms,
            to_ms,
        })
    }

    fn running(from_ms: i64, sample: &TimelineSample, backends: &[String]) -> Self {
        let kind = match sample.modes[..] {
            [LockMode::None] => PhaseKind::Unlocked,
            _ if sample.modes.contains(&LockMode::None) => PhaseKind::Partial,
            _ => PhaseKind::Locked,
        };
        let label = |mode: &LockMode| mode.label_on(backends.iter().map(String::as_str));
        let labels: Vec<String> = sample.modes.iter().map(label).collect();

        Self {
            kind,
            label: labels.join(" + "),
            from_ms,
            to_ms: sample.at_ms,
        }
    }
}

/// Splits the time since the first sample into phases. `samples` are sorted by time.
pub(super) fn find_phases(samples: &[TimelineSample], now_ms: i64) -> Vec<TimelinePhase> {
    let mut phases: Vec<TimelinePhase> = Vec::new();
    let mut backends: &[String] = samples.first().map_or(&[], |first| &first.backends);

    for [previous, sample] in samples.array_windows() {
        // A sidecar that responds late names no backend, which must not begin a phase.
        let gap = TimelinePhase::gap(previous.at_ms, sample.at_ms);
        if gap.is_some() || !sample.backends.is_empty() {
            backends = &sample.backends;
        }

        let phase = gap.unwrap_or_else(|| TimelinePhase::running(previous.at_ms, sample, backends));
        match phases.last_mut() {
            Some(last) if last.label == phase.label => last.to_ms = phase.to_ms,
            _ => phases.push(phase),
        }
    }

    let last_ms = samples.last().map_or(now_ms, |last| last.at_ms);
    phases.extend(TimelinePhase::gap(last_ms, now_ms));
    phases
}

/// Returns the intervals with lost updates, except for gaps. `samples` are sorted by time.
pub(super) fn find_losses(samples: &[TimelineSample]) -> Vec<LossInterval> {
    let loss = |[previous, sample]: &[TimelineSample; 2]| {
        let lost = sample.totals.lost_updates - previous.totals.lost_updates;
        let interval_ms = sample.at_ms - previous.at_ms;
        if lost <= 0.0 || interval_ms > MAX_INTERVAL_MS {
            return None;
        }

        let interval_ms = i32::try_from(interval_ms.max(MIN_RATE_INTERVAL_MS)).ok()?;
        Some(LossInterval {
            from_ms: previous.at_ms,
            to_ms: sample.at_ms,
            per_second: lost * 1000.0 / f64::from(interval_ms),
        })
    };
    samples.array_windows().filter_map(loss).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockMode::{None as NoLock, Sidecar};

    fn sample(at_ms: i64, modes: &[LockMode], backend: &str, lost_updates: f64) -> TimelineSample {
        TimelineSample {
            at_ms,
            modes: modes.to_vec(),
            backends: backend.split_whitespace().map(str::to_owned).collect(),
            totals: SampleTotals { lost_updates },
        }
    }

    fn phases(samples: &[TimelineSample], now_ms: i64) -> Vec<String> {
        let describe =
            |p: TimelinePhase| format!("{}..{} {:?}: {}", p.from_ms, p.to_ms, p.kind, p.label);
        find_phases(samples, now_ms)
            .into_iter()
            .map(describe)
            .collect()
    }

    fn losses(samples: &[TimelineSample]) -> Vec<String> {
        let describe = |l: LossInterval| format!("{}..{} {}/s", l.from_ms, l.to_ms, l.per_second);
        find_losses(samples).into_iter().map(describe).collect()
    }

    #[test]
    fn a_phase_begins_where_the_modes_or_the_backends_change() {
        let samples = [
            sample(0, &[NoLock], "", 0.0),
            sample(1000, &[NoLock], "", 0.0),
            sample(2000, &[NoLock, Sidecar], "redis", 0.0),
            sample(3000, &[Sidecar], "redis", 0.0),
            sample(4000, &[Sidecar], "", 0.0),
            sample(5000, &[Sidecar], "etcd", 0.0),
        ];

        let expected = [
            "0..1000 Unlocked: No lock",
            "1000..2000 Partial: No lock + Pawl on Redis",
            "2000..4000 Locked: Pawl on Redis",
            "4000..5000 Locked: Pawl on etcd",
        ];
        assert_eq!(phases(&samples, 6000), expected);
    }

    #[test]
    fn a_time_without_samples_has_no_mode_and_no_losses() {
        let samples = [
            sample(0, &[NoLock], "", 0.0),
            sample(2000, &[NoLock], "", 3.0),
            sample(12_000, &[NoLock, Sidecar], "redis", 5.0),
            sample(13_000, &[Sidecar], "redis", 5.0),
        ];

        let expected = [
            "0..2000 Unlocked: No lock",
            "2000..12000 Gap: No data",
            "12000..13000 Locked: Pawl on Redis",
            "13000..20000 Gap: No data",
        ];
        assert_eq!(phases(&samples, 20_000), expected);
        assert_eq!(losses(&samples), ["0..2000 1.5/s"]);
    }

    #[test]
    fn a_very_short_interval_does_not_inflate_the_rate() {
        let samples = [sample(0, &[NoLock], "", 0.0), sample(5, &[NoLock], "", 7.0)];
        assert_eq!(losses(&samples), ["0..5 10/s"]);
    }
}
