//! Defines the rows of the results and their targets, and renders the results as Markdown.

use std::{collections::BTreeSet, fmt::Write as _};

use TargetBound::{AtLeast, AtMost, Unbounded};

use crate::{
    bench::{median, to_f64},
    results::{BenchResults, FeatureCost, FleetLoad, FleetRole, Measurement, SidecarUsage},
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

/// A table of the page for users.
struct ResultTable {
    heading: &'static str,
    /// The value of `CASE` with which `make bench` measures the rows.
    cases: &'static str,
    rows: &'static [TableRow],
}

#[rustfmt::skip]
const TABLES: &[ResultTable] = &[
    ResultTable { heading: "a cycle with a fresh key on Redis", cases: "clients", rows: &[
        ("python-hop-fresh", "Python client, one hop", "x", AtMost(1.0)),
        ("node-hop-fresh", "Node.js client, one hop", "x", AtMost(1.0)),
        ("java-hop-fresh", "Java client, one hop", "x", AtMost(1.0)),
        ("go-hop-fresh", "Go client, one hop", "x", AtMost(1.0)),
        ("rust-hop-fresh", "Rust client, one hop", "x", AtMost(1.0)),
        ("python-local-fresh", "Python client, loopback", "x", Unbounded),
        ("node-local-fresh", "Node.js client, loopback", "x", Unbounded),
        ("java-local-fresh", "Java client, loopback", "x", Unbounded),
        ("go-local-fresh", "Go client, loopback", "x", Unbounded),
        ("rust-local-fresh", "Rust client, loopback", "x", Unbounded),
    ] },
    ResultTable { heading: "a client's cycle against bare HTTP calls", cases: "clients", rows: &[
        ("python-bare", "Python client", "x", AtMost(1.15)),
        ("node-bare", "Node.js client", "x", AtMost(1.15)),
        ("java-bare", "Java client", "x", AtMost(1.15)),
        ("go-bare", "Go client", "x", AtMost(1.15)),
        ("rust-bare", "Rust client", "x", AtMost(1.15)),
    ] },
    ResultTable { heading: "throughput of a hot key", cases: "hot-key", rows: &[
        ("redis-hot-2ms", "Redis, 2 ms", "x", AtLeast(2.0)),
        ("redis-hot-20ms", "Redis, 20 ms", "x", Unbounded),
        ("postgres-hot-2ms", "Postgres, 2 ms", "x", Unbounded),
        ("postgres-hot-20ms", "Postgres, 20 ms", "x", Unbounded),
        ("pgbouncer-hot-2ms", "PgBouncer, 2 ms", "x", AtLeast(0.5)),
        ("pgbouncer-hot-20ms", "PgBouncer, 20 ms", "x", Unbounded),
        ("etcd-hot-2ms", "etcd, 2 ms", "x", AtLeast(1.2)),
        ("etcd-hot-20ms", "etcd, 20 ms", "x", Unbounded),
    ] },
    ResultTable { heading: "99th percentile in bursts of 200", cases: "network", rows: &[
        ("redis-bursts-stalls", "Redis, stalls", "x", AtMost(1.2)),
        ("redis-bursts-late", "Redis, late packets", "x", AtMost(1.2)),
        ("postgres-bursts-stalls", "Postgres, stalls", "x", AtMost(1.2)),
        ("postgres-bursts-late", "Postgres, late packets", "x", AtMost(1.2)),
    ] },
    ResultTable { heading: "cycles on Redis", cases: "redis", rows: &[
        ("redis-hop-fresh", "Redis, one hop: fresh key", "x", AtMost(0.75)),
        ("redis-hop-same", "Redis, one hop: same key", "x", Unbounded),
        ("redis-hop-handover", "Redis, one hop: hand-over", "x", AtMost(0.05)),
        ("redis-local-fresh", "Redis, loopback: fresh key", "x", AtMost(1.3)),
        ("redis-local-throughput", "Redis, loopback: throughput, 64 callers", "x", AtLeast(0.8)),
        ("redis-local-throughput-go", "Redis, loopback: the same, Go client", "x", Unbounded),
    ] },
    ResultTable { heading: "cycles on other servers", cases: "'postgres etcd zookeeper'", rows: &[
        ("postgres-hop-fresh", "Postgres, one hop: fresh key", "x", AtMost(1.0)),
        ("postgres-hop-fresh-row", "Postgres, one hop: fresh key, Row mode", "x", Unbounded),
        ("postgres-hop-same", "Postgres, one hop: same key", "x", Unbounded),
        ("postgres-hop-handover", "Postgres, one hop: hand-over", "x", AtMost(4.0)),
        ("postgres-local-fresh", "Postgres, loopback: fresh key", "x", Unbounded),
        ("postgres-local-fresh-row", "Postgres, loopback: fresh key, Row mode", "x", Unbounded),
        ("postgres-lossless", "Postgres, one hop: a lossless schema", "x", Unbounded),
        ("postgres-cpu", "Postgres: the server's CPU time for a lock of 20 ms", "x", Unbounded),
        ("postgres-statements", "Postgres: statements for a lock of 20 ms, against 2 for an advisory lock", "", Unbounded),
        ("postgres-statements-row", "Postgres: the same, Row mode", "", Unbounded),
        ("etcd-hop-fresh", "etcd, one hop: fresh key", "x", AtMost(1.15)),
        ("zookeeper-hop-fresh", "ZooKeeper, one hop: fresh key", "x", AtMost(1.15)),
    ] },
    ResultTable { heading: "load on the server", cases: "'held residue'", rows: &[
        ("redis-held", "Redis, with 10,000 held locks", " scripts/s", AtMost(30.0)),
        ("etcd-held", "etcd, with 10,000 held locks", " writes/s", AtMost(2.0)),
        ("zookeeper-held", "ZooKeeper, with 10,000 held locks", " writes/s", AtMost(2.0)),
        ("redis-residue", "Redis: a released key is gone after", " min", Unbounded),
        ("postgres-residue", "Postgres: a released key is gone after", " min", Unbounded),
    ] },
    ResultTable { heading: "the sidecar", cases: "memory", rows: &[
        ("memory-idle", "Resident memory when idle", " MiB", Unbounded),
        ("ready", "Ready after the start", " ms", AtMost(20.0)),
        ("program", "Size of the program", " MB", Unbounded),
    ] },
];

fn all_rows() -> impl Iterator<Item = TableRow> {
    TABLES.iter().flat_map(|table| table.rows).copied()
}

fn find_row(id: &str) -> Option<TableRow> {
    all_rows().find(|(row_id, ..)| *row_id == id)
}

pub(crate) fn has_row(id: &str) -> bool {
    find_row(id).is_some()
}

/// Returns the description and the result of each measured row that has the time of a cycle with a
/// fresh key.
pub(crate) fn fresh_key_rows(results: &BenchResults) -> Vec<(&'static str, &Measurement)> {
    all_rows()
        .filter(|(id, ..)| id.ends_with("-fresh"))
        .filter_map(|(id, description, ..)| Some((description, results.figures.get(id)?)))
        .collect()
}

/// Renders the measured rows as Markdown, without their targets.
pub fn render_figures(results: &BenchResults) -> String {
    let tables = TABLES
        .iter()
        .filter_map(|table| render_table(table, results));
    Vec::from_iter(tables).join("\n")
}

/// Returns `None` if no row of `table` has been measured.
fn render_table(table: &ResultTable, results: &BenchResults) -> Option<String> {
    let heading = table.heading;
    let mut text = format!("| {heading} | result | calls | details |\n|---|---|---|---|\n");

    let mut machines = BTreeSet::new();
    for &(id, description, unit, _) in table.rows {
        let Some(measurement) = results.figures.get(id) else {
            continue;
        };
        let value = format_number(measurement.value);
        let range = format_range(measurement, unit).map_or_default(|range| format!(" ({range})"));
        let calls = format_calls(measurement);
        // With this unit, the rows of hot keys would be too wide for the page.
        let details = measurement.details.replace(" grants/s", "/s");

        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "| {description} | **{value}{unit}**{range} | {calls} | {details} |"
        );
        machines.insert(measurement.machine.as_str());
    }

    (!machines.is_empty()).then(|| text + &render_source(table.cases, machines))
}

