//! Situations in which a backend refuses every replica of a cron job although nobody runs it. No
//! replica may then skip the job as held (invariant: No silent failure).

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::{
    nemesis::cron::CronJob,
    sidecar::{POLICY_NAME, SidecarProcess},
};
use serde_json::{Value, json};
use tokio::sync::watch;

pub(crate) const TTL: Duration = Duration::from_secs(3);

/// Runs a job with one replica for each of `specs` while `scenario` lasts, and checks it.
pub(crate) async fn check_job(
    specs: Vec<Value>,
    min_runs: usize,
    scenario: impl Future<Output = ()>,
) {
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
