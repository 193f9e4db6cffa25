//! Tests of calls on existing holds, and of how calls are batched.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request, renew_request, wait_for},
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::{ROUND_TRIP_TIME, TcpProxy, count_round_trips},
    },
    stalls::StallMeter,
};
use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, AcquireResponse, HoldGrant, RenewResponse},
    lease::LockMode,
    profile::BackendProfile,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::fixture::{
    EXTENDED, MODES, TRY_LOCK, acquire_sql, config_at, lock_row, run_during_transaction,
    spawn_backend, spawn_backend_at, spawn_backend_with_long_timeouts,
};

/// A renewal can request a new token for a shared hold. That token is higher than all tokens
/// granted in the meantime, and the hold keeps it.
#[tokio::test]
async fn a_renewal_can_request_a_new_token() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, mode));
        let shared = || acquire_request("k").with_mode(LockMode::Shared);
        let request = shared();
        let granted = a.acquire_until_granted(&request).await;

        let mut last = granted.token;
        for _ in 0..3 {
            let other = shared();
            let other_grant = b.acquire_until_granted(&other).await;
            assert!(other_grant.token > last);

            let mut renewal = renew_request(&request, granted.token);
            renewal.needs_new_token = true;
            let renewed = a
                .backend
                .renew(&renewal)
                .await
                .expect("the call should succeed");
            let RenewResponse::Extended {
                token: Some(token), ..
            } = renewed
            else {
                panic!("{mode:?}: {renewed:?}");
            };
            assert!(
                token > other_grant.token,
                "{mode:?}: {token} after {other_grant:?}"
            );
            assert_eq!(
                a.acquire_until_granted(&request).await.token,
                token,
                "a repeated acquire should return the new token"
            );
            last = token;
            b.expect_released(&other, other_grant.token).await;
        }

        a.expect_released(&request, granted.token).await;
        let exclusive = acquire_request("k");
        let next: BackendToken = b.acquire_until_granted(&exclusive).await.token;
        assert!(next > last, "{mode:?}: {next} after {last}");
        b.abandon(&exclusive).await;
    }
}

/// Concurrent renewals share a statement. A hold whose row is locked does not delay the others.
#[tokio::test]
async fn concurrent_renewals_share_a_statement() {
    const HOLDS: usize = 200;
    const RELEASED_INDEX: usize = 7;
    const LOCKED_INDEX: usize = 8;
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    server.sql("ALTER SYSTEM SET log_statement = 'all'");
    server.sql("SELECT pg_reload_conf()");
    let count_statements = |call: &str| {
        let log = server.log();
        let executed = log.lines().filter(|line| line.contains("execute"));
        executed.filter(|line| line.contains(call)).count()
    };

    for mode in MODES {
        let a = spawn_backend_with_long_timeouts(&server, mode);
        let keys = (0..HOLDS).map(|n| format!("{mode:?}/{n}"));
        let holds: Vec<_> = keys.map(|key| acquire_request(&key)).collect();
        let granted = join_all(holds.iter().map(|hold| a.acquire_until_granted(hold))).await;
        a.expect_released(&holds[RELEASED_INDEX], granted[RELEASED_INDEX].token)
            .await;

        let before = count_statements("renew_locks(");
        let locker = lock_row(&server, &holds[LOCKED_INDEX].key).await;
        let completed = Cell::new(0);
        let renewals = holds.iter().zip(&granted).map(|(hold, granted)| {
            let a = &a;
            let completed = &completed;
            let renewal = renew_request(hold, granted.token);
            async move {
                let renewed = a
                    .backend
                    .renew(&renewal)
                    .await
                    .expect("the call should succeed");
                completed.set(completed.get() + 1);
                (renewed, completed.get())
            }
        });
        let renewed = join_all(renewals).await;
        locker.join().expect("the row should be unlocked");

        for (n, (renewed, _)) in renewed.iter().enumerate() {
            let is_extended = matches!(renewed, RenewResponse::Extended { .. });
            assert_eq!(
                is_extended,
                n != RELEASED_INDEX,
                "{mode:?}: hold {n}: {renewed:?}"
            );
        }
        // The renewal of the locked row must be the last one to complete.
        let (_, completion_rank) = &renewed[LOCKED_INDEX];
        assert_eq!(
            *completion_rank, HOLDS,
            "{mode:?}: other renewals waited for the locked row"
        );

        // There is one statement for the batch, plus retries while the row is locked.
        let statements = count_statements("renew_locks(") - before;
        assert!((2..=8).contains(&statements), "{mode:?}: {statements}");
    }
}

mod alone {
    use super::*;

