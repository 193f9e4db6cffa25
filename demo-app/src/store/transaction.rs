//! Transactions, which lock rows and apply the writes that depend on earlier reads.

use serde_json::{Value, json};

use super::pool::PooledConnection;
use super::statements::FencedUpdate;
use super::{Account, FencingToken, Order, RowId, RowSnapshot, StoreError, results, statements};
use crate::clock;

/// The maximum sum of an account's deductions. It is far enough below `i64::MAX` that concurrent
/// writes cannot cause an overflow.
const MAX_TOTAL_DEDUCTED: i64 = 1_000_000_000_000_000_000;

/// A write that depends on earlier reads.
#[derive(Debug)]
pub struct RowChanges {
    /// The account as it was read, and the amount to withdraw.
    pub account: Option<(Account, i64)>,
    /// The order as it was read, and its new status.
    pub order: Option<(Order, &'static str)>,
}

/// Who is writing a [`RowChanges`], and the conditions under which the write is applied.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteContext<'a> {
    /// The replica's name, which is recorded in the ledger.
    pub replica: &'a str,
    /// The lock mode, which is recorded in the ledger and in the results.
    pub mode: &'a str,
    /// One fencing token per row, starting with the account's. A row without a token is not fenced.
    pub tokens: &'a [FencingToken],
    /// Whether the write is refused if a row has changed since the read.
    pub compares_versions: bool,
}

/// An open transaction. Dropping it discards its writes.
pub struct Transaction<'a>(PooledConnection<'a>);

impl<'a> Transaction<'a> {
    pub(super) async fn begin(connection: PooledConnection<'a>) -> Result<Self, StoreError> {
        connection
            .execute_batch(connection.dialect().begin_statement)
            .await?;
        Ok(Self(connection))
    }

    /// Reads rows, and locks them against all other writers until the transaction ends. List the
    /// account first, so that two payments cannot deadlock.
    pub async fn lock(&self, rows: &[RowId]) -> Result<RowSnapshot, StoreError> {
        RowSnapshot::read(&self.0, rows, self.0.dialect().lock_clause).await
    }

    /// Applies a change atomically and commits it. On an error, the transaction is rolled back.
    pub async fn apply(
        self,
        change: &RowChanges,
        context: WriteContext<'_>,
    ) -> Result<(), StoreError> {
        let written = self.write(change, context).await;
        self.commit_or_roll_back(written).await
    }

    /// Discards the transaction's writes. Unlike dropping the transaction, this keeps the
    /// connection open for reuse.
    pub async fn roll_back(self) {
        if self.0.execute_batch("ROLLBACK").await.is_ok() {
            self.0.return_to_pool();
        }
    }

    /// Opens or resets an account, clears its ledger, and commits.
    pub(super) async fn open_account(self, id: &str, balance: i64) -> Result<Account, StoreError> {
        let values = json!([id, balance, clock::wall_ms()]);
        let opened = self.0.query(statements::OPEN_ACCOUNT, values).await?.pop();

        let sql = "DELETE FROM ledger WHERE user_id = $1";
        self.0.query::<Value>(sql, json!([id])).await?;

        self.commit_or_roll_back(opened.ok_or(StoreError::ConcurrentChange))
            .await
    }

    /// Commits if `result` is `Ok`, and rolls back otherwise.
    async fn commit_or_roll_back<T>(self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if result.is_err() {
            self.roll_back().await;
            return result;
        }

        self.0
            .execute_batch("COMMIT")
            .await
            .map_err(|error| match error {
                StoreError::Unreachable(reason) => StoreError::Unconfirmed(reason),
                other => other,
            })?;
        self.0.return_to_pool();
        result
    }

    async fn write(
        &self,
        change: &RowChanges,
        context: WriteContext<'_>,
    ) -> Result<(), StoreError> {
        let mut tokens = context.tokens.iter().copied();
        let expected_version = |version: i64| context.compares_versions.then_some(version);

        if let Some((account, amount)) = &change.account {
            let is_in_range = account.deducted.saturating_add(*amount) <= MAX_TOTAL_DEDUCTED;
            let balance = account.balance.checked_sub(*amount).filter(|_| is_in_range);
            let balance = balance.ok_or(StoreError::Overflow)?;

            let row = RowId::Account(account.user_id.clone());
            let replaced = self.lock(std::slice::from_ref(&row)).await?.account;
            let replaced = replaced.ok_or(StoreError::ConcurrentChange)?;

            let token = tokens.next();
            let values = [balance, account.reflected + 1, *amount, account.epoch].map(Value::from);
            self.fenced_update(
                statements::DEDUCT,
                &row,
                token,
                expected_version(account.version),
                &values,
            )
            .await?;

            let order_id = change.order.as_ref().map(|(order, _)| &order.id);
            let token = token
                .map(FencingToken::column_and_value)
                .map(|(_, value)| value);
            let ledger_entry = json!([
                account.user_id,
                amount,
                account.balance,
                balance,
                order_id,
                token,
                context.mode,
                context.replica,
                clock::wall_ms()
            ]);
            self.0
                .query::<Value>(statements::INSERT_LEDGER_ENTRY, ledger_entry)
                .await?;
            results::record_deduction(&self.0, context.mode, account, &replaced).await?;
        }

        if let Some((order, status)) = &change.order {
            let row = RowId::Order(order.id.clone());
            let token = tokens.next();
            let values = [json!(status), json!(order.version + 1)];
            self.fenced_update(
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
    async fn fenced_update(
        &self,
        statement: FencedUpdate,
        row: &RowId,
        token: Option<FencingToken>,
        version: Option<i64>,
        values: &[Value],
    ) -> Result<(), StoreError> {
        let FencedUpdate {
            assignments,
            condition,
        } = statement;
        let (table, key, id) = row.location();
        let (fence, token) = token.map(FencingToken::column_and_value).unzip();
        // Without a token, `$2` is null, so the statement neither checks nor changes this column.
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
            Some((token, highest)) if token < highest => StoreError::StaleToken { token, highest },
            _ => StoreError::ConcurrentChange,
        })
    }
}
