//! The results of all rounds, as a table for the terminal and as `race.json`.
//!
//! Other programs depend on the format of `race.json`, which `demo-app/README.md` describes.

use serde_json::{Value, json};

use super::environment::RaceEnvironment;
use super::round::{DEDUCTION_AMOUNT, INITIAL_BALANCE, RaceRound};
use crate::bank::mode::LockMode;
use crate::clock;
use crate::output::{TableColumn, format_table};
use crate::units::format_amount;

const COLUMNS: [TableColumn<RaceRound>; 11] = [
    ("lock mode", |round| round.mode.label().to_owned()),
    ("replicas", |round| round.replicas.to_string()),
    ("payments", |round| round.operations.to_string()),
    ("declined", |round| round.declined.to_string()),
    ("paid out", |round| format_amount(round.paid_out())),
    ("booked", |round| format_amount(round.booked())),
    ("lost updates", |round| round.lost_updates.to_string()),
    ("p50 ms", |round| format!("{:.0}", round.p50_ms)),
    ("p99 ms", |round| format!("{:.0}", round.p99_ms)),
    ("wait p50", |round| format!("{:.0}", round.p50_wait_ms)),
    ("wait max", |round| format!("{:.0}", round.max_wait_ms)),
];

/// The results of a run.
#[derive(Debug)]
pub(super) struct RaceReport {
    /// The backend's kind, such as `memory` or `redis`.
    pub(super) backend: &'static str,
    pub(super) rounds: Vec<RaceRound>,
    /// The failed checks of all rounds. The run passed if there are none.
    pub(super) failures: Vec<String>,
    started_at_ms: i64,
    seconds: f64,
}

impl RaceReport {
    pub(super) fn new(env: &RaceEnvironment<'_>, rounds: Vec<RaceRound>) -> Self {
        let mut failures = Vec::new();
        for round in &rounds {
            let name = format!("{}, {} replicas", round.mode.label(), round.replicas);
            failures.extend(
                round
                    .failures
                    .iter()
                    .map(|failure| format!("{name}: {failure}")),
            );
        }

        let elapsed = env.started_at.elapsed();
        Self {
            backend: env.backend,
            rounds,
            failures,
            started_at_ms: clock::wall_ms() - i64::try_from(elapsed.as_millis()).unwrap_or(0),
            seconds: (elapsed.as_secs_f64() * 10.0).round() / 10.0,
        }
    }

    /// Describes what each round does, and where Pawl keeps its locks, in one line each.
    pub(super) fn describe_setup(&self) -> [String; 2] {
        let initial = format_amount(INITIAL_BALANCE);
        let payments = format!(
            "An account holds {initial}. The bank's replicas are all asked to pay {DEDUCTION_AMOUNT} from it at the same instant."
        );

        let backend = match self.backend {
            "memory" => "Pawl's backend is \"memory\": one sidecar keeps the locks of all replicas, so no server is needed.".to_owned(),
            kind => format!("Pawl's backend is \"{kind}\", and each replica has its own sidecar."),
        };
        [payments, backend]
    }

    /// Says what happened to the money in the largest round without a lock, and in the one with
    /// Pawl.
    pub(super) fn describe_outcome(&self) -> Vec<String> {
        let describe = |(mode, condition)| {
            let round = self.rounds.iter().rfind(|round| round.mode == mode)?;
            let [paid_out, initial, booked] =
                [round.paid_out(), INITIAL_BALANCE, round.booked()].map(format_amount);
            Some(format!(
                "{condition}, {paid_out} was paid out of an account of {initial}, and {booked} was booked."
            ))
        };

        let compared = [
            (LockMode::None, "Without a lock"),
            (LockMode::Sidecar, "With Pawl"),
        ];
        compared.into_iter().filter_map(describe).collect()
    }

    /// Renders the setup, the table, the outcome, and whether the run passed.
    pub(super) fn render_table(&self) -> String {
        let table = format_table(&COLUMNS, &self.rounds);
        let summary = match &self.failures[..] {
            [] => "PASSED: updates were lost only without a lock.".to_owned(),
            failures => format!("FAILED\n  {}", failures.join("\n  ")),
        };
        let setup = self.describe_setup().join("\n");
        let outcome = self.describe_outcome().join("\n");
        format!("{setup}\n{table}\n{outcome}\n{summary}")
    }

    /// Returns the contents of `race.json`.
    pub(super) fn to_json(&self) -> Value {
        let rows = |row: fn(&RaceRound) -> Value| self.rounds.iter().map(row).collect::<Value>();
        let race = rows(|round| {
            json!({
                "mode": round.mode.name(),
                "replicas": round.replicas,
                "operations": round.operations,
                "expected": round.expected,
                "actual": round.actual,
                "lostUpdates": round.lost_updates,
                "p50Ms": round.p50_ms,
                "p99Ms": round.p99_ms,
            })
        });
        let waits = rows(|round| {
            json!({
                "mode": round.mode.name(),
                "replicas": round.replicas,
                "applied": round.applied,
                "declined": round.declined,
                "fenced": round.fenced,
                "p50WaitMs": round.p50_wait_ms,
                "maxWaitMs": round.max_wait_ms,
            })
        });

        json!({
            "backend": self.backend,
            "acts": { "race": race },
            "waits": waits,
            "passed": self.failures.is_empty(),
            "failures": self.failures,
            "startedAtMs": self.started_at_ms,
            "seconds": self.seconds,
        })
    }
}
