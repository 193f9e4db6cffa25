//! Tests with a synchronous standby that lags, so that each durable commit is slow. That may cost
//! new locks, but no lease.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::TcpProxy,
    },
    sidecar::{
        SidecarProcess,
        requests::{JsonResponse, acquire, call, metric},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::fixture::{declare_lossless, spec, start_sidecar};

/// How long the standby lags. This is two and a half ttls.
const LAG_SECONDS: u32 = 25;

/// A primary with a distant standby. Commits are fast until that standby becomes synchronous.
struct LaggingPair {
    primary: PostgresServer,
    _standby: PostgresServer,
    _distance: TcpProxy,
}

impl LaggingPair {
    /// This needs a worker thread, because operations on a server block.
    async fn start(commit_ms: u64) -> Self {
        let primary = PostgresServer::start(PostgresOptions::default());
        let delay = Duration::from_millis(commit_ms);
        let distance = TcpProxy::start_with_delay(primary.port(), delay).await;

        Self {
            _standby: primary.start_standby_through(distance.port()),
            _distance: distance,
            primary,
        }
    }

    /// Lets `pod` take 30 leases at different times, slows down the commits before the first of
    /// them is renewed, and then runs `load`.
    async fn assert_no_lease_is_lost(&self, pod: &SidecarProcess, load: impl Future) {
        let mut leases = Vec::new();
        for number in 0..30 {
            let (lease, _) = acquire(pod, &format!("own/{number}"), "").await;
            leases.push(lease);
            sleep(Duration::from_millis(80)).await;
        }

        self.primary.require_synchronous_standby();
        load.await;

        for lease in leases {
            let state = call(pod, "GET", &lease, "").await;
            assert_eq!(state.status, 200, "{state:?}\n{}", pod.log());
        }
        assert_eq!(metric(pod, "pawl_leases_lost_total").await, 0);
    }
}

/// Starts `rate` jobs a second, each with a key of its own, and returns how many were granted.
async fn run_jobs(rate: u32, job: impl AsyncFn(String) -> bool) -> usize {
    let jobs = (0..rate * LAG_SECONDS).map(async |number| {
        sleep(Duration::from_secs(1) * number / rate).await;
        job(format!("job/{number}")).await
    });
    join_all(jobs).await.into_iter().filter(|it| *it).count()
}

fn lease_path(response: &JsonResponse) -> Option<String> {
    Some(format!("/v1/leases/{}", response.body["leaseId"].as_str()?))
}

/// Locks two free keys a second, and holds each past its first renewal.
async fn assert_grants_cost_no_lease(pair: &LaggingPair, url: &str, mode: PostgresMode) {
    let pod = start_sidecar(url, mode).await;
    let lock = async |key: String| {
        let path = SidecarProcess::lock_path(&key);
        let response = call(&pod, "POST", &path, r#"{"wait":"0s"}"#).await;
        let Some(lease) = lease_path(&response) else {
            return false;
        };

        sleep(Duration::from_secs(4)).await;
        call(&pod, "DELETE", &lease, "").await.status == 204
    };

    let load = async {
        let granted = run_jobs(2, lock).await;
        println!(
            "{mode:?}: {granted} of {} keys were granted",
            2 * LAG_SECONDS
        );
        assert!(granted > 0);
    };
    pair.assert_no_lease_is_lost(&pod, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commits_of_400_ms_cost_no_lease_on_a_lossless_schema() {
    let pair = LaggingPair::start(400).await;
    declare_lossless(&pair.primary);
    assert_grants_cost_no_lease(&pair, &pair.primary.url(), PostgresMode::Advisory).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commits_of_700_ms_cost_no_lease_in_row_mode() {
    let pair = LaggingPair::start(700).await;
    assert_grants_cost_no_lease(&pair, &pair.primary.url(), PostgresMode::Row).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commits_of_700_ms_cost_no_lease_behind_a_pooler() {
    let pair = LaggingPair::start(700).await;
    let pooler = PgBouncer::start(&pair.primary, "transaction", 4);
    assert_grants_cost_no_lease(&pair, &pooler.url(), PostgresMode::Row).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn callers_that_give_up_cost_no_lease() {
    let pair = LaggingPair::start(100).await;
    let other = start_sidecar(&pair.primary.url(), PostgresMode::Advisory).await;
    let pod = start_sidecar(&pair.primary.url(), PostgresMode::Advisory).await;

    let keys: Vec<_> = (0..40).map(|number| format!("busy/{number}")).collect();
    join_all(keys.iter().map(|key| acquire(&other, key, ""))).await;
    let callers = keys.iter().map(async |key| {
        let path = SidecarProcess::lock_path(key);
        let start = Instant::now();
        let mut abandoned = 0;
        while start.elapsed().as_secs() < LAG_SECONDS.into() {
            let response = call(&pod, "POST", &path, r#"{"wait":"500ms"}"#).await;
            // A busy machine can slow down the renewals enough for new callers to be refused.
            assert!(matches!(response.status, 423 | 429), "{response:?}");
            abandoned += u32::from(response.status == 423);
        }
        abandoned
    });

    // A caller that is refused leaves no attempt to abandon. Without refusals, there are 2,000.
    let load = async {
        let abandoned: u32 = join_all(callers).await.into_iter().sum();
        println!("{abandoned} callers gave up");
        assert!(abandoned >= 500, "only {abandoned} callers gave up");
    };
    pair.assert_no_lease_is_lost(&pod, load).await;
}

/// Marks are durable even in the default mode.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn marks_cost_no_lease() {
    let pair = LaggingPair::start(400).await;
    let pod = start_sidecar(&pair.primary.url(), PostgresMode::Advisory).await;
    let run_once = async |key: String| {
        let path = format!("/v1/once/-/{key}");
        let response = call(&pod, "POST", &path, r#"{"wait":"0s","occurrence":"today"}"#).await;
        let Some(lease) = lease_path(&response) else {
            return false;
        };

        call(&pod, "DELETE", &format!("{lease}?done=true"), "").await;
        true
    };

    pair.assert_no_lease_is_lost(&pod, run_jobs(10, run_once))
        .await;
}

/// The last pods make their first call while another's commit has waited for more than a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_long_ttl_admits_new_pods_to_a_slow_server() {
    for is_pooled in [false, true] {
        let pair = LaggingPair::start(1_400).await;
        let pooler = is_pooled.then(|| PgBouncer::start(&pair.primary, "transaction", 20));
        let url = pooler.as_ref().map_or(pair.primary.url(), PgBouncer::url);
        let mut spec = spec(&url, PostgresMode::Row);
        spec["lease"] = json!({"ttl": "60s"});

        let first = SidecarProcess::start(&spec).await;
        acquire(&first, "first", "").await;
        let pods = join_all((0..8).map(|_| SidecarProcess::start(&spec))).await;

        pair.primary.require_synchronous_standby();
        join_all(pods.iter().zip(0..).map(async |(pod, number)| {
            sleep(Duration::from_millis(200) * number).await;
            acquire(pod, &format!("k{number}"), r#"{"wait":"0s"}"#).await;
        }))
        .await;
    }
}