/// Renders the line below a table that names the command and the machines of its rows.
fn render_source(cases: &str, machines: BTreeSet<&str>) -> String {
    if machines.is_empty() {
        return String::new();
    }
    let machines = Vec::from_iter(machines).join("; ");
    format!("\nMeasured with `make bench CASE={cases}` on: {machines}.\n")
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
    [holders, standbys, estimates].join("\n") + &render_source("fleet", machines.collect())
}

/// Formats a row of a table with `load`, scaled in proportion to `pods`.
fn format_load(load: &FleetLoad, pods: u16) -> String {
    let factor = f64::from(pods) / f64::from(load.pods);
    let connections = to_f64(load.connections as u64);
    let figures = [connections, load.calls, load.writes, load.kilobytes];
    let cells = figures.map(|figure| format_number(figure * factor));
    format!("| {} | {pods} | {} |\n", load.server, cells.join(" | "))
}

/// Renders the results that only developers need as Markdown.
pub fn render_measurements(results: &BenchResults) -> String {
    render_growth(results) + &render_features(results)
}

/// Renders a table of features and interfaces for each server and number of held keys. Returns
/// nothing if none was measured.
fn render_features(results: &BenchResults) -> String {
    let costs = &results.features;
    if costs.is_empty() {
        return String::new();
    }
    let interfaces = BTreeSet::from_iter(costs.iter().map(|cost| cost.interface));
    let names = Vec::from_iter(interfaces.iter().map(ToString::to_string)).join(" | ");
    let rule = "---|".repeat(interfaces.len());
    let mut text = "\n## The cost of each feature\n".to_owned();

    for table in costs.chunk_by(|a, b| (a.server, a.held) == (b.server, b.held)) {
        let FeatureCost { server, held, .. } = table[0];
        let mut plain = Vec::from_iter(table.iter().map(|cost| cost.reference_micros));
        let plain = format_number(median(&mut plain));
        let heading = format!("{server}, {held} keys: 1x is {plain} µs");
        let _ = writeln!(text, "\n| {heading} | {names} |\n|---|{rule}");

        for row in table.chunk_by(|a, b| a.feature == b.feature) {
            let cells = interfaces.iter().map(|interface| {
                let cost = row.iter().find(|cost| cost.interface == *interface);
                cost.map_or_default(|cost| format_number(cost.ratio) + "x")
            });
            let cells = Vec::from_iter(cells).join(" | ");
            let _ = writeln!(text, "| {} | {cells} |", row[0].feature);
        }
    }

    let machines = costs.iter().map(|cost| cost.machine.as_str());
    text + &render_source("features", machines.collect())
}

