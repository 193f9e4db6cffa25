//! Calls on existing holds.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::server::{
    distance::{Distance, round_trips},
    pgbouncer::PgBouncer,
    postgres::{PostgresOptions, PostgresServer},
};
use pawl_lock::{
    Backend, BackendToken,
    backend::{AcquireRequest, AcquireResponse, HoldGrant, RenewResponse},
    lease::LockMode,
    profile::BackendProfile,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::backends::postgres::helpers::*;

/// A renewal can request a new token for a shared hold. It is higher than all tokens that were granted meanwhile, and
/// the hold keeps it.
#[tokio::test]
async fn a_renewal_can_bring_a_new_token() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let [a, b] = [(); 2].map(|()| Sidecar::at(&server, mode));
        let shared = || AcquireRequest {
            mode: LockMode::Shared,
            ..attempt("k")
        };
        let request = shared();
        let granted = a.take(&request).await;
        let mut last = granted.token;
        for _ in 0..3 {
            let other = shared();
            let others = b.take(&other).await;
            assert!(others.token > last);
            let mut renewal = renewal(&request, granted);
            renewal.needs_new_token = true;
            let renewed = a.backend.renew(&renewal).await.expect("it is answered");
            let RenewResponse::Extended {
                token: Some(token), ..
            } = renewed
            else {
                panic!("{mode:?}: {renewed:?}");
            };
            assert!(token > others.token, "{mode:?}: {token} after {others:?}");
            assert_eq!(a.take(&request).await.token, token, "asked again");
            last = token;
            let_go(&b.backend, &other, others).await;
        }
        let_go(&a.backend, &request, granted).await;
        let exclusive = attempt("k");
        let next: BackendToken = b.take(&exclusive).await.token;
        assert!(next > last, "{mode:?}: {next} after {last}");
        b.backend
            .abandon(&abandonment(&exclusive))
            .await
            .expect("it is answered");
    }
}

/// Renewals of the same moment share a statement. A hold whose row is locked delays no other.
#[tokio::test]
async fn renewals_of_one_moment_share_a_statement() {
    const HOLDS: usize = 200;
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    server.sql("ALTER SYSTEM SET log_statement = 'all'");
    server.sql("SELECT pg_reload_conf()");
    let sent = |call: &str| {
        let log = server.log();
        let executed = log.lines().filter(|line| line.contains("execute"));
        executed.filter(|line| line.contains(call)).count()
    };
    for mode in MODES {
        let a = Sidecar::patient(&server, mode);
        let keys = (0..HOLDS).map(|n| format!("{mode:?}/{n}"));
        let holds: Vec<_> = keys.map(|key| attempt(&key)).collect();
        let granted = join_all(holds.iter().map(|hold| a.take(hold))).await;
        let_go(&a.backend, &holds[7], granted[7]).await;
        let before = sent("renew_locks(");
        let locker = lock_row(&server, &holds[8].key).await;
        let answered = Cell::new(0);
        let renewals = holds.iter().zip(&granted).map(|(hold, granted)| {
            let (a, answered, renewal) = (&a, &answered, renewal(hold, *granted));
            async move {
                let renewed = a.backend.renew(&renewal).await.expect("it is answered");
                answered.set(answered.get() + 1);
                (renewed, answered.get())
            }
        });
        let renewed = join_all(renewals).await;
        locker.join().expect("it unlocked the row");
        for (n, (renewed, _)) in renewed.iter().enumerate() {
            let is_extended = matches!(renewed, RenewResponse::Extended { .. });
            assert_eq!(is_extended, n != 7, "{mode:?}: hold {n}: {renewed:?}");
        }
        assert_eq!(
            renewed[8].1, HOLDS,
            "{mode:?}: others waited for the locked row"
        );
        // One for all, and repetitions while the row is locked.
        let statements = sent("renew_locks(") - before;
        assert!((2..=8).contains(&statements), "{mode:?}: {statements}");
    }
}

