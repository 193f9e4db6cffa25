//! Defines the rows of the results table and their targets, and renders the table as Markdown, both
//! in full and as a summary for users.

use std::fmt::Write as _;

use TargetBound::{AtLeast, AtMost, Unbounded};

use crate::results::{BenchResults, Measurement};

/// The target that a row's result should meet.
#[derive(Clone, Copy)]
enum TargetBound {
    AtMost(f64),
    AtLeast(f64),
    Unbounded,
}

/// A row's id in the results, its description, its unit (`x` for a ratio) and its target.
type TableRow = (&'static str, &'static str, &'static str, TargetBound);

#[rustfmt::skip]
const ROWS: [TableRow; 31] = [
    ("redis-cold", "Redis: fresh key, Unix socket", "x", AtMost(1.1)),
    ("redis-repeated", "Redis: same key, Unix socket", "x", AtMost(0.6)),
    ("go-cold", "Redis: fresh key, Go client", "x", Unbounded),
    ("go-repeated", "Redis: same key, Go client", "x", Unbounded),
    ("go-paced", "Redis 0.4 ms away: fresh key, Go client, think time", "x", AtMost(0.8)),
    ("far-cold", "Redis 1 ms away: fresh key", "x", AtMost(0.7)),
    ("far-repeated", "Redis 1 ms away: same key", "x", AtMost(0.05)),
    ("one-sidecar", "Redis, 64 connections: 1 sidecar", "x", AtLeast(2.2)),
    ("four-sidecars", "Redis, 64 connections: 4 sidecars", "x", AtLeast(0.85)),
    ("four-sidecars-go", "Redis, 64 connections: 4 sidecars, Go `net/http`", "x", AtLeast(0.6)),
    ("redis-handover", "Redis: hand-over", "x", AtMost(0.05)),
    ("advisory-cold", "Postgres, Advisory: fresh key", "x", AtMost(3.0)),
    ("row-cold", "Postgres, Row: fresh key", "x", AtMost(5.0)),
    ("advisory-repeated", "Postgres, Advisory: same key", "x", AtMost(1.0)),
    ("advisory-handover", "Postgres, Advisory: hand-over", "x", AtMost(4.0)),
    ("etcd-cold", "etcd: fresh key", "x", AtMost(1.15)),
    ("etcd-repeated", "etcd: same key", "x", AtMost(0.1)),
    ("zookeeper-cold", "ZooKeeper: fresh key", "x", AtMost(1.15)),
    ("zookeeper-repeated", "ZooKeeper: same key", "x", AtMost(0.1)),
    ("redis-held", "10,000 held: Redis", " scripts/s", AtMost(30.0)),
    ("postgres-held", "10,000 held: CPU time of Postgres for a renewal", " ms", AtMost(0.0)),
    ("etcd-held", "10,000 held: etcd", " writes/s", AtMost(2.0)),
    ("zookeeper-held", "10,000 held: ZooKeeper", " writes/s", AtMost(2.0)),
    ("redis-cycle", "Instructions of Redis: a cycle", "k", AtMost(100.0)),
    ("redis-renewal", "Instructions of Redis: a renewal", "k", AtMost(70.0)),
    ("sidecar-cycle", "Instructions of the sidecar: a cycle", "k", AtMost(75.0)),
    ("memory-0", "Resident memory: idle", " MiB", Unbounded),
    ("memory-1000", "Resident memory: 1,000 leases", " MiB", Unbounded),
    ("memory-10000", "Resident memory: 10,000 leases", " MiB", Unbounded),
    ("ready", "Ready after the start", " ms", AtMost(20.0)),
    ("program", "Size of the program", " MB", Unbounded),
];

/// The ids of the rows in the summary for users, with descriptions that need no further context.
#[rustfmt::skip]
const SUMMARY_ROWS: [(&str, &str); 10] = [
    ("go-cold", "A cycle on a local Redis, from Go"),
    ("go-repeated", "The same key again"),
    ("far-cold", "A cycle on a Redis 1 ms away"),
    ("redis-handover", "From a release to a waiter in another pod, on Redis"),
    ("one-sidecar", "Throughput of 64 callers, on Redis"),
    ("advisory-cold", "A cycle on Postgres, against an advisory lock"),
    ("etcd-cold", "A cycle on etcd"),
    ("zookeeper-cold", "A cycle on ZooKeeper"),
    ("memory-0", "Resident memory of an idle sidecar"),
    ("ready", "From the start of a sidecar until it is ready"),
];

/// Renders the summary for users as Markdown, without targets.
pub fn render_summary(results: &BenchResults) -> String {
    let mut text = "| | result | details |\n|---|---|---|\n".to_owned();
    for (id, description) in SUMMARY_ROWS {
        let row = ROWS.into_iter().find(|(row_id, ..)| *row_id == id);
        if let Some(((_, _, unit, _), measurement)) = row.zip(results.figures.get(id)) {
            // Drop the third part of the details, which is the range of the ratios.
            let sides: Vec<&str> = measurement.details.split("; ").take(2).collect();
            let sides = sides.join("; ");
            let value = format_number(measurement.value);
            let _ = writeln!(text, "| {description} | {value}{unit} | {sides} |");
        }
    }

    text + "\nThe machine: " + &results.machine + ".\n"
}

/// Renders all rows as Markdown.
pub fn render_all(results: &BenchResults) -> String {
    let mut text =
        "| | result | bound | | details | measured |\n|---|---|---|---|---|---|\n".to_owned();
    for row @ (id, description, ..) in ROWS {
        // Writing to a string cannot fail.
        let _ = match results.figures.get(id) {
            Some(measurement) => writeln!(
                text,
                "| {} | {} |",
                format_cells(row, measurement),
                measurement.date
            ),
            None => writeln!(
                text,
                "| {} | | {} | | | not yet |",
                description,
                format_bound(row)
            ),
        };
    }

    text + "\nThe machine: " + &results.machine + ".\n"
}

/// Formats one result for the terminal. Returns `None` if the table has no row `id`.
pub(crate) fn format_line(id: &str, measurement: &Measurement) -> Option<String> {
    let row = ROWS.into_iter().find(|(row_id, ..)| *row_id == id)?;
    Some(format_cells(row, measurement))
}

fn format_cells(
    row @ (_, description, unit, target): TableRow,
    measurement: &Measurement,
) -> String {
    let status = match target {
        Unbounded => "",
        AtMost(max) if measurement.value <= max => "reached",
        AtLeast(min) if measurement.value >= min => "reached",
        _ => "**missed**",
    };

    let value = format_number(measurement.value);
    let bound = format_bound(row);
    format!(
        "{description} | {value}{unit} | {bound} | {status} | {}",
        measurement.details
    )
}

fn format_bound((_, _, unit, bound): TableRow) -> String {
    match bound {
        Unbounded => String::new(),
        AtMost(max) => format!("≤ {max}{unit}"),
        AtLeast(min) => format!("≥ {min}{unit}"),
    }
}

/// Formats a number with about three significant digits and no trailing zeros. Values of 100 or
/// more are rounded to an integer.
pub(crate) fn format_number(value: f64) -> String {
    let text = match value.abs() {
        large if large >= 100.0 => return format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        small if small >= 0.1 || small == 0.0 => format!("{value:.2}"),
        _ => format!("{value:.4}"),
    };
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_bound_is_marked() {
        let formatted = |id, value| format_line(id, &Measurement::new(value, "")).unwrap();

        assert!(formatted("redis-cold", 1.1).contains("| 1.1x | ≤ 1.1x | reached |"));
        assert!(formatted("redis-cold", 1.2).contains("**missed**"));
        assert!(formatted("redis-cold", f64::NAN).contains("**missed**"));
        assert!(formatted("one-sidecar", 2.1).contains("| ≥ 2.2x | **missed** |"));
    }

    #[test]
    fn the_rows_for_users_are_rows_of_the_table() {
        for (id, _) in SUMMARY_ROWS {
            assert!(ROWS.iter().any(|(row_id, ..)| *row_id == id), "{id}");
        }
    }

    #[test]
    fn numbers_have_three_digits() {
        let formatted = [0.0, 0.0123, 0.5, 1.239, 12.04, 123.4, 20_000.0].map(format_number);
        assert_eq!(
            formatted,
            ["0", "0.0123", "0.5", "1.24", "12", "123", "20000"]
        );
    }
}
