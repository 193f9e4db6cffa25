//! Defines the rows of the results table and their targets, and renders the table as Markdown, both
//! in full and as a summary for users.

use std::{collections::BTreeSet, fmt::Write as _};

use TargetBound::{AtLeast, AtMost, Unbounded};

use crate::{
    bench::to_f64,
    compare::HOT_KEY_HOLDS_MS,
    results::{BenchResults, FleetLoad, FleetRole, Measurement, SidecarUsage},
};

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
const ROWS: &[TableRow] = &[
    ("python-hop-fresh", "Python client, one hop: fresh key", "x", Unbounded),
    ("node-hop-fresh", "Node.js client, one hop: fresh key", "x", Unbounded),
    ("java-hop-fresh", "Java client, one hop: fresh key", "x", Unbounded),
    ("go-hop-fresh", "Go client, one hop: fresh key", "x", Unbounded),
    ("python-local-fresh", "Python client, loopback: fresh key", "x", Unbounded),
    ("node-local-fresh", "Node.js client, loopback: fresh key", "x", Unbounded),
    ("java-local-fresh", "Java client, loopback: fresh key", "x", Unbounded),
    ("go-local-fresh", "Go client, loopback: fresh key", "x", Unbounded),
    ("redis-hot-2ms", "Redis, one hop: throughput of a hot key, held for 2 ms", "x", Unbounded),
    ("redis-hot-20ms", "Redis, one hop: throughput of a hot key, held for 20 ms", "x", Unbounded),
    ("postgres-hot-2ms", "Postgres, one hop: throughput of a hot key, held for 2 ms", "x", Unbounded),
    ("postgres-hot-20ms", "Postgres, one hop: throughput of a hot key, held for 20 ms", "x", Unbounded),
    ("pgbouncer-hot-2ms", "PgBouncer, one hop: throughput of a hot key, held for 2 ms", "x", Unbounded),
    ("pgbouncer-hot-20ms", "PgBouncer, one hop: throughput of a hot key, held for 20 ms", "x", Unbounded),
    ("etcd-hot-2ms", "etcd, one hop: throughput of a hot key, held for 2 ms", "x", Unbounded),
    ("etcd-hot-20ms", "etcd, one hop: throughput of a hot key, held for 20 ms", "x", Unbounded),
    ("redis-hop-fresh", "Redis, one hop: fresh key", "x", AtMost(0.75)),
    ("redis-hop-same", "Redis, one hop: same key", "x", Unbounded),
    ("redis-hop-handover", "Redis, one hop: hand-over", "x", AtMost(0.05)),
    ("redis-local-fresh", "Redis, loopback: fresh key", "x", AtMost(1.3)),
    ("redis-local-throughput", "Redis, loopback: throughput of 64 callers, fresh keys", "x", AtLeast(0.8)),
    ("redis-local-throughput-go", "Redis, loopback: the same, Go client", "x", Unbounded),
    ("postgres-hop-fresh", "Postgres, one hop: fresh key", "x", Unbounded),
    ("postgres-hop-fresh-row", "Postgres, one hop: fresh key, Row mode", "x", Unbounded),
    ("postgres-hop-same", "Postgres, one hop: same key", "x", Unbounded),
    ("postgres-hop-handover", "Postgres, one hop: hand-over", "x", AtMost(4.0)),
    ("postgres-local-fresh", "Postgres, loopback: fresh key", "x", Unbounded),
    ("postgres-local-fresh-row", "Postgres, loopback: fresh key, Row mode", "x", Unbounded),
    ("postgres-lossless", "Postgres, one hop: a lossless schema against the default", "x", Unbounded),
    ("postgres-cpu", "Postgres: the server's CPU time for a lock of 20 ms", "x", Unbounded),
    ("postgres-statements", "Postgres: statements for a lock of 20 ms", "", Unbounded),
    ("postgres-statements-row", "Postgres: the same, Row mode", "", Unbounded),
    ("etcd-hop-fresh", "etcd, one hop: fresh key", "x", AtMost(1.15)),
    ("zookeeper-hop-fresh", "ZooKeeper, one hop: fresh key", "x", AtMost(1.15)),
    ("redis-held", "10,000 held: Redis", " scripts/s", AtMost(30.0)),
    ("etcd-held", "10,000 held: etcd", " writes/s", AtMost(2.0)),
    ("zookeeper-held", "10,000 held: ZooKeeper", " writes/s", AtMost(2.0)),
    ("redis-residue", "Redis: a released key is gone after", " min", Unbounded),
    ("postgres-residue", "Postgres: a released key is gone after", " min", Unbounded),
    ("memory-idle", "Resident memory when idle", " MiB", Unbounded),
    ("ready", "Ready after the start", " ms", AtMost(20.0)),
    ("program", "Size of the program", " MB", Unbounded),
];

