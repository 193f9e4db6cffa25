//! Reads, waits and writes, in one of the four lock modes.
//!
//! The simulated delay is where a garbage collection or a busy machine causes the most damage: after the last check of
//! the lease and before the write. No check by the client can close that gap, but the fence can.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::Serialize;

use super::operation::{Caller, Operation};
use super::{Bank, mode::LockMode, problem::BankError};
use crate::clock::{self, Instant};
use crate::locks::Locks;
use crate::pawl::{Lease, PawlError};
use crate::store::{Change, Order, Row, Snapshot, StoreError, Token, Transaction, Writer};

/// The lease's time to live for a request with `X-Simulate-Delay`, unless `LOCK_TTL` says otherwise.
const STOPPED_TTL: Duration = Duration::from_secs(1);

/// The result of a write.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Receipt {
    #[serde(skip_serializing_if = "Option::is_none")]
    balance: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    order_status: Option<&'static str>,
    /// The order's version after the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    mode: &'static str,
    replica: String,
    /// How long the request waited for others.
    waited_ms: u128,
    /// The number of attempts, in the lock mode `optimistic`.
    tries: u32,
    /// The lock, in the lock mode `sidecar`.
    #[serde(skip_serializing_if = "Option::is_none")]
    lock: Option<LockUse>,
}

/// How the lock was held for a request. Instants are microseconds of `CLOCK_BOOTTIME`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LockUse {
    fencing_token: u64,
    waited_ms: u128,
    held_from: Instant,
    /// The earlier of the release and the lease's deadline.
    held_until: Instant,
    /// The reason, if the lock was lost before the release.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<String>,
}

impl Bank {
    /// Executes an operation. Run it in a task that is not cancelled, so that its lock is always released.
    pub(super) async fn execute(&self, operation: &Operation) -> Result<Receipt, BankError> {
        self.store.add_missing(&operation.rows).await?;
        let token = operation.caller.token.map(Token::Caller);
        let (tokens, delay) = (token.as_slice(), operation.caller.delay);
        let outcome = match (self.mode, &self.locks) {
            (LockMode::Row, _) => self.in_a_transaction(operation, tokens).await,
            (LockMode::Optimistic, _) => self.until_unchanged(operation, tokens).await,
            _ if token.is_some() => self.read_think_write(operation, tokens, delay, None).await,
            (_, Some(locks)) => self.under_a_lock(locks, operation).await,
            (_, None) => self.unlocked(operation).await,
        };
        outcome.inspect_err(|error| {
            tracing::info!(instance = %self.replica, code = error.code(), %error, "refused");
        })
    }

    /// Creates an order under the lock that each later change of it takes. The fence starts with the request's token.
    pub(super) async fn create(&self, mut order: Order, caller: Caller) -> Result<(), BankError> {
        order.caller_token = caller.token.unwrap_or(0);
        let created = match &self.locks {
            Some(locks) if caller.token.is_none() => {
                let lease = acquire(locks, &[Row::Order(order.id.clone())], Duration::ZERO).await?;
                if self.fencing {
                    order.last_token = lease.token().cast_signed();
                }
                let created = self.store.create_order(&order).await;
                release(locks, &lease).await;
                created?
            }
            _ => self.store.create_order(&order).await?,
        };
        if !created {
            return Err(BankError::Exists(order.id));
        }
        let (id, status, version) = (&order.id, &order.status, order.version);
        tracing::info!(instance = %self.replica, order = %id, %status, version, "wrote");
        Ok(())
    }

    /// `none`: writers are not isolated. With fencing on, the store assigns the tokens, because there is no lock that
    /// would, and a write is refused if another request started later.
    async fn unlocked(&self, operation: &Operation) -> Result<Receipt, BankError> {
        let mut tokens = Vec::new();
        for row in operation.rows.iter().filter(|_| self.fencing) {
            tokens.push(self.store.draw(row).await?);
        }
        let delay = operation.caller.delay;
        self.read_think_write(operation, &tokens, delay, None).await
    }

    /// `sidecar`: acquire, work, release. The release is sent whatever the outcome of the work.
    async fn under_a_lock(
        &self,
        locks: &Locks,
        operation: &Operation,
    ) -> Result<Receipt, BankError> {
        let delay = operation.caller.delay;
        let lease = acquire(locks, &operation.rows, delay).await?;
        let tokens = lease.tokens().iter().filter(|_| self.fencing);
        let tokens: Vec<Token> = tokens.map(|t| Token::Own(t.cast_signed())).collect();
        let work = self.read_think_write(operation, &tokens, delay, Some(&lease));
        let outcome = work.await;
        let lock = LockUse {
            fencing_token: lease.token(),
            waited_ms: lease.waited.as_millis(),
            held_from: lease.since,
            held_until: clock::now().min(lease.deadline),
            lost: release(locks, &lease).await,
        };
        Ok(Receipt {
            waited_ms: lock.waited_ms,
            lock: Some(lock),
            ..outcome?
        })
    }

