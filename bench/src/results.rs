//! Stores the results in a file, and publishes them to the pages in `docs`.

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path};

use pawl_kit::clock::Clock;
use serde::{Deserialize, Serialize};

use crate::{
    Error,
    cases::features::{Feature, HeldKeys, Interface, Server},
    charts, table,
};

/// The name of the file with the results.
pub const RESULTS_FILE: &str = "bench.json";

type TableRenderer = fn(&BenchResults) -> String;
type ChartRenderer = fn(&BenchResults) -> Result<String, Error>;

/// The pages in `docs`, each with the function that renders its table.
const PAGES: [(&str, TableRenderer); 3] = [
    ("performance.md", table::render_figures),
    ("development/measurements.md", table::render_measurements),
    ("development/scale.md", table::render_fleet),
];

/// The charts in `docs`, each with the function that draws it.
const CHARTS: [(&str, ChartRenderer); 2] = [
    ("performance/ratios.svg", charts::draw_ratios),
    ("performance/growth.svg", charts::draw_growth),
];

/// The markers that enclose the generated part of a page.
const START_MARKER: &str = "<!-- bench -->\n";
const END_MARKER: &str = "<!-- end -->";

/// The latest result for each row of the table.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BenchResults {
    /// The results, keyed by row id.
    pub figures: BTreeMap<String, Measurement>,
    /// The results of the growth case, keyed by the name of the server.
    #[serde(default)]
    pub growth: BTreeMap<String, Vec<GrowthPoint>>,
    /// The results of the fleet case. Those of one server and role are adjacent, and ordered by size.
    #[serde(default)]
    pub fleet: Vec<FleetLoad>,
    /// The results of the features case, ordered by server, held keys, feature and interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub features: Vec<FeatureCost>,
}

/// How long a feature takes through one interface.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FeatureCost {
    /// The server of the locks.
    pub server: Server,
    /// How many other keys the sidecar held.
    pub held: HeldKeys,
    /// What was called.
    pub feature: Feature,
    /// Through what it was called.
    pub interface: Interface,
    /// Its time, divided by that of a plain cycle over HTTP.
    pub ratio: f64,
    /// Its time.
    pub micros: f64,
    /// The time of that plain cycle.
    pub reference_micros: f64,
    /// The processor that it was measured on, and its number of cores.
    pub machine: String,
}

/// What the pods of an idle fleet do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FleetRole {
    /// Each holds a key of its own.
    Holders,
    /// One holds a key, and all others wait for it.
    Standbys,
}

/// The load that an idle fleet puts on its server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FleetLoad {
    /// The name of the server.
    pub server: String,
    /// What the pods do.
    pub role: FleetRole,
    /// The number of sidecars.
    pub pods: u16,
    /// Their open connections.
    pub connections: usize,
    /// Their backend calls per second, without health checks.
    pub calls: f64,
    /// The server's writes per second.
    pub writes: f64,
    /// The traffic in both directions, in kB per second.
    pub kilobytes: f64,
    /// The processor that it was measured on, and its number of cores.
    pub machine: String,
}

/// What a sidecar needs for a number of leases.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GrowthPoint {
    /// The number of leases that were granted.
    pub leases: u32,
    /// The usage during one ttl without any event.
    pub at_rest: SidecarUsage,
    /// The usage during the ttl after the connections to the backend were cut.
    pub after_cut: SidecarUsage,
    /// How many leases the sidecar has lost since it started.
    pub lost: f64,
    /// The processor that it was measured on, and its number of cores.
    pub machine: String,
}

/// What a sidecar has used during a period.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SidecarUsage {
    /// The peak of its resident memory.
    pub memory_mib: f64,
    /// Its mean use of the CPU.
    pub cpu_millicores: f64,
    /// The longest time that it took to respond to a trivial request.
    pub longest_stall_ms: f64,
}

/// The result for one row.
#[derive(Debug, Serialize, Deserialize)]
pub struct Measurement {
    /// The value, in the unit of its row.
    pub value: f64,
    /// The lowest and the highest value among the rounds, if there were several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<[f64; 2]>,
    /// How many calls to its backend the sidecar has made for each cycle, if the row has cycles.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_calls: Option<f64>,
    /// What the value was computed from, such as the two sides of a ratio.
    pub details: String,
    /// The date of the measurement, as `YYYY-MM-DD`.
    pub date: String,
    /// The processor that it was measured on, and its number of cores.
    pub machine: String,
}

impl Measurement {
    /// Creates a result that was measured today, on this machine.
    pub fn new(value: f64, details: impl Into<String>) -> Self {
        let mut date = Clock::system().wall().to_string();
        date.truncate("2026-01-01".len());
        let details = details.into();

        Self {
            value,
            range: None,
            backend_calls: None,
            details,
            date,
            machine: describe_machine(),
        }
    }
}

