//! Tests with an API server that is down, overloaded or failing.

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, LONG_TTL, TIMEOUT, assert_busy, assert_extended, next_stream_event,
        renew_request, wait_for,
    },
    http::EventStream,
    server::{
        kubernetes::{ApiProxy, InjectedError, KubernetesServer},
        proxy::{ProxyFault, TcpProxy},
    },
    sidecar::SidecarProcess,
};
use pawl_lock::backend::{BackendEvent, CallOutcome, ErrorCategory};
use tokio::time::{Instant, timeout};

use super::fixture::{MIN_TTL, TestNamespace, attempt, shared_server, start_sidecar};

/// Acquires a key with an event stream, and returns the stream and the token. This retries errors,
/// because on a busy machine the API server may exceed a call's timeout.
async fn hold_with_stream(sidecar: &SidecarProcess, key: &str) -> (EventStream, u64) {
    let mut stream = wait_for("a stream to open")
        .until_ok(async || {
            let connection = sidecar.connect().await.unwrap();
            connection
                .acquire_stream(&SidecarProcess::lock_path(key), "{}")
                .await
        })
        .await;

    let grant = next_stream_event(&mut stream, "granted", TIMEOUT).await;
    (stream, grant["fencingToken"].as_u64().unwrap())
}

/// Acquires a key as soon as that is possible again, and returns its token.
async fn reacquire(sidecar: &SidecarProcess, key: &str) -> u64 {
    let lease = wait_for("the key to be granted again")
        .every(Duration::from_millis(100))
        .until_ok(async || {
            let mut connection = sidecar.connect().await.unwrap();
            connection
                .acquire(&SidecarProcess::lock_path(key), "{}")
                .await
        })
        .await;
    lease.token
}

/// A lease survives an outage that is shorter than its ttl.
#[tokio::test]
async fn a_lease_survives_a_short_outage() {
    let server = shared_server();
    let api_proxy = ApiProxy::start(server).await;
    let sidecar = start_sidecar(server, &api_proxy.url(), MIN_TTL).await;
    let (mut stream, _) = hold_with_stream(&sidecar, "short").await;
    next_stream_event(&mut stream, "renewed", TIMEOUT).await;

    api_proxy.set_error(Some(InjectedError {
        status: 503,
        retry_after: None,
        is_applied: false,
    }));
    next_stream_event(&mut stream, "uncertain", MIN_TTL).await;

    api_proxy.set_error(None);
    next_stream_event(&mut stream, "renewed", MIN_TTL).await;
}

/// All open connections go silent, including the watch and the idle ones, while the server still
/// accepts new connections. Leases with the shortest ttl and with a longer one survive, and the key
/// can be acquired again after the release.
#[tokio::test]
async fn a_lease_survives_silent_connections() {
    let server = shared_server();
    let assert_lease_survives = |ttl: Duration| async move {
        let proxy = TcpProxy::start(server.port()).await;
        let url = format!("https://127.0.0.1:{}", proxy.port());
        let sidecar = start_sidecar(server, &url, ttl).await;

        let key = format!("silent/{}", ttl.as_secs());
        let (mut stream, _) = hold_with_stream(&sidecar, &key).await;
        next_stream_event(&mut stream, "renewed", TIMEOUT).await;

        // Fill the connection pool with concurrent calls. A call that times out must not leave the
        // pool's other silent connections for the next calls.
        let extra_keys: Vec<_> = (0..6).map(|number| format!("{key}/{number}")).collect();
        drop(join_all(extra_keys.iter().map(|key| hold_with_stream(&sidecar, key))).await);
        next_stream_event(&mut stream, "renewed", TIMEOUT).await;

        proxy.set_fault(ProxyFault::StallExisting);
        let stalled_at = Instant::now();
        while stalled_at.elapsed() < ttl + ttl / 2 {
            let (event, data) = timeout(ttl, stream.next()).await.unwrap().unwrap().unwrap();
            assert_ne!(
                event,
                "lost",
                "{ttl:?}: {data} after {:?}",
                stalled_at.elapsed()
            );
        }

        drop(stream);
        reacquire(&sidecar, &key).await;
    };

    tokio::join!(
        assert_lease_survives(MIN_TTL),
        assert_lease_survives(MIN_TTL * 2)
    );
}

