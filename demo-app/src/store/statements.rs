//! The longer SQL statements. Each of them is valid in both SQLite and Postgres.

/// Creates missing tables. Deductions that `mode_results` lacks count under the mode `unknown`, so
/// that the results add up to the accounts.
pub(super) const CREATE_TABLES: &str = "
CREATE TABLE IF NOT EXISTS accounts (
    user_id TEXT PRIMARY KEY, initial BIGINT NOT NULL, balance BIGINT NOT NULL, deducted BIGINT NOT NULL DEFAULT 0,
    applied BIGINT NOT NULL DEFAULT 0, reflected BIGINT NOT NULL DEFAULT 0, lost_before BIGINT NOT NULL DEFAULT 0,
    version BIGINT NOT NULL DEFAULT 1, epoch BIGINT NOT NULL DEFAULT 1, last_token BIGINT NOT NULL DEFAULT 0,
    opened_at BIGINT NOT NULL, caller_token BIGINT NOT NULL DEFAULT 0);
CREATE TABLE IF NOT EXISTS ledger (
    user_id TEXT NOT NULL, amount BIGINT NOT NULL, balance_read BIGINT NOT NULL, balance_written BIGINT NOT NULL,
    order_id TEXT, token BIGINT, mode TEXT NOT NULL, replica TEXT NOT NULL, at BIGINT NOT NULL);
