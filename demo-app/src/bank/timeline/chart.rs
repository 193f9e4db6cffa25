//! Turns the timeline's samples into the bands that the page draws, and the losses into its bars.

use serde::{Deserialize, Serialize};

use crate::bank::mode::LockMode;
use crate::store::RecentLoss;

/// Samples are about a second apart. Nothing is known about a longer interval than this.
const MAX_INTERVAL_MS: i64 = 3000;

/// The fields of a stored sample that the chart depends on.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TimelineSample {
    at_ms: i64,
    /// The modes that were in use since the previous sample.
    modes: Vec<LockMode>,
    backends: Vec<String>,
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

/// The updates that were lost in one second.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LossBar {
    from_ms: i64,
    to_ms: i64,
    pub(super) lost_updates: f64,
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

/// Returns a bar for each second with lost updates. `losses` are sorted by time.
///
/// An update that a later write has restored is not lost, so it is taken off the preceding bars.
pub(super) fn find_bars(losses: &[RecentLoss], phases: &[TimelinePhase]) -> Vec<LossBar> {
    let mut bars = Vec::new();
    let mut restored = 0.0;
    for loss in losses.iter().rev() {
        let lost_updates = loss.lost_updates - restored;
        restored = f64::max(-lost_updates, 0.0);
        if lost_updates <= 0.0 {
            continue;
        }

        // A bar must not reach into the band of another mode.
        let second_ms = loss.at_ms - loss.at_ms % 1000;
        let has_loss = |phase: &&TimelinePhase| (phase.from_ms..=phase.to_ms).contains(&loss.at_ms);
        let phase = phases.iter().find(has_loss);
        let (start_ms, end_ms) = phase.map_or((i64::MIN, i64::MAX), |p| (p.from_ms, p.to_ms));
        bars.push(LossBar {
            from_ms: second_ms.max(start_ms),
            to_ms: (second_ms + 1000).min(end_ms),
            lost_updates,
        });
    }

    bars.reverse();
    bars
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockMode::{None as NoLock, Sidecar};

    fn sample(at_ms: i64, modes: &[LockMode], backend: &str) -> TimelineSample {
        TimelineSample {
            at_ms,
            modes: modes.to_vec(),
            backends: backend.split_whitespace().map(str::to_owned).collect(),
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

    fn bars(losses: &[(i64, f64)], phases: &[TimelinePhase]) -> Vec<String> {
        let loss = |&(at_ms, lost_updates): &(i64, f64)| RecentLoss {
            at_ms,
            lost_updates,
        };
        let losses: Vec<RecentLoss> = losses.iter().map(loss).collect();
        let describe =
            |bar: LossBar| format!("{}..{}: {}", bar.from_ms, bar.to_ms, bar.lost_updates);
        find_bars(&losses, phases)
            .into_iter()
            .map(describe)
            .collect()
    }

    #[test]
    fn a_phase_begins_where_the_modes_or_the_backends_change() {
        let samples = [
            sample(0, &[NoLock], ""),
            sample(1000, &[NoLock], ""),
            sample(2000, &[NoLock, Sidecar], "redis"),
            sample(3000, &[Sidecar], "redis"),
            sample(4000, &[Sidecar], ""),
            sample(5000, &[Sidecar], "etcd"),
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
    fn a_time_without_samples_has_no_mode() {
        let samples = [
            sample(0, &[NoLock], ""),
            sample(2000, &[NoLock], ""),
            sample(12_000, &[NoLock, Sidecar], "redis"),
            sample(13_000, &[Sidecar], "redis"),
        ];

        let expected = [
            "0..2000 Unlocked: No lock",
            "2000..12000 Gap: No data",
            "12000..13000 Locked: Pawl on Redis",
            "13000..20000 Gap: No data",
        ];
        assert_eq!(phases(&samples, 20_000), expected);
    }

    #[test]
    fn a_bar_stays_in_its_band_and_is_also_drawn_in_a_gap() {
        let samples = [
            sample(300, &[NoLock], ""),
            sample(2400, &[NoLock], ""),
            sample(3400, &[Sidecar], ""),
        ];
        let phases = find_phases(&samples, 9000);
        let losses = [(900, 1.0), (1500, 2.0), (2400, 3.0), (7100, 4.0)];

        let expected = [
            "300..1000: 1",
            "1000..2000: 2",
            "2000..2400: 3",
            "7000..8000: 4",
        ];
        assert_eq!(bars(&losses, &phases), expected);
    }

    #[test]
    fn restored_updates_are_taken_off_the_preceding_bars() {
        let losses = [
            (0, 2.0),
            (1000, 5.0),
            (2000, 1.0),
            (3000, -3.0),
            (4000, 4.0),
        ];
        let expected = ["0..1000: 2", "1000..2000: 3", "4000..5000: 4"];
        assert_eq!(bars(&losses, &[]), expected);
    }
}
