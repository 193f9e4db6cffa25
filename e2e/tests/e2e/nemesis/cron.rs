//! Situations in which a backend refuses every replica of a cron job although nobody runs it. No
//! replica may then skip the job as held (invariant: No silent failure).

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::{
    nemesis::cron::CronJob,
    server::{
        latency::LatencyProxy,
        postgres::{PostgresOptions, PostgresServer},
        redis::{RedisOptions, RedisServer},
    },
    sidecar::{POLICY_NAME, SidecarProcess},
};
use serde_json::{Value, json};
use tokio::{sync::watch, task::block_in_place, time::sleep};

const TTL: Duration = Duration::from_secs(3);

/// Runs a job with one replica for each of `specs` while `scenario` lasts, and checks it.
async fn check_job(specs: Vec<Value>, min_runs: usize, scenario: impl Future<Output = ()>) {
    let sidecars = join_all(specs.into_iter().map(async |mut spec| {
        let ttl = format!("{}s", TTL.as_secs());
        spec["lease"] = json!({ "ttl": ttl, "maxTtl": ttl });
        SidecarProcess::start(&spec).await
    }));
    let sidecars = sidecars.await;

    let job = CronJob {
        urls: sidecars.iter().map(SidecarProcess::url).collect(),
        policy: POLICY_NAME,
        key: "job".to_owned(),
        interval: Duration::from_secs(1),
    };
    let stop = watch::Sender::new(false);
    let (report, _) = tokio::join!(job.run(stop.subscribe()), async {
        scenario.await;
        stop.send_replace(true)
    });

    assert_eq!(report.violations(|_, _| false, |_, _| false), []);
    assert!(report.marked_runs() >= min_runs, "{report:#?}");
}

/// Each sidecar is close to another node, so simultaneous attempts split the vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_vote_on_distant_redlock_nodes_skips_no_run() {
    let nodes = [(); 3].map(|()| RedisServer::start(RedisOptions::default()));
    let mut distant = Vec::new();
    for node in &nodes {
        let delay = Duration::from_millis(20);
        distant.push(LatencyProxy::start_with_delays(node.port(), delay, delay).await);
    }

    let spec = |near| {
        let urls = nodes.iter().zip(&distant).enumerate();
        let urls = urls.map(|(index, (node, proxy))| {
            let port = if index == near {
                node.port()
            } else {
                proxy.port()
            };
            json!({ "url": format!("redis://127.0.0.1:{port}") })
        });
        json!({
            "backend": { "redlock": { "nodes": urls.collect::<Vec<_>>(), "nodeTimeout": "500ms" } },
            "acquire": { "order": "Any" },
        })
    };
    let specs = (0..nodes.len()).map(spec).collect();
    check_job(specs, 5, sleep(Duration::from_secs(30))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashing_postgres_skips_no_run() {
    let server = PostgresServer::start(PostgresOptions::default());
    let url = server.url().replace("postgres://", "postgres://postgres@");
    let spec = json!({ "backend": { "postgres": { "url": url } } });

    let crashes = async {
        for _ in 0..3 {
            sleep(TTL * 2 + Duration::from_millis(rand::random_range(0..1_000))).await;
            block_in_place(|| server.crash_and_restart());
        }
        sleep(TTL * 2).await;
    };
    check_job(vec![spec; 3], 3, crashes).await;
}
