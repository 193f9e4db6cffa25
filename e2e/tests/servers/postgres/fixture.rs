//! Configurations, backends and raw SQL access for the Postgres tests.

use std::{pin::pin, sync::Arc, thread, time::Duration};

use pawl_backends::{
    Scope,
    postgres::{
        Credentials, PostgresBackend, PostgresConfig, PostgresMode, SchemaName, schema_sql,
    },
};
use pawl_e2e::{
    harness::{BackendHandle, acquire_request, wait_for},
    server::postgres::{self, PostgresOptions, PostgresServer},
    sidecar::SidecarProcess,
};
use pawl_lock::{
    BackendError, Key,
    backend::{CallOutcome, ErrorCategory, Finding, RenewResponse},
};
use serde_json::{Value, json};
use tokio::time::timeout;

pub(super) mod holders;
pub(super) mod writer;

pub(super) const MODES: [PostgresMode; 2] = [PostgresMode::Advisory, PostgresMode::Row];

/// The prefix of the scope that all backends and holder processes use.
pub(super) const SCOPE: &str = "test";

/// The response to a successful renewal of a hold that blocks no waiter.
pub(super) const EXTENDED: RenewResponse = RenewResponse::Extended {
    remote_waiter: None,
    token: None,
    valid_for: None,
};

/// Returns a configuration that connects as the superuser.
pub(super) fn config_at(url: &str, mode: PostgresMode) -> PostgresConfig {
    postgres::config(url, mode, &Scope::with_prefix(SCOPE).unwrap())
}

pub(super) fn as_user(
    mut config: PostgresConfig,
    user: &'static str,
    password: &'static str,
) -> PostgresConfig {
    config.credentials = Arc::new(move || {
        Ok(Credentials {
            username: Some(user.to_owned()),
            password: Some(password.to_owned()),
        })
    });
    config
}

/// Creates a backend without starting its background task.
pub(super) fn open_backend(config: PostgresConfig) -> BackendHandle {
    BackendHandle::new(Arc::new(PostgresBackend::new(config)))
}

/// Creates a backend and starts its background task.
pub(super) fn spawn_backend(config: PostgresConfig) -> BackendHandle {
    BackendHandle::spawn(Arc::new(PostgresBackend::new(config)))
}

pub(super) fn spawn_backend_at(server: &PostgresServer, mode: PostgresMode) -> BackendHandle {
    spawn_backend(config_at(&server.url(), mode))
}

/// Spawns a backend whose calls wait longer than [`lock_row`] keeps a row locked. The backend's
/// timeouts derive from the policy's ttl, so this sets the ttl to its maximum.
pub(super) fn spawn_backend_with_long_timeouts(
    server: &PostgresServer,
    mode: PostgresMode,
) -> BackendHandle {
    let mut config = config_at(&server.url(), mode);
    config.ttl = config.max_ttl;
    spawn_backend(config)
}

/// Returns a policy with the default times. Without a user in the URL, it logs in as the superuser.
pub(super) fn spec(url: &str, mode: PostgresMode) -> Value {
    let url = if url.contains('@') {
        url.to_owned()
    } else {
        url.replace("postgres://", "postgres://postgres@")
    };
    json!({"backend": {"postgres": {"url": url, "mode": format!("{mode:?}")}}})
}

pub(super) fn start_server_with_schema() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(&schema_sql(&SchemaName::default()));
    server
}

/// Starts a primary and its synchronous standby.
pub(super) fn start_synchronous_pair() -> [PostgresServer; 2] {
    let primary = PostgresServer::start(PostgresOptions::default());
    let standby = primary.start_streaming_standby();
    primary.require_synchronous_standby();
    [primary, standby]
}

/// Starts a sidecar process with the default times, and waits until it has granted a lock.
pub(super) async fn start_sidecar(url: &str, mode: PostgresMode) -> SidecarProcess {
    let mut spec = spec(url, mode);
    spec["acquire"] = json!({"wait": "1h", "maxWait": "1h"});
    spec["lease"] = json!({"idle": "1h"});
    let sidecar = SidecarProcess::start(&spec).await;

    let path = SidecarProcess::lock_path(&format!("warm-up/{}", sidecar.pid()));
    let mut caller = sidecar.connect().await.unwrap();
    caller.acquire_and_release(&path, "").await.unwrap();
    sidecar
}

/// Waits until the server has exactly `count` queue entries.
pub(super) async fn wait_for_waiters(server: &PostgresServer, count: u64) {
    let waiters = "SELECT count(*) FROM pawl.waiters WHERE keep_until > clock_timestamp()";
    wait_for(&format!("exactly {count} waiters"))
        .until(async || server.select_number(waiters) == count)
        .await;
}

