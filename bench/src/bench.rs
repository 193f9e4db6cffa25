//! A benchmark run: how much it measures, and where it stores results.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    Error,
    cases::features::FeatureFilter,
    results::{BenchResults, FeatureCost, Measurement},
    table,
};

/// How much work a run does.
#[derive(Clone, Copy, Debug)]
pub struct RunSettings {
    /// The number of rounds for each side of a comparison, after one warm-up round. Must be odd, so
    /// that there is a median.
    pub(crate) rounds: usize,
    /// The duration of a round.
    pub(crate) round_duration: Duration,
    /// The number of cycles that are counted. A round with think time has a tenth as many.
    pub(crate) cycles: u32,
    /// The number of calls in a round of the features case.
    pub(crate) feature_calls: u32,
    /// The number of locks for the "10,000 held" rows, and of keys in the residue case.
    pub(crate) held_locks: u32,
    /// The ttl of those locks.
    pub(crate) ttl: Duration,
    /// The numbers of leases in the growth case.
    pub(crate) growth_steps: &'static [u32],
    /// The numbers of pods in the fleet case.
    pub(crate) fleet_sizes: &'static [u16],
    /// How long the residue case waits for released keys to vanish.
    pub(crate) residue_timeout: Duration,
}

impl RunSettings {
    /// The settings for results that can be published.
    pub const FULL: Self = Self {
        rounds: 9,
        round_duration: Duration::from_millis(400),
        cycles: 1_000,
        feature_calls: 11,
        held_locks: 10_000,
        ttl: Duration::from_secs(10),
        growth_steps: &[1_000, 10_000, 100_000],
        fleet_sizes: &[10, 50, 100],
        residue_timeout: Duration::from_mins(20),
    };

    /// Just enough to show that each case runs, even in a debug build. The results are meaningless.
    pub const TRIAL: Self = Self {
        rounds: 1,
        round_duration: Duration::from_millis(300),
        cycles: 200,
        feature_calls: 3,
        held_locks: 100,
        ttl: Duration::from_secs(3),
        growth_steps: &[100],
        fleet_sizes: &[3],
        residue_timeout: Duration::ZERO,
    };
}

/// The state of one benchmark run.
#[derive(Debug)]
pub struct Bench {
    pub(crate) settings: RunSettings,
    /// The directory for results and the binaries of other clients.
    pub(crate) dir: PathBuf,
    /// The part of the features case that is measured.
    pub filter: FeatureFilter,
    /// The results of this run, merged with those of earlier runs in the same directory.
    pub results: BenchResults,
}

impl Bench {
    /// Starts a run that adds its results to those in `dir`.
    pub fn open(dir: &Path, settings: RunSettings) -> Result<Self, Error> {
        fs::create_dir_all(dir)?;
        let results = BenchResults::read(dir)?;

        let dir = dir.canonicalize()?;
        Ok(Self {
            settings,
            dir,
            filter: FeatureFilter::default(),
            results,
        })
    }

    /// Prints a row's result and saves it immediately, so that a later failure cannot lose it.
    pub(crate) fn record(&mut self, row: &str, measurement: Measurement) -> Result<(), Error> {
        let line = table::format_line(row, &measurement)
            .ok_or_else(|| format!("the table has no row {row}"))?;
        if !measurement.value.is_finite() {
            return Err(format!("nothing was measured: {line}").into());
        }

        eprintln!("  {line}");
        self.results.figures.insert(row.to_owned(), measurement);
        self.results.write(&self.dir)
    }

    /// Saves a result of the features case.
    pub(crate) fn record_feature(&mut self, cost: FeatureCost) -> Result<(), Error> {
        self.results.set_feature(cost);
        self.results.write(&self.dir)
    }
}

/// Sorts `values` in place and returns the middle one.
pub(crate) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Converts a count to `f64`.
#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
pub(crate) const fn to_f64(count: u64) -> f64 {
    count as f64
}
