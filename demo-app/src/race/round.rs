//! One round of the race: concurrent deductions of 100 from a balance of 1000, and the checks on
//! the result.

use std::fmt;
use std::time::Duration;

use futures::future::join_all;

use super::banks::{AccountSummary, DeductionOutcome, ReplicaClient};
use crate::bank::mode::LockMode;
use crate::error::CommandError;
use crate::units::{format_amount, rounded_millis};

pub(super) const INITIAL_BALANCE: i64 = 1000;
pub(super) const DEDUCTION_AMOUNT: i64 = 100;
/// The number of deductions that the initial balance covers.
const AFFORDABLE_DEDUCTIONS: usize = 10;

/// The results of a round. The fields correspond to those of `race.json`, which
/// `demo-app/README.md` describes.
#[derive(Debug)]
pub(super) struct RaceRound {
    pub(super) mode: LockMode,
    pub(super) replicas: usize,
    pub(super) operations: usize,
    pub(super) applied: usize,
    /// The number of deductions that were refused for insufficient funds.
    pub(super) declined: usize,
    /// The number of deductions that were refused for a stale fencing token.
    pub(super) fenced: usize,
    pub(super) expected: i64,
    pub(super) actual: i64,
    pub(super) lost_updates: u32,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) p50_wait_ms: f64,
    pub(super) max_wait_ms: f64,
    /// The checks that failed, as one sentence each.
    pub(super) failures: Vec<String>,
}

impl RaceRound {
    /// Opens the account of `user`, and sends all deductions at once, spread across the replicas.
    pub(super) async fn run(
        replicas: &[ReplicaClient],
        mode: LockMode,
        operations: usize,
        user: &str,
    ) -> Result<Self, CommandError> {
        replicas[0].open_account(user, INITIAL_BALANCE).await?;

        // Warm up each replica's connections, so that all deductions start under the same
        // conditions.
        for replica in replicas {
            replica.fetch_account(user).await?;
        }

        let targets = replicas.iter().cycle().take(operations);
        let deductions =
            join_all(targets.map(|replica| replica.deduct(user, DEDUCTION_AMOUNT))).await;

        let account = replicas[0].fetch_account(user).await?;
        Ok(Self::from_outcomes(
            mode,
            replicas.len(),
            account,
            deductions,
        ))
    }

    /// Returns the sum of the deductions that the bank acknowledged.
    pub(super) fn paid_out(&self) -> i64 {
        INITIAL_BALANCE - self.expected
    }

    /// Returns the amount by which the account's balance has fallen.
    pub(super) fn booked(&self) -> i64 {
        INITIAL_BALANCE - self.actual
    }

    fn from_outcomes(
        mode: LockMode,
        replicas: usize,
        account: AccountSummary,
        deductions: Vec<(DeductionOutcome, Duration)>,
    ) -> Self {
        let (outcomes, latencies): (Vec<_>, Vec<_>) = deductions.into_iter().unzip();
        let wait_time = |outcome: &DeductionOutcome| match outcome {
            DeductionOutcome::Applied { waited, .. } => Some(*waited),
            _ => None,
        };
        let waits: Vec<Duration> = outcomes.iter().filter_map(wait_time).collect();
        let count_refused = |code: &str| {
            let refusal = DeductionOutcome::Refused(code.to_owned());
            outcomes
                .iter()
                .filter(|outcome| **outcome == refusal)
                .count()
        };

        Self {
            mode,
            replicas,
            operations: outcomes.len(),
            applied: waits.len(),
            declined: count_refused("insufficient"),
            fenced: count_refused("stale"),
            expected: account.expected,
            actual: account.balance,
            lost_updates: account.lost_updates,
            p50_ms: percentile(&latencies, 50),
            p99_ms: percentile(&latencies, 99),
            p50_wait_ms: percentile(&waits, 50),
            max_wait_ms: percentile(&waits, 100),
            failures: check_round(mode, account, &outcomes),
        }
    }
}

/// Formats the round as a line of progress output.
impl fmt::Display for RaceRound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = self.mode.label();
        let replicas = self.replicas;
        let operations = self.operations;
        let [paid_out, initial, booked] =
            [self.paid_out(), INITIAL_BALANCE, self.booked()].map(format_amount);

        write!(
            f,
            "{mode:<10} {replicas:>2} replicas, {operations:>2} payments: {paid_out:>5} paid out of {initial}, and {booked:>5} booked"
        )
    }
}