    /// A batch of acquires or releases does not wait for a locked row, so the other keys get their
    /// responses immediately. Nor are the renewals of those keys delayed.
    #[tokio::test]
    async fn a_locked_row_delays_no_other_key() {
        const KEYS: usize = 40;
        const BUSY_KEYS: usize = 20;
        const LOCKED_INDEX: usize = BUSY_KEYS + 3;
        let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
        for mode in MODES {
            let [a, b] = [(); 2].map(|()| spawn_backend_with_long_timeouts(&server, mode));
            release_all(&a, try_acquire_all(&a, mode, KEYS).await).await;
            let busy = try_acquire_all(&b, mode, BUSY_KEYS).await;
            assert_eq!(busy.len(), BUSY_KEYS);

            let requests: Vec<_> = (0..KEYS)
                .map(|n| acquire_request(&format!("{mode:?}/{n}")))
                .collect();
            let locker = lock_row(&server, &requests[LOCKED_INDEX].key).await;
            let tries = requests.iter().map(async |hold| {
                let acquired = a.acquire(hold).await;
                let is_prompt = !locker.is_finished();
                (acquired, is_prompt)
            });
            let renewals = async {
                sleep(Duration::from_millis(100)).await;
                let renewals = busy
                    .iter()
                    .map(|(hold, granted)| b.renew_until_response(hold, granted.token));
                let renewed = join_all(renewals).await;
                assert!(renewed.iter().all(|renewed| *renewed == EXTENDED));
                assert!(!locker.is_finished(), "{mode:?}: the renewals waited");
            };
            let (results, ()) = tokio::join!(join_all(tries), renewals);

            let mut held = Vec::new();
            for (n, (hold, (acquired, is_prompt))) in requests.iter().zip(results).enumerate() {
                let AcquireResponse::Granted(granted) = acquired else {
                    assert!(n < BUSY_KEYS, "{mode:?}: key {n}: {acquired:?}");
                    continue;
                };
                assert!(n >= BUSY_KEYS, "{mode:?}: key {n} has two holders");
                assert!(
                    is_prompt || n == LOCKED_INDEX,
                    "{mode:?}: acquire of key {n}"
                );
                held.push((hold, granted));
            }
            locker.join().expect("the row should be unlocked");

            let locker = lock_row(&server, &requests[LOCKED_INDEX].key).await;
            let releases = held.iter().map(async |(hold, granted)| {
                a.expect_released(hold, granted.token).await;
                if hold.key != requests[LOCKED_INDEX].key {
                    b.acquire_until_granted(&acquire_request(hold.key.as_str()))
                        .await;
                    assert!(!locker.is_finished(), "{mode:?}: {} waited", hold.key);
                }
            });
            join_all(releases).await;
            locker.join().expect("the row should be unlocked");
        }
    }
}

/// One sidecar holds a key and another one wants it, while the key's row stays locked. Both
/// sidecars renew their other holds in time.
#[tokio::test]
async fn other_holds_survive_a_row_that_stays_locked() {
    const TTL: Duration = Duration::from_secs(2);
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    let pooler = PgBouncer::start(&server, "transaction", 4);
    let direct = server.url();
    let pooled = pooler.url();
    for (mode, url) in [
        (PostgresMode::Advisory, &direct),
        (PostgresMode::Row, &direct),
        (PostgresMode::Row, &pooled),
    ] {
        let short_attempt = |name: &str| acquire_request(&format!("{mode:?}/{name}")).with_ttl(TTL);
        let sidecars = [(); 2].map(|()| spawn_backend(config_at(url, mode)));
        // This hold needs a long ttl, because it cannot be renewed while its row is locked.
        let locked = acquire_request(&format!("{mode:?}/{}/locked", url == &pooled));
        let granted = sidecars[0].acquire_until_granted(&locked).await;

        let mut held = Vec::new();
        for n in 0..8 {
            let sidecar = &sidecars[n % 2];
            let hold = short_attempt(&n.to_string());
            held.push((sidecar, sidecar.acquire_until_granted(&hold).await, hold));
        }

        let locker = lock_row(&server, &locked.key).await;
        let renew_locked = async {
            while !locker.is_finished() {
                let renewal = renew_request(&locked, granted.token);
                drop(sidecars[0].backend.renew(&renewal).await);
                sleep(Duration::from_millis(5)).await;
            }
        };

        let acquire_locked = async {
            while !locker.is_finished() {
                let key = locked.key.clone();
                let request = AcquireRequest {
                    key,
                    ..short_attempt("wanted")
                };
                drop(sidecars[1].backend.acquire(&request).await);
                sleep(Duration::from_millis(5)).await;
            }
        };

        let renew_others = held.iter().map(async |(sidecar, granted, hold)| {
            while !locker.is_finished() {
                let stalls = StallMeter::start();
                let start = Instant::now();
                assert_eq!(
                    sidecar.renew_until_response(hold, granted.token).await,
                    EXTENDED
                );
                let took = start.elapsed().saturating_sub(stalls.total());
                assert!(took < TTL / 3, "{mode:?} at {url}: {took:?}");
                sleep(Duration::from_millis(5)).await;
            }
        });

        tokio::join!(renew_locked, acquire_locked, join_all(renew_others));
        locker.join().expect("the row should be unlocked");
        assert_eq!(
            sidecars[0]
                .renew_until_response(&locked, granted.token)
                .await,
            EXTENDED
        );
    }
}

