//! The row types of the store. Their fields are named after the table columns.
//!
//! # How lost updates are counted
//! Each account has two counters. The database increments `applied` on every write. `reflected` is
//! written in the same way as the balance: a writer stores the value that it *read*, plus one. A
//! write that overwrites another writer's balance therefore also overwrites its increment of
//! `reflected`. So `applied - reflected` is exactly the number of acknowledged deductions that are
//! missing from the balance.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{StoreError, pool::PooledConnection};

/// The default account, and the default owner of an order.
pub const DEFAULT_USER_ID: &str = "1";
/// The default balance of an account.
pub const DEFAULT_BALANCE: i64 = 1000;
/// The default amount of a deduction and of an order.
pub const DEFAULT_AMOUNT: i64 = 100;

/// Identifies a row. Its `Display` output is the key of the row's lock.
#[derive(Debug, Clone)]
pub enum RowId {
    /// The account of this user.
    Account(String),
    /// The order with this id.
    Order(String),
}

impl RowId {
    /// Returns the row's table, the name of the key column, and the key's value.
    pub(super) fn location(&self) -> (&'static str, &'static str, &str) {
        match self {
            Self::Account(user_id) => ("accounts", "user_id", user_id),
            Self::Order(id) => ("orders", "id", id),
        }
    }
}

impl fmt::Display for RowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(user_id) => write!(f, "account/{user_id}"),
            Self::Order(id) => write!(f, "order/{id}"),
        }
    }
}

/// A fencing token. Callers and the bank get their tokens from different sources, so the two kinds
/// are never compared with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FencingToken {
    /// A token that the bank obtained itself, from its lock or from
    /// [`super::BankStore::issue_token`].
    Own(i64),
    /// A token that the caller sent in `X-Fence-Token`.
    Caller(i64),
}

impl FencingToken {
    /// Returns the column that stores the highest token of this kind, and the token's value.
    pub(super) fn column_and_value(self) -> (&'static str, i64) {
        match self {
            Self::Own(token) => ("last_token", token),
            Self::Caller(token) => ("caller_token", token),
        }
    }
}

/// A row of the `accounts` table.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Account {
    /// The owner's id.
    pub user_id: String,
    /// The initial balance, in units.
    pub initial: i64,
    /// The current balance, in units.
    pub balance: i64,
    /// The sum of all acknowledged deductions since the account was opened.
    pub deducted: i64,
    /// The number of acknowledged deductions since the account was opened.
    pub applied: i64,
    /// The number of deductions that the balance reflects.
    pub reflected: i64,
    /// Incremented by every write. It never decreases.
    pub version: i64,
    /// Incremented whenever the account is reset. A write that is based on an earlier epoch is
    /// refused.
    pub epoch: i64,
    /// The highest fencing token that the bank itself has presented.
    pub last_token: i64,
}

impl Account {
    /// Returns the default values, which the API reports for an account that has not been opened
    /// yet.
    pub fn new(user_id: &str) -> Self {
        Self {
            user_id: user_id.to_owned(),
            initial: DEFAULT_BALANCE,
            balance: DEFAULT_BALANCE,
            ..Self::default()
        }
    }

    /// Returns the expected balance, which is the initial balance minus all acknowledged
    /// deductions.
    pub fn expected(&self) -> i64 {
        self.initial.saturating_sub(self.deducted)
    }

    /// Returns how many of the deductions that were acknowledged since the last reset are missing
    /// from the balance.
    pub fn lost_updates(&self) -> i64 {
        self.applied - self.reflected
    }
}

/// A row of the `orders` table.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all(serialize = "camelCase"))]
pub struct Order {
    /// The order's id, which is either chosen by the caller or generated.
    pub id: String,
    /// The owner's id.
    pub user_id: String,
    /// The price, in units.
    pub amount: i64,
    /// `pending`, `processing`, `completed`, `paid`, `shipped` or `cancelled`.
    pub status: String,
    /// A writer stores the version that it read plus one, so a lost write shows up as a version
    /// that is too low.
    pub version: i64,
    /// The highest fencing token that the bank itself has presented.
    pub last_token: i64,
    /// The highest token that a caller has sent in `X-Fence-Token`.
    pub caller_token: i64,
}

impl Order {
    /// Returns a pending order with the default owner and price.
    pub fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            user_id: DEFAULT_USER_ID.to_owned(),
            amount: DEFAULT_AMOUNT,
            status: "pending".to_owned(),
            version: 1,
            last_token: 0,
            caller_token: 0,
        }
    }
}

/// The rows that a request has read.
#[derive(Debug, Default)]
pub struct RowSnapshot {
    /// `None` if no account was requested, or if it does not exist.
    pub account: Option<Account>,
    /// `None` if no order was requested, or if it does not exist.
    pub order: Option<Order>,
}

impl RowSnapshot {
    /// Reads `rows`. `lock_clause` is appended to each `SELECT`, and may be empty.
    pub(super) async fn read(
        connection: &PooledConnection<'_>,
        rows: &[RowId],
        lock_clause: &str,
    ) -> Result<Self, StoreError> {
        let mut snapshot = Self::default();
        for row in rows {
            let (table, key, id) = row.location();
            let sql = format!("SELECT * FROM {table} WHERE {key} = $1 {lock_clause}");
            match row {
                RowId::Account(_) => {
                    snapshot.account = connection.query(&sql, json!([id])).await?.pop();
                }
                RowId::Order(_) => {
                    snapshot.order = connection.query(&sql, json!([id])).await?.pop();
                }
            }
        }
        Ok(snapshot)
    }
}

/// Sums over all accounts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all(serialize = "camelCase"))]
pub struct AccountTotals {
    /// The sum of the actual balances, in units.
    pub balance: f64,
    /// The sum of the expected balances, in units.
    pub expected: f64,
    /// The number of acknowledged deductions that are missing from the balances, including those
    /// from before a reset.
    pub lost_updates: f64,
}