/// Checks a round and returns a message for each failed check. Under a lock no money may be lost,
/// and without one some must be.
fn check_round(
    mode: LockMode,
    account: AccountSummary,
    outcomes: &[DeductionOutcome],
) -> Vec<String> {
    let balance = account.balance;
    let expected = account.expected;
    let lost = account.lost_updates;

    if mode == LockMode::None {
        let failure = "no update was lost, so the race proves nothing; try a longer --think";
        return Vec::from_iter((lost == 0).then(|| failure.to_owned()));
    }

    let mut applied = 0;
    let mut unknown = 0;
    let mut holds = Vec::new();
    let mut refusals = Vec::new();
    for outcome in outcomes {
        match outcome {
            DeductionOutcome::Applied { held, .. } => {
                applied += 1;
                holds.extend(*held);
            }
            DeductionOutcome::Refused(code) => refusals.push(code),
            DeductionOutcome::Unknown => unknown += 1,
        }
    }

    // Count how often one replica started to rely on the lock before the previous one had stopped.
    holds.sort_unstable();
    let overlaps = holds
        .iter()
        .zip(holds.iter().skip(1))
        .filter(|((_, previous_end), (next_start, _))| next_start < previous_end)
        .count();

    let stored = account.deductions;
    let possible = outcomes.len().min(AFFORDABLE_DEDUCTIONS);

    let mut failures = Vec::new();
    if lost > 0 || balance != expected {
        failures.push(format!(
            "{lost} updates were lost; the balance is {balance} instead of {expected}"
        ));
    }
    if expected < 0 {
        failures.push(format!(
            "{} was paid out of {INITIAL_BALANCE}",
            INITIAL_BALANCE - expected
        ));
    }
    if overlaps > 0 {
        failures.push(format!(
            "two replicas held the lock at the same time in {overlaps} cases"
        ));
    }
    if stored != applied && unknown == 0 {
        failures.push(format!(
            "{applied} deductions were acknowledged, but the store has {stored}"
        ));
    }
    if applied + unknown < possible {
        failures.push(format!(
            "only {applied} of {possible} deductions succeeded; refused: {refusals:?}"
        ));
    }

    failures
}

/// Returns the nearest-rank percentile of `samples` in milliseconds, or zero if there are no
/// samples.
fn percentile(samples: &[Duration], percent: usize) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    rounded_millis(sorted.get(index).copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(
        balance: i64,
        expected: i64,
        deductions: usize,
        lost_updates: u32,
    ) -> AccountSummary {
        AccountSummary {
            balance,
            expected,
            deductions,
            lost_updates,
        }
    }

    /// Returns an applied deduction that held its lock between two instants, in microseconds.
    fn applied_with_lock(from: u64, until: u64) -> DeductionOutcome {
        let instant = |micros: u64| serde_json::from_value(micros.into()).unwrap();
        DeductionOutcome::Applied {
            waited: Duration::ZERO,
            held: Some((instant(from), instant(until))),
        }
    }

    #[test]
    fn each_violation_under_a_lock_is_reported() {
        let check = |account, second: DeductionOutcome| {
            check_round(
                LockMode::Sidecar,
                account,
                &[second, applied_with_lock(10, 20)],
            )
            .join("; ")
        };
        assert_eq!(
            check(account(800, 800, 2, 0), applied_with_lock(20, 30)),
            ""
        );
        assert_eq!(
            check(account(800, 800, 2, 0), DeductionOutcome::Unknown),
            ""
        );

        let stale = DeductionOutcome::Refused("stale".to_owned());
        for (account, second, expected) in [
            (
                account(900, 800, 2, 1),
                applied_with_lock(20, 30),
                "1 updates were lost",
            ),
            (
                account(900, 800, 2, 0),
                applied_with_lock(20, 30),
                "900 instead of 800",
            ),
            (
                account(-100, -100, 2, 0),
                applied_with_lock(20, 30),
                "1100 was paid out",
            ),
            (
                account(800, 800, 2, 0),
                applied_with_lock(19, 30),
                "the lock at the same time",
            ),
            (
                account(900, 900, 1, 0),
                applied_with_lock(20, 30),
                "the store has 1",
            ),
            (account(900, 900, 1, 0), stale, "only 1 of 2"),
        ] {
            let failures = check(account, second);
            assert!(failures.contains(expected), "{expected}: {failures}");
        }
    }

    #[test]
    fn the_unlocked_mode_must_lose_an_update() {
        let check = |account| check_round(LockMode::None, account, &[]).join("; ");
        assert_eq!(check(account(900, 800, 2, 1)), "");
        assert!(check(account(800, 800, 2, 0)).contains("proves nothing"));
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let samples: Vec<_> = (1..=100).rev().map(Duration::from_millis).collect();
        let found = [50, 99, 100].map(|percent| percentile(&samples, percent).to_string());
        assert_eq!(found, ["50", "99", "100"]);
        assert_eq!(percentile(&[], 50).to_string(), "0");
    }
}
