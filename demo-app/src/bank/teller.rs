//! Reads, waits and writes, in one of the four lock modes of [`ways`].
//!
//! The decision (is the balance sufficient?) is a function of the values that were read. Everything else is the same
//! for a deduction, a payment and an order. The simulated delay is where a garbage collection or a busy machine causes
//! the most damage: after the last check of the lease and before the write. No check by the client can close that gap,
//! but the fence can.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::Serialize;

use super::mode::LockMode;
use super::problem::BankError;
use crate::clock::Instant;
use crate::locks::Locks;
use crate::pawl::{Lease, Pawl, PawlError};
use crate::store::{Account, Change, Guard, Order, Outcome, Store, Tokens};

mod ways;

/// The rows that a request concerns.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    /// The account, if any.
    pub user_id: Option<String>,
    /// The order, if any.
    pub order: Option<String>,
}

impl Subject {
    /// The keys to lock, in the order of locking.
    fn keys(&self) -> Vec<String> {
        let account = self.user_id.iter().map(|u| format!("account/{u}"));
        account
            .chain(self.order.iter().map(|o| format!("order/{o}")))
            .collect()
    }
}

/// The caller's headers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Caller {
    /// `X-Fence-Token`. In the lock mode `sidecar` it means that the caller holds the lock itself, so the bank does not
    /// acquire it.
    pub token: Option<i64>,
    /// `X-Simulate-Delay`: a pause right before the write.
    pub delay: Duration,
}

/// The changes to write.
#[derive(Debug, Clone, Default)]
pub struct Effect {
    /// The amount to withdraw from the account.
    pub amount: Option<i64>,
    /// The new status of the order.
    pub status: Option<String>,
}

/// A decision: maps the values that were read to the changes to write.
pub type Decide =
    dyn Fn(Option<&Account>, Option<&Order>) -> Result<Effect, BankError> + Send + Sync;

/// How the lock was held for a request.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LockUse {
    /// The token that the write carried.
    pub fencing_token: u64,
    /// How long the acquire waited in the queue.
    pub waited_ms: u64,
    /// When the bank started to hold the lock, in microseconds of `CLOCK_BOOTTIME`.
    pub held_from: Instant,
    /// When it stopped: the earlier of the release and the lease's deadline.
    pub held_until: Instant,
    /// The reason, if the lock was lost before the release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<String>,
}

/// The result of a write.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Receipt {
    /// The account's balance after the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<i64>,
    /// The order's status after the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order_status: Option<String>,
    /// The order's version after the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<i64>,
    /// The lock mode of the request.
    pub mode: &'static str,
    /// The replica that served the request.
    pub replica: String,
    /// How long the request waited for others, in milliseconds.
    pub waited_ms: u64,
    /// The number of attempts, in the lock mode `optimistic`.
    pub tries: u32,
    /// The lock, in the lock mode `sidecar`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock: Option<LockUse>,
}

/// The settings of one replica.
#[derive(Debug)]
pub struct Teller {
    /// The store of the accounts.
    pub store: Box<dyn Store>,
    /// The protection of a read and the write that depends on it.
    pub mode: LockMode,
    /// Whether writes carry fencing tokens.
    pub fencing: bool,
    /// The sidecar, in the lock mode `sidecar`.
    pub locks: Option<Locks>,
    /// The time between the check and the write.
    pub think: Duration,
    /// How long `optimistic` retries.
    pub patience: Duration,
    /// This replica's name.
    pub replica: String,
    /// The number of requests that `X-Simulate-Delay` is delaying.
    pub delayed: AtomicU64,
}

impl Teller {
    /// Serves a request. Run it in a task that is not cancelled, so that its lock is always released.
    pub async fn serve(
        &self,
        subject: &Subject,
        caller: Caller,
        decide: &Decide,
    ) -> Result<Receipt, BankError> {
        self.add_missing(subject).await?;
        let served = match (self.mode, &self.locks) {
            (LockMode::Sidecar, Some(locks)) if caller.token.is_none() => {
                self.under_a_lock(locks, subject, caller.delay, decide)
                    .await
            }
            (LockMode::Row, _) => self.in_a_transaction(subject, caller, decide).await,
            (LockMode::Optimistic, _) => self.until_unchanged(subject, caller, decide).await,
            (LockMode::None | LockMode::Sidecar, _) => self.unlocked(subject, caller, decide).await,
        };
        if let Err(error) = &served {
            tracing::info!(instance = %self.replica, code = error.code(), %error, "refused");
        }
        served
    }

