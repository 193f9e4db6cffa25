//! What each lock mode has lost and when, and the summary that the live page shows.
//!
//! A deduction that overwrites other deductions records the loss in its own transaction, so the
//! figures are exact however the modes overlap in time. They outlive a reset of the account.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Account, AccountTotals, StoreError, pool::PooledConnection, statements};
use crate::bank::mode::LockMode;
use crate::clock;

/// The time that the timeline covers. It is a whole number of seconds.
pub const HISTORY_MS: i64 = 10 * 60 * 1000;

/// Takes the place of a mode if two kinds of lock were in use, which do not exclude each other.
pub const MIXED_LOCKS: &str = "mixed";

/// A number of acknowledged deductions, and what the balances lack of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all(serialize = "camelCase"))]
pub struct DeductionSums {
    /// The number of acknowledged deductions.
    pub deductions: f64,
    /// The number of deductions that are missing from the balances.
    pub lost_updates: f64,
    /// The money that was paid out but never booked, in units.
    pub lost_amount: f64,
}

/// The deductions that were made in one lock mode, and the losses that this mode caused.
#[derive(Debug, Deserialize)]
pub struct ModeResult {
    /// The name of a lock mode, [`MIXED_LOCKS`], or `unknown`.
    pub mode: String,
    /// The sums over all accounts, including the time before a reset.
    #[serde(flatten)]
    pub sums: DeductionSums,
}

/// The updates that all accounts lost in one second of the wall clock.
#[derive(Debug, Deserialize)]
pub struct RecentLoss {
    /// The time of the last write in that second that changed the count.
    pub at_ms: i64,
    /// Negative if the writes restored more updates than they overwrote.
    pub lost_updates: f64,
}

/// Sums over some accounts, each since its last reset.
#[derive(Debug, Default, Deserialize)]
pub struct AccountSums {
    /// The number of accounts.
    pub accounts: u64,
    /// The sum of the actual balances, in units.
    pub balance: f64,
    /// The sum of the expected balances, in units.
    pub expected: f64,
    /// The accounts' deductions and losses.
    #[serde(flatten)]
    pub sums: DeductionSums,
}

/// The state of the store at one instant, so that its parts add up.
#[derive(Debug, Default)]
pub struct StoreSummary {
    /// The most recently opened accounts, newest first.
    pub newest: Vec<Account>,
    /// The sums over the accounts that are not in `newest`.
    pub older: AccountSums,
    /// The sums over all accounts.
    pub all: AccountSums,
    /// The result of each mode that has one.
    pub modes: Vec<ModeResult>,
    /// The losses within [`HISTORY_MS`], oldest first.
    pub recent_losses: Vec<RecentLoss>,
}

impl StoreSummary {
    /// Reads a summary that lists up to `limit` accounts.
    pub(super) async fn read(
        connection: &PooledConnection<'_>,
        limit: usize,
    ) -> Result<Self, StoreError> {
        let sum_accounts = async |skipped: usize| {
            let sums = connection.query(statements::SUM_OLDER_ACCOUNTS, json!([skipped]));
            Ok::<AccountSums, StoreError>(sums.await?.pop().unwrap_or_default())
        };

        let begin = connection.dialect().begin_snapshot_statement;
        connection.execute_batch(begin).await?;
        let newest = connection.query(statements::SELECT_NEWEST_ACCOUNTS, json!([limit]));
        let modes = connection.query(statements::SUM_MODE_RESULTS, json!([]));
        let since_ms = (clock::wall_ms() / 1000 + 1) * 1000 - HISTORY_MS;
        let recent_losses = connection.query(statements::SUM_RECENT_LOSSES, json!([since_ms]));
        let summary = Self {
            newest: newest.await?,
            older: sum_accounts(limit).await?,
            all: sum_accounts(0).await?,
            modes: modes.await?,
            recent_losses: recent_losses.await?,
        };
        connection.execute_batch("COMMIT").await?;

        Ok(summary)
    }

    /// Returns the sums over all modes, which include the time before a reset.
    pub fn total(&self) -> DeductionSums {
        let add = |total: DeductionSums, result: &ModeResult| DeductionSums {
            deductions: total.deductions + result.sums.deductions,
            lost_updates: total.lost_updates + result.sums.lost_updates,
            lost_amount: total.lost_amount + result.sums.lost_amount,
        };
        self.modes.iter().fold(DeductionSums::default(), add)
    }

    /// Returns the figures of a sample of the timeline.
    pub fn account_totals(&self) -> AccountTotals {
        AccountTotals {
            balance: self.all.balance,
            expected: self.all.expected,
            lost_updates: self.total().lost_updates,
        }
    }
}

/// Counts a deduction in `mode` that was based on `read` and has replaced the row `replaced`. The
/// caller's transaction must have locked the account.
pub(super) async fn record_deduction(
    connection: &PooledConnection<'_>,
    mode: &str,
    read: &Account,
    replaced: &Account,
) -> Result<(), StoreError> {
    let user_id = &read.user_id;
    let values = json!([user_id, mode, replaced.version + 1]);
    let counted = connection.query::<Value>(statements::COUNT_DEDUCTION, values);
    counted.await?;
    if replaced.version == read.version {
        return Ok(());
    }

    let sql = "SELECT mode FROM mode_results WHERE user_id = $1 AND last_version > $2";
    let rows: Vec<Value> = connection
        .query(sql, json!([user_id, read.version]))
        .await?;
    let modes: Vec<&str> = rows.iter().filter_map(|row| row["mode"].as_str()).collect();

    // Both are negative if this write restores deductions that a slower one had overwritten.
    let lost_updates = replaced.reflected - read.reflected;
    let lost_amount = read.balance.saturating_sub(replaced.balance);
    let values = json!([user_id, cause_of_loss(&modes), lost_updates, lost_amount]);
    let counted = connection.query::<Value>(statements::COUNT_LOSS, values);
    counted.await?;

    let now = clock::wall_ms();
    let values = json!([user_id, now % HISTORY_MS / 1000, now, lost_updates]);
    let counted = connection.query::<Value>(statements::COUNT_RECENT_LOSS, values);
    counted.await.map(drop)
}

/// Returns the cause of a loss, given the distinct modes of the deductions that overlapped. A lock
/// cannot exclude a writer that does not take it, so it does not matter which of them wrote last.
fn cause_of_loss<'a>(modes: &[&'a str]) -> &'a str {
    let no_lock = LockMode::None.name();
    match modes {
        [only] => only,
        _ if modes.contains(&no_lock) => no_lock,
        _ => MIXED_LOCKS,
    }
}