/// Waits until the server has exactly `count` holds. A standby may not even have the schema yet.
pub(super) async fn wait_for_holds(server: &PostgresServer, count: usize) {
    let holds = || server.try_sql("SELECT key FROM pawl.holds");
    wait_for(&format!("exactly {count} holds"))
        .until(async || holds().is_ok_and(|holds| holds.len() == count))
        .await;
}

/// The SQL clauses that select the sessions of sidecars.
pub(super) const FROM_SIDECAR_SESSIONS: &str =
    "FROM pg_stat_activity WHERE application_name LIKE 'pawl/%'";

/// Waits until the server has exactly `count` sessions of sidecars, all of which are set up.
pub(super) async fn wait_for_sessions(server: &PostgresServer, count: usize) {
    // A call is the last step of a dial, and a probe follows it later.
    let is_set_up = format!(
        "SELECT state = 'idle' AND query ~ 'commit_as|advisory_unlock|; SELECT$' {FROM_SIDECAR_SESSIONS}"
    );
    wait_for(&format!("exactly {count} sessions"))
        .until(async || server.sql(&is_set_up) == vec!["t"; count])
        .await;
}

/// Asserts that a key can be acquired, renewed and released with this configuration, and that it
/// excludes a second backend meanwhile.
pub(super) async fn assert_locking_works(config: PostgresConfig) {
    let [a, b] = [(); 2].map(|()| open_backend(config.clone()));

    let hold = acquire_request("works");
    let granted = a.expect_granted(&hold).await;
    b.expect_busy(&acquire_request("works")).await;
    assert_eq!(a.renew(&hold, granted.token).await, EXTENDED);
    a.expect_released(&hold, granted.token).await;

    let next = acquire_request("works");
    let granted = b.expect_granted(&next).await;
    b.expect_released(&next, granted.token).await;
}

/// Asserts that an acquire with this configuration fails without taking effect, and returns its
/// error.
pub(super) async fn expect_acquire_error(
    config: PostgresConfig,
    category: ErrorCategory,
) -> BackendError {
    let error = open_backend(config)
        .expect_error(&acquire_request("k"))
        .await;
    assert_eq!(
        (error.category(), error.outcome()),
        (category, CallOutcome::NotApplied),
        "{error}"
    );
    error
}

pub(super) fn count_advisory_locks(server: &PostgresServer) -> usize {
    let count = server.sql("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND granted");
    count[0].parse().expect("a count is a number")
}

/// Waits until the server has exactly `count` advisory locks.
pub(super) async fn wait_for_advisory_locks(server: &PostgresServer, count: usize) {
    wait_for(&format!("exactly {count} advisory locks"))
        .until_ok(async || {
            if count_advisory_locks(server) == count {
                return Ok(());
            }
            Err(server.sql("SELECT pid, mode, objid FROM pg_locks WHERE locktype = 'advisory'"))
        })
        .await;
}

/// Keeps the row of a key locked for one second, as a slow call would. The returned thread finishes
/// once the row is unlocked.
pub(super) async fn lock_row(
    server: &Arc<PostgresServer>,
    key: &Key,
) -> thread::JoinHandle<Vec<String>> {
    let transaction = format!(
        "BEGIN; SELECT 'locked' FROM pawl.locks WHERE key = '{key}' FOR UPDATE; \
         DO $$ BEGIN PERFORM pg_sleep(60); EXCEPTION WHEN query_canceled THEN NULL; END $$; SELECT pg_sleep(1); COMMIT"
    );
    let locker = thread::spawn({
        let server = Arc::clone(server);
        move || server.sql(&transaction)
    });

    // A busy machine may need a second just to start `psql`. So the transaction first sleeps until
    // it is seen and cancelled here, and only then does its one second begin.
    let cancel_sleep = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity \
                     WHERE wait_event = 'PgSleep' AND query LIKE 'BEGIN%'";
    wait_for("the row to be locked")
        .until(async || server.sql(cancel_sleep) == ["1"])
        .await;
    locker
}

/// The SQL that makes all keys due for the purge, and the free ones look unused for a long time.
pub(super) const AGE_FREE_KEYS: &str = "UPDATE pawl.epochs SET floor_raised_at = 'epoch'; \
    UPDATE pawl.locks SET purge_at = '2020-01-01', abandoned_until = '-infinity'; \
    UPDATE pawl.locks SET expires_at = '2020-01-01' WHERE hold IS NULL;";

/// The `age` that makes [`acquire_sql`] a try-lock.
pub(super) const TRY_LOCK: &str = "NULL";

