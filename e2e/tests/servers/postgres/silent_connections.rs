//! Tests with connections that stay open but go silent, while the server is reachable over new
//! ones.

use std::{sync::Arc, thread, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request, key, ttl, wait_for},
    server::{
        postgres::{PostgresOptions, PostgresServer},
        proxy::{ProxyFault, TcpProxy},
    },
};
use pawl_lock::backend::{AcquireResponse, CallOutcome};
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{
    MODES, config_at, holders::start_holder, lock_row, spawn_backend, spawn_backend_at,
    spawn_backend_with_long_timeouts, wait_for_sessions,
};

const TTL: Duration = Duration::from_secs(2);

/// The holder's connections go silent several times, at different points between two renewals. The
/// holder never loses the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_survives_silent_connections() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let proxy = TcpProxy::start(server.port()).await;
        let url = format!("postgres://127.0.0.1:{}/postgres", proxy.port());
        let holder = start_holder(&url, mode, "k", TTL);
        let token = holder.last_report().token;

        for round in 0..6 {
            sleep(TTL / 20 * round).await;
            let renewals = holder.renewal_count();
            proxy.set_fault(ProxyFault::StallExisting);
            wait_for("two more renewals")
                .until(async || {
                    assert_eq!(holder.loss(), None, "{mode:?}, round {round}");
                    // One renewal may have completed before the stall took effect.
                    holder.renewal_count() > renewals + 1
                })
                .await;
        }

        assert_eq!(holder.last_report().token, token);
        let other = spawn_backend_at(&server, mode);
        assert!(other.is_busy(&acquire_request("k")).await, "{mode:?}");
    }
}

/// A call is delayed on its connection and retried on the next one. The delayed call arrives after
/// the hold was released, and must not lock the key again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_first_call_does_not_acquire_a_released_key() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let proxy = TcpProxy::start(server.port()).await;
        let url = format!("postgres://127.0.0.1:{}/postgres", proxy.port());
        let mut config = config_at(&url, mode);
        config.ttl = ttl(TTL);
        let a = spawn_backend(config);

        let first = acquire_request("k");
        let granted = a.acquire_until_granted(&first).await;
        a.expect_released(&first, granted.token).await;

        proxy.set_fault(ProxyFault::DelayExisting);
        let request = acquire_request("k");
        let granted = a.expect_granted(&request).await;
        a.expect_released(&request, granted.token).await;

        proxy.set_fault(ProxyFault::None);
        sleep(Duration::from_secs(1)).await;
        assert!(
            server.sql("SELECT * FROM pawl.holds").is_empty(),
            "{mode:?}"
        );
    }
}

/// How long a call waits for the backend to reconnect.
const REDIAL_WAIT: Duration = Duration::from_millis(250);

/// After a session was terminated, a try-lock is granted over the next connection, whether or not
/// the sidecar has already noticed the termination.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_locks_after_a_dropped_connection_are_granted() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let a = spawn_backend_at(&server, mode);

        let key = format!("{mode:?}");
        let first = acquire_request(&key);
        let granted = a.acquire_until_granted(&first).await;
        a.expect_released(&first, granted.token).await;

        let mut total_wait = Duration::ZERO;
        let mut timed_out = 0;
        for round in 0..30 {
            let hold = acquire_request(&key);
            let start = Instant::now();
            let acquired = a.backend.acquire(&hold).await;
            let waited = start.elapsed();
            total_wait += waited;
            match acquired {
                Ok(AcquireResponse::Granted(granted)) => {
                    a.release(&hold, granted.token).await;
                }
                // On a busy machine, connecting may take longer than a call waits for it.
                Err(_) if waited >= REDIAL_WAIT => timed_out += 1,
                other => panic!("{mode:?}: after {waited:?}: {other:?}"),
            }

            server.terminate_sessions();
            if round % 2 == 0 {
                sleep(Duration::from_millis(5)).await;
            }
        }

        assert!(
            timed_out <= 10,
            "{mode:?}: {timed_out} try-locks timed out waiting for a connection"
        );
        println!("{mode:?}: 30 try-locks after a terminated session took {total_wait:?}");
    }
}