/// Some requests hang on the silent connections of the pool, and others succeed on new ones. So the
/// pool is kept, but its watch must not be.
#[tokio::test]
async fn a_watch_on_a_silent_connection_is_replaced() {
    let namespace = TestNamespace::new(shared_server()).await;
    let proxy = TcpProxy::start(namespace.server.port()).await;
    let holder = namespace.spawn_backend_at(&format!("https://127.0.0.1:{}", proxy.port()));
    let rival = namespace.spawn_backend();
    let hold = attempt(LONG_TTL);
    holder.expect_granted(&hold).await;

    let expect_hint_of_a_new_waiter = async || {
        holder.clear_events();
        let waiter = attempt(LONG_TTL).queued_with_ttl(LONG_TTL);
        rival.expect_busy(&waiter).await;
        let is_wanted = |event: &_| matches!(event, BackendEvent::Wanted { .. });
        holder.expect_event(is_wanted).await;
        rival.abandon(&waiter).await;
    };
    expect_hint_of_a_new_waiter().await;
    // This leaves a connection in the pool, beside that of the watch.
    holder.inspect(&hold.key).await;

    proxy.set_fault(ProxyFault::StallExisting);
    let inspect = |_| timeout(Duration::from_secs(2), holder.backend.inspect(&hold.key));
    join_all((0..8).map(inspect)).await;

    expect_hint_of_a_new_waiter().await;
}

/// The outcome of a call whose response was lost is read back. The attempt is the only holder, and
/// it was granted only one token.
#[tokio::test]
async fn an_outcome_that_was_lost_is_read_back() {
    let namespace = TestNamespace::new(shared_server()).await;
    let api_proxy = ApiProxy::start(namespace.server).await;
    let a = namespace.spawn_backend_behind(&api_proxy);
    let hold = attempt(MIN_TTL);
    // Writes reach the server, but their responses are replaced with errors. The test's own reads
    // bypass the proxy, so it can also check the stored object.
    let lost_response = InjectedError {
        status: 504,
        retry_after: None,
        is_applied: true,
    };

    let first = attempt(MIN_TTL);
    let token = a.expect_granted(&first).await.token;

    api_proxy.set_error(Some(lost_response));
    let error = a
        .backend
        .renew(&renew_request(&first, token))
        .await
        .unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    api_proxy.set_error(None);
    assert_extended(a.renew(&first, token).await);
    a.release(&first, token).await;

    api_proxy.set_error(Some(lost_response));
    let error = a.expect_error(&hold).await;
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    api_proxy.set_error(None);

    let b = namespace.spawn_backend();
    b.expect_busy(&attempt(MIN_TTL)).await;
    let stored_token = namespace.record().await["token"].clone();
    let read_back = a.expect_granted(&hold).await.token;
    assert!(read_back > token);
    assert_eq!(
        stored_token,
        read_back.millis(),
        "the attempt was granted twice"
    );
}

