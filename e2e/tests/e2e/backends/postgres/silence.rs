//! Connections that are open but silent, while the server is reachable over new ones.

use std::{sync::Arc, thread, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::server::{
    postgres::{PostgresOptions, PostgresServer},
    proxy::{Fault, Proxy},
};
use pawl_lock::{
    Backend,
    backend::{AcquireRequest, AcquireResponse, CallOutcome},
};
use tokio::time::{Instant, sleep, timeout};

use crate::backends::postgres::helpers::*;

const TTL: Duration = Duration::from_secs(2);

/// The holder's connections fall silent several times, at different moments between two renewals. The key is never
/// lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_survives_silent_connections() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let proxy = Proxy::start(server.port()).await;
        let url = format!("postgres://127.0.0.1:{}/postgres", proxy.port());
        let holder = holder_at(&url, &format!("{mode:?}"), "k", TTL);
        let token = holder.belief().token;
        for round in 0..6 {
            sleep(TTL / 20 * round).await;
            let renewals = holder.renewals();
            proxy.set(Fault::Stall);
            until("it renews no more", || {
                assert_eq!(holder.loss(), None, "{mode:?}, round {round}");
                // One renewal may have been answered before the stall took effect.
                holder.renewals() > renewals + 1
            })
            .await;
        }
        assert_eq!(holder.belief().token, token);
        let other = Sidecar::at(&server, mode);
        assert!(other.is_busy(&attempt("k")).await, "{mode:?}");
    }
}

/// A call is delayed together with its connection, and repeated over the next one. It arrives after the hold was released, and must not
/// lock the key again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_first_call_takes_no_released_key() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let proxy = Proxy::start(server.port()).await;
        let url = format!("postgres://127.0.0.1:{}/postgres", proxy.port());
        let mut config = at(&url, mode);
        config.ttl = ttl(TTL);
        let a = Sidecar::with(config);
        let first = attempt("k");
        let granted = a.take(&first).await;
        let_go(&a.backend, &first, granted).await;
        proxy.set(Fault::Delay);
        let request = attempt("k");
        let granted = take(&a.backend, &request).await;
        let_go(&a.backend, &request, granted).await;
        proxy.set(Fault::None);
        sleep(Duration::from_secs(1)).await;
        assert!(
            server.sql("SELECT * FROM pawl.holds").is_empty(),
            "{mode:?}"
        );
    }
}

/// How long a call waits for the next connection.
const REDIAL_WAIT: Duration = Duration::from_millis(250);

/// A try-lock after the end of a session is granted over the next connection, whether or not the sidecar noticed the
/// end before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tries_after_a_dropped_connection_are_granted() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let a = Sidecar::at(&server, mode);
        let key = format!("{mode:?}");
        let first = attempt(&key);
        let granted = a.take(&first).await;
        let_go(&a.backend, &first, granted).await;
        let (mut took, mut late) = (Duration::ZERO, 0);
        for round in 0..30 {
            let hold = attempt(&key);
            let start = Instant::now();
            let acquired = a.backend.acquire(&hold).await;
            let waited = start.elapsed();
            took += waited;
            match acquired {
                Ok(AcquireResponse::Granted(granted)) => {
                    a.backend.release(&release(&hold, granted)).await.unwrap();
                }
                // On a busy machine, connecting may take longer than a call waits for it.
                Err(_) if waited >= REDIAL_WAIT => late += 1,
                other => panic!("{mode:?}: after {waited:?}: {other:?}"),
            }
            server.end_sessions();
            if round % 2 == 0 {
                sleep(Duration::from_millis(5)).await;
            }
        }
        assert!(late <= 10, "{mode:?}: {late} tries waited in vain");
        println!("{mode:?}: 30 tries after an ended session took {took:?}");
    }
}

/// An idle connection that fell silent is replaced before the next call, which is answered at once.
#[tokio::test]
async fn an_idle_connection_is_replaced_before_it_is_needed() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let proxy = Proxy::start(server.port()).await;
        let mut config = at(
            &format!("postgres://127.0.0.1:{}/postgres", proxy.port()),
            mode,
        );
        config.ttl = ttl(TTL);
        let a = Sidecar::with(config);
        // In mode Row the keys are spread over two connections. Both must have answered before they fall silent.
        for name in ["a", "b", "c", "d", "e", "f", "g", "h", "k"] {
            let request = attempt(name);
            let granted = a.take(&request).await;
            let_go(&a.backend, &request, granted).await;
        }
        let connections = proxy.accepted();
        proxy.set(Fault::Stall);
        until("no other connection is made", || {
            proxy.accepted() >= 2 * connections
        })
        .await;
        sleep(TTL / 3).await;
        let request = attempt("k");
        let answer = timeout(TTL / 4, a.backend.acquire(&request)).await;
        let Ok(Ok(AcquireResponse::Granted(granted))) = answer else {
            panic!("{mode:?}: {answer:?}");
        };
        // The silent sessions' locks do not block other callers.
        let_go(&a.backend, &request, granted).await;
        let other = Sidecar::at(&server, PostgresMode::Advisory);
        take(&other.backend, &attempt("k")).await;
        assert_eq!(proxy.accepted(), 2 * connections, "{mode:?}");
    }
}

/// The connection ends while an acquire of a busy key is under way. The statement may still run at the server and be granted later, so
/// the refusal of the repetition does not settle the attempt.
#[tokio::test]
async fn a_refusal_after_an_ended_call_is_not_final() {
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    for mode in MODES {
        let [a, b] = [(); 2].map(|()| Sidecar::at(&server, mode));
        let held = attempt(&format!("{mode:?}"));
        b.take(&held).await;
        let tried = AcquireRequest {
            hold: attempt("other").hold,
            ..held.clone()
        };
        assert!(a.is_busy(&tried).await);
        // Ends the session of the call that waits for the row.
        let terminator = Arc::clone(&server);
        let terminator = thread::spawn(move || {
            terminator.sql(
                "DO $$ BEGIN LOOP \
                 EXIT WHEN (SELECT bool_or(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock'); \
                 PERFORM pg_sleep(0.01), pg_stat_clear_snapshot(); END LOOP; END $$",
            )
        });
        let locker = lock_row(&server, &held.key).await;
        let acquired = a.backend.acquire(&tried).await;
        locker.join().expect("it unlocked the row");
        terminator.join().expect("it ended the session");
        let error = acquired.expect_err("the first call may still be granted");
        assert_eq!(error.outcome(), CallOutcome::Unknown, "{mode:?}: {error}");
    }
}

/// An acquire that waits for its turn longer than its ttl is not granted, because its caller may have abandoned it long ago.
#[tokio::test]
async fn an_acquire_that_waited_too_long_is_late() {
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    // In this mode there is one connection. Its turn is taken by a call that waits for the row of a busy key.
    let [a, b] = [(); 2].map(|()| Sidecar::patient(&server, PostgresMode::Advisory));
    b.take(&attempt("slow")).await;
    assert!(a.is_busy(&attempt("slow")).await);
    let locker = lock_row(&server, &key("slow")).await;
    let late = AcquireRequest {
        ttl: ttl(Duration::from_millis(500)),
        ..attempt("late")
    };
    let after = async {
        sleep(Duration::from_millis(50)).await;
        a.backend.acquire(&late).await
    };
    let slow = attempt("slow");
    let (is_busy, second) = tokio::join!(a.is_busy(&slow), after);
    locker.join().expect("it unlocked the row");
    assert!(is_busy);
    let error = second.expect_err("it was sent after its ttl");
    assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
}
