//! One replica of a payment service. It checks the balance, calls the card network, and books the
//! payment, in each of the four ways that are compared.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use pawl_client::Client;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::network::{CardNetwork, CardPayment, PAYMENT_AMOUNT};
use crate::store::{StoreError, pool::ConnectionPool, postgres::PostgresDriver};

/// The number of database connections of each replica.
pub(super) const POOL_SIZE: usize = 5;
/// How long a payment may wait for its lock.
pub(super) const LOCK_WAIT: Duration = Duration::from_secs(30);

pub(super) const READ_BALANCE: &str = "SELECT balance FROM accounts WHERE id = $1";
const WRITE_BALANCE: &str = "UPDATE accounts SET balance = $2 WHERE id = $1";

/// How an account is protected during the call to the card network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum PaymentStrategy {
    NoLock,
    RowLock,
    PendingRow,
    Pawl,
}

impl PaymentStrategy {
    pub(super) const ALL: [Self; 4] = [Self::NoLock, Self::RowLock, Self::PendingRow, Self::Pawl];

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::NoLock => "No lock",
            Self::RowLock => "Row lock",
            Self::PendingRow => "Pending row",
            Self::Pawl => "Pawl",
        }
    }
}

/// Why a payment was neither made nor declined.
#[derive(Debug, thiserror::Error)]
pub(super) enum PaymentError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Lock(#[from] pawl_client::Error),
    #[error(transparent)]
    Lost(#[from] pawl_client::Lost),
    #[error("the database refused a stale fencing token")]
    StaleToken,
}

#[derive(Debug, Deserialize)]
pub(super) struct BalanceRow {
    pub(super) balance: i64,
}

/// A replica's connections to the database and to its sidecar.
pub(super) struct PaymentReplica {
    pool: ConnectionPool,
    locks: Client,
}

impl PaymentReplica {
    /// Opens all database connections, including the sidecar's, so that no round waits for that.
    pub(super) async fn connect(
        driver: Arc<PostgresDriver>,
        sidecar_url: &str,
    ) -> Result<Self, PaymentError> {
        let pool = ConnectionPool::new(driver, POOL_SIZE);
        for connection in try_join_all((0..POOL_SIZE).map(|_| pool.acquire())).await? {
            connection.return_to_pool();
        }

        let locks = Client::builder().url(sidecar_url).policy("-").build()?;
        locks.lock("probe").wait(LOCK_WAIT).await?.release().await?;

        Ok(Self { pool, locks })
    }

    /// Makes a payment, or declines it if the balance is too low.
    pub(super) async fn pay(
        &self,
        strategy: PaymentStrategy,
        payment: &CardPayment,
        network: &CardNetwork,
    ) -> Result<(), PaymentError> {
        match strategy {
            PaymentStrategy::NoLock => self.pay_without_lock(payment, network).await,
            PaymentStrategy::RowLock => self.pay_with_row_lock(payment, network).await,
            PaymentStrategy::PendingRow => self.pay_with_pending_row(payment, network).await,
            PaymentStrategy::Pawl => self.pay_with_pawl(payment, network).await,
        }
    }

    async fn pay_without_lock(
        &self,
        payment: &CardPayment,
        network: &CardNetwork,
    ) -> Result<(), PaymentError> {
        let account = payment.account;
        let rows = self.pool.query(READ_BALANCE, json!([account])).await?;

        if let Some(balance) = balance_after_payment(&rows) {
            network.charge(payment).await;
            let values = json!([account, balance]);
            self.pool.query::<Value>(WRITE_BALANCE, values).await?;
        }

        Ok(())
    }

    /// Occupies a connection while it waits for the row, and during the call.
    async fn pay_with_row_lock(
        &self,
        payment: &CardPayment,
        network: &CardNetwork,
    ) -> Result<(), PaymentError> {
        let account = payment.account;
        let connection = self.pool.acquire().await?;
        connection.execute_batch("BEGIN").await?;
        let read_and_lock = format!("{READ_BALANCE} FOR UPDATE");
        let rows = connection.query(&read_and_lock, json!([account])).await?;

        if let Some(balance) = balance_after_payment(&rows) {
            network.charge(payment).await;
            let values = json!([account, balance]);
            connection.query::<Value>(WRITE_BALANCE, values).await?;
        }

        connection.execute_batch("COMMIT").await?;
        connection.return_to_pool();
        Ok(())
    }

    /// Reserves the money before the call. The idempotency key is the pending row's primary key, so
    /// a duplicate fails without reserving anything.
    async fn pay_with_pending_row(
        &self,
        payment: &CardPayment,
        network: &CardNetwork,
    ) -> Result<(), PaymentError> {
        const RESERVE: &str = "
            WITH reserved AS (
                UPDATE accounts SET balance = balance - $2 WHERE id = $1 AND balance >= $2
                RETURNING id)
            INSERT INTO payments SELECT $3, id, 'pending' FROM reserved RETURNING status";
        const SETTLE: &str = "UPDATE payments SET status = 'paid' WHERE idempotency_key = $1";

        let key = &payment.idempotency_key;
        let values = json!([payment.account, PAYMENT_AMOUNT, key]);
        let pending = self.pool.query::<Value>(RESERVE, values).await?;

        if !pending.is_empty() {
            network.charge(payment).await;
            self.pool.query::<Value>(SETTLE, json!([key])).await?;
        }

        Ok(())
    }

    /// Waits at the sidecar, and passes the token with the read and the write (`docs/fencing.md`).
    async fn pay_with_pawl(
        &self,
        payment: &CardPayment,
        network: &CardNetwork,
    ) -> Result<(), PaymentError> {
        const READ: &str =
            "UPDATE accounts SET fence = $2 WHERE id = $1 AND fence <= $2 RETURNING balance";
        const WRITE: &str =
            "UPDATE accounts SET balance = $3 WHERE id = $1 AND fence = $2 RETURNING balance";

        let account = payment.account;
        let key = format!("account/{account}");
        let lease = self.locks.lock(key).wait(LOCK_WAIT).await?;
        let token = lease.token();
        let rows = self.query_fenced(READ, json!([account, token])).await?;

        if let Some(balance) = balance_after_payment(&rows) {
            lease.check()?;
            network.charge(payment).await;
            self.query_fenced(WRITE, json!([account, token, balance]))
                .await?;
        }

        Ok(lease.release().await?)
    }

    /// Runs a statement that matches no row if its token is stale.
    async fn query_fenced(
        &self,
        sql: &str,
        values: Value,
    ) -> Result<Vec<BalanceRow>, PaymentError> {
        let rows = self.pool.query(sql, values).await?;
        if rows.is_empty() {
            return Err(PaymentError::StaleToken);
        }
        Ok(rows)
    }
}

/// Returns `None` if the account cannot afford the payment.
fn balance_after_payment(rows: &[BalanceRow]) -> Option<i64> {
    let balance = rows.first()?.balance;
    (balance >= PAYMENT_AMOUNT).then(|| balance - PAYMENT_AMOUNT)
}