/// A joint acquire or release waits for no locked row, so the other keys are answered at once. A joint acquire does not lock the keys
/// that others hold either, so their renewals are not delayed.
#[tokio::test]
async fn a_locked_row_delays_no_other_key() {
    const KEYS: usize = 40;
    const BUSY: usize = 20;
    const LOCKED: usize = BUSY + 3;
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    for mode in MODES {
        let [a, b] = [(); 2].map(|()| Sidecar::patient(&server, mode));
        let_go_all(&a, try_all(&a, mode, KEYS).await).await;
        let busy = try_all(&b, mode, BUSY).await;
        assert_eq!(busy.len(), BUSY);

        let wanted: Vec<_> = (0..KEYS)
            .map(|n| attempt(&format!("{mode:?}/{n}")))
            .collect();
        let locker = lock_row(&server, &wanted[LOCKED].key).await;
        let tries = wanted.iter().map(async |hold| {
            let acquired = a.backend.acquire(hold).await.expect("it is answered");
            (acquired, !locker.is_finished())
        });
        let renewals = async {
            sleep(Duration::from_millis(100)).await;
            let renewals = busy.iter().map(|(hold, granted)| b.renew(hold, *granted));
            let renewed = join_all(renewals).await;
            assert!(renewed.iter().all(|renewed| *renewed == EXTENDED));
            assert!(!locker.is_finished(), "{mode:?}: the renewals waited");
        };
        let (tried, ()) = tokio::join!(join_all(tries), renewals);
        let mut held = Vec::new();
        for (n, (hold, (acquired, is_prompt))) in wanted.iter().zip(tried).enumerate() {
            let AcquireResponse::Granted(granted) = acquired else {
                assert!(n < BUSY, "{mode:?}: key {n}: {acquired:?}");
                continue;
            };
            assert!(n >= BUSY, "{mode:?}: key {n} has two holders");
            assert!(is_prompt || n == LOCKED, "{mode:?}: acquire of key {n}");
            held.push((hold, granted));
        }
        locker.join().expect("it unlocked the row");

        let locker = lock_row(&server, &wanted[LOCKED].key).await;
        let releases = held.iter().map(async |(hold, granted)| {
            let_go(&a.backend, hold, *granted).await;
            if hold.key != wanted[LOCKED].key {
                b.take(&attempt(hold.key.as_str())).await;
                assert!(!locker.is_finished(), "{mode:?}: {} waited", hold.key);
            }
        });
        join_all(releases).await;
        locker.join().expect("it unlocked the row");
    }
}

/// A row stays locked, whose key one sidecar holds and another one wants. Both renew their other holds in time.
#[tokio::test]
async fn a_row_that_stays_locked_costs_no_other_hold() {
    const TTL: Duration = Duration::from_secs(2);
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    let pooler = PgBouncer::start(&server, "transaction", 4);
    let [direct, pooled] = [server.url(), pooler.url()];
    for (mode, url) in [
        (PostgresMode::Advisory, &direct),
        (PostgresMode::Row, &direct),
        (PostgresMode::Row, &pooled),
    ] {
        let lasting = |name: &str| AcquireRequest {
            ttl: ttl(TTL),
            ..attempt(&format!("{mode:?}/{name}"))
        };
        let sidecars = [(); 2].map(|()| Sidecar::with(at(url, mode)));
        // It cannot be renewed while its row is locked, so it has a long ttl.
        let locked = attempt(&format!("{mode:?}/{}/locked", url == &pooled));
        let granted = sidecars[0].take(&locked).await;
        let mut held = Vec::new();
        for n in 0..8 {
            let (sidecar, hold) = (&sidecars[n % 2], lasting(&n.to_string()));
            held.push((sidecar, sidecar.take(&hold).await, hold));
        }
        let locker = lock_row(&server, &locked.key).await;
        let renews_locked = async {
            while !locker.is_finished() {
                let renewal = renewal(&locked, granted);
                drop(sidecars[0].backend.renew(&renewal).await);
                sleep(Duration::from_millis(5)).await;
            }
        };
        let wants_locked = async {
            while !locker.is_finished() {
                let key = locked.key.clone();
                let wanted = AcquireRequest {
                    key,
                    ..lasting("wanted")
                };
                drop(sidecars[1].backend.acquire(&wanted).await);
                sleep(Duration::from_millis(5)).await;
            }
        };
        let others = held.iter().map(async |(sidecar, granted, hold)| {
            while !locker.is_finished() {
                let start = Instant::now();
                assert_eq!(sidecar.renew(hold, *granted).await, EXTENDED);
                let took = start.elapsed();
                assert!(took < TTL / 3, "{mode:?} at {url}: {took:?}");
                sleep(Duration::from_millis(5)).await;
            }
        });
        tokio::join!(renews_locked, wants_locked, join_all(others));
        locker.join().expect("it unlocked the row");
        assert_eq!(sidecars[0].renew(&locked, granted).await, EXTENDED);
    }
}

/// The same attempt twice in a joint call fails none of the others. It is granted once, and the repetition is requested alone.
#[test]
fn a_joint_call_grants_a_repeated_attempt_once() {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(&schema_sql(&SchemaName::default()));
    let requests = [("a", 1), ("b", 2), ("a", 1)].map(|(key, hold)| {
        json!({"key": key, "hold": format!("{hold:032}"), "ttl_ms": 60_000, "idle": false, "owner": "me"})
    });
    let requests = json!(requests);
    for round in ["new", "used"] {
        let acquired = server.sql(&format!(
            "SELECT FROM pawl.enter_epoch(60000) OFFSET 1; SELECT json_typeof(answer) \
             FROM json_array_elements(pawl.acquire_locks('s', '{requests}', 'c', 9000000000000000)::json) answer"
        ));
        assert_eq!(acquired, ["object", "object", "null"], "{round}");
        let released = server.sql(&format!("SELECT pawl.release_locks('s', '{requests}')"));
        assert_eq!(released, ["[true,true,null]"], "{round}");
    }
}