/// An idle connection that has gone silent is replaced in the background, so the next call gets a
/// response immediately.
#[tokio::test]
async fn an_idle_connection_is_replaced_before_it_is_needed() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let proxy = TcpProxy::start(server.port()).await;
        let mut config = config_at(
            &format!("postgres://127.0.0.1:{}/postgres", proxy.port()),
            mode,
        );
        config.ttl = ttl(TTL);
        let a = spawn_backend(config);

        let request = acquire_request("k");
        let granted = a.acquire_until_granted(&request).await;
        a.expect_released(&request, granted.token).await;

        let connections = if mode == PostgresMode::Row { 2 } else { 1 };
        wait_for_sessions(&server, connections).await;
        proxy.set_fault(ProxyFault::StallExisting);
        wait_for("the connections to be replaced")
            .until(async || proxy.accepted_count() >= 2 * connections)
            .await;
        sleep(TTL / 3).await;

        let request = acquire_request("k");
        let response = timeout(TTL / 4, a.backend.acquire(&request)).await;
        let Ok(Ok(AcquireResponse::Granted(granted))) = response else {
            panic!("{mode:?}: {response:?}");
        };

        // The advisory locks of the silent sessions do not block other callers.
        a.expect_released(&request, granted.token).await;
        let other = spawn_backend_at(&server, PostgresMode::Advisory);
        other.expect_granted(&acquire_request("k")).await;
        assert_eq!(proxy.accepted_count(), 2 * connections, "{mode:?}");
    }
}

/// The connection is closed while an acquire of a busy key is in flight. That statement may still
/// be running on the server and be granted later, so a busy response to the retry does not settle
/// the attempt.
#[tokio::test]
async fn a_busy_response_after_an_interrupted_call_is_not_final() {
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    for mode in MODES {
        let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, mode));
        let held = acquire_request(&format!("{mode:?}"));
        b.acquire_until_granted(&held).await;
        let tried = acquire_request(held.key.as_str());
        assert!(a.is_busy(&tried).await);

        // Terminate the session of whichever call waits for the row.
        let server_for_thread = Arc::clone(&server);
        let terminator = thread::spawn(move || {
            server_for_thread.sql(
                "DO $$ BEGIN LOOP \
                 EXIT WHEN (SELECT bool_or(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock'); \
                 PERFORM pg_sleep(0.01), pg_stat_clear_snapshot(); END LOOP; END $$",
            )
        });

        let locker = lock_row(&server, &held.key).await;
        let acquired = a.backend.acquire(&tried).await;
        locker.join().expect("the row should be unlocked");
        terminator.join().expect("the session should be terminated");

        let error = acquired
            .expect_err("the first call may still be granted, so the outcome should be unknown");
        assert_eq!(error.outcome(), CallOutcome::Unknown, "{mode:?}: {error}");
    }
}

/// An acquire that waits for its connection for longer than its ttl is not granted, because its
/// caller may have abandoned it long ago.
#[tokio::test]
async fn an_acquire_that_waited_longer_than_its_ttl_is_refused() {
    let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
    // Advisory mode has a single connection, which is occupied here by a call that waits for the
    // row of a busy key.
    let [a, b] =
        [(); 2].map(|()| spawn_backend_with_long_timeouts(&server, PostgresMode::Advisory));
    b.acquire_until_granted(&acquire_request("slow")).await;
    assert!(a.is_busy(&acquire_request("slow")).await);

    let locker = lock_row(&server, &key("slow")).await;
    let late = acquire_request("late").with_ttl(Duration::from_millis(500));

    let late_acquire = async {
        sleep(Duration::from_millis(50)).await;
        a.backend.acquire(&late).await
    };
    let slow = acquire_request("slow");
    let (is_busy, late_result) = tokio::join!(a.is_busy(&slow), late_acquire);
    locker.join().expect("the row should be unlocked");

    assert!(is_busy);
    let error = late_result.expect_err("an acquire that is sent after its ttl should fail");
    assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
}
