//! One round of the comparison: a burst of payments from a busy account, and meanwhile one payment
//! from each of some other accounts.

use std::time::Duration;

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::SCHEMA;
use super::network::{CardNetwork, CardPayment, NETWORK_DELAY};
use super::replica::{BalanceRow, PaymentError, PaymentReplica, PaymentStrategy, READ_BALANCE};
use crate::clock;
use crate::store::{StoreError, pool::ConnectionPool};

pub(super) const INITIAL_BALANCE: i64 = 1000;
/// The number of simultaneous payments from the busy account.
pub(super) const BURST_PAYMENTS: u32 = 40;
/// The other accounts are numbered from 1.
const BUSY_ACCOUNT: u32 = 0;
pub(super) const OTHER_ACCOUNTS: u32 = 20;
/// The time between two payments from other accounts. Even with row locks, these payments alone
/// occupy only a quarter of the connections.
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(200);
/// A payment that takes longer than this counts as delayed.
pub(super) const DELAY_THRESHOLD: Duration = NETWORK_DELAY.saturating_mul(2);
/// The time between two samples of the connections. It is out of step with the payments.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(70);

const COUNT_CONNECTIONS: &str = "
    SELECT count(*) FILTER (WHERE application_name = 'pawl-demo' AND state <> 'idle') AS occupied,
           count(*) FILTER (WHERE application_name LIKE 'pawl/cards-%') AS sidecars
    FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";

/// The results of a round, which are one entry of `cards.json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CardRound {
    pub(super) strategy: PaymentStrategy,
    /// What the card network paid out of the busy account.
    pub(super) paid_out: i64,
    /// The amount by which the busy account's balance fell.
    pub(super) booked: i64,
    /// The peak number of concurrent calls to the card network for the busy account.
    pub(super) concurrent_calls: u32,
    /// The time until all payments of the burst were made or declined.
    pub(super) burst_seconds: f64,
    /// The median number of the pools' connections that were in a statement or a transaction.
    pub(super) pool_connections: u32,
    /// The median number of connections that the sidecars had open, if the strategy needs them.
    pub(super) sidecar_connections: u32,
    /// The number of other accounts whose payment took longer than [`DELAY_THRESHOLD`].
    pub(super) others_delayed: u32,
    /// The median duration of the other accounts' payments.
    pub(super) others_seconds: f64,
}

#[derive(Debug, Deserialize)]
struct ConnectionSample {
    occupied: u32,
    sidecars: u32,
}

impl CardRound {
    /// Runs a round on new tables. `observer` is a connection outside the replicas' pools.
    pub(super) async fn run(
        strategy: PaymentStrategy,
        replicas: &[PaymentReplica],
        observer: &ConnectionPool,
    ) -> Result<Self, PaymentError> {
        recreate_tables(observer).await?;
        let network = CardNetwork::default();

        // Returns how long the payment took from its arrival.
        let pay = async |account: u32, number: u32, arrival: Duration| {
            let replica = &replicas[number as usize % replicas.len()];
            let payment = CardPayment {
                idempotency_key: format!("{account}-{number}"),
                account,
            };
            tokio::time::sleep(arrival).await;

            let arrived_at = clock::now();
            let result = replica.pay(strategy, &payment, &network).await;
            result.map(|()| arrived_at.elapsed())
        };
        let burst = (1..=BURST_PAYMENTS).map(|n| pay(BUSY_ACCOUNT, n, Duration::ZERO));
        let others = (1..=OTHER_ACCOUNTS).map(|n| pay(n, n, ARRIVAL_INTERVAL * n));
        let (burst, others, samples) = tokio::try_join!(
            try_join_all(burst),
            try_join_all(others),
            sample_connections(observer)
        )?;

        let charges = network.charges(BUSY_ACCOUNT);
        let rows: Vec<BalanceRow> = observer.query(READ_BALANCE, json!([BUSY_ACCOUNT])).await?;
        let delayed = others.iter().map(|took| u32::from(*took > DELAY_THRESHOLD));

        Ok(Self {
            strategy,
            paid_out: charges.paid_out,
            booked: rows.first().map_or(0, |row| INITIAL_BALANCE - row.balance),
            concurrent_calls: charges.max_concurrent_calls,
            burst_seconds: burst.into_iter().max().unwrap_or_default().as_secs_f64(),
            pool_connections: median(samples.iter().map(|sample| sample.occupied)),
            sidecar_connections: match strategy {
                PaymentStrategy::Pawl => median(samples.iter().map(|sample| sample.sidecars)),
                _ => 0,
            },
            others_delayed: delayed.sum(),
            others_seconds: median(others).as_secs_f64(),
        })
    }
}

async fn recreate_tables(observer: &ConnectionPool) -> Result<(), StoreError> {
    let statements = format!(
        "DROP SCHEMA IF EXISTS {SCHEMA} CASCADE;
         CREATE SCHEMA {SCHEMA};
         CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint, fence bigint DEFAULT 0);
         CREATE TABLE payments (idempotency_key text PRIMARY KEY, account bigint, status text);
         INSERT INTO accounts SELECT generate_series(0, {OTHER_ACCOUNTS}), {INITIAL_BALANCE}"
    );

    let connection = observer.acquire().await?;
    connection.execute_batch(&statements).await?;
    connection.return_to_pool();
    Ok(())
}

/// Counts the connections at the server, for as long as payments arrive.
async fn sample_connections(
    observer: &ConnectionPool,
) -> Result<Vec<ConnectionSample>, PaymentError> {
    let started_at = clock::now();
    let mut samples = Vec::new();

    while started_at.elapsed() < ARRIVAL_INTERVAL * OTHER_ACCOUNTS {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        samples.append(&mut observer.query(COUNT_CONNECTIONS, json!([])).await?);
    }

    Ok(samples)
}

fn median<T: Ord + Copy + Default>(values: impl IntoIterator<Item = T>) -> T {
    let mut sorted: Vec<T> = values.into_iter().collect();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}
