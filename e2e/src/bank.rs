//! The demo bank under load, with its accounts in Postgres.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_fixtures::demo::BankProcess;
use pawl_lock::token::TOKENS_PER_MILLISECOND;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{harness::wait_for, sidecar::SidecarProcess};

const CALLERS_PER_REPLICA: usize = 2;
/// How long a caller waits between a response and its next payment.
const PAYMENT_INTERVAL: Duration = Duration::from_millis(200);
/// In a new epoch, the token of a key's hold skips at least this far ahead (`epoch_skip` in SQL).
const EPOCH_SKIP: u64 = 65_536;

/// The lease of an acknowledged payment. Its times are microseconds on the boot clock.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PaymentLease {
    held_from: u64,
    held_until: u64,
    fencing_token: u64,
}

impl PaymentLease {
    fn hold_token(&self) -> u64 {
        self.fencing_token / u64::from(TOKENS_PER_MILLISECOND)
    }
}

/// The bank's replicas, with callers that keep paying from one account.
#[derive(Default)]
pub struct LoadedBank {
    /// The sidecar of each replica.
    pub sidecars: Vec<SidecarProcess>,
    leases: Arc<Mutex<Vec<PaymentLease>>>,
    callers: JoinSet<()>,
    stop: CancellationToken,
}

/// What the callers of a [`LoadedBank`] have observed.
#[derive(Debug)]
pub struct BankReport {
    /// The longest time without a payment.
    pub outage: Duration,
    /// The time without new holds before the first hold of a new epoch, or zero if no epoch began.
    /// Unlike the `outage`, it covers a whole recovery pause, during which a surviving hold still
    /// serves its local waiters.
    pub time_without_new_holds: Duration,
    /// The number of acknowledged payments that the ledger lacks.
    pub missing_payments: usize,
}

impl LoadedBank {
    /// Starts two replicas with their accounts at `url` and the policy `spec`, and waits until they
    /// make payments.
    pub async fn start(url: &str, spec: &Value) -> Self {
        let mut bank = Self::default();
        for name in ["a", "b"] {
            bank.add_replica(name, url, spec).await;
        }
        bank.wait_for_more_payments().await;
        bank
    }

    async fn add_replica(&mut self, name: &str, url: &str, spec: &Value) {
        let sidecar = SidecarProcess::start_with_identity(name, spec).await;
        let store = format!("{url}?target_session_attrs=read-write&sslmode=disable");
        let bank = Arc::new(BankProcess::start(&store, &["--sidecar", &sidecar.url()]).await);
        self.sidecars.push(sidecar);

        for _ in 0..CALLERS_PER_REPLICA {
            let bank = Arc::clone(&bank);
            let leases = Arc::clone(&self.leases);
            let stop = self.stop.clone();
            self.callers.spawn(async move {
                while !stop.is_cancelled() {
                    let (status, receipt) = bank.post("/api/deduct", json!({"amount": 1})).await;
                    if status == 200 {
                        let lease = PaymentLease::deserialize(&receipt["lock"])
                            .expect("a receipt has its lease");
                        leases.lock().push(lease);
                    }
                    sleep(PAYMENT_INTERVAL).await;
                }
            });
        }
    }

    /// Waits until 20 more payments have succeeded.
    pub async fn wait_for_more_payments(&self) {
        let count = self.leases.lock().len() + 20;
        wait_for("more payments")
            .within(Duration::from_mins(3))
            .until(async || self.leases.lock().len() >= count)
            .await;
    }

    /// Stops the callers, and asserts that no leases overlapped, no token fell and no update was
    /// lost. `query` runs SQL on the current primary.
    pub async fn finish(self, query: impl Fn(&str) -> Vec<String>) -> BankReport {
        self.stop.cancel();
        self.callers.join_all().await;
        let mut leases = std::mem::take(&mut *self.leases.lock());
        leases.sort_by_key(|lease| lease.held_from);

        for (earlier, later) in leases.iter().zip(&leases[1..]) {
            assert!(
                earlier.held_until <= later.held_from,
                "{earlier:?} {later:?}"
            );
            assert!(
                earlier.fencing_token < later.fencing_token,
                "{earlier:?} {later:?}"
            );
        }

        let lost_updates = query("SELECT applied - reflected FROM pawl_demo.accounts");
        assert_eq!(lost_updates, ["0"]);

        let booked = query("SELECT token FROM pawl_demo.ledger");
        let is_missing = |lease: &&PaymentLease| !booked.contains(&lease.fencing_token.to_string());
        let missing_payments = leases.iter().filter(is_missing).count();

        BankReport {
            outage: longest_gap(&leases),
            time_without_new_holds: time_without_new_holds(leases),
            missing_payments,
        }
    }
}

/// Returns the longest time from the start of a lease to the start of the next.
fn longest_gap(leases: &[PaymentLease]) -> Duration {
    let pairs = leases.array_windows();
    let gaps = pairs.map(|[earlier, later]| later.held_from - earlier.held_from);
    Duration::from_micros(gaps.max().unwrap_or(0))
}

/// Computes [`BankReport::time_without_new_holds`]. It skips the last hold of the old epoch, which
/// may have made its first payment during the pause.
fn time_without_new_holds(mut leases: Vec<PaymentLease>) -> Duration {
    leases.dedup_by_key(|lease| lease.hold_token());

    for [earlier, skipped, next] in leases.array_windows() {
        if next.hold_token() >= skipped.hold_token() + EPOCH_SKIP {
            return Duration::from_micros(next.held_from - earlier.held_from);
        }
    }
    Duration::ZERO
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The server crashes just after second 1, and pauses for 10 s. One payment is made meanwhile.
    #[test]
    fn only_a_hold_from_before_the_crash_may_pay_during_the_pause() {
        let lease = |(second, hold_token): (u64, u64)| PaymentLease {
            held_from: second * 1_000_000,
            held_until: second * 1_000_000,
            fencing_token: hold_token * u64::from(TOKENS_PER_MILLISECOND),
        };

        for (hold_token, expected_seconds) in [(3, 11), (72_000, 2)] {
            let leases = [(0, 1), (1, 2), (2, hold_token), (12, 72_001)].map(lease);
            let time = time_without_new_holds(leases.into());
            assert_eq!(time.as_secs(), expected_seconds);
        }
    }
}