/// Returns the model of this machine's processor and its number of cores.
pub(crate) fn describe_machine() -> String {
    let processor = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = processor
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "))
        .map_or("an unknown processor", |(_, name)| name);

    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    format!("{name}, {cores} cores")
}

impl BenchResults {
    /// Reads the results in `dir`. Returns empty results if the file is missing.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let file = dir.join(RESULTS_FILE);
        match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            read => serde_json::from_slice(&read?)
                .map_err(|error| format!("{}: {error}; remove the file", file.display()).into()),
        }
    }

    /// Adds a result of the features case, or replaces an earlier one.
    pub(crate) fn set_feature(&mut self, cost: FeatureCost) {
        let cell = |cost: &FeatureCost| (cost.server, cost.held, cost.feature, cost.interface);
        match self.features.binary_search_by_key(&cell(&cost), cell) {
            Ok(index) => self.features[index] = cost,
            Err(index) => self.features.insert(index, cost),
        }
    }

    fn is_empty(&self) -> bool {
        self.figures.is_empty()
            && self.growth.is_empty()
            && self.fleet.is_empty()
            && self.features.is_empty()
    }

    /// Writes the results to `dir`, replacing the file.
    pub fn write(&self, dir: &Path) -> Result<(), Error> {
        Ok(fs::write(
            dir.join(RESULTS_FILE),
            serde_json::to_string_pretty(self)? + "\n",
        )?)
    }
}

/// Merges the results in `from` into the tables of the pages in `docs`. Rows that were not measured
/// keep their published values, dates and machines.
pub fn publish(from: &Path, docs: &Path) -> Result<(), Error> {
    let new = BenchResults::read(from)?;
    if new.is_empty() {
        return Err(format!("no results in {}: run `make bench` first", from.display()).into());
    }

    let dir = docs.join("performance");
    let mut published = BenchResults::read(&dir)?;
    published.figures.extend(new.figures);
    published.figures.retain(|id, _| table::has_row(id));
    published.growth.extend(new.growth);
    if !new.fleet.is_empty() {
        published.fleet = new.fleet;
    }
    for cost in new.features {
        published.set_feature(cost);
    }

    for (page, table) in PAGES {
        let page = docs.join(page);
        let updated = replace_table(&fs::read_to_string(&page)?, &table(&published))?;
        fs::write(&page, updated)?;
    }
    for (file, draw) in CHARTS {
        fs::write(docs.join(file), draw(&published)?)?;
    }
    published.write(&dir)
}

/// Returns `page` with the part between the markers replaced by `table`.
fn replace_table(page: &str, table: &str) -> Result<String, Error> {
    let missing = || format!("the page needs the lines {START_MARKER} and {END_MARKER}");
    let (before, rest) = page.split_once(START_MARKER).ok_or_else(missing)?;
    let (_, after) = rest.split_once(END_MARKER).ok_or_else(missing)?;
    Ok([before, START_MARKER, table, END_MARKER, after].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_the_pages_have_the_published_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let results = BenchResults::read(&docs.join("performance")).unwrap();
        for (name, table) in PAGES {
            let page = fs::read_to_string(docs.join(name)).unwrap();
            let updated = replace_table(&page, &table(&results)).unwrap();
            expect_test::expect_file![docs.join(name)].assert_eq(&updated);
        }
        for (name, draw) in CHARTS {
            expect_test::expect_file![docs.join(name)].assert_eq(&draw(&results).unwrap());
        }
    }

    #[test]
    fn publishing_some_rows_keeps_the_others() {
        let run = tempfile::tempdir().unwrap();
        let docs = tempfile::tempdir().unwrap();
        for dir in ["performance", "development"] {
            fs::create_dir(docs.path().join(dir)).unwrap();
        }
        let pages = PAGES.map(|(name, _)| docs.path().join(name));
        for page in &pages {
            fs::write(page, format!("a\n{START_MARKER}old\n{END_MARKER}\nb")).unwrap();
        }

        assert!(publish(run.path(), docs.path()).is_err());

        for (id, value, machine) in [
            ("ready", 7.0, "first"),
            ("program", 8.0, "second"),
            ("ready", 9.0, "third"),
        ] {
            let measurement = Measurement {
                machine: machine.to_owned(),
                ..Measurement::new(value, "")
            };
            let figures = [(id.to_owned(), measurement)].into();
            let results = BenchResults {
                figures,
                ..BenchResults::default()
            };
            results.write(run.path()).unwrap();
            publish(run.path(), docs.path()).unwrap();
        }

        let text = fs::read_to_string(&pages[0]).unwrap();
        for expected in ["| **9 ms** |", "| **8 MB** |", " on: second; third."] {
            assert!(text.contains(expected), "{text}");
        }
        assert!(text.starts_with("a\n") && text.ends_with("\nb") && !text.contains("old\n"));
    }
}
