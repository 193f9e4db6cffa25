//! Tests with an API server that is down, overloaded or failing.

use std::{ffi::OsString, time::Duration};

use futures::future::join_all;
use pawl_e2e::{
    http::Stream,
    server::{
        kubernetes::{Front, KubernetesServer, Trouble},
        proxy::{Fault, Proxy},
    },
    sidecar::Sidecar as Process,
};
use pawl_lock::{
    Backend as _,
    backend::{AcquireResponse, CallOutcome, ErrorCategory, RenewResponse},
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::backends::kubernetes::{
    bench::{Bench, PATIENCE, SHORT, attempt, renewal, shared},
    fixture::least_access,
};

/// The spec of a policy on Leases.
pub(crate) fn spec() -> Value {
    json!({
        "purpose": "Correctness",
        "backend": {"kubernetes": {}},
        "lease": {"ttl": "5s", "retain": "0s"},
    })
}

/// Starts a sidecar that uses the server at this address.
pub(crate) async fn process(server: &KubernetesServer, url: &str) -> Process {
    process_with(server, url, &spec()).await
}

async fn process_with(server: &KubernetesServer, url: &str, spec: &Value) -> Process {
    let account = server.account("e2e", "app", &least_access()).await;
    let path = OsString::from(server.kubeconfig_at(&account, url));
    Process::start_in(&[("KUBECONFIG", path)], "holder", spec).await
}

async fn until(stream: &mut Stream, event: &str, within: Duration) -> Value {
    let heard = async {
        while let Some((name, data)) = stream.next().await.unwrap() {
            if name == event {
                return serde_json::from_str(&data).unwrap();
            }
        }
        panic!("the stream ended before {event}");
    };
    timeout(within, heard)
        .await
        .unwrap_or_else(|_| panic!("{event} did not come within {within:?}"))
}

/// Holds a key with a stream, and returns the token. On a busy machine the API server may exceed a call's timeout, so
/// this retries.
async fn held(sidecar: &Process, key: &str) -> (Stream, u64) {
    let start = Instant::now();
    let mut stream = loop {
        let connection = sidecar.connect().await.unwrap();
        match connection.stream(&Process::lock(key), "{}").await {
            Ok(stream) => break stream,
            Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
        }
    };
    let grant = until(&mut stream, "granted", PATIENCE).await;
    (stream, grant["fencingToken"].as_u64().unwrap())
}

async fn taken_again(sidecar: &Process, key: &str) -> u64 {
    let start = Instant::now();
    loop {
        let mut connection = sidecar.connect().await.unwrap();
        match connection.acquire(&Process::lock(key), "{}").await {
            Ok(lease) => return lease.token,
            Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// K1: the API server is paused for longer than the lease. The holder is notified in time, without a socket error.
/// After the server resumes, the next holder has a larger token.
#[tokio::test]
async fn a_paused_server_ends_a_lease_in_time() {
    let server = KubernetesServer::start();
    let sidecar = process(&server, &server.url()).await;
    let (mut stream, token) = held(&sidecar, "k1").await;
    until(&mut stream, "renewed", PATIENCE).await;
    let paused = Instant::now();
    server.pause();
    until(&mut stream, "uncertain", SHORT).await;
    until(&mut stream, "lost", SHORT).await;
    assert!(
        paused.elapsed() < SHORT,
        "it was told after {:?}",
        paused.elapsed()
    );
    server.resume();
    let next = taken_again(&sidecar, "k1").await;
    assert!(next > token, "{next} after {token}");
}

/// K1: the API server answers every request with an error for longer than the lease.
#[tokio::test]
async fn a_failing_server_ends_a_lease_in_time() {
    for (status, retry_after) in [
        (429, Some(1)),
        (429, Some(600)),
        (500, None),
        (503, Some(2)),
    ] {
        let server = shared();
        let front = Front::start(server).await;
        let sidecar = process(server, &front.url()).await;
        let key = format!("k1/{status}/{retry_after:?}").replace(['(', ')'], "-");
        let (mut stream, token) = held(&sidecar, &key).await;
        until(&mut stream, "renewed", PATIENCE).await;
        let started = Instant::now();
        front.set(Some(Trouble {
            status,
            retry_after,
            is_late: false,
        }));
        until(&mut stream, "lost", SHORT).await;
        assert!(
            started.elapsed() < SHORT,
            "{status}: it was told after {:?}",
            started.elapsed()
        );
        front.set(None);
        if retry_after != Some(600) {
            let next = taken_again(&sidecar, &key).await;
            assert!(next > token, "{status}: {next} after {token}");
        }
    }
}

/// An outage that is shorter than the lease does not end it.
#[tokio::test]
async fn a_short_outage_ends_no_lease() {
    let server = shared();
    let front = Front::start(server).await;
    let sidecar = process(server, &front.url()).await;
    let (mut stream, _) = held(&sidecar, "short").await;
    until(&mut stream, "renewed", PATIENCE).await;
    front.set(Some(Trouble {
        status: 503,
        retry_after: None,
        is_late: false,
    }));
    until(&mut stream, "uncertain", SHORT).await;
    front.set(None);
    until(&mut stream, "renewed", SHORT).await;
}

/// All existing connections become silent, including the watch and idle ones, while the server accepts new ones. Leases
/// with the shortest ttl and with a longer one survive, and another sidecar gets the key as soon as it is released.
#[tokio::test]
async fn a_lease_outlives_connections_that_fall_silent() {
    let server = shared();
    let lasts = |ttl: Duration| async move {
        let proxy = Proxy::start(server.port()).await;
        let url = format!("https://127.0.0.1:{}", proxy.port());
        let mut spec = spec();
        spec["lease"]["ttl"] = json!(format!("{}s", ttl.as_secs()));
        let sidecar = process_with(server, &url, &spec).await;
        let key = format!("silent/{}", ttl.as_secs());
        let (mut stream, _) = held(&sidecar, &key).await;
        until(&mut stream, "renewed", PATIENCE).await;
        // As many concurrent calls as the pool keeps connections. Earlier, each unanswered call left the other silent
        // connections for the next calls.
        let several: Vec<_> = (0..6).map(|number| format!("{key}/{number}")).collect();
        drop(join_all(several.iter().map(|key| held(&sidecar, key))).await);
        until(&mut stream, "renewed", PATIENCE).await;
        proxy.set(Fault::Stall);
        let silent = Instant::now();
        while silent.elapsed() < ttl + ttl / 2 {
            let (event, data) = timeout(ttl, stream.next()).await.unwrap().unwrap().unwrap();
            assert_ne!(
                event,
                "lost",
                "{ttl:?}: {data} after {:?}",
                silent.elapsed()
            );
        }
        drop(stream);
        taken_again(&sidecar, &key).await;
    };
    tokio::join!(lasts(SHORT), lasts(SHORT * 2));
}

/// An outcome whose answer was lost is read back: there is one holder with one token, which belongs to the attempt.
#[tokio::test]
async fn an_outcome_that_was_lost_is_read_back() {
    let bench = Bench::new(shared()).await;
    let front = Front::start(bench.server).await;
    let a = bench.sidecar_behind(&front);
    let hold = attempt(SHORT);
    // Writes reach the server, but their answers are replaced by errors. Reads are not, so the test also checks the
    // stored object.
    let late = Trouble {
        status: 504,
        retry_after: None,
        is_late: true,
    };
    let first = attempt(SHORT);
    let token = a.take(&first).await;
    front.set(Some(late));
    let error = a.backend.renew(&renewal(&first, token)).await.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    front.set(None);
    assert!(matches!(
        a.renew(&first, token).await,
        RenewResponse::Extended { .. }
    ));
    a.release(&first, token).await;
    front.set(Some(late));
    let error = a.backend.acquire(&hold).await.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    front.set(None);
    let b = bench.sidecar();
    b.refused(&attempt(SHORT)).await;
    let granted = bench.record().await["token"].clone();
    let read_back = a.take(&hold).await;
    assert!(read_back > token);
    assert_eq!(granted, read_back.get(), "it was granted once");
}

/// Attempts respect the server's `Retry-After`. Renewals retry after a second.
#[tokio::test]
async fn retry_after_is_honoured() {
    let bench = Bench::new(shared()).await;
    let front = Front::start(bench.server).await;
    let a = bench.sidecar_behind(&front);
    let hold = attempt(Duration::from_secs(20));
    let token = a.take(&hold).await;
    front.set(Some(Trouble {
        status: 429,
        retry_after: Some(3),
        is_late: false,
    }));
    let error = a.backend.acquire(&attempt(SHORT)).await.unwrap_err();
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::NotApplied)
    );
    let asked = Instant::now();
    // The watch of the hold may have sent a request before this answer arrived.
    tokio::time::sleep(Duration::from_millis(900)).await;
    front.counts();
    while asked.elapsed() < Duration::from_millis(2_500) {
        let error = a.backend.acquire(&attempt(SHORT)).await.unwrap_err();
        assert!(error.to_string().contains("Retry-After"), "{error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let attempts = front.counts();
    assert!(
        !attempts.contains_key("GET") && !attempts.contains_key("PUT"),
        "{attempts:?}"
    );
    front.set(None);
    assert!(matches!(
        a.renew(&hold, token).await,
        RenewResponse::Extended { .. }
    ));
    let start = Instant::now();
    loop {
        match a.backend.acquire(&attempt(SHORT)).await {
            Ok(acquired) => break assert!(matches!(acquired, AcquireResponse::Busy(_))),
            Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