/// If a batch contains the same attempt twice, the other attempts still succeed. The duplicate is
/// granted once, and its second occurrence gets the same token.
#[test]
fn a_batch_grants_a_duplicate_attempt_once() {
    let server = PostgresServer::start(PostgresOptions::default());
    // A busy machine must not end the batch early.
    server.sql(&schema_sql(&SchemaName::default()).replace("'50 ms'", "'1 minute'"));
    let requests = [("a", 1), ("b", 2), ("a", 1)].map(|(key, hold)| {
        json!({
            "key": key, "hold": format!("{hold:032}"), "ttl_ms": 60_000, "idle": false, "owner": "me",
            "not_after_us": i64::MAX, "shared": false, "fifo": true, "poll": false,
        })
    });
    let requests = json!(requests);

    for round in ["new", "used"] {
        let acquired = server.sql(&format!(
            "SELECT coalesce(response ->> 'token', 'none') \
             FROM json_array_elements(pawl.acquire_locks('s', '{requests}', 'c', 60000)::json) response"
        ));
        assert!(acquired.iter().all(|token| token != "none"), "{round}");
        assert_eq!(acquired[0], acquired[2], "{round}");
        let released = server.sql(&format!(
            "SELECT pawl.release_locks('s', json_agg(r || jsonb_build_object('token', l.token) ORDER BY n)) \
             FROM jsonb_array_elements('{requests}') WITH ORDINALITY x (r, n) \
             JOIN pawl.locks l ON l.key = r ->> 'key'"
        ));
        assert_eq!(released, ["[true,true,null]"], "{round}");
    }
}

/// Callers that wait for the same connection share statements. Two sidecars that want the same keys
/// exclude each other, and leave no advisory locks behind.
#[tokio::test]
async fn concurrent_callers_share_statements() {
    const KEYS: usize = 200;
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql("ALTER SYSTEM SET log_statement = 'all'");
    server.sql("SELECT pg_reload_conf()");
    let count_statements = || {
        let log = server.log();
        let executed = log.lines().filter(|line| line.contains("execute"));
        executed
            .filter(|line| !line.contains("mirror_holds"))
            .count()
    };

    for mode in MODES {
        let sidecars = [(); 2].map(|()| spawn_backend_at(&server, mode));
        for sidecar in &sidecars {
            release_all(sidecar, try_acquire_all(sidecar, mode, 1).await).await;
        }

        let before = count_statements();
        let held = try_acquire_all(&sidecars[0], mode, KEYS).await;
        assert_eq!(held.len(), KEYS);
        release_all(&sidecars[0], held).await;
        let statements = count_statements() - before;
        assert!(statements < KEYS / 5, "{mode:?}: {statements} statements");

        for round in 0..10 {
            let [a, b] = &sidecars;
            let (held_by_a, held_by_b) = tokio::join!(
                try_acquire_all(a, mode, KEYS),
                try_acquire_all(b, mode, KEYS)
            );
            assert_eq!(
                held_by_a.len() + held_by_b.len(),
                KEYS,
                "{mode:?}: round {round}"
            );
            for (hold, _) in &held_by_a {
                assert!(
                    held_by_b.iter().all(|(other, _)| other.key != hold.key),
                    "{hold:?}"
                );
            }
            tokio::join!(release_all(a, held_by_a), release_all(b, held_by_b));
        }

        let locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
        wait_for("all advisory locks to be released")
            .until(async || server.sql(locks) == ["0"])
            .await;
    }
}

/// Tries to acquire `key_count` keys concurrently, and returns the holds that were granted.
async fn try_acquire_all(
    sidecar: &BackendHandle,
    mode: PostgresMode,
    key_count: usize,
) -> Vec<(AcquireRequest, HoldGrant)> {
    let tries = (0..key_count).map(|n| async move {
        let hold = acquire_request(&format!("{mode:?}/{n}"));
        match sidecar.backend.acquire(&hold).await {
            Ok(AcquireResponse::Granted(granted)) => Some((hold, granted)),
            Ok(AcquireResponse::Busy(_)) => None,
            Err(error) => panic!("{mode:?}: {error}"),
        }
    });
    join_all(tries).await.into_iter().flatten().collect()
}