    /// Creates an order under the lock that each later change of it takes; `false` if an order with this id exists.
    pub async fn create(&self, order: Order, caller: Caller) -> Result<bool, BankError> {
        let lease = match &self.locks {
            Some(Locks { pawl, terms, .. }) if caller.token.is_none() => {
                let key = format!("order/{}", order.id);
                let lease = pawl.acquire_if_reachable(&[&key], terms).await?;
                Some((pawl, lease))
            }
            _ => None,
        };
        let token = lease.as_ref().filter(|_| self.fencing);
        let order = Order {
            last_token: token.map_or(0, |(_, lease)| as_token(lease.token()).unwrap_or(0)),
            caller_token: caller.token.unwrap_or(0),
            ..order
        };
        let made = self.store.create_order(&order).await;
        if let Some((pawl, lease)) = lease {
            release(pawl, &lease).await;
        }
        if made? {
            let (id, status, version) = (&order.id, &order.status, order.version);
            tracing::info!(instance = %self.replica, order = %id, %status, version, "wrote");
            return Ok(true);
        }
        Ok(false)
    }

    /// Accounts and orders have default values before they are created.
    async fn add_missing(&self, subject: &Subject) -> Result<(), BankError> {
        if let Some(user_id) = &subject.user_id
            && self.store.account(user_id).await?.is_none()
        {
            self.store.add_account(&Account::unopened(user_id)).await?;
        }
        if let Some(order) = &subject.order
            && self.store.order(order).await?.is_none()
        {
            self.store.create_order(&Order::unmade(order)).await?;
        }
        Ok(())
    }

    fn log_read(&self, account: Option<&Account>, order: Option<&Order>) {
        let instance = &self.replica;
        if let Some(Account {
            user_id, balance, ..
        }) = account
        {
            tracing::info!(%instance, account = %user_id, balance, "read");
        }
        if let Some(Order {
            id,
            status,
            version,
            ..
        }) = order
        {
            tracing::info!(%instance, order = %id, %status, version, "read");
        }
    }

    /// Reports the outcome of a write in the log and to the caller.
    fn settle(
        &self,
        change: &Change,
        outcome: &Outcome,
        receipt: Receipt,
    ) -> Result<Receipt, BankError> {
        match *outcome {
            Outcome::Stale { token, highest } => return Err(BankError::Stale { token, highest }),
            Outcome::Changed => return Err(BankError::Reopened),
            Outcome::Applied => {}
        }
        let instance = &self.replica;
        if let Some((read, amount, _)) = &change.account {
            let (was, balance) = (read.balance, read.balance - amount);
            tracing::info!(%instance, account = %read.user_id, was, balance, "wrote");
        }
        if let Some((read, status, _)) = &change.order {
            let (was, version) = (read.version, read.version + 1);
            tracing::info!(%instance, order = %read.id, %status, was, version, "wrote");
        }
        Ok(receipt)
    }

    async fn stall(&self, delay: Duration) {
        if !delay.is_zero() {
            tracing::info!(instance = %self.replica, ?delay, "stopped before the write");
            self.delayed.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(delay).await;
            self.delayed.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn change(
        &self,
        account: Option<Account>,
        order: Option<Order>,
        effect: Effect,
        guards: Guards,
    ) -> (Change, Receipt) {
        let written = account.as_ref().zip(effect.amount);
        let receipt = Receipt {
            balance: written.map(|(account, amount)| account.balance - amount),
            version: order.as_ref().map(|order| order.version + 1),
            order_status: effect.status.clone(),
            mode: self.mode.name(),
            replica: self.replica.clone(),
            waited_ms: 0,
            tries: 1,
            lock: None,
        };
        let guard = |tokens| Guard {
            tokens,
            unchanged: guards.unchanged,
        };
        let change = Change {
            account: account
                .zip(effect.amount)
                .map(|(a, amount)| (a, amount, guard(guards.account))),
            order: order
                .zip(effect.status)
                .map(|(o, status)| (o, status, guard(guards.order))),
            mode: self.mode.name(),
            replica: self.replica.clone(),
        };
        (change, receipt)
    }
}

/// The conditions of a write: the fencing tokens of both rows, and whether the rows must be unchanged.
#[derive(Debug, Clone, Copy, Default)]
struct Guards {
    account: Tokens,
    order: Tokens,
    unchanged: bool,
}

impl Guards {
    /// `own` are the tokens of the subject's keys, in their order. The caller's token belongs to the first key.
    fn new(subject: &Subject, own: &[i64], caller: Option<i64>) -> Self {
        let token = |at: usize| own.get(at).copied();
        let first = Tokens {
            own: token(0),
            caller,
        };
        let second = Tokens {
            own: token(1),
            caller: None,
        };
        let (account, order) = match &subject.user_id {
            Some(_) => (first, second),
            None => (Tokens::default(), first),
        };
        Self {
            account,
            order,
            unchanged: false,
        }
    }
}

/// Releases a lock. Returns the reason if it had been lost.
async fn release(pawl: &Pawl, lease: &Lease) -> Option<String> {
    match pawl.release(lease).await {
        Ok(()) => None,
        Err(PawlError::Lost { reason }) => Some(reason),
        Err(error) => {
            tracing::warn!(%error, "a lock was not released and remains until it expires");
            None
        }
    }
}

fn as_token(token: u64) -> Option<i64> {
    i64::try_from(token).ok()
}

fn as_ms(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}
