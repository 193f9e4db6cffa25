//! A request that changes the store, and the decision on it: a pure function of the rows that were read.

use std::time::Duration;

use super::problem::BankError;
use crate::store::{AMOUNT, Change, Row, Snapshot};

/// A status of an order, and the status that must precede it; `None` if any may.
pub(super) type Status = (&'static str, Option<&'static str>);

pub(super) const PAID: Status = ("paid", Some("pending"));
pub(super) const COMPLETED: Status = ("completed", None);
pub(super) const STATUSES: [Status; 6] = [
    ("pending", None),
    ("processing", None),
    COMPLETED,
    PAID,
    ("shipped", Some("paid")),
    ("cancelled", Some("pending")),
];

/// The caller's headers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Caller {
    /// `X-Fence-Token`, which belongs to the first row. In the lock mode `sidecar` it means that the caller holds the
    /// lock itself, so the bank does not acquire it.
    pub(super) token: Option<i64>,
    /// `X-Simulate-Delay`: a pause right before the write.
    pub(super) delay: Duration,
}

/// A deduction (an account), a change of an order (an order), or the payment of an order (both).
#[derive(Debug)]
pub(super) struct Operation {
    /// The rows in the order of locking: the account first.
    pub(super) rows: Vec<Row>,
    /// The amount to withdraw, if the caller named one.
    pub(super) amount: Option<i64>,
    /// The new status of the order, if there is one.
    pub(super) status: Status,
    pub(super) caller: Caller,
}

impl Operation {
    /// The change to write, or why the request is refused.
    pub(super) fn decide(&self, read: Snapshot) -> Result<Change, BankError> {
        let (to, after) = self.status;
        let mut amount = self.amount.unwrap_or(AMOUNT);
        if let Some(order) = &read.order {
            if let Some(from) = after.filter(|from| *from != order.status) {
                let status = order.status.clone();
                return Err(BankError::Status { status, from, to });
            }
            amount = order.amount;
            if self.amount.is_some_and(|named| named != amount) {
                let text = format!("amount: the order costs {amount}; write that, or leave it out");
                return Err(BankError::Invalid(text));
            }
        }
        match read.account.as_ref().map(|account| account.balance) {
            Some(balance) if balance < amount => Err(BankError::Insufficient { balance, amount }),
            _ => Ok(Change {
                account: read.account.map(|account| (account, amount)),
                order: read.order.map(|order| (order, to)),
            }),
        }
    }
}
