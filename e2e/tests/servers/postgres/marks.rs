//! Tests of marks in the face of the purge and of concurrent transactions.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{LONG_TTL, acquire_request, done_request},
    server::postgres::{PostgresOptions, PostgresServer},
};
use pawl_lock::mark::{DEFAULT_KEEP, MAX_OCCURRENCES};

use super::fixture::{AGE_FREE_KEYS, SCOPE, run_during_transaction, spawn_backend_at};

#[tokio::test]
async fn a_mark_outlives_the_row_of_its_key_and_its_newest_occurrence() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = spawn_backend_at(&server, PostgresMode::Row);
    let hold = acquire_request("job");
    let token = sidecar.expect_granted(&hold).await.token;
    for (name, keep) in [("long", DEFAULT_KEEP), ("brief", Duration::from_millis(1))] {
        let request = done_request(&hold, token, name, keep);
        sidecar.expect_applied(&request).await;
    }
    sidecar.expect_released(&hold, token).await;

    server.sql(AGE_FREE_KEYS);
    server.sql("SELECT pawl.purge(100)");

    assert_eq!(server.sql("SELECT count(*) FROM pawl.locks"), ["0"]);
    assert!(sidecar.is_done(&hold.key, "long").await);
}

/// A change that waits for the key's row while its hold ends has no effect.
#[tokio::test]
async fn a_change_is_serialized_with_the_end_of_its_hold() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = spawn_backend_at(&server, PostgresMode::Row);
    let hold = acquire_request("job");
    let token = sidecar.expect_granted(&hold).await.token;
    let request = done_request(&hold, token, "monday", LONG_TTL);
    sidecar.expect_applied(&request).await;

    let arguments = format!("'={SCOPE}', 'job', '{}'", hold.hold);
    let lease_token = request.token;
    let is_held = format!("SELECT pawl.lock_if_held({arguments}, {lease_token})");
    assert_eq!(server.sql(&is_held), ["t"]);
    let forgotten = run_during_transaction(
        &server,
        &format!("SELECT pawl.release_lock({arguments}, {token});"),
        &format!("SELECT pawl.forget_mark({arguments}, {lease_token})"),
    );

    assert_eq!(forgotten, ["false"]);
    assert!(sidecar.is_done(&hold.key, "monday").await);
}

#[tokio::test]
async fn pages_of_full_marks_are_listed_and_purged() {
    const KEYS: usize = 600;
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = spawn_backend_at(&server, PostgresMode::Row);
    let hold = acquire_request("job");
    let token = sidecar.expect_granted(&hold).await.token;
    let request = done_request(&hold, token, "monday", DEFAULT_KEEP);
    sidecar.expect_applied(&request).await;
    server.sql(&format!(
        "INSERT INTO pawl.marks
         SELECT scope, key || n, occurrence, owner, token, done_at,
           ARRAY(SELECT md5(i::text)::uuid FROM generate_series(1, {MAX_OCCURRENCES}) i),
           array_fill(keep_until, ARRAY[{MAX_OCCURRENCES}]), keep_until
         FROM pawl.marks, generate_series(2, {KEYS}) n"
    ));

    assert_eq!(sidecar.list_marks("").await.len(), KEYS);

    server.sql("UPDATE pawl.marks SET keep_until = now() - interval '1 day'");
    server.sql(&format!("SELECT pawl.purge({KEYS})"));
    assert_eq!(server.sql("SELECT count(*) FROM pawl.marks"), ["0"]);
}
