//! Executes an operation (read, pause, write) in one of the four lock modes.
//!
//! Every operation pauses for the *think time* (`--think`) between its read and its write. A caller
//! can request a further delay with the header `X-Simulate-Delay`. That delay is inserted where a
//! garbage collection pause or an overloaded machine does the most damage: after the last check of
//! the lease and before the write. No client-side check can close that gap, but fencing can.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pawl_client::Lease;
use serde::Serialize;

use super::operation::{BankOperation, CallerHeaders};
use super::{Bank, mode::LockMode, problem::BankError};
use crate::clock::{self, BootInstant};
use crate::locks::LockProvider;
use crate::store::{
    FencingToken, Order, RowChanges, RowId, RowSnapshot, StoreError, Transaction, WriteContext,
};

/// How long the lease of a request with `X-Simulate-Delay` lasts, unless `LOCK_TTL` is set.
const SIMULATED_DELAY_TTL: Duration = Duration::from_secs(1);

/// The response to a successful write.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WriteReceipt {
    #[serde(skip_serializing_if = "Option::is_none")]
    balance: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    order_status: Option<&'static str>,
    /// The order's version after the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    mode: &'static str,
    replica: String,
    /// How long the request waited for other requests.
    waited_ms: u128,
    /// The number of attempts. Only the `optimistic` lock mode makes more than one.
    tries: u32,
    /// Present only if the bank acquired a lock from the sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    lock: Option<LockDetails>,
}

/// Describes the lock that a request held. Instants are in microseconds on `CLOCK_BOOTTIME`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LockDetails {
    fencing_token: u64,
    waited_ms: u128,
    held_from: BootInstant,
    /// The time of the release or the lease's first deadline, whichever came first.
    held_until: BootInstant,
    /// Why the lock was lost, if that happened before the release.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<String>,
}

impl Bank {
    /// Executes an operation. Call this from a task that is never cancelled, so that the lock is
    /// not released while a write is still on its way.
    pub(super) async fn execute(
        &self,
        operation: &BankOperation,
    ) -> Result<WriteReceipt, BankError> {
        self.store.create_missing(&operation.rows).await?;

        let token = operation.caller.token.map(FencingToken::Caller);
        let tokens = token.as_slice();
        let delay = operation.caller.delay;
        let result = match (self.mode, &self.locks) {
            (LockMode::Row, _) => self.execute_with_row_lock(operation, tokens).await,
            (LockMode::Optimistic, _) => self.execute_optimistically(operation, tokens).await,
            // A caller that sends its own token already holds the lock.
            _ if token.is_some() => self.read_pause_write(operation, tokens, delay, None).await,
            (_, Some(locks)) => self.execute_with_sidecar_lock(locks, operation).await,
            (_, None) => self.execute_unlocked(operation).await,
        };

        result.inspect_err(|error| {
            tracing::info!(instance = %self.replica, code = error.code(), %error, "refused");
        })
    }

    /// Creates an order, under the same lock that later changes to it will take. The order's fence
    /// starts at the request's token.
    pub(super) async fn create_order(
        &self,
        mut order: Order,
        caller: CallerHeaders,
    ) -> Result<(), BankError> {
        order.caller_token = caller.token.unwrap_or(0);

        let created = match &self.locks {
            Some(locks) if caller.token.is_none() => {
                let simulated_delay = Duration::ZERO;
                let lease =
                    acquire(locks, &[RowId::Order(order.id.clone())], simulated_delay).await?;
                if self.fencing {
                    order.last_token = lease.token().cast_signed();
                }
                let created = self.store.create_order(&order).await;
                // A loss does not matter here, because the insert is atomic.
                let _ = lease.release().await;
                created?
            }
            _ => self.store.create_order(&order).await?,
        };

        if !created {
            return Err(BankError::OrderExists(order.id));
        }

        let id = &order.id;
        let status = &order.status;
        let version = order.version;
        tracing::info!(instance = %self.replica, order = %id, %status, version, "wrote");
        Ok(())
    }

