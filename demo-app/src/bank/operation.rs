//! Requests that change the store. What to write is decided by a pure function of the rows that
//! were read.

use std::time::Duration;

use super::problem::BankError;
use crate::store::{DEFAULT_AMOUNT, RowChanges, RowId, RowSnapshot};

/// The new status of an order, and the status that the order must currently have. `None` allows any
/// current status.
pub(super) type StatusTransition = (&'static str, Option<&'static str>);

pub(super) const PAID: StatusTransition = ("paid", Some("pending"));
pub(super) const COMPLETED: StatusTransition = ("completed", None);
/// Every status that a caller may request.
pub(super) const TRANSITIONS: [StatusTransition; 6] = [
    ("pending", None),
    ("processing", None),
    COMPLETED,
    PAID,
    ("shipped", Some("paid")),
    ("cancelled", Some("pending")),
];

/// The request headers with which a caller can influence an operation.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallerHeaders {
    /// `X-Fence-Token`, which applies to the operation's first row. In the `sidecar` lock mode it
    /// means that the caller already holds the lock, so the bank does not acquire it.
    pub(super) token: Option<i64>,
    /// `X-Simulate-Delay`: a pause right before the write.
    pub(super) delay: Duration,
}

/// A deduction from an account, a status change of an order, or a payment, which changes both an
/// account and an order.
#[derive(Debug)]
pub(super) struct BankOperation {
    /// The rows to change, in locking order. The account comes first.
    pub(super) rows: Vec<RowId>,
    /// The amount to withdraw, if the caller specified one.
    pub(super) amount: Option<i64>,
    /// The status change to apply. It is ignored unless `rows` includes an order.
    pub(super) transition: StatusTransition,
    pub(super) caller: CallerHeaders,
}

impl BankOperation {
    /// Returns the change to write, or the reason why the request is refused.
    pub(super) fn decide(&self, snapshot: RowSnapshot) -> Result<RowChanges, BankError> {
        let (to, required_status) = self.transition;
        let mut amount = self.amount.unwrap_or(DEFAULT_AMOUNT);

        if let Some(order) = &snapshot.order {
            if let Some(from) = required_status.filter(|from| *from != order.status) {
                let status = order.status.clone();
                return Err(BankError::InvalidTransition { status, from, to });
            }

            amount = order.amount;
            if self.amount.is_some_and(|requested| requested != amount) {
                let message =
                    format!("amount: the order costs {amount}; send that amount, or omit it");
                return Err(BankError::Invalid(message));
            }
        }

        match snapshot.account.as_ref().map(|account| account.balance) {
            Some(balance) if balance < amount => {
                Err(BankError::InsufficientFunds { balance, amount })
            }
            _ => Ok(RowChanges {
                account: snapshot.account.map(|account| (account, amount)),
                order: snapshot.order.map(|order| (order, to)),
            }),
        }
    }
}