/// Callers that wait for the same connection share statements. Two sidecars that want the same keys exclude each other, and leave no
/// advisory lock behind.
#[tokio::test]
async fn callers_at_the_same_time_share_statements() {
    const KEYS: usize = 200;
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql("ALTER SYSTEM SET log_statement = 'all'");
    server.sql("SELECT pg_reload_conf()");
    let sent = || {
        let log = server.log();
        let executed = log.lines().filter(|line| line.contains("execute"));
        executed.filter(|line| !line.contains("show_holds")).count()
    };
    for mode in MODES {
        let sidecars = [(); 2].map(|()| Sidecar::at(&server, mode));
        for sidecar in &sidecars {
            let_go_all(sidecar, try_all(sidecar, mode, 1).await).await;
        }
        let before = sent();
        let held = try_all(&sidecars[0], mode, KEYS).await;
        assert_eq!(held.len(), KEYS);
        let_go_all(&sidecars[0], held).await;
        let statements = sent() - before;
        assert!(statements < KEYS / 5, "{mode:?}: {statements} statements");
        for round in 0..10 {
            let [a, b] = &sidecars;
            let (a, b) = tokio::join!(try_all(a, mode, KEYS), try_all(b, mode, KEYS));
            assert_eq!(a.len() + b.len(), KEYS, "{mode:?}: round {round}");
            for (hold, _) in &a {
                assert!(b.iter().all(|(other, _)| other.key != hold.key), "{hold:?}");
            }
            let [first, second] = &sidecars;
            tokio::join!(let_go_all(first, a), let_go_all(second, b));
        }
        let locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
        while server.sql(locks) != ["0"] {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Tries to acquire all keys at the same time, and returns the holds that were granted.
async fn try_all(
    sidecar: &Sidecar,
    mode: PostgresMode,
    keys: usize,
) -> Vec<(AcquireRequest, HoldGrant)> {
    let tries = (0..keys).map(|n| async move {
        let hold = attempt(&format!("{mode:?}/{n}"));
        match sidecar.backend.acquire(&hold).await {
            Ok(AcquireResponse::Granted(granted)) => Some((hold, granted)),
            Ok(AcquireResponse::Busy(_)) => None,
            Err(error) => panic!("{mode:?}: {error}"),
        }
    });
    join_all(tries).await.into_iter().flatten().collect()
}

async fn let_go_all(sidecar: &Sidecar, held: Vec<(AcquireRequest, HoldGrant)>) {
    join_all(
        held.iter()
            .map(|(hold, granted)| let_go(&sidecar.backend, hold, *granted)),
    )
    .await;
}

/// An acquire that waits for the row of its key decides on what the row says afterwards, not on what its statement saw first.
#[test]
fn an_acquire_decides_after_it_has_waited_for_the_row() {
    let server = PostgresServer::start(PostgresOptions::default());
    let acquire = acquire_sql;
    let release =
        |key: &str, hold: u32| format!("SELECT pawl.release_lock('s', '{key}', '{hold:032}');");
    server.sql(&schema_sql(&SchemaName::default()));
    for key in ["new", "used"] {
        if key == "used" {
            assert_eq!(server.sql(&acquire(key, 1, "NULL")), ["granted"]);
            assert_eq!(server.sql(&release(key, 1)), ["true"]);
        }
        let abandoned = format!(
            "SELECT pawl.abandon_lock('s', '{key}', '{:032}', 60000);",
            2
        );
        let place = [
            acquire(key, 3, "NULL"),
            acquire(key, 4, "1000"),
            release(key, 3),
        ]
        .concat();
        // An abandoned attempt, and a place in the queue of a free key.
        for (change, hold, expected) in [(abandoned, 2, "late"), (place, 5, "busy")] {
            assert_eq!(
                during(&server, &change, &acquire(key, hold, "NULL")),
                [expected],
                "{key}"
            );
        }
        server.sql("DELETE FROM pawl.waiters");
    }
}

/// The cost of a batch does not depend on how many keys there are, also in a table that the planner knows nothing of.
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
         'owner', 'me')) FROM generate_series(1, {HOLDS}) n"
    );
    let renewed = server.sql(&format!(
        "BEGIN; SELECT count(*) FROM json_array_elements(pawl.renew_locks('s', ({requests}), 60000)::json) answer \
         WHERE answer -> 'error' IS NULL; \
         SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'locks'; COMMIT"
    ));
    let [count, read] = &*renewed else {
        panic!("{renewed:?}")
    };
    assert_eq!(*count, HOLDS.to_string());
    let read: u32 = read.parse().unwrap();
    assert!(read <= 2 * HOLDS, "{read} rows were read");
}

/// The cost of a lock for a fresh key is that of `docs/development/servers.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cold_cycle_is_two_round_trips() {
    let near = PostgresServer::start(PostgresOptions::default());
    let server = Distance::to(near.port()).await;
    for mode in MODES {
        let url = format!("postgres://127.0.0.1:{}/postgres", server.port());
        let a = Sidecar::with(at(&url, mode));
        let cycle = async |number| {
            let hold = attempt(&format!("{mode:?}/{number}"));
            let granted = a.take(&hold).await;
            let_go(&a.backend, &hold, granted).await;
        };
        let counted = round_trips(cycle).await;
        assert_eq!(counted, BackendProfile::POSTGRES.round_trips, "{mode:?}");
    }
}
