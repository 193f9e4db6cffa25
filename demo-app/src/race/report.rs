//! The results of all rounds, as a table for the terminal and as `race.json`.
//!
//! The format of `race.json` is an interface, which `demo-app/README.md` describes.

use comfy_table::{CellAlignment, Table, TableComponent, presets::UTF8_HORIZONTAL_ONLY};
use serde_json::{Value, json};

use super::round::{AMOUNT, BALANCE, Round};
use super::stage::Stage;
use crate::clock;

/// A column of the table: its head, and its text for a round.
type Column = (&'static str, fn(&Round) -> String);

const COLUMNS: [Column; 11] = [
    ("lock mode", |round| round.mode.name().to_owned()),
    ("replicas", |round| round.replicas.to_string()),
    ("at once", |round| round.operations.to_string()),
    ("applied", |round| round.applied.to_string()),
    ("expected", |round| round.expected.to_string()),
    ("actual", |round| round.actual.to_string()),
    ("lost", |round| round.lost_updates.to_string()),
    ("p50 ms", |round| format!("{:.0}", round.p50_ms)),
    ("p99 ms", |round| format!("{:.0}", round.p99_ms)),
    ("wait p50", |round| format!("{:.0}", round.p50_wait_ms)),
    ("wait max", |round| format!("{:.0}", round.max_wait_ms)),
];

/// The results of a run.
#[derive(Debug)]
pub(super) struct Report {
    /// The kind of the backend.
    pub(super) backend: &'static str,
    pub(super) rounds: Vec<Round>,
    /// The faults of all rounds. The run has passed if there are none.
    pub(super) failures: Vec<String>,
    started_at_ms: i64,
    seconds: f64,
}

impl Report {
    pub(super) fn new(stage: &Stage<'_>, rounds: Vec<Round>) -> Self {
        let mut failures = Vec::new();
        for round in &rounds {
            let name = format!("mode {}, {} replicas", round.mode.name(), round.replicas);
            failures.extend(round.faults.iter().map(|fault| format!("{name}: {fault}")));
        }
        let took = stage.began.elapsed();
        Self {
            backend: stage.backend,
            rounds,
            failures,
            started_at_ms: clock::wall_ms() - i64::try_from(took.as_millis()).unwrap_or(0),
            seconds: (took.as_secs_f64() * 10.0).round() / 10.0,
        }
    }

    /// The table with its title, and the verdict.
    pub(super) fn table(&self) -> String {
        let cells = |round| COLUMNS.map(|(_, cell)| cell(round));
        let mut table = Table::new();
        table
            .load_preset(UTF8_HORIZONTAL_ONLY)
            .remove_style(TableComponent::HorizontalLines)
            .remove_style(TableComponent::MiddleIntersections)
            .set_header(COLUMNS.map(|(head, _)| head))
            .add_rows(self.rounds.iter().map(cells));
        for numbers in table.column_iter_mut().skip(1) {
            numbers.set_cell_alignment(CellAlignment::Right);
            numbers.set_padding((0, 1));
        }
        let verdict = match &self.failures[..] {
            [] => "PASSED: no lock mode lost an update, and the unlocked mode did.".to_owned(),
            failures => format!("FAILED\n  {}", failures.join("\n  ")),
        };
        let backend = self.backend;
        format!(
            "Deductions of {AMOUNT} from a balance of {BALANCE}, all at the same instant; Pawl's backend is {backend}\n{table}\n{verdict}"
        )
    }

    /// The whole of `race.json`.
    pub(super) fn json(&self) -> Value {
        let rows = |row: fn(&Round) -> Value| self.rounds.iter().map(row).collect::<Value>();
        let race = rows(|r| {
            json!({
                "mode": r.mode.name(), "replicas": r.replicas, "operations": r.operations, "expected": r.expected,
                "actual": r.actual, "lostUpdates": r.lost_updates, "p50Ms": r.p50_ms, "p99Ms": r.p99_ms,
            })
        });
        let waits = rows(|r| {
            json!({
                "mode": r.mode.name(), "replicas": r.replicas, "applied": r.applied, "declined": r.declined,
                "fenced": r.fenced, "p50WaitMs": r.p50_wait_ms, "maxWaitMs": r.max_wait_ms,
            })
        });
        json!({
            "backend": self.backend, "acts": { "race": race }, "waits": waits,
            "passed": self.failures.is_empty(), "failures": self.failures,
            "startedAtMs": self.started_at_ms, "seconds": self.seconds,
        })
    }
}