CREATE INDEX IF NOT EXISTS ledger_of_user ON ledger (user_id);
CREATE INDEX IF NOT EXISTS ledger_by_time ON ledger (at);
CREATE TABLE IF NOT EXISTS orders (
    id TEXT PRIMARY KEY, amount BIGINT NOT NULL, status TEXT NOT NULL, version BIGINT NOT NULL DEFAULT 1,
    last_token BIGINT NOT NULL DEFAULT 0, caller_token BIGINT NOT NULL DEFAULT 0, user_id TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS recent_losses (
    user_id TEXT NOT NULL, slot BIGINT NOT NULL, at BIGINT NOT NULL, lost_updates BIGINT NOT NULL, PRIMARY KEY (user_id, slot));
CREATE TABLE IF NOT EXISTS mode_results (
    user_id TEXT NOT NULL, mode TEXT NOT NULL, deductions BIGINT NOT NULL DEFAULT 0, lost_updates BIGINT NOT NULL DEFAULT 0,
    lost_amount FLOAT NOT NULL DEFAULT 0, last_version BIGINT NOT NULL DEFAULT 0, PRIMARY KEY (user_id, mode));
INSERT INTO mode_results (user_id, mode, deductions, lost_updates, lost_amount)
SELECT user_id, 'unknown', applied, lost_before + applied - reflected, balance - (initial - deducted) FROM accounts AS a
WHERE applied + lost_before > 0 AND NOT EXISTS (SELECT 1 FROM mode_results AS r WHERE r.user_id = a.user_id)";

/// Creates the missing tables of [`super::MonitoringStore`]. Samples without accounts are deleted,
/// because a SQLite store's monitoring file remains if a user deletes only the other one.
pub(super) const CREATE_MONITORING_TABLES: &str = "
CREATE TABLE IF NOT EXISTS replicas (name TEXT PRIMARY KEY, seen_at BIGINT NOT NULL, report TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS timeline (at BIGINT PRIMARY KEY, sample TEXT NOT NULL);
DELETE FROM timeline WHERE NOT EXISTS (SELECT 1 FROM accounts)";

pub(super) const ADD_ACCOUNT: &str = "
INSERT INTO accounts (user_id, initial, balance, opened_at) VALUES ($1, $2, $2, $3) ON CONFLICT (user_id) DO NOTHING";

/// Opens or resets an account. `lost_before` carries over the lost updates from before a reset,
/// because their metric is a counter and must not decrease.
pub(super) const OPEN_ACCOUNT: &str = "
INSERT INTO accounts AS a (user_id, initial, balance, opened_at) VALUES ($1, $2, $2, $3)
ON CONFLICT (user_id) DO UPDATE SET initial = $2, balance = $2, opened_at = $3, deducted = 0, applied = 0, reflected = 0,
    lost_before = a.lost_before + a.applied - a.reflected, version = a.version + 1, epoch = a.epoch + 1
RETURNING *";

pub(super) const CREATE_ORDER: &str = "
INSERT INTO orders (id, user_id, amount, status, last_token, caller_token) VALUES ($1, $2, $3, 'pending', $4, $5)
ON CONFLICT (id) DO NOTHING RETURNING id";

/// The parts of a fenced `UPDATE` that differ between tables. Parameters `$1` to `$3` are reserved
/// for the row's key, the fencing token and the expected version.
#[derive(Clone, Copy)]
pub(super) struct FencedUpdate {
    pub(super) assignments: &'static str,
    /// An additional condition for the `WHERE` clause.
    pub(super) condition: &'static str,
}

/// Deducts from an account, unless the account has been reset since it was read.
pub(super) const DEDUCT: FencedUpdate = FencedUpdate {
    assignments: "balance = $4, reflected = $5, applied = applied + 1, deducted = deducted + $6, version = version + 1",
    condition: "epoch = $7",
};

/// Sets the status of an order.
pub(super) const SET_STATUS: FencedUpdate = FencedUpdate {
    assignments: "status = $4, version = $5",
    condition: "TRUE",
};

pub(super) const INSERT_LEDGER_ENTRY: &str = "
INSERT INTO ledger (user_id, amount, balance_read, balance_written, order_id, token, mode, replica, at)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)";

/// Sums over all accounts. The sums use floating point so that they cannot overflow.
pub(super) const SELECT_TOTALS: &str = "
SELECT COALESCE(SUM(CAST(balance AS FLOAT)), 0) AS balance, COALESCE(SUM(CAST(initial - deducted AS FLOAT)), 0) AS expected,
    COALESCE(SUM(CAST(lost_before + applied - reflected AS FLOAT)), 0) AS lost_updates FROM accounts";

pub(super) const SELECT_NEWEST_ACCOUNTS: &str = "
SELECT * FROM accounts ORDER BY opened_at DESC, user_id LIMIT $1";

/// Sums over the accounts that [`SELECT_NEWEST_ACCOUNTS`] leaves out. SQLite has no `OFFSET`
/// without a `LIMIT`.
pub(super) const SUM_OLDER_ACCOUNTS: &str = "
SELECT COUNT(*) AS accounts, COALESCE(SUM(CAST(balance AS FLOAT)), 0) AS balance,
    COALESCE(SUM(CAST(initial - deducted AS FLOAT)), 0) AS expected, COALESCE(SUM(CAST(applied AS FLOAT)), 0) AS deductions,
    COALESCE(SUM(CAST(applied - reflected AS FLOAT)), 0) AS lost_updates,
    COALESCE(SUM(CAST(balance - (initial - deducted) AS FLOAT)), 0) AS lost_amount
FROM (SELECT * FROM accounts ORDER BY opened_at DESC, user_id LIMIT 9223372036854775807 OFFSET $1) AS older";

/// `last_version` is the account's version after the mode's latest deduction.
pub(super) const COUNT_DEDUCTION: &str = "
INSERT INTO mode_results AS r (user_id, mode, deductions, last_version) VALUES ($1, $2, 1, $3)
ON CONFLICT (user_id, mode) DO UPDATE SET deductions = r.deductions + 1, last_version = $3";

pub(super) const COUNT_LOSS: &str = "
INSERT INTO mode_results AS r (user_id, mode, lost_updates, lost_amount) VALUES ($1, $2, $3, CAST($4 AS BIGINT))
ON CONFLICT (user_id, mode) DO UPDATE
SET lost_updates = r.lost_updates + excluded.lost_updates, lost_amount = r.lost_amount + excluded.lost_amount";

/// An account's rows are a ring buffer with one slot per second, so they need no cleanup. `at` is
/// the time of the slot's latest write.
pub(super) const COUNT_RECENT_LOSS: &str = "
INSERT INTO recent_losses AS r (user_id, slot, at, lost_updates) VALUES ($1, $2, $3, $4)
ON CONFLICT (user_id, slot) DO UPDATE SET at = excluded.at,
    lost_updates = excluded.lost_updates + CASE WHEN r.at / 1000 = excluded.at / 1000 THEN r.lost_updates ELSE 0 END";

pub(super) const SUM_RECENT_LOSSES: &str = "
SELECT MAX(at) AS at_ms, SUM(CAST(lost_updates AS FLOAT)) AS lost_updates FROM recent_losses
WHERE at >= $1 GROUP BY at / 1000 ORDER BY at_ms";

pub(super) const SUM_MODE_RESULTS: &str = "
SELECT mode, SUM(CAST(deductions AS FLOAT)) AS deductions, SUM(CAST(lost_updates AS FLOAT)) AS lost_updates,
    SUM(lost_amount) AS lost_amount FROM mode_results GROUP BY mode";

pub(super) const UPSERT_REPORT: &str = "
INSERT INTO replicas (name, seen_at, report) VALUES ($1, $2, $3) ON CONFLICT (name) DO UPDATE SET seen_at = $2, report = $3";