/// The prefix of each client library's rows, its language, and the library that it is compared to.
const CLIENTS: [(&str, &str, &str); 4] = [
    ("python", "Python", "redis-py"),
    ("node", "Node.js", "redlock"),
    ("java", "Java", "Redisson"),
    ("go", "Go", "redsync"),
];

/// The ids of the rows in the summary for users, with descriptions that need no further context.
#[rustfmt::skip]
const SUMMARY_ROWS: &[(&str, &str)] = &[
    ("redis-hop-same", "The same key again and again, on Redis one hop away"),
    ("redis-hop-handover", "From a release to a waiter in another pod, on Redis"),
    ("postgres-hop-fresh", "A cycle on Postgres, one hop away"),
    ("postgres-hop-handover", "From a release to a waiter, on Postgres"),
    ("postgres-local-fresh", "A cycle on Postgres on the same machine"),
    ("postgres-local-fresh-row", "The same in Row mode"),
    ("postgres-lossless", "A lossless schema against the default"),
    ("postgres-cpu", "The CPU time of Postgres for a lock of 20 ms"),
    ("postgres-statements", "Its statements, against 2 for an advisory lock"),
    ("postgres-statements-row", "Its statements in Row mode"),
    ("etcd-hop-fresh", "A cycle on etcd, one hop away"),
    ("zookeeper-hop-fresh", "A cycle on ZooKeeper, one hop away"),
    ("redis-residue", "Until a released key is gone from Redis"),
    ("postgres-residue", "Until it is gone from Postgres"),
    ("memory-idle", "Resident memory of an idle sidecar"),
    ("ready", "From the start of a sidecar until it is ready"),
];

fn find_row(id: &str) -> Option<TableRow> {
    ROWS.iter().copied().find(|(row_id, ..)| *row_id == id)
}

pub(crate) fn has_row(id: &str) -> bool {
    find_row(id).is_some()
}

/// Returns the description and the result of each measured row that has the time of a cycle with a
/// fresh key.
pub(crate) fn fresh_key_rows(results: &BenchResults) -> Vec<(&'static str, &Measurement)> {
    ROWS.iter()
        .copied()
        .filter(|(id, ..)| id.ends_with("-fresh"))
        .filter_map(|(id, description, ..)| Some((description, results.figures.get(id)?)))
        .collect()
}

/// Renders the summary for users as Markdown, without targets.
pub fn render_summary(results: &BenchResults) -> String {
    let mut text = render_clients(results) + &render_hot_keys(results);
    text +=
        "\n| with a minimal HTTP client | result | backend calls | details |\n|---|---|---|---|\n";
    let mut machines = BTreeSet::new();
    for &(id, description) in SUMMARY_ROWS {
        if let Some(((_, _, unit, _), measurement)) = find_row(id).zip(results.figures.get(id)) {
            let result = format_range(measurement, unit)
                .unwrap_or_else(|| format_number(measurement.value) + unit);
            let (calls, details) = (format_calls(measurement), &measurement.details);
            // Writing to a string cannot fail.
            let _ = writeln!(text, "| {description} | {result} | {calls} | {details} |");
            machines.insert(measurement.machine.as_str());
        }
    }

    text + &render_machines(machines)
}

/// Renders the line below a table that names the machines of its rows.
fn render_machines(machines: BTreeSet<&str>) -> String {
    if machines.is_empty() {
        return String::new();
    }
    format!("\nMeasured on: {}.\n", Vec::from_iter(machines).join("; "))
}

/// Renders the median and the range of each client library, at both distances.
fn render_clients(results: &BenchResults) -> String {
    let mut text = "| client | compared to | Redis one hop away | Redis on the same machine |\n\
                    |---|---|---|---|\n"
        .to_owned();

    let mut machines = BTreeSet::new();
    for (prefix, language, reference) in CLIENTS {
        let [hop, local] = ["hop", "local"].map(|place| {
            let measurement = results.figures.get(&format!("{prefix}-{place}-fresh"))?;
            machines.insert(measurement.machine.as_str());
            Some(format_ratio(measurement))
        });
        if let Some((hop, local)) = hop.zip(local) {
            let _ = writeln!(text, "| {language} | {reference} | {hop} | {local} |");
        }
    }
    text + &render_machines(machines)
}

fn render_hot_keys(results: &BenchResults) -> String {
    let mut text =
        "\n| ten pods want one key | held for | grants a second (more is better) | details |\n\
                    |---|---|---|---|\n"
            .to_owned();

    let mut machines = BTreeSet::new();
    for server in ["Redis", "Postgres", "PgBouncer", "etcd"] {
        for hold_ms in HOT_KEY_HOLDS_MS {
            let id = format!("{}-hot-{hold_ms}ms", server.to_lowercase());
            if let Some(measurement) = results.figures.get(&id) {
                let ratio = format_ratio(measurement);
                // The heading names the unit.
                let details = measurement.details.replace(" grants/s", "/s");
                let _ = writeln!(text, "| {server} | {hold_ms} ms | {ratio} | {details} |");
                machines.insert(measurement.machine.as_str());
            }
        }
    }
    text + &render_machines(machines)
}

