//! Transactions: the locks on rows, and the writes that depend on earlier reads.

use serde_json::{Value, json};

use super::pool::Lent;
use super::{Account, Order, Row, Snapshot, StoreError, Token, statements};
use crate::clock;

/// Maximum sum of deductions of one account. It is so far below `i64::MAX` that concurrent writes cannot overflow it.
const DEDUCTED_LIMIT: i64 = 1_000_000_000_000_000_000;

/// A write that depends on earlier reads.
#[derive(Debug)]
pub struct Change {
    /// The account as it was read, and the amount to withdraw.
    pub account: Option<(Account, i64)>,
    /// The order as it was read, and its new status.
    pub order: Option<(Order, &'static str)>,
}

/// The author of a [`Change`], and the conditions under which it is applied.
#[derive(Debug, Clone, Copy, Default)]
pub struct Writer<'a> {
    /// The replica, for the ledger.
    pub replica: &'a str,
    /// The lock mode, for the ledger.
    pub mode: &'a str,
    /// The fencing tokens of the rows, the account's first. A row without one is not fenced.
    pub tokens: &'a [Token],
    /// Whether the write is refused if a row has changed since the read.
    pub compares_versions: bool,
}

/// An open transaction. If it is dropped, nothing is written.
pub struct Transaction<'a>(Lent<'a>);

impl<'a> Transaction<'a> {
    pub(super) async fn begin(connection: Lent<'a>) -> Result<Self, StoreError> {
        connection.batch(connection.dialect().begin).await?;
        Ok(Self(connection))
    }

    /// Reads rows, and locks them against all other writers until the transaction ends. Name the account first, so that
    /// two payments cannot deadlock.
    pub async fn lock(&self, rows: &[Row]) -> Result<Snapshot, StoreError> {
        Snapshot::read(&self.0, rows, self.0.dialect().lock).await
    }

    /// Applies a change completely and commits, or writes nothing.
    pub async fn apply(self, change: &Change, writer: Writer<'_>) -> Result<(), StoreError> {
        let written = self.write(change, writer).await;
        self.end(written).await
    }

    /// Writes nothing. Unlike dropping the transaction, this keeps its connection open.
    pub async fn roll_back(self) {
        if self.0.batch("ROLLBACK").await.is_ok() {
            self.0.give_back();
        }
    }

    pub(super) async fn open_account(self, id: &str, balance: i64) -> Result<Account, StoreError> {
        let values = json!([id, balance, clock::wall_ms()]);
        let opened = self.0.query(statements::OPEN_ACCOUNT, values).await?.pop();
        let sql = "DELETE FROM ledger WHERE user_id = $1";
        self.0.query::<Value>(sql, json!([id])).await?;
        self.end(opened.ok_or(StoreError::Changed)).await
    }

    async fn end<T>(self, outcome: Result<T, StoreError>) -> Result<T, StoreError> {
        if outcome.is_err() {
            self.roll_back().await;
            return outcome;
        }
        self.0.batch("COMMIT").await.map_err(|error| match error {
            StoreError::Unreachable(why) => StoreError::Unconfirmed(why),
            other => other,
        })?;
        self.0.give_back();
        outcome
    }

    async fn write(&self, change: &Change, writer: Writer<'_>) -> Result<(), StoreError> {
        let mut tokens = writer.tokens.iter().copied();
        let compared = |version: i64| writer.compares_versions.then_some(version);
        if let Some((read, amount)) = &change.account {
            let is_in_range = read.deducted.saturating_add(*amount) <= DEDUCTED_LIMIT;
            let balance = read.balance.checked_sub(*amount).filter(|_| is_in_range);
            let balance = balance.ok_or(StoreError::Overflow)?;
            let (row, token) = (Row::Account(read.user_id.clone()), tokens.next());
            let values = [balance, read.reflected + 1, *amount, read.epoch].map(Value::from);
            self.update(
                statements::DEDUCT,
                &row,
                token,
                compared(read.version),
                &values,
            )
            .await?;
            let order = change.order.as_ref().map(|(order, _)| &order.id);
            let token = token.map(|token| token.place().1);
            let entry = json!([
                read.user_id,
                amount,
                read.balance,
                balance,
                order,
                token,
                writer.mode,
                writer.replica,
                clock::wall_ms()
            ]);
            self.0.query::<Value>(statements::ENTER, entry).await?;
        }
        if let Some((read, status)) = &change.order {
            let (row, token) = (Row::Order(read.id.clone()), tokens.next());
            let values = [json!(status), json!(read.version + 1)];
            self.update(
                statements::SET_STATUS,
                &row,
                token,
                compared(read.version),
                &values,
            )
            .await?;
        }
        Ok(())
    }

    /// Updates a row unless its fence has seen a higher token or its version differs. The comparisons are part of the
    /// statement that writes, so no other writer can come between them. `values` are those from `$4` on.
    async fn update(
        &self,
        (assignments, condition): (&str, &str),
        row: &Row,
        token: Option<Token>,
        version: Option<i64>,
        values: &[Value],
    ) -> Result<(), StoreError> {
        let (table, key, id) = row.place();
        let (fence, token) = token.map(Token::place).unzip();
        let fence = fence.unwrap_or("last_token");
        let sql = format!(
            "UPDATE {table} SET {assignments}, {fence} = COALESCE($2, {fence})
            WHERE {key} = $1 AND {fence} <= COALESCE($2, {fence}) AND version = COALESCE($3, version) AND {condition}
            RETURNING version"
        );
        let values = [&[json!(id), json!(token), json!(version)], values].concat();
        if !self.0.query::<Value>(&sql, values.into()).await?.is_empty() {
            return Ok(());
        }
        let sql = format!("SELECT {fence} FROM {table} WHERE {key} = $1");
        let seen: Option<Value> = self.0.query(&sql, json!([id])).await?.pop();
        Err(match token.zip(seen.and_then(|row| row[fence].as_i64())) {
            Some((token, highest)) if token < highest => StoreError::Stale { token, highest },
            _ => StoreError::Changed,
        })
    }
}
