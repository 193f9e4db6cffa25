//! One run: how long it measures, and where its results go.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    Error,
    results::{Figure, Results},
    table::{self, number},
};

/// How long a run measures.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// The rounds of each side of a comparison, after one to warm up. An odd number.
    pub(crate) rounds: usize,
    /// The duration of a round.
    pub(crate) round: Duration,
    /// The cycles that are counted, or that warm a client up.
    pub(crate) cycles: u32,
    /// The locks of the rows "10,000 held".
    pub(crate) held: u32,
    /// Their ttl.
    pub(crate) ttl: Duration,
}

impl Effort {
    /// For figures.
    pub const FULL: Self = Self {
        rounds: 7,
        round: Duration::from_millis(400),
        cycles: 1_000,
        held: 10_000,
        ttl: Duration::from_secs(10),
    };
    /// Shows that each case runs, also with a debug build. Its figures mean nothing.
    pub const TRIAL: Self = Self {
        rounds: 1,
        round: Duration::from_millis(300),
        cycles: 20,
        held: 100,
        ttl: Duration::from_secs(3),
    };
}

/// A run.
#[derive(Debug)]
pub struct Bench {
    pub(crate) effort: Effort,
    /// The directory for results, profiles and the programs of other clients.
    pub(crate) folder: PathBuf,
    /// Those of this run, and of earlier ones with the same directory.
    pub results: Results,
}

impl Bench {
    /// Begins a run that adds its results to those in `folder`.
    pub fn open(folder: &Path, effort: Effort) -> Result<Self, Error> {
        fs::create_dir_all(folder)?;
        let mut results = Results::read(folder)?;
        results.machine = machine();
        let folder = folder.canonicalize()?;
        Ok(Self {
            effort,
            folder,
            results,
        })
    }

    /// Prints the figure of a row, and saves it at once, so that a later failure cannot lose it.
    pub(crate) fn record(&mut self, row: &str, figure: Figure) -> Result<(), Error> {
        let line =
            table::line(row, &figure).ok_or_else(|| format!("the table has no row {row}"))?;
        if !figure.value.is_finite() {
            return Err(format!("nothing was measured: {line}").into());
        }
        eprintln!("  {line}");
        self.results.figures.insert(row.to_owned(), figure);
        self.results.write(&self.folder)
    }

    /// Runs rounds of both sides alternately, so that a slowdown of the machine affects both. Each round returns a value in `unit`.
    /// The figure is the median of the rounds' ratios.
    pub(crate) async fn compare(
        &mut self,
        row: &str,
        unit: &str,
        mut ours: impl AsyncFnMut() -> Result<f64, Error>,
        (name, mut theirs): (&str, impl AsyncFnMut() -> Result<f64, Error>),
    ) -> Result<(), Error> {
        ours().await?;
        theirs().await?;
        let (mut pawl, mut reference, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.effort.rounds {
            let (our, their) = (ours().await?, theirs().await?);
            pawl.push(our);
            reference.push(their);
            ratios.push(our / their);
        }
        let ratio = median(&mut ratios);
        let [pawl, reference, lowest, highest] = [
            median(&mut pawl),
            median(&mut reference),
            ratios[0],
            ratios[ratios.len() - 1],
        ]
        .map(number);
        let details = format!("{pawl} {unit}; {name} {reference}; {lowest}x to {highest}x");
        self.record(row, Figure::new(ratio, details))
    }
}

/// Sorts the values, and returns the middle one.
pub(crate) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// A count as a number to compute with.
#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
pub(crate) const fn float(count: u64) -> f64 {
    count as f64
}

/// The processor of this machine and its number of cores.
fn machine() -> String {
    let processor = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = processor
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "))
        .map_or("an unknown processor", |(_, name)| name);
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    format!("{name}, {cores} cores")
}