    /// The `none` lock mode: writers are not isolated from each other.
    ///
    /// With fencing enabled, the store issues the tokens, since there is no lock to issue them. A
    /// write is then refused if another request has started in the meantime.
    async fn execute_unlocked(&self, operation: &BankOperation) -> Result<WriteReceipt, BankError> {
        let mut tokens = Vec::new();
        for row in operation.rows.iter().filter(|_| self.fencing) {
            tokens.push(self.store.issue_token(row).await?);
        }

        let delay = operation.caller.delay;
        self.read_pause_write(operation, &tokens, delay, None).await
    }

    /// The `sidecar` lock mode: acquires the lock, does the work, and releases the lock whether or
    /// not the work succeeded.
    async fn execute_with_sidecar_lock(
        &self,
        locks: &LockProvider,
        operation: &BankOperation,
    ) -> Result<WriteReceipt, BankError> {
        let delay = operation.caller.delay;
        let started_at = clock::now();
        let lease = acquire(locks, &operation.rows, delay).await?;
        let held_from = clock::now();
        let deadline = held_from + lease.remaining();

        let tokens = lease.tokens().iter().filter(|_| self.fencing);
        let tokens: Vec<FencingToken> =
            tokens.map(|t| FencingToken::Own(t.cast_signed())).collect();
        let result = self
            .read_pause_write(operation, &tokens, delay, Some(&lease))
            .await;

        let lock = LockDetails {
            fencing_token: lease.token(),
            waited_ms: held_from.duration_since(started_at).as_millis(),
            held_from,
            held_until: clock::now().min(deadline),
            lost: lease.release().await.err().map(|lost| lost.reason),
        };

        Ok(WriteReceipt {
            waited_ms: lock.waited_ms,
            lock: Some(lock),
            ..result?
        })
    }

    /// The `row` lock mode: the database locks the rows until the transaction ends.
    async fn execute_with_row_lock(
        &self,
        operation: &BankOperation,
        tokens: &[FencingToken],
    ) -> Result<WriteReceipt, BankError> {
        let started_at = clock::now();
        let transaction = self.store.begin().await?;
        let snapshot = transaction.lock(&operation.rows).await?;
        let waited_ms = started_at.elapsed().as_millis();

        let change = match self.decide_and_pause(operation, snapshot).await {
            Ok(change) => change,
            Err(refusal) => {
                transaction.roll_back().await;
                return Err(refusal);
            }
        };

        self.simulate_delay(operation.caller.delay).await;
        let receipt = self.write(transaction, &change, tokens).await?;
        Ok(WriteReceipt {
            waited_ms,
            ..receipt
        })
    }

    /// The `optimistic` lock mode: repeats the operation until no other request changes the rows
    /// between the read and the write.
    async fn execute_optimistically(
        &self,
        operation: &BankOperation,
        tokens: &[FencingToken],
    ) -> Result<WriteReceipt, BankError> {
        let started_at = clock::now();
        let mut tries = 1;
        let mut delay = operation.caller.delay;

        loop {
            let waited_ms = started_at.elapsed().as_millis();
            match self.read_pause_write(operation, tokens, delay, None).await {
                Err(BankError::Store(StoreError::ConcurrentChange)) => {}
                result => {
                    return Ok(WriteReceipt {
                        waited_ms,
                        tries,
                        ..result?
                    });
                }
            }

            if started_at.elapsed() >= self.retry_timeout {
                return Err(BankError::Contended { tries });
            }

            let keys = lock_keys(&operation.rows).join(" ");
            tracing::info!(instance = %self.replica, keys, tries, "modified concurrently since the read; retrying");
            tries += 1;
            // The simulated delay applies only to the first attempt.
            delay = Duration::ZERO;

            // Use full jitter, so that the requests that lost this round do not collide again in
            // the next.
            let max_backoff = self.think_time.max(Duration::from_millis(1));
            tokio::time::sleep(max_backoff.mul_f64(rand::random())).await;
        }
    }