/// Renders the load of idle fleets as Markdown, and extrapolates that of holders.
pub fn render_fleet(results: &BenchResults) -> String {
    const COLUMNS: &str =
        "pods | connections | calls/s | writes/s | kB/s |\n|---|---|---|---|---|---|";

    let mut holders = format!("| holders | {COLUMNS}\n");
    let mut standbys = format!("| standbys | {COLUMNS}\n");
    let mut estimates = format!("| holders, estimated | {COLUMNS}\n");

    for loads in results
        .fleet
        .chunk_by(|a, b| a.server == b.server && a.role == b.role)
    {
        let measured = loads.iter().map(|load| format_load(load, load.pods));
        let largest = &loads[loads.len() - 1];
        match largest.role {
            FleetRole::Standbys => standbys.extend(measured),
            FleetRole::Holders => {
                holders.extend(measured);
                estimates.extend([1_000, 10_000].map(|pods| format_load(largest, pods)));
            }
        }
    }

    let machines = results.fleet.iter().map(|load| load.machine.as_str());
    [holders, standbys, estimates].join("\n") + &render_machines(machines.collect())
}

/// Formats a row of a table with `load`, scaled in proportion to `pods`.
fn format_load(load: &FleetLoad, pods: u16) -> String {
    let factor = f64::from(pods) / f64::from(load.pods);
    let connections = to_f64(load.connections as u64);
    let figures = [connections, load.calls, load.writes, load.kilobytes];
    let cells = figures.map(|figure| format_number(figure * factor));
    format!("| {} | {pods} | {} |\n", load.server, cells.join(" | "))
}

/// Renders all rows, and the growth of a sidecar, as Markdown.
pub fn render_all(results: &BenchResults) -> String {
    let mut text =
        "| | median | bound | | range | backend calls | details | measured | machine |\n\
                    |---|---|---|---|---|---|---|---|---|\n"
            .to_owned();
    for row @ (id, description, ..) in ROWS.iter().copied() {
        let _ = match results.figures.get(id) {
            Some(measurement) => {
                let cells = format_cells(row, measurement);
                let Measurement { date, machine, .. } = measurement;
                writeln!(text, "| {cells} | {date} | {machine} |")
            }
            None => {
                let bound = format_bound(row);
                writeln!(text, "| {description} | | {bound} | | | | | not yet | |")
            }
        };
    }

    text + &render_growth(results)
}

fn render_growth(results: &BenchResults) -> String {
    let mut text = "\nEach cell has the figure at rest, and then that after a cut connection.\n\n\
                    | server | leases | memory in MiB | CPU in millicores | longest stall in ms | lost leases | machine |\n\
                    |---|---|---|---|---|---|---|\n"
        .to_owned();

    for (server, points) in &results.growth {
        for point in points {
            let cell = |figure: fn(SidecarUsage) -> f64| {
                let figures = [point.at_rest, point.after_cut].map(figure);
                figures.map(format_number).join(", ")
            };
            let _ = writeln!(
                text,
                "| {server} | {} | {} | {} | {} | {} | {} |",
                point.leases,
                cell(|usage| usage.memory_mib),
                cell(|usage| usage.cpu_millicores),
                cell(|usage| usage.longest_stall_ms),
                point.lost,
                point.machine
            );
        }
    }
    text
}

/// Formats the median of a ratio, followed by its range.
fn format_ratio(measurement: &Measurement) -> String {
    let range = format_range(measurement, "x").unwrap_or_default();
    format!("**{}x** ({range})", format_number(measurement.value))
}

fn format_range(measurement: &Measurement, unit: &str) -> Option<String> {
    Some(measurement.range?.map(format_number).join(" to ") + unit)
}

fn format_calls(measurement: &Measurement) -> String {
    let calls = measurement.backend_calls;
    calls.map(|calls| format!("{calls:.2}")).unwrap_or_default()
}

/// Formats one result for the terminal. Returns `None` if the table has no row `id`.
pub(crate) fn format_line(id: &str, measurement: &Measurement) -> Option<String> {
    Some(format_cells(find_row(id)?, measurement))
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
        "{description} | {value}{unit} | {bound} | {status} | {} | {} | {}",
        format_range(measurement, unit).unwrap_or_default(),
        format_calls(measurement),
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

        assert!(formatted("redis-local-fresh", 1.3).contains("| 1.3x | ≤ 1.3x | reached |"));
        assert!(formatted("redis-local-fresh", 1.4).contains("**missed**"));
        assert!(formatted("redis-local-fresh", f64::NAN).contains("**missed**"));
        assert!(formatted("redis-local-throughput", 0.7).contains("| ≥ 0.8x | **missed** |"));
    }

    #[test]
    fn the_rows_for_users_are_rows_of_the_table() {
        for (id, _) in SUMMARY_ROWS {
            assert!(has_row(id), "{id}");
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
