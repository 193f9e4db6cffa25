//! Servers that are full, read-only or slow, and calls whose caller has left.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::postgres::{Postgres, PostgresMode};
use pawl_e2e::server::postgres::{PostgresOptions, PostgresServer};
use pawl_lock::{
    Backend,
    backend::{AbandonResponse, AcquireRequest, AcquireResponse, CallOutcome, ErrorCategory},
};
use tokio::time::{Instant, sleep, timeout};

use crate::backends::postgres::helpers::*;

/// P7: the server has no connection left. Existing holds are renewed. New callers get an error with the reason, and are
/// served as soon as a connection is free.
#[tokio::test]
async fn used_up_connections_do_not_touch_holds() {
    let server = PostgresServer::start(PostgresOptions {
        max_connections: 8,
        ..PostgresOptions::default()
    });
    // The sidecars connect as an ordinary user, because the server reserves connections for the superuser.
    server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");
    let as_app = || as_user(at(&server.url(), PostgresMode::Advisory), "app", "");
    let a = Postgres::new(as_app());
    let request = attempt("k");
    let Ok(AcquireResponse::Granted(granted)) = a.acquire(&request).await else {
        panic!("it is free");
    };
    let others: Vec<Postgres> = (0..7).map(|_| Postgres::new(as_app())).collect();
    let mut refused = None;
    for other in &others {
        if let Err(error) = other.acquire(&attempt("other")).await {
            refused = Some(error);
        }
    }
    let error = refused.expect("there are fewer connections than that");
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::NotApplied),
        "{error}"
    );
    assert!(error.to_string().contains("53300"), "{error}");
    let renewed = a
        .renew(&renewal(&request, granted))
        .await
        .expect("it has its own");
    assert_eq!(renewed, EXTENDED);
    let late = Postgres::new(as_app());
    drop(others);
    let start = Instant::now();
    while let Err(error) = late.acquire(&attempt("late")).await {
        assert!(start.elapsed() < PATIENCE, "it does not heal: {error}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// P7: the server turns read-only for a second. No lock is granted meanwhile, and no hold is lost.
#[tokio::test]
async fn a_read_only_server_grants_nothing_and_loses_nothing() {
    for mode in [PostgresMode::Advisory, PostgresMode::Row] {
        let server = PostgresServer::start(PostgresOptions::default());
        let a = Sidecar::at(&server, mode);
        let request = attempt("k");
        let granted = a.take(&request).await;
        server.set_read_only(true);
        let start = Instant::now();
        let error = loop {
            let next = attempt("other");
            match a.backend.acquire(&next).await {
                Err(error) => break error,
                Ok(AcquireResponse::Granted(other)) => {
                    a.backend.release(&release(&next, other)).await.ok();
                }
                Ok(AcquireResponse::Busy(_)) => {}
            }
            assert!(start.elapsed() < PATIENCE, "it did not turn read-only");
        };
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unavailable, CallOutcome::NotApplied),
            "{mode:?}: {error}"
        );
        assert!(
            a.backend.renew(&renewal(&request, granted)).await.is_err(),
            "{mode:?}"
        );
        sleep(Duration::from_secs(1)).await;
        server.set_read_only(false);
        let accepting = Instant::now();
        assert_eq!(a.renew(&request, granted).await, EXTENDED);
        let took = accepting.elapsed();
        assert!(took < Duration::from_secs(3), "{mode:?}: {took:?}");
        assert!(a.is_busy(&attempt("k")).await, "{mode:?}");
    }
}

/// P7: a session takes only its share of the server's lock table, however many keys it holds. So that table is never full.
#[tokio::test]
async fn holds_do_not_fill_the_lock_table() {
    let server = PostgresServer::start(PostgresOptions {
        max_connections: 10,
        settings: vec![("max_locks_per_transaction", "10".to_owned())],
        ..PostgresOptions::default()
    });
    let a = Sidecar::at(&server, PostgresMode::Advisory);
    let held = (0..3_000).map(async |number| {
        let request = attempt(&format!("k{number}"));
        (take(&a.backend, &request).await, request)
    });
    let held = join_all(held).await;
    until_locks(&server, 10).await;
    join_all(
        held[1..]
            .iter()
            .map(|(granted, request)| let_go(&a.backend, request, *granted)),
    )
    .await;
    until_locks(&server, 1).await;
}

/// P9: waiters that are cancelled at any point of their call leave no lock, no place and no hold.
#[tokio::test]
async fn cancelled_waiters_leave_no_orphan() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| Sidecar::at(&server, PostgresMode::Advisory));
    let held = attempt("k");
    let granted = a.take(&held).await;
    for round in 0..60 {
        let request = waiting(if round % 2 == 0 { "k" } else { "free" });
        let patience = Duration::from_micros(50 * round);
        drop(timeout(patience, b.backend.acquire(&request)).await);
        let abandoned = b.backend.abandon(&abandonment(&request)).await;
        assert_eq!(abandoned.expect("it is answered"), AbandonResponse::Settled);
    }
    until_locks(&server, 1).await;
    assert_eq!(server.sql("SELECT count(*) FROM pawl.waiters"), ["0"]);
    assert_eq!(server.sql("SELECT count(*) FROM pawl.holds"), ["1"]);
    a.backend.release(&release(&held, granted)).await.unwrap();
    b.take(&attempt("k")).await;
}

/// A call that reaches the server only after its ttl is refused, because its caller has given up and may not learn of
/// the grant.
#[tokio::test]
async fn a_late_call_is_not_granted() {
    for mode in [PostgresMode::Advisory, PostgresMode::Row] {
        let server = PostgresServer::start(PostgresOptions::default());
        let a = Sidecar::at(&server, mode);
        a.take(&attempt("other")).await;
        let request = AcquireRequest {
            ttl: ttl(Duration::from_millis(300)),
            ..attempt("k")
        };
        server.pause();
        let late = a.backend.acquire(&request);
        let wait = async {
            sleep(Duration::from_millis(600)).await;
            server.resume();
        };
        let (answer, ()) = tokio::join!(late, wait);
        let error = answer.expect_err("it came too late");
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unavailable, CallOutcome::NotApplied),
            "{mode:?}: {error}"
        );
        a.take(&attempt("k")).await;
    }
}

/// An abandoned attempt is refused even if its call arrives later, on the same connection or on another one.
#[tokio::test]
async fn an_abandoned_attempt_is_never_granted() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let [a, b] = [(); 2].map(|()| Sidecar::at(&server, mode));
        let request = attempt("k");
        let abandoned = a.backend.abandon(&abandonment(&request)).await;
        assert_eq!(abandoned.expect("it is answered"), AbandonResponse::Settled);
        for sidecar in [&a, &b] {
            let late = sidecar.backend.acquire(&request).await;
            let error = late.expect_err("it was given up");
            assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
        }
        let granted = b.take(&attempt("k")).await;
        assert!(granted.token.get() > 0);
        b.backend
            .abandon(&abandonment(&attempt("k")))
            .await
            .expect("it is answered");
        server.sql("DELETE FROM pawl.locks");
    }
}