/// Returns the SQL with which a sidecar acquires an exclusive hold. The SQL selects `granted`,
/// `busy`, or the error.
///
/// `age` is the age of the queue entry in milliseconds, or [`TRY_LOCK`].
pub(super) fn acquire_sql(key: &str, hold_id: u32, age: &str) -> String {
    let arguments =
        format!("'s', '{key}', '{hold_id:032}', 60000, false, 'me', 'c', 9000000000000000");
    format!(
        "SELECT FROM pawl.enter_epoch(60000) OFFSET 1; \
         SELECT coalesce(a ->> 'error', CASE WHEN a -> 'token' IS NULL THEN 'busy' ELSE 'granted' END) FROM (SELECT \
         coalesce(pawl.acquire_free({arguments}), pawl.acquire_any({arguments}, false, true, {age}, 60000, 0))::json AS a) call;"
    )
}

/// Runs `call` while another transaction has made `change` but not committed it. That transaction
/// commits as soon as `call` blocks on it.
pub(super) fn run_during_transaction(
    server: &PostgresServer,
    change: &str,
    call: &str,
) -> Vec<String> {
    let wait_for_call = "DO $$ BEGIN FOR n IN 1..1000 LOOP EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE NOT granted); \
                PERFORM set_config('application_name', 'changed', true), pg_sleep(0.01); END LOOP; END $$;";

    thread::scope(|scope| {
        scope.spawn(|| server.sql(&format!("BEGIN; {change} {wait_for_call} COMMIT")));

        // The transaction changes its application name to signal that it has made the change.
        let changed = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'changed'";
        let has_changed = (0..2_000).any(|_| {
            thread::sleep(Duration::from_millis(10));
            server.sql(changed) == ["1"]
        });
        assert!(has_changed, "the transaction did not make its change");

        server.sql(call)
    })
}

/// Runs `scenario` while another transaction keeps the locks that `statement` takes.
pub(super) async fn during_transaction(
    server: &Arc<PostgresServer>,
    statement: &str,
    scenario: impl Future<Output = ()>,
) {
    const SLEEPER: &str = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    let sql = format!("BEGIN; {statement}; SELECT pg_sleep(60)");
    let transaction = thread::spawn({
        let server = Arc::clone(server);
        move || server.try_sql(&sql)
    });
    wait_for("the transaction to take its locks")
        .until(async || server.sql(&format!("SELECT count(*) {SLEEPER}")) == ["1"])
        .await;

    scenario.await;

    assert_eq!(
        server.sql(&format!("SELECT pg_cancel_backend(pid) {SLEEPER}")),
        ["t"]
    );
    transaction.join().unwrap().unwrap_err();
}

/// Runs the `GRANT` statements for the sidecar's login in `docs/postgres-administration.md` one at
/// a time, as an administrator would.
pub(super) fn grant_documented_rights(server: &PostgresServer, schema: &str, role: &str) {
    let statements = include_str!("../../../../docs/postgres-administration.md")
        .lines()
        .filter(|line| line.starts_with("GRANT ") && line.contains("\"app\""));

    for statement in statements {
        let statement = statement
            .replace("\"pawl\"", schema)
            .replace("\"app\"", role);
        server.sql(&statement);
    }
}

/// The SQL clauses that select the sessions whose commits wait for a synchronous standby.
pub(super) const FROM_WAITING_COMMITS: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// Runs `calls`, and meanwhile ends every wait for a standby with the SQL `function`, such as
/// `pg_cancel_backend`. At least one commit must have waited.
pub(super) async fn while_ending_waits<T>(
    server: &PostgresServer,
    function: &str,
    calls: impl Future<Output = T>,
) -> T {
    let end_waits = format!("SELECT count({function}(pid)) {FROM_WAITING_COMMITS}");
    let mut calls = pin!(calls);
    let mut ended = 0;

    loop {
        if let Ok(result) = timeout(Duration::from_millis(50), &mut calls).await {
            assert!(ended > 0, "no commit has waited for the standby");
            return result;
        }
        ended += server.select_number(&end_waits);
    }
}

/// Installs the schema if it is missing, and declares it lossless.
pub(super) fn declare_lossless(server: &PostgresServer) {
    server.sql(&schema_sql(&SchemaName::default()));
    server.sql("SELECT pawl.set_lossless(true)");
}

/// Runs a health check, and returns its finding with this reason.
pub(super) async fn finding(sidecar: &BackendHandle, reason: &str) -> Option<Finding> {
    let findings = sidecar.backend.check().await.unwrap();
    findings.into_iter().find(|it| it.reason == reason)
}
