//! Tests with servers that are full, read-only or slow, and with cancelled calls.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, acquire_request, release_request, renew_request,
        wait_for,
    },
    server::postgres::{PostgresOptions, PostgresServer},
};
use pawl_lock::backend::{AbandonResponse, AcquireResponse, CallOutcome, ErrorCategory};
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{
    EXTENDED, MODES, as_user, config_at, open_backend, spawn_backend_at, wait_for_advisory_locks,
};

/// While the server has no free connections, existing holds are still renewed. New callers get an
/// error with the reason, and succeed as soon as a connection is free.
#[tokio::test]
async fn holds_survive_when_the_server_runs_out_of_connections() {
    let server = PostgresServer::start(PostgresOptions {
        max_connections: 8,
        ..PostgresOptions::default()
    });

    // The sidecars connect as an ordinary user, because the server reserves connections for the
    // superuser.
    server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");
    let as_app = || as_user(config_at(&server.url(), PostgresMode::Advisory), "app", "");

    let a = open_backend(as_app());
    let request = acquire_request("k");
    let granted = a.expect_granted(&request).await;

    let others: Vec<BackendHandle> = (0..7).map(|_| open_backend(as_app())).collect();
    let mut refused = None;
    for other in &others {
        if let Err(error) = other.backend.acquire(&acquire_request("other")).await {
            refused = Some(error);
        }
    }
    let error = refused.expect("the server should run out of connections");
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::NotApplied),
        "{error}"
    );
    // 53300 is the SQLSTATE `too_many_connections`.
    assert!(error.to_string().contains("53300"), "{error}");

    let renewed = a.renew(&request, granted.token).await;
    assert_eq!(renewed, EXTENDED);

    let late = open_backend(as_app());
    drop(others);
    wait_for("a connection to become free")
        .until_ok(async || late.backend.acquire(&acquire_request("late")).await)
        .await;
}

/// The server becomes read-only for a second. During that time no lock is granted and no hold is
/// lost.
#[tokio::test]
async fn a_read_only_server_grants_nothing_and_loses_nothing() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let a = spawn_backend_at(&server, mode);
        let request = acquire_request("k");
        let granted = a.acquire_until_granted(&request).await;

        server.set_read_only(true);
        let error = wait_for("the server to become read-only")
            .until_ok(async || {
                let next = acquire_request("other");
                let response = match a.backend.acquire(&next).await {
                    Ok(response) => response,
                    Err(error) => return Ok(error),
                };
                if let AcquireResponse::Granted(other) = &response {
                    a.backend
                        .release(&release_request(&next, other.token))
                        .await
                        .ok();
                }
                Err(response)
            })
            .await;
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unavailable, CallOutcome::NotApplied),
            "{mode:?}: {error}"
        );

        assert!(
            a.backend
                .renew(&renew_request(&request, granted.token))
                .await
                .is_err(),
            "{mode:?}"
        );

        sleep(Duration::from_secs(1)).await;
        server.set_read_only(false);
        let writable_at = Instant::now();
        assert_eq!(
            a.renew_until_response(&request, granted.token).await,
            EXTENDED
        );
        let took = writable_at.elapsed();
        assert!(took < Duration::from_secs(3), "{mode:?}: {took:?}");
        assert!(a.is_busy(&acquire_request("k")).await, "{mode:?}");
    }
}

/// A session uses only its share of the server's lock table, however many keys it holds, so the
/// table never fills up.
#[tokio::test]
async fn holds_do_not_fill_the_lock_table() {
    let server = PostgresServer::start(PostgresOptions {
        max_connections: 10,
        settings: vec![("max_locks_per_transaction", "10".to_owned())],
        ..PostgresOptions::default()
    });
    let a = spawn_backend_at(&server, PostgresMode::Advisory);

    let held = (0..3_000).map(async |number| {
        let request = acquire_request(&format!("k{number}"));
        (a.expect_granted(&request).await, request)
    });
    let held = join_all(held).await;
    wait_for_advisory_locks(&server, 10).await;

    join_all(
        held[1..]
            .iter()
            .map(|(granted, request)| a.expect_released(request, granted.token)),
    )
    .await;
    wait_for_advisory_locks(&server, 1).await;
}

/// Waiters that are cancelled at any point of their call leave no advisory lock, no queue entry and
/// no hold behind.
#[tokio::test]
async fn cancelled_waiters_leave_nothing_behind() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, PostgresMode::Advisory));
    let held = acquire_request("k");
    let granted = a.acquire_until_granted(&held).await;

    for round in 0..60 {
        let request = acquire_request(if round % 2 == 0 { "k" } else { "free" }).queued();
        let cancel_after = Duration::from_micros(50 * round);
        drop(timeout(cancel_after, b.backend.acquire(&request)).await);
        assert_eq!(b.abandon(&request).await, AbandonResponse::Settled);
    }

    wait_for_advisory_locks(&server, 1).await;
    assert_eq!(server.sql("SELECT count(hold) FROM pawl.waiters"), ["0"]);
    assert_eq!(server.sql("SELECT count(*) FROM pawl.holds"), ["1"]);

    a.release(&held, granted.token).await;
    b.acquire_until_granted(&acquire_request("k")).await;
}

/// A call that reaches the server after its ttl is refused, because its caller has given up and
/// might never learn of the grant.
#[tokio::test]
async fn a_late_call_is_not_granted() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let a = spawn_backend_at(&server, mode);
        a.acquire_until_granted(&acquire_request("other")).await;
        let request = acquire_request("k").with_ttl(Duration::from_millis(300));

        server.pause();
        let late = a.backend.acquire(&request);
        let resume_later = async {
            sleep(Duration::from_millis(600)).await;
            server.resume();
        };
        let (result, ()) = tokio::join!(late, resume_later);

        let error = result.expect_err("the call should be too late");
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unavailable, CallOutcome::NotApplied),
            "{mode:?}: {error}"
        );
        a.acquire_until_granted(&acquire_request("k")).await;
    }
}

/// An abandoned attempt is refused even if its call arrives later, on the same connection or on
/// another one.
#[tokio::test]
async fn an_abandoned_attempt_is_never_granted() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, mode));
        let request = acquire_request("k");
        assert_eq!(a.abandon(&request).await, AbandonResponse::Settled);

        for sidecar in [&a, &b] {
            let error = sidecar.expect_error(&request).await;
            assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
        }

        let granted = b.acquire_until_granted(&acquire_request("k")).await;
        assert!(granted.token.millis() > 0);
        b.abandon(&acquire_request("k")).await;
        server.sql("DELETE FROM pawl.locks");
    }
}