/// Acquires respect the server's `Retry-After`. Renewals retry after one second regardless.
#[tokio::test]
async fn retry_after_is_honoured() {
    let namespace = TestNamespace::new(shared_server()).await;
    let api_proxy = ApiProxy::start(namespace.server).await;
    let a = namespace.spawn_backend_behind(&api_proxy);
    let hold = attempt(Duration::from_secs(20));
    let token = a.expect_granted(&hold).await.token;

    api_proxy.set_error(Some(InjectedError {
        status: 429,
        retry_after: Some(3),
        is_applied: false,
    }));
    let error = a.expect_error(&attempt(MIN_TTL)).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::NotApplied)
    );

    let throttled_at = Instant::now();
    // The hold's watch may have sent a request before the 429 arrived. Let that request finish,
    // then reset the counts.
    tokio::time::sleep(Duration::from_millis(900)).await;
    api_proxy.take_counts();
    while throttled_at.elapsed() < Duration::from_millis(2_500) {
        let error = a.expect_error(&attempt(MIN_TTL)).await;
        assert!(error.to_string().contains("Retry-After"), "{error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let requests = api_proxy.take_counts();
    assert!(
        !requests.contains_key("GET") && !requests.contains_key("PUT"),
        "{requests:?}"
    );

    api_proxy.set_error(None);
    assert_extended(a.renew(&hold, token).await);
    let acquired = wait_for("Retry-After to pass")
        .every(Duration::from_millis(50))
        .until_ok(async || a.backend.acquire(&attempt(MIN_TTL)).await)
        .await;
    assert_busy(acquired);
}

/// An API server whose watch cache is not ready throttles only lists and watches.
#[tokio::test]
async fn retry_after_on_a_list_pauses_only_lists() {
    let namespace = TestNamespace::new(shared_server()).await;
    let api_proxy = ApiProxy::start(namespace.server).await;
    api_proxy.limit_errors_to("limit=");
    api_proxy.set_error(Some(InjectedError {
        status: 429,
        retry_after: Some(50),
        is_applied: false,
    }));
    let a = namespace.spawn_backend_behind(&api_proxy);

    // Sweeps and watches start with a list.
    a.expect_granted(&attempt(Duration::from_mins(1))).await;
    let is_listed = async || {
        let paths = api_proxy.take_read_paths();
        paths.iter().any(|path| path.ends_with("/leases"))
    };
    wait_for("a list").until(&is_listed).await;

    tokio::time::sleep(Duration::from_secs(1)).await;
    api_proxy.take_read_paths();
    a.expect_busy(&attempt(MIN_TTL)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!is_listed().await);
}

/// After a configuration error, a watch would pause for at least 2.5 s each time.
#[tokio::test]
async fn a_watch_that_is_expired_or_throttled_restarts_promptly() {
    let assert_restarts = async |status| {
        let namespace = TestNamespace::new(shared_server()).await;
        let api_proxy = ApiProxy::start(namespace.server).await;
        api_proxy.limit_errors_to("watch=");
        api_proxy.set_error(Some(InjectedError {
            status,
            retry_after: None,
            is_applied: false,
        }));
        let a = namespace.spawn_backend_behind(&api_proxy);
        a.expect_granted(&attempt(Duration::from_mins(1))).await;

        let mut watches = 0;
        wait_for(&format!("watches to restart after {status}"))
            .within(Duration::from_secs(9))
            .until(async || {
                watches += api_proxy.take_counts().get("WATCH").unwrap_or(&0);
                watches >= 10
            })
            .await;
    };

    tokio::join!(assert_restarts(410), assert_restarts(429));
}

/// The deadline is only about 50 ms before the end of the ttl. On a busy machine, the sidecar can
/// wait longer than that for a CPU.
mod alone {
    use super::*;

    /// The API server is paused for longer than the ttl. The holder is notified in time, even
    /// though no socket reports an error. After the server resumes, the next holder gets a larger
    /// token.
    #[tokio::test]
    async fn a_paused_server_ends_a_lease_in_time() {
        let server = KubernetesServer::start();
        let sidecar = start_sidecar(&server, &server.url(), MIN_TTL).await;
        let (mut stream, token) = hold_with_stream(&sidecar, "outage").await;
        next_stream_event(&mut stream, "renewed", TIMEOUT).await;

        let paused = Instant::now();
        server.pause();
        next_stream_event(&mut stream, "uncertain", MIN_TTL).await;
        next_stream_event(&mut stream, "lost", MIN_TTL).await;
        assert!(
            paused.elapsed() < MIN_TTL,
            "the loss was reported after {:?}",
            paused.elapsed()
        );

        server.resume();
        let next = reacquire(&sidecar, "outage").await;
        assert!(next > token, "{next} after {token}");
    }

    /// The API server fails every request for longer than the ttl.
    #[tokio::test]
    async fn a_failing_server_ends_a_lease_in_time() {
        const LONG_RETRY_AFTER_SECS: u32 = 600;
        for (status, retry_after) in [
            (429, Some(1)),
            (429, Some(LONG_RETRY_AFTER_SECS)),
            (500, None),
            (503, Some(2)),
        ] {
            let server = shared_server();
            let api_proxy = ApiProxy::start(server).await;
            let sidecar = start_sidecar(server, &api_proxy.url(), MIN_TTL).await;

            let key = format!("outage/{status}/{retry_after:?}").replace(['(', ')'], "-");
            let (mut stream, token) = hold_with_stream(&sidecar, &key).await;
            next_stream_event(&mut stream, "renewed", TIMEOUT).await;

            let started = Instant::now();
            api_proxy.set_error(Some(InjectedError {
                status,
                retry_after,
                is_applied: false,
            }));
            next_stream_event(&mut stream, "lost", MIN_TTL).await;
            assert!(
                started.elapsed() < MIN_TTL,
                "{status}: the loss was reported after {:?}",
                started.elapsed()
            );

            api_proxy.set_error(None);
            // Acquires obey `Retry-After`, so a long one keeps them failing until the test ends.
            if retry_after != Some(LONG_RETRY_AFTER_SECS) {
                let next = reacquire(&sidecar, &key).await;
                assert!(next > token, "{status}: {next} after {token}");
            }
        }
    }
}
