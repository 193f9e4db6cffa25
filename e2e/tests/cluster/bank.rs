//! Tests of the demo chart. Under load, the bank loses money without a lock and keeps it with Pawl,
//! even while it is being scaled.
//!
//! The bank runs without fencing, which would keep the balance right even if the lock excluded
//! nobody. Any two holders that overlap therefore lose an update, and the database counts it.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    thread,
};

use pawl_e2e::{
    chart::chart_dir,
    cluster::images::{ETCD, POSTGRES, REDIS, ZOOKEEPER},
};
use serde_json::Value;

use super::{
    kube::{KubeCluster, TIMEOUT_SECS},
    monitoring,
};

pub(super) const NAMESPACE: &str = "bank";

/// How many deductions a check of the balance waits for. They arrive in pairs, and at least every
/// second pair is split between two replicas.
const MIN_DEDUCTIONS: u64 = 30;

/// The image tags. They look like numbers, so they must be passed to Helm as strings.
const IMAGE_TAGS: &str =
    "postgres.image.tag=1,redis.image.tag=1,etcd.image.tag=1,zookeeper.image.tag=1";

/// Returns the chart values for a bank under load, in the format of `helm --set`.
fn chart_values(lock_mode: &str, replicas: u32) -> String {
    let repository_of = |name: &str| {
        let (repository, _) = name.rsplit_once(':').unwrap();
        repository.to_owned()
    };
    let [postgres, redis, etcd, zookeeper] = [POSTGRES, REDIS, ETCD, ZOOKEEPER].map(repository_of);

    format!(
        "bank.lockMode={lock_mode},bank.fencing=off,bank.replicas={replicas},load.enabled=true,\
         postgres.image.repository={postgres},\
         redis.image.repository={redis},etcd.image.repository={etcd},\
         zookeeper.image.repository={zookeeper}"
    )
}

/// Installs the bank with its database and a load generator that sends deductions continuously.
pub(super) fn install(kube: &KubeCluster, lock_mode: &str, replicas: u32) {
    let chart = chart_dir("pawl-demo");
    kube.install_chart(
        "pawl-demo",
        &chart,
        NAMESPACE,
        &chart_values(lock_mode, replicas),
        IMAGE_TAGS,
    );
}

/// Uninstalls the bank and waits until its pods are gone. Otherwise the next installation could
/// connect to the old database.
pub(super) fn uninstall(kube: &KubeCluster) {
    kube.helm(&["uninstall", "pawl-demo", "--namespace", NAMESPACE, "--wait"])
        .unwrap();
    kube.wait_until("the bank's pods are gone", TIMEOUT_SECS, || {
        let pods = kube.run(&["get", "pods", "-n", NAMESPACE, "-o", "name"]);
        pods.trim().is_empty().then_some(())
    });
}

/// Returns the number of updates that the bank has lost since it was installed.
pub(super) fn lost_updates(kube: &KubeCluster, namespace: &str) -> u64 {
    kube.wait_until("the bank reports its lost updates", TIMEOUT_SECS, || {
        let text = kube.proxy_get(namespace, "pawl-demo:http/metrics")?;
        text.lines()
            .find_map(|line| line.strip_prefix("bank_lost_updates_total ")?.parse().ok())
    })
}

/// Waits until each of the replicas has applied its share of [`MIN_DEDUCTIONS`] more deductions.
pub(super) fn wait_for_contention(kube: &KubeCluster, namespace: &str, replicas: u32) {
    let applied = || applied_by_replica(kube, namespace);
    let before = kube.wait_until("the bank responds", TIMEOUT_SECS, applied);
    let share = MIN_DEDUCTIONS / u64::from(replicas);

    let description = format!("{replicas} replicas in {namespace} have applied {share} deductions");
    kube.wait_until(&description, TIMEOUT_SECS, || {
        let active = applied()?
            .into_iter()
            .filter(|(name, count)| *count >= before.get(name).unwrap_or(&0) + share);
        (active.count() >= replicas as usize).then_some(())
    });
}

/// Returns the number of applied deductions for each replica that has applied any.
fn applied_by_replica(kube: &KubeCluster, namespace: &str) -> Option<BTreeMap<String, u64>> {
    let text = kube.proxy_get(namespace, "pawl-demo:http/api/overview")?;
    let overview: Value = serde_json::from_str(&text).unwrap();

    let counts = overview["replicas"]
        .as_array()?
        .iter()
        .filter_map(|report| {
            let name = report["name"].as_str()?.to_owned();
            Some((name, report["deductions"]["applied"].as_u64()?))
        });
    Some(counts.collect())
}

/// Asserts that all replicas keep paying from the account, and that no update has ever been lost.
pub(super) fn assert_nothing_is_lost(kube: &KubeCluster, namespace: &str, replicas: u32) {
    wait_for_contention(kube, namespace, replicas);
    let lost = lost_updates(kube, namespace);
    assert!(
        lost == 0,
        "{lost} updates were lost in {namespace} with {replicas} replicas"
    );
}

