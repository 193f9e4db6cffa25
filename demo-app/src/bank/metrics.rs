//! Prometheus metrics.
//!
//! Balances and lost updates are read from the shared store, so every replica reports the same
//! values. Aggregate them across replicas with `max`, not `sum`.

use std::collections::BTreeMap;

use prometheus::{Counter, CounterVec, Gauge, Opts, Registry, TextEncoder};

use super::{mode::LockMode, problem::STALE};
use crate::store::{AccountTotals, ModeResult};

/// The number of deductions by lock mode and result.
type DeductionCounts = BTreeMap<(LockMode, &'static str), f64>;

/// Returns the counts of a replica. `by_result` maps each result to its count.
#[expect(clippy::cast_precision_loss, reason = "Prometheus stores floats")]
pub(super) fn own_deductions(
    mode: LockMode,
    by_result: &BTreeMap<&'static str, u64>,
) -> DeductionCounts {
    // Initialize the series to 0, so that a query can tell "no write was fenced" from "no data".
    let mut counts = DeductionCounts::from([((mode, STALE), 0.0)]);
    for (result, count) in by_result {
        counts.insert((mode, result), *count as f64);
    }
    counts
}

/// Returns the counts of all replicas that have used the store. It has no record of refusals.
pub(super) fn all_deductions(results: &[ModeResult]) -> DeductionCounts {
    let count = |mode: LockMode| {
        let result = results.iter().find(|result| result.mode == mode.name())?;
        Some(((mode, "applied"), result.sums.deductions))
    };
    LockMode::ALL.into_iter().filter_map(count).collect()
}

/// Renders the metrics in the Prometheus text format.
pub(super) fn render(
    totals: &AccountTotals,
    deductions: &DeductionCounts,
) -> prometheus::Result<String> {
    let balance = Gauge::new("bank_balance", "Sum of all balances in the store, in units")?;
    balance.set(totals.balance);

    let help = "Expected sum of all balances, in units";
    let expected = Gauge::new("bank_expected_balance", help)?;
    expected.set(totals.expected);

    let help = "Total number of acknowledged deductions that are missing from the balances";
    let lost = Counter::new("bank_lost_updates_total", help)?;
    lost.inc_by(totals.lost_updates);

    let help = "Total number of deductions and payments, by lock mode and result";
    let counts = CounterVec::new(
        Opts::new("bank_deductions_total", help),
        &["mode", "result"],
    )?;
    for ((mode, result), count) in deductions {
        counts
            .with_label_values(&[mode.name(), result])
            .inc_by(*count);
    }

    let registry = Registry::new();
    registry.register(Box::new(balance))?;
    registry.register(Box::new(expected))?;
    registry.register(Box::new(lost))?;
    registry.register(Box::new(counts))?;

    TextEncoder::new().encode_to_string(&registry.gather())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metrics_have_their_documented_names() {
        let deductions = [("applied", 2), ("insufficient", 1)].into();
        let totals = AccountTotals {
            balance: 900.0,
            expected: 800.0,
            lost_updates: 1.0,
        };

        let text = render(&totals, &own_deductions(LockMode::Row, &deductions)).unwrap();

        for line in [
            "# TYPE bank_balance gauge",
            "bank_balance 900",
            "# TYPE bank_expected_balance gauge",
            "bank_expected_balance 800",
            "# TYPE bank_lost_updates_total counter",
            "bank_lost_updates_total 1",
            "# TYPE bank_deductions_total counter",
            "bank_deductions_total{mode=\"row\",result=\"applied\"} 2",
            "bank_deductions_total{mode=\"row\",result=\"insufficient\"} 1",
            "bank_deductions_total{mode=\"row\",result=\"stale\"} 0",
        ] {
            assert!(
                text.lines().any(|l| l == line),
                "{line} is missing in\n{text}"
            );
        }
    }
}
