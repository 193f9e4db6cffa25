//! Tests of the number of requests to the API server. `docs/development/servers.md` states the same
//! numbers.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, assert_extended, wait_for},
    server::{kubernetes::ApiProxy, proxy::TcpProxy},
    sidecar::SidecarProcess,
};
use pawl_lock::profile::BackendProfile;
use tokio::time::sleep;

use super::fixture::{MIN_TTL, TestNamespace, attempt, shared_server, start_sidecar};
use crate::scenarios::standbys::idle_traffic;

/// How long requests are counted.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(30);

fn sum_requests(counts: &BTreeMap<String, u32>, methods: &[&str]) -> u32 {
    methods
        .iter()
        .filter_map(|method| counts.get(*method))
        .sum()
}

/// An idle sidecar only checks its server. A holder writes its heartbeat three times per ttl, and
/// reads its record on every second beat. A waiter writes its queue entry, and reads the record and
/// the heartbeat.
#[tokio::test]
async fn idle_holding_and_waiting_sidecars_send_few_requests() {
    let server = shared_server();
    let idle_proxy = ApiProxy::start(server).await;
    let holder_proxy = ApiProxy::start(server).await;
    let waiter_proxy = ApiProxy::start(server).await;
    let proxies = [&idle_proxy, &holder_proxy, &waiter_proxy];
    let _idle = start_sidecar(server, &idle_proxy.url(), MIN_TTL).await;
    let holder = start_sidecar(server, &holder_proxy.url(), MIN_TTL).await;
    let waiter = start_sidecar(server, &waiter_proxy.url(), MIN_TTL).await;

    let path = SidecarProcess::lock_path("load");
    let connection = holder.connect().await.unwrap();
    let holder_stream = connection.acquire_stream(&path, "{}").await.unwrap();
    let body = r#"{"wait": "1m"}"#;
    let connection = waiter.connect().await.unwrap();
    let waiter_stream = connection.acquire_stream(&path, body).await.unwrap();

    // Wait until the initial checks and connections are complete, then reset the counts.
    sleep(Duration::from_secs(8)).await;
    for proxy in proxies {
        proxy.take_counts();
    }
    sleep(MEASUREMENT_PERIOD).await;
    let [idle_counts, holder_counts, waiter_counts] = proxies.map(ApiProxy::take_counts);
    eprintln!(
        "in {MEASUREMENT_PERIOD:?}: idle {idle_counts:?}, holder {holder_counts:?}, waiter {waiter_counts:?}"
    );
    drop((holder_stream, waiter_stream));

    let requests = sum_requests(&idle_counts, &["GET", "PUT", "POST", "WATCH"]);
    assert!(requests <= 2, "idle: {idle_counts:?}");

    // The heartbeat is written three times in each ttl of 5 s, which is 18 writes in the period.
    // The range allows for conflicts between the holder and the waiter.
    let writes = sum_requests(&holder_counts, &["PUT"]);
    let reads = sum_requests(&holder_counts, &["GET", "WATCH"]);
    assert!((15..=24).contains(&writes), "holder: {holder_counts:?}");
    assert!(reads <= 14, "holder: {holder_counts:?}");

    let writes = sum_requests(&waiter_counts, &["PUT"]);
    let reads = sum_requests(&waiter_counts, &["GET", "WATCH"]);
    assert!(writes <= 8, "waiter: {waiter_counts:?}");
    assert!(reads <= 24, "waiter: {waiter_counts:?}");
}

/// Locking a key costs what `docs/development/servers.md` states.
#[tokio::test]
async fn a_cycle_takes_two_requests() {
    const CYCLES: usize = 10;
    let server = shared_server();
    let namespace = TestNamespace::new(server).await;
    let api_proxy = ApiProxy::start(server).await;
    let a = namespace.spawn_backend_behind(&api_proxy);
    let cycle = async || {
        let hold = attempt(MIN_TTL);
        let token = a.expect_granted(&hold).await.token;
        a.expect_released(&hold, token).await;
    };

    cycle().await;
    api_proxy.take_counts();
    for _ in 0..CYCLES {
        cycle().await;
    }

    let counts = api_proxy.take_counts();
    let requests = sum_requests(&counts, &["GET", "PUT", "POST"]) as usize;
    // The sidecar's health checks may add a few requests.
    let expected = CYCLES * BackendProfile::KUBERNETES.round_trips;
    assert!(
        (expected..expected + 10).contains(&requests),
        "{counts:?} for {CYCLES} cycles"
    );
}

mod alone {
    use super::*;

    /// Many holds are renewed by one write, watched by one request and read by one list.
    #[tokio::test]
    async fn many_holds_cost_few_requests() {
        let namespace = TestNamespace::new(shared_server()).await;
        let api_proxy = ApiProxy::start(namespace.server).await;
        let a = namespace.spawn_backend_behind(&api_proxy);

        // Behind the acquires, the first sweep could end so late that its write would be counted.
        wait_for("the first sweep to end")
            .until(async || {
                let leases = namespace.list_leases().await.into_iter();
                let mut annotations = leases.filter_map(|it| it.metadata.annotations).flatten();
                annotations.any(|(_, value)| value.contains(r#""isRunning":false"#))
            })
            .await;

        let ttl = Duration::from_secs(15);
        let acquire_key = async |number: u32| {
            let hold = attempt(ttl).with_key(&format!("key/{number}"));
            (a.expect_granted(&hold).await.token, hold)
        };
        let holds = join_all((0..100).map(acquire_key)).await;

        for round in 0..5 {
            let renewals = holds.iter().map(|(token, hold)| a.renew(hold, *token));
            for renewed in join_all(renewals).await {
                assert_extended(renewed);
            }
            // The first renewal of each hold writes its record, so the first round is not counted.
            if round == 0 {
                api_proxy.take_counts();
            }
            sleep(ttl / 5).await;
        }

        let counts = api_proxy.take_counts();
        assert_eq!(sum_requests(&counts, &["PUT", "POST"]), 4, "{counts:?}");
        assert!(sum_requests(&counts, &["GET", "WATCH"]) <= 6, "{counts:?}");
    }

    #[tokio::test]
    #[ignore = "runs 30 sidecars for a minute"]
    async fn idle_standbys_cause_little_traffic() {
        let server = shared_server();
        let proxy = TcpProxy::start(server.port()).await;
        let url = format!("https://127.0.0.1:{}", proxy.port());

        let start = async || start_sidecar(server, &url, Duration::from_secs(10)).await;
        let traffic = idle_traffic(&proxy, 30, start).await;
        assert!(traffic <= 200, "{traffic} kB/s");
    }
}