/// Renders what a sidecar needs for many leases. Returns nothing if that was not measured.
fn render_growth(results: &BenchResults) -> String {
    if results.growth.is_empty() {
        return String::new();
    }
    let mut text = "Each cell has the figure at rest, and then that after a cut connection.\n\n\
                    | server | leases | memory in MiB | CPU in millicores | longest stall in ms | lost leases |\n\
                    |---|---|---|---|---|---|\n"
        .to_owned();

    let mut machines = BTreeSet::new();
    for (server, points) in &results.growth {
        for point in points {
            let cell = |figure: fn(SidecarUsage) -> f64| {
                let figures = [point.at_rest, point.after_cut].map(figure);
                figures.map(format_number).join(", ")
            };
            let _ = writeln!(
                text,
                "| {server} | {} | {} | {} | {} | {} |",
                point.leases,
                cell(|usage| usage.memory_mib),
                cell(|usage| usage.cpu_millicores),
                cell(|usage| usage.longest_stall_ms),
                point.lost
            );
            machines.insert(point.machine.as_str());
        }
    }
    text + &render_source("growth", machines)
}

fn format_range(measurement: &Measurement, unit: &str) -> Option<String> {
    Some(measurement.range?.map(format_number).join(" to ") + unit)
}

fn format_calls(measurement: &Measurement) -> String {
    let calls = measurement.backend_calls;
    calls.map_or_default(|calls| format!("{calls:.2}"))
}

/// Formats one result for the terminal, with its target. Returns `None` if no table has a row `id`.
pub(crate) fn format_line(id: &str, measurement: &Measurement) -> Option<String> {
    let (_, description, unit, target) = find_row(id)?;
    let status = match target {
        Unbounded => "",
        AtMost(max) if measurement.value <= max => "reached",
        AtLeast(min) if measurement.value >= min => "reached",
        _ => "**missed**",
    };

    let value = format_number(measurement.value);
    let bound = format_bound(target, unit);
    Some(format!(
        "{description} | {value}{unit} | {bound} | {status} | {} | {} | {}",
        format_range(measurement, unit).unwrap_or_default(),
        format_calls(measurement),
        measurement.details
    ))
}

fn format_bound(bound: TargetBound, unit: &str) -> String {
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
    use clap::ValueEnum as _;

    use super::*;
    use crate::cases::{
        BenchCase,
        features::{Feature, HeldKeys, Interface, Server},
    };

    #[test]
    fn a_feature_keeps_its_cell_in_whatever_order_it_is_measured() {
        let mut results = BenchResults::default();
        for (feature, interface, ratio) in [
            (Feature::List, Interface::Pawl, 9.0),
            (Feature::Lock, Interface::Rust, 2.0),
            (Feature::Lock, Interface::Http, 1.0),
            (Feature::List, Interface::Pawl, 7.5),
        ] {
            results.set_feature(FeatureCost {
                server: Server::Redis,
                held: HeldKeys::Few,
                feature,
                interface,
                ratio,
                micros: 200.0 * ratio,
                reference_micros: 200.0,
                machine: "a machine".to_owned(),
            });
        }

        expect_test::expect![[r"

            ## The cost of each feature

            | redis, few keys: 1x is 200 µs | http | pawl | rust |
            |---|---|---|---|
            | lock | 1x |  | 2x |
            | list |  | 7.5x |  |

            Measured with `make bench CASE=features` on: a machine.
        "]]
        .assert_eq(&render_features(&results));
    }

    #[test]
    fn a_missed_bound_is_marked() {
        let formatted = |id, value| format_line(id, &Measurement::new(value, "")).unwrap();

        assert!(formatted("redis-local-fresh", 1.3).contains("| 1.3x | ≤ 1.3x | reached |"));
        assert!(formatted("redis-local-fresh", 1.4).contains("**missed**"));
        assert!(formatted("redis-local-fresh", f64::NAN).contains("**missed**"));
        assert!(formatted("redis-local-throughput", 0.7).contains("| ≥ 0.8x | **missed** |"));
    }

    #[test]
    fn each_table_names_cases_that_exist() {
        for table in TABLES {
            for case in table.cases.trim_matches('\'').split(' ') {
                assert!(BenchCase::from_str(case, false).is_ok(), "{case}");
            }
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