async fn release_all(sidecar: &BackendHandle, held: Vec<(AcquireRequest, HoldGrant)>) {
    join_all(
        held.iter()
            .map(|(hold, granted)| sidecar.expect_released(hold, granted.token)),
    )
    .await;
}

/// An acquire that had to wait for its key's row decides based on the row as it is afterwards, not
/// on its statement's initial snapshot.
#[test]
fn an_acquire_decides_after_it_has_waited_for_the_row() {
    let server = PostgresServer::start(PostgresOptions::default());
    let release_sql = |key: &str, hold: u32| {
        let token = format!("(SELECT token FROM pawl.locks WHERE key = '{key}')");
        format!("SELECT pawl.release_lock('s', '{key}', '{hold:032}', {token});")
    };
    server.sql(&schema_sql(&SchemaName::default()));

    for key in ["new", "used"] {
        if key == "used" {
            assert_eq!(server.sql(&acquire_sql(key, 1, TRY_LOCK)), ["granted"]);
            assert_eq!(server.sql(&release_sql(key, 1)), ["true"]);
        }

        let abandoned_hold = 2;
        let abandoned =
            format!("SELECT pawl.abandon_lock('s', '{key}', '{abandoned_hold:032}', 60000);");
        let queued = [
            acquire_sql(key, 3, TRY_LOCK),
            acquire_sql(key, 4, "1000"),
            release_sql(key, 3),
        ]
        .concat();

        // The concurrent transaction either abandons the attempt, or leaves a free key with a queue
        // entry.
        for (change, hold, expected) in [(abandoned, abandoned_hold, "late"), (queued, 5, "busy")] {
            assert_eq!(
                run_during_transaction(&server, &change, &acquire_sql(key, hold, TRY_LOCK)),
                [expected],
                "{key}"
            );
        }
        server.sql("DELETE FROM pawl.waiters");
    }
}

/// The cost of a batch does not depend on the number of keys in the table, even if the planner has
/// no statistics for it.
#[test]
fn a_batch_of_renewals_reads_only_its_own_rows() {
    const KEYS: u32 = 3_000;
    const HOLDS: u32 = 500;
    let server = PostgresServer::start(PostgresOptions {
        settings: vec![("autovacuum", "off".to_owned())],
        ..PostgresOptions::default()
    });
    server.sql(&schema_sql(&SchemaName::default()));

    let granted = server.sql(&format!(
        "SELECT FROM pawl.enter_epoch(60000) OFFSET 1; SELECT count(pawl.acquire_free('s', 'k' || n, lpad(n::text, 32, '0')::uuid, \
         60000, false, 'me', 'c', 9000000000000000)) FROM generate_series(1, {KEYS}) n"
    ));
    assert_eq!(granted, [KEYS.to_string()]);

    let requests = format!(
        "SELECT json_agg(json_build_object('key', 'k' || n, 'hold', lpad(n::text, 32, '0'), 'shared', false, 'ttl_ms', 60000, \
         'owner', 'me', 'token', l.token)) FROM generate_series(1, {HOLDS}) n JOIN pawl.locks l ON l.key = 'k' || n"
    );
    let requests = server
        .sql(&format!("SELECT replace(({requests})::text, chr(10), '')"))
        .concat();
    let renewed = server.sql(&format!(
        "BEGIN; SELECT count(*) FROM json_array_elements(pawl.renew_locks('s', '{requests}', 60000)::json) answer \
         WHERE answer -> 'error' IS NULL; \
         SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'locks'; COMMIT"
    ));

    let [count, rows_read] = &*renewed else {
        panic!("{renewed:?}")
    };
    assert_eq!(*count, HOLDS.to_string());
    let rows_read: u32 = rows_read.parse().unwrap();
    assert!(rows_read <= 2 * HOLDS, "{rows_read} rows were read");
}

/// Locking a new key costs what `docs/development/servers.md` states.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cold_cycle_takes_two_round_trips() {
    let server = PostgresServer::start(PostgresOptions::default());
    let latency_proxy = TcpProxy::start_with_delay(server.port(), ROUND_TRIP_TIME).await;
    for mode in MODES {
        let url = format!("postgres://127.0.0.1:{}/postgres", latency_proxy.port());
        let a = spawn_backend(config_at(&url, mode));
        let cycle = async |number| {
            let hold = acquire_request(&format!("{mode:?}/{number}"));
            let granted = a.acquire_until_granted(&hold).await;
            a.expect_released(&hold, granted.token).await;
        };

        let counted = count_round_trips(cycle).await;
        assert_eq!(counted, BackendProfile::POSTGRES.round_trips, "{mode:?}");
    }
}