/// Runs the chart's `helm test`. The error includes the log of its pod.
fn helm_test(kube: &KubeCluster) -> Result<(), String> {
    let result = kube.helm(&["test", "pawl-demo", "-n", NAMESPACE, "--timeout", "2m"]);
    result.map(drop).map_err(|error| {
        // Helm keeps the pod of a failed test, even when the chart is uninstalled.
        let log = kube.run(&["logs", "-n", NAMESPACE, "pawl-demo-test"]);
        kube.run(&["delete", "pod", "-n", NAMESPACE, "pawl-demo-test"]);
        error + &log
    })
}

/// Also shows that the checks of the other tests can fail, because it has the same load.
pub(super) fn money_is_lost_without_a_lock(kube: &KubeCluster) {
    monitoring::install(kube);
    install(kube, "none", 2);

    wait_for_contention(kube, NAMESPACE, 2);
    let lost = lost_updates(kube, NAMESPACE);
    println!("{lost} updates were lost without a lock");
    assert!(lost > 0, "the load has too little contention");

    let error = helm_test(kube).unwrap_err();
    assert!(error.contains("helm-test were lost"), "{error}");

    monitoring::wait_for_value(
        kube,
        "max(bank_lost_updates_total{namespace=\"bank\"})",
        |lost| lost > 0.5,
    );
    monitoring::wait_for_value(
        kube,
        "max(bank_balance{namespace=\"bank\"}) - max(bank_expected_balance{namespace=\"bank\"})",
        |excess| excess > 0.5,
    );

    uninstall(kube);
}

pub(super) fn nothing_is_lost_while_scaling_up_and_down(kube: &KubeCluster) {
    monitoring::install(kube);
    install(kube, "sidecar", 1);

    let values = "serviceMonitor.enabled=true";
    let found = monitoring::scrape_monitors(kube, "pawl-demo", values, "bank_balance");
    assert_eq!(found, 1, "the monitor finds the bank's Service");

    for replicas in [1, 5, 2] {
        kube.run(&[
            "scale",
            "-n",
            NAMESPACE,
            "deployment/pawl-demo",
            "--replicas",
            &replicas.to_string(),
        ]);
        kube.run(&[
            "rollout",
            "status",
            "-n",
            NAMESPACE,
            "deployment/pawl-demo",
            "--timeout=120s",
        ]);

        assert_nothing_is_lost(kube, NAMESPACE, replicas);

        let replica_count = f64::from(replicas);
        let sidecars = "sum(up{job=\"sidecars\",namespace=\"bank\"})";
        monitoring::wait_for_value(kube, sidecars, |found| (found - replica_count).abs() < 0.5);
    }

    helm_test(kube).unwrap_or_else(|error| panic!("helm test: {error}"));

    let granted = "sum(rate(pawl_lock_acquires_total{namespace=\"bank\",result=\"granted\"}[15s]))";
    let rate = monitoring::wait_for_value(kube, granted, |rate| rate > 1.0);
    let lost = "max(bank_lost_updates_total{namespace=\"bank\"})";
    monitoring::wait_for_value(kube, lost, |lost| lost.abs() < 0.5);
    println!("nothing lost while scaling to 1, 5 and 2 replicas, at {rate:.0} locks a second");

    monitoring::wait_until_no_alert_fires(kube, "namespace=\"bank\"");
    kube.wait_until("every pod is counted", TIMEOUT_SECS, || {
        let policy = kube.get(&["lockpolicies", "-n", NAMESPACE]);
        let pods = &policy["items"][0]["status"]["pods"];
        (pods["bound"] == 2 && pods["current"] == 2).then_some(())
    });

    uninstall(kube);
}

/// Runs one bank for each backend in parallel, and checks that none loses money. The scaling test
/// covers `postgres-advisory`.
pub(super) fn nothing_is_lost_with_any_backend(kube: &KubeCluster) {
    let backends = [
        "postgres-row",
        "redis",
        "redlock",
        "etcd",
        "zookeeper",
        "kubernetes",
    ];
    thread::scope(|scope| {
        for backend in backends {
            scope.spawn(move || {
                let namespace = &format!("bank-{backend}");
                let check = || check_backend(kube, namespace, backend);
                if let Err(panic) = catch_unwind(AssertUnwindSafe(check)) {
                    // The bank stays for the dump of the cluster's state, but its load would starve
                    // the later tests.
                    kube.run(&["delete", "deployment", "pawl-demo-load", "-n", namespace]);
                    resume_unwind(panic);
                }
            });
        }
    });
}

fn check_backend(kube: &KubeCluster, namespace: &str, backend: &str) {
    kube.create_namespace(namespace);
    let chart = chart_dir("pawl-demo");
    // At the default rate, six banks of debug builds overload a node with two cores.
    let common = chart_values("sidecar", 2);
    let values = format!("{common},load.rate=2,policy.backend={backend}");
    kube.install_chart("pawl-demo", &chart, namespace, &values, IMAGE_TAGS);

    // With Redlock the first deduction takes a while, because a node may vote only after it has
    // been up for longer than the longest ttl.
    assert_nothing_is_lost(kube, namespace, 2);

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
