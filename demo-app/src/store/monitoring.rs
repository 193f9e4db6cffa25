//! The replicas' reports and the timeline's samples.
//!
//! They must stay current however many payments are waiting, so they share neither a connection
//! nor a lock with them. In SQLite, whose lock covers a whole file, they have a file of their own.

use serde_json::{Value, json};

use super::{AccountTotals, StoreError, pool::ConnectionPool, statements};
use crate::clock;

/// The part of the store that describes the running bank. Its methods never wait for a payment.
pub struct MonitoringStore(pub(super) ConnectionPool);

impl MonitoringStore {
    /// Stores a replica's report for the other replicas to read, and deletes reports that are more
    /// than a minute old.
    pub async fn publish_report(&self, replica: &str, report: &Value) -> Result<(), StoreError> {
        let now = clock::wall_ms();
        let sql = "DELETE FROM replicas WHERE seen_at < $1";
        self.execute(sql, json!([now - 60_000])).await?;

        let values = json!([replica, now, report.to_string()]);
        self.execute(statements::UPSERT_REPORT, values).await
    }

    /// Deletes a replica's report.
    pub async fn delete_report(&self, replica: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM replicas WHERE name = $1";
        self.execute(sql, json!([replica])).await
    }

    /// Returns the reports that are at most `max_age_ms` old, sorted by replica name.
    pub async fn reports(&self, max_age_ms: i64) -> Result<Vec<Value>, StoreError> {
        let sql = "SELECT report FROM replicas WHERE seen_at >= $1 ORDER BY name LIMIT 200";
        let rows: Vec<Value> = self
            .0
            .query(sql, json!([clock::wall_ms() - max_age_ms]))
            .await?;
        let report = |row: &Value| serde_json::from_str(row["report"].as_str()?).ok();
        Ok(rows.iter().filter_map(report).collect())
    }

    /// Adds a sample to the timeline unless it has one for the second of `at_ms`, and deletes the
    /// samples that are more than `max_age_ms` older.
    pub async fn add_sample(
        &self,
        at_ms: i64,
        sample: &Value,
        max_age_ms: i64,
    ) -> Result<(), StoreError> {
        let start_of_second = at_ms - at_ms % 1000;
        let sql = "DELETE FROM timeline WHERE at < $1";
        self.execute(sql, json!([start_of_second - max_age_ms]))
            .await?;

        self.insert_sample(start_of_second, sample).await
    }

    /// Adds a sample to the timeline unless it has one for the millisecond `at_ms`.
    pub async fn insert_sample(&self, at_ms: i64, sample: &Value) -> Result<(), StoreError> {
        let sql = "INSERT INTO timeline (at, sample) VALUES ($1, $2) ON CONFLICT (at) DO NOTHING";
        let values = json!([at_ms, sample.to_string()]);
        self.execute(sql, values).await
    }

    /// Returns the samples of the timeline, oldest first.
    pub async fn samples(&self) -> Result<Vec<Value>, StoreError> {
        let sql = "SELECT sample FROM timeline ORDER BY at";
        let rows: Vec<Value> = self.0.query(sql, json!([])).await?;
        let sample = |row: &Value| serde_json::from_str(row["sample"].as_str()?).ok();
        Ok(rows.iter().filter_map(sample).collect())
    }

    /// Returns the lock modes of the deductions since the newest sample, or the start of its
    /// second.
    pub async fn modes_since_last_sample(&self) -> Result<Vec<Value>, StoreError> {
        let sql = "SELECT DISTINCT mode FROM ledger WHERE at >= (SELECT MAX(at) FROM timeline)";
        let rows: Vec<Value> = self.0.query(sql, json!([])).await?;
        Ok(rows.iter().map(|row| row["mode"].clone()).collect())
    }

    /// Returns the sums over all accounts, for a sample.
    pub async fn totals(&self) -> Result<AccountTotals, StoreError> {
        let mut sums = self.0.query(statements::SELECT_TOTALS, json!([])).await?;
        Ok(sums.pop().unwrap_or_default())
    }

    async fn execute(&self, sql: &str, values: Value) -> Result<(), StoreError> {
        self.0.query::<Value>(sql, values).await.map(drop)
    }
}
