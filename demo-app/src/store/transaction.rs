//! Transactions, which lock rows and apply the writes that depend on earlier reads.

use serde_json::{Value, json};

use super::pool::Lent;
use super::statements::FencedUpdate;
use super::{Account, Order, Row, Snapshot, StoreError, Token, statements};
use crate::clock;

/// The maximum sum of an account's deductions. It is far enough below `i64::MAX` that concurrent
/// writes cannot cause an overflow.
const DEDUCTED_LIMIT: i64 = 1_000_000_000_000_000_000;

/// A write that depends on earlier reads.
#[derive(Debug)]
pub struct Change {
    /// The account as it was read, and the amount to withdraw.
    pub account: Option<(Account, i64)>,
    /// The order as it was read, and its new status.
    pub order: Option<(Order, &'static str)>,
}

/// Who is writing a [`RowChanges`], and the conditions under which the write is applied.
#[derive(Debug, Clone, Copy, Default)]
pub struct Writer<'a> {
    /// The replica's name, which is recorded in the ledger.
    pub replica: &'a str,
    /// The lock mode, which is recorded in the ledger.
    pub mode: &'a str,
    /// One fencing token per row, starting with the account's. A row without a token is not fenced.
    pub tokens: &'a [Token],
    /// Whether the write is refused if a row has changed since the read.
    pub compares_versions: bool,
}

/// An open transaction. Dropping it discards its writes.
pub struct Transaction<'a>(Lent<'a>);

impl<'a> Transaction<'a> {
    pub(super) async fn begin(connection: Lent<'a>) -> Result<Self, StoreError> {
        connection.batch(connection.dialect().begin).await?;
        Ok(Self(connection))
    }

    /// Reads rows, and locks them against all other writers until the transaction ends. List the
    /// account first, so that two payments cannot deadlock.
    pub async fn lock(&self, rows: &[Row]) -> Result<Snapshot, StoreError> {
        Snapshot::read(&self.0, rows, self.0.dialect().lock).await
    }

    /// Applies a change atomically and commits it. On an error, the transaction is rolled back.
    pub async fn apply(self, change: &Change, writer: Writer<'_>) -> Result<(), StoreError> {
        let written = self.write(change, writer).await;
        self.end(written).await
    }

    /// Discards the transaction's writes. Unlike dropping the transaction, this keeps the
    /// connection open for reuse.
    pub async fn roll_back(self) {
        if self.0.batch("ROLLBACK").await.is_ok() {
            self.0.give_back();
        }
    }

    /// Opens or resets an account, clears its ledger, and commits.
    pub(super) async fn open_account(self, id: &str, balance: i64) -> Result<Account, StoreError> {
        let values = json!([id, balance, clock::wall_ms()]);
        let opened = self.0.query(statements::OPEN_ACCOUNT, values).await?.pop();

        let sql = "DELETE FROM ledger WHERE user_id = $1";
        self.0.query::<Value>(sql, json!([id])).await?;

        self.end(opened.ok_or(StoreError::Changed)).await
    }

    /// Commits if `result` is `Ok`, and rolls back otherwise.
    async fn end<T>(self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if result.is_err() {
            self.roll_back().await;
            return result;
        }

        self.0.batch("COMMIT").await.map_err(|error| match error {
            StoreError::Unreachable(reason) => StoreError::Unconfirmed(reason),
            other => other,
        })?;
        self.0.give_back();
        result
    }

    async fn write(&self, change: &Change, writer: Writer<'_>) -> Result<(), StoreError> {
        let mut tokens = writer.tokens.iter().copied();
        let expected_version = |version: i64| writer.compares_versions.then_some(version);

        if let Some((account, amount)) = &change.account {
            let is_in_range = account.deducted.saturating_add(*amount) <= DEDUCTED_LIMIT;
            let balance = account.balance.checked_sub(*amount).filter(|_| is_in_range);
            let balance = balance.ok_or(StoreError::Overflow)?;

            let row = Row::Account(account.user_id.clone());
            let token = tokens.next();
            let values = [balance, account.reflected + 1, *amount, account.epoch].map(Value::from);
            self.update(
                statements::DEDUCT,
                &row,
                token,
                expected_version(account.version),
                &values,
            )
            .await?;

            let order_id = change.order.as_ref().map(|(order, _)| &order.id);
            let token = token.map(|token| token.place().1);
            let ledger_entry = json!([
                account.user_id,
                amount,
                account.balance,
                balance,
                order_id,
                token,
                writer.mode,
                writer.replica,
                clock::wall_ms()
            ]);
            self.0
                .query::<Value>(statements::ENTER, ledger_entry)
                .await?;
        }

        if let Some((order, status)) = &change.order {
            let row = Row::Order(order.id.clone());
            let token = tokens.next();
            let values = [json!(status), json!(order.version + 1)];
            self.update(
                statements::SET_STATUS,
                &row,
                token,
                expected_version(order.version),
                &values,
            )
            .await?;
        }

        Ok(())
    }

    /// Updates a row, unless its fence has seen a higher token or its version differs from
    /// `version`. The comparisons are part of the `UPDATE` itself, so no other writer can get in
    /// between.
    ///
    /// `values` are the statement's parameters from `$4` onwards.
    async fn update(
        &self,
        statement: FencedUpdate,
        row: &Row,
        token: Option<Token>,
        version: Option<i64>,
        values: &[Value],
    ) -> Result<(), StoreError> {
        let FencedUpdate {
            assignments,
            condition,
        } = statement;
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

        // No row matched. Read the fence to tell a stale token from a concurrent change.
        let sql = format!("SELECT {fence} FROM {table} WHERE {key} = $1");
        let current: Option<Value> = self.0.query(&sql, json!([id])).await?.pop();
        let highest = current.and_then(|row| row[fence].as_i64());
        Err(match token.zip(highest) {
            Some((token, highest)) if token < highest => StoreError::Stale { token, highest },
            _ => StoreError::Changed,
        })
    }
}
