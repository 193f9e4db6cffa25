//! The rows of the store. The fields of each type are named as its columns.
//!
//! # How lost updates are counted
//! Each account has two counters. The database increments `applied` on every write. `reflected` is part of the balance:
//! a writer stores the value that it *read* plus one. A write that overwrites another one's balance also overwrites its
//! `reflected`. So `applied - reflected` is exactly the number of acknowledged deductions that are missing from the
//! balance.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{StoreError, pool::Lent};

/// The default account, and the default owner of an order.
pub const USER: &str = "1";
/// The default balance of an account.
pub const BALANCE: i64 = 1000;
/// The default amount of a deduction and of an order.
pub const AMOUNT: i64 = 100;

/// The name of a row. Its text is the key of its lock.
#[derive(Debug, Clone)]
pub enum Row {
    /// The account of this user.
    Account(String),
    /// The order with this id.
    Order(String),
}

impl Row {
    /// Its table, the table's key column, and its key.
    pub(super) fn place(&self) -> (&'static str, &'static str, &str) {
        match self {
            Self::Account(user_id) => ("accounts", "user_id", user_id),
            Self::Order(id) => ("orders", "id", id),
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(user_id) => write!(f, "account/{user_id}"),
            Self::Order(id) => write!(f, "order/{id}"),
        }
    }
}

/// A fencing token. Callers' tokens have a different source than the bank's, so the two are never compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token {
    /// The bank's own: that of its lock, or one from [`super::Store::draw`].
    Own(i64),
    /// The caller's `X-Fence-Token`.
    Caller(i64),
}

impl Token {
    /// The column with the highest token of its source, and its number.
    pub(super) fn place(self) -> (&'static str, i64) {
        match self {
            Self::Own(token) => ("last_token", token),
            Self::Caller(token) => ("caller_token", token),
        }
    }
}

/// An account as it was read.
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
    /// Incremented by every write; never decreases.
    pub version: i64,
    /// Incremented whenever the account is opened. A write that read an earlier value is refused.
    pub epoch: i64,
    /// The highest of the bank's own fencing tokens.
    pub last_token: i64,
}

impl Account {
    /// The values that are shown for an account that was not opened yet.
    pub fn new(user_id: &str) -> Self {
        Self {
            user_id: user_id.to_owned(),
            initial: BALANCE,
            balance: BALANCE,
            ..Self::default()
        }
    }

    /// The expected balance: the initial balance minus all acknowledged deductions.
    pub fn expected(&self) -> i64 {
        self.initial.saturating_sub(self.deducted)
    }

    /// Acknowledged deductions since the account was last opened that are missing from the balance.
    pub fn lost_updates(&self) -> i64 {
        self.applied - self.reflected
    }
}

/// An order as it was read.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all(serialize = "camelCase"))]
pub struct Order {
    /// Its id.
    pub id: String,
    /// The owner's id.
    pub user_id: String,
    /// Its price, in units.
    pub amount: i64,
    /// `pending`, `processing`, `completed`, `paid`, `shipped` or `cancelled`.
    pub status: String,
    /// A writer stores the version that it read plus one, so a lost write shows as a version that is too low.
    pub version: i64,
    /// The highest of the bank's own fencing tokens.
    pub last_token: i64,
    /// The highest `X-Fence-Token`.
    pub caller_token: i64,
}

impl Order {
    /// A new order with the default values.
    pub fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            user_id: USER.to_owned(),
            amount: AMOUNT,
            status: "pending".to_owned(),
            version: 1,
            last_token: 0,
            caller_token: 0,
        }
    }
}

/// The rows that a request has read. A row that it did not name, or that does not exist, is `None`.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// The account.
    pub account: Option<Account>,
    /// The order.
    pub order: Option<Order>,
}

impl Snapshot {
    /// `lock` is the end of each `SELECT`.
    pub(super) async fn read(
        from: &Lent<'_>,
        rows: &[Row],
        lock: &str,
    ) -> Result<Self, StoreError> {
        let mut snapshot = Self::default();
        for row in rows {
            let (table, key, id) = row.place();
            let sql = format!("SELECT * FROM {table} WHERE {key} = $1 {lock}");
            match row {
                Row::Account(_) => snapshot.account = from.query(&sql, json!([id])).await?.pop(),
                Row::Order(_) => snapshot.order = from.query(&sql, json!([id])).await?.pop(),
            }
        }
        Ok(snapshot)
    }
}

/// Sums over all accounts.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all(serialize = "camelCase"))]
pub struct Totals {
    /// Balances.
    pub balance: f64,
    /// The expected balances.
    pub expected: f64,
    /// All acknowledged deductions that are missing from balances, including those from before resets.
    pub lost_updates: f64,
}