    /// Reads, pauses and writes. The read and the write are separate transactions, so other writers
    /// can interfere unless a lease excludes them. If a `lease` is given, it is checked before the
    /// write.
    async fn read_pause_write(
        &self,
        operation: &BankOperation,
        tokens: &[FencingToken],
        delay: Duration,
        lease: Option<&Lease>,
    ) -> Result<WriteReceipt, BankError> {
        for (row, token) in operation.rows.iter().zip(tokens) {
            self.store.raise_fence(row, *token).await?;
        }

        let snapshot = self.store.read(&operation.rows).await?;
        let change = self.decide_and_pause(operation, snapshot).await?;

        if lease.is_some_and(|lease| lease.check().is_err()) {
            return Err(BankError::LockLost);
        }
        self.simulate_delay(delay).await;
        self.write(self.store.begin().await?, &change, tokens).await
    }

    /// Decides what to write, and then sleeps for the think time. This pause between the read and
    /// the write is what lets requests overlap.
    async fn decide_and_pause(
        &self,
        operation: &BankOperation,
        snapshot: RowSnapshot,
    ) -> Result<RowChanges, BankError> {
        let instance = &self.replica;
        if let Some(account) = &snapshot.account {
            tracing::info!(%instance, account = %account.user_id, balance = account.balance, "read");
        }
        if let Some(order) = &snapshot.order {
            tracing::info!(%instance, order = %order.id, status = %order.status, version = order.version, "read");
        }

        let change = operation.decide(snapshot)?;
        tokio::time::sleep(self.think_time).await;
        Ok(change)
    }

    /// Sleeps for the duration of `X-Simulate-Delay`, as if the process had been stopped.
    async fn simulate_delay(&self, delay: Duration) {
        if !delay.is_zero() {
            tracing::info!(instance = %self.replica, ?delay, "pausing before the write");
            self.delayed.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(delay).await;
            self.delayed.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Applies a change and commits it. In the returned receipt, the caller fills in the fields
    /// that depend on the lock mode.
    async fn write(
        &self,
        transaction: Transaction<'_>,
        change: &RowChanges,
        tokens: &[FencingToken],
    ) -> Result<WriteReceipt, BankError> {
        let instance = &self.replica;
        let mode = self.mode.name();
        let context = WriteContext {
            replica: instance,
            mode,
            tokens,
            compares_versions: self.mode == LockMode::Optimistic,
        };
        transaction.apply(change, context).await?;

        let balance = change.account.as_ref().map(|(account, amount)| {
            let was = account.balance;
            let balance = account.balance - amount;
            tracing::info!(%instance, account = %account.user_id, was, balance, "wrote");
            balance
        });
        let order = change.order.as_ref().map(|(order, status)| {
            let was = order.version;
            let version = order.version + 1;
            tracing::info!(%instance, order = %order.id, %status, was, version, "wrote");
            (*status, version)
        });
        let (order_status, version) = order.unzip();

        Ok(WriteReceipt {
            balance,
            order_status,
            version,
            mode,
            replica: instance.clone(),
            waited_ms: 0,
            tries: 1,
            lock: None,
        })
    }
}

fn lock_keys(rows: &[RowId]) -> Vec<String> {
    rows.iter().map(RowId::to_string).collect()
}

/// Acquires the locks for all rows, unless the backend becomes unavailable during the wait.
///
/// A non-zero `delay` simulates a process that is stopped together with its sidecar after acquiring
/// its lock. The lease then ends after one ttl, as if nobody renewed it.
async fn acquire(
    locks: &LockProvider,
    rows: &[RowId],
    delay: Duration,
) -> Result<Lease, BankError> {
    let keys = lock_keys(rows);
    let mut lock = locks.lock(&keys);
    if !delay.is_zero() {
        let ttl = locks.ttl.unwrap_or(SIMULATED_DELAY_TTL);
        lock = lock.ttl(ttl).max_hold(ttl);
    }

    let first_key = keys.first().map_or("", String::as_str);
    tokio::select! {
        biased;
        lease = lock => Ok(lease?),
        detail = locks.inspector.wait_for_outage(first_key) => Err(BankError::LockOutage(detail)),
    }
}