    /// `row`: the database locks the rows until the transaction ends.
    async fn in_a_transaction(
        &self,
        operation: &Operation,
        tokens: &[Token],
    ) -> Result<Receipt, BankError> {
        let began = clock::now();
        let transaction = self.store.begin().await?;
        let read = transaction.lock(&operation.rows).await?;
        let waited_ms = began.elapsed().as_millis();
        let change = match self.think(operation, read).await {
            Ok(change) => change,
            Err(refusal) => {
                transaction.roll_back().await;
                return Err(refusal);
            }
        };
        self.stall(operation.caller.delay).await;
        let receipt = self.write(transaction, &change, tokens).await?;
        Ok(Receipt {
            waited_ms,
            ..receipt
        })
    }

    /// `optimistic`: repeats everything until the rows did not change between the read and the write.
    async fn until_unchanged(
        &self,
        operation: &Operation,
        tokens: &[Token],
    ) -> Result<Receipt, BankError> {
        let (began, mut tries, mut delay) = (clock::now(), 1, operation.caller.delay);
        loop {
            let waited_ms = began.elapsed().as_millis();
            match self.read_think_write(operation, tokens, delay, None).await {
                Err(BankError::Store(StoreError::Changed)) => {}
                outcome => {
                    return Ok(Receipt {
                        waited_ms,
                        tries,
                        ..outcome?
                    });
                }
            }
            if began.elapsed() >= self.patience {
                return Err(BankError::Contended { tries });
            }
            let keys = keys(&operation.rows).join(" ");
            tracing::info!(instance = %self.replica, keys, tries, "changed by another since the read; trying again");
            // The delay applies only to the first attempt.
            (tries, delay) = (tries + 1, Duration::ZERO);
            // Full jitter, so that the losers of one round do not collide again in the next.
            let longest = self.think.max(Duration::from_millis(1));
            tokio::time::sleep(longest.mul_f64(rand::random())).await;
        }
    }

    /// Reads and writes in separate transactions, so that other writers can interfere unless a lease excludes them.
    async fn read_think_write(
        &self,
        operation: &Operation,
        tokens: &[Token],
        delay: Duration,
        lease: Option<&Lease>,
    ) -> Result<Receipt, BankError> {
        for (row, token) in operation.rows.iter().zip(tokens) {
            self.store.present(row, *token).await?;
        }
        let read = self.store.read(&operation.rows).await?;
        let change = self.think(operation, read).await?;
        if lease.is_some_and(|lease| !lease.is_held()) {
            return Err(BankError::LockLost);
        }
        self.stall(delay).await;
        self.write(self.store.begin().await?, &change, tokens).await
    }

    async fn think(&self, operation: &Operation, read: Snapshot) -> Result<Change, BankError> {
        let instance = &self.replica;
        if let Some(account) = &read.account {
            tracing::info!(%instance, account = %account.user_id, balance = account.balance, "read");
        }
        if let Some(order) = &read.order {
            tracing::info!(%instance, order = %order.id, status = %order.status, version = order.version, "read");
        }
        let change = operation.decide(read)?;
        tokio::time::sleep(self.think).await;
        Ok(change)
    }

    async fn stall(&self, delay: Duration) {
        if !delay.is_zero() {
            tracing::info!(instance = %self.replica, ?delay, "stopped before the write");
            self.delayed.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(delay).await;
            self.delayed.fetch_sub(1, Ordering::Relaxed);
        }
    }

    async fn write(
        &self,
        transaction: Transaction<'_>,
        change: &Change,
        tokens: &[Token],
    ) -> Result<Receipt, BankError> {
        let (instance, mode) = (&self.replica, self.mode.name());
        let writer = Writer {
            replica: instance,
            mode,
            tokens,
            compares_versions: self.mode == LockMode::Optimistic,
        };
        transaction.apply(change, writer).await?;
        let balance = change.account.as_ref().map(|(read, amount)| {
            let (was, balance) = (read.balance, read.balance - amount);
            tracing::info!(%instance, account = %read.user_id, was, balance, "wrote");
            balance
        });
        let order = change.order.as_ref().map(|(read, status)| {
            let (was, version) = (read.version, read.version + 1);
            tracing::info!(%instance, order = %read.id, %status, was, version, "wrote");
            (*status, version)
        });
        let (order_status, version) = order.unzip();
        Ok(Receipt {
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

fn keys(rows: &[Row]) -> Vec<String> {
    rows.iter().map(Row::to_string).collect()
}

/// Locks all rows. A delay simulates a process that is stopped after it has acquired its lock, so its lease is not
/// renewed, unless `LOCK_RENEW` says otherwise.
async fn acquire(locks: &Locks, rows: &[Row], delay: Duration) -> Result<Lease, PawlError> {
    let mut terms = locks.terms.clone();
    if !delay.is_zero() {
        terms.ttl.get_or_insert(STOPPED_TTL);
        terms.auto_renew.get_or_insert(false);
    }
    let keys = keys(rows);
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    locks.pawl.acquire_if_reachable(&keys, &terms).await
}

/// Releases a lock. Returns the reason if it had been lost.
async fn release(locks: &Locks, lease: &Lease) -> Option<String> {
    match locks.pawl.release(lease).await {
        Ok(()) => None,
        Err(PawlError::Lost { reason }) => Some(reason),
        Err(error) => {
            tracing::warn!(%error, "a lock was not released and remains until it expires");
            None
        }
    }
}
