//! Tests `helm upgrade` of the chart while locks are being acquired and pods are being created.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use pawl_e2e::chart::chart_dir;

use super::{
    bank, injection, install,
    kube::{KubeCluster, TIMEOUT_SECS},
    monitoring,
};

/// Returns the UID of each of the bank's pods, with the restart count of its sidecar.
fn pod_snapshot(kube: &KubeCluster) -> Vec<String> {
    let label = "app.kubernetes.io/component=bank";
    let list = kube.get(&["pods", "-n", bank::NAMESPACE, "-l", label]);
    let pods = list["items"].as_array().into_iter().flatten();
    pods.map(|pod| {
        let status = &pod["status"];
        let restarts = &status["initContainerStatuses"][0]["restartCount"];
        format!("{} {restarts}", pod["metadata"]["uid"])
    })
    .collect()
}

pub(super) fn the_chart_is_upgraded_under_load(kube: &KubeCluster) {
    monitoring::install(kube);
    install::install(kube);
    bank::install(kube, "sidecar", 2);

    kube.wait_until("deductions succeed", TIMEOUT_SECS, || {
        bank::metric(kube, "bank_deductions_total").filter(|count| *count > 20.0)
    });
    let pods_before = pod_snapshot(kube);
    let balance_before = bank::metric(kube, "bank_expected_balance").unwrap();

    let is_done = AtomicBool::new(false);
    let reviewed = thread::scope(|scope| {
        // Keep the webhook busy with dry runs of pod creations, none of which may fail.
        let reviews = scope.spawn(|| {
            let mut reviewed = 0;
            while !is_done.load(Ordering::Relaxed) {
                let pod = injection::pod_manifest("reviewed", "pawl-demo-postgres-advisory", "");
                let args = [
                    "create",
                    "--dry-run=server",
                    "-n",
                    bank::NAMESPACE,
                    "-f",
                    "-",
                ];
                kube.try_run(&args, &pod)
                    .unwrap_or_else(|error| panic!("after {reviewed} pods: {error}"));
                reviewed += 1;
            }
            reviewed
        });

        // These values change the webhook's configuration and replace the operator's pods.
        let values =
            "operator.replicas=2,webhook.timeoutSeconds=9,operator.podAnnotations.upgraded=yes";
        kube.install_chart("pawl", &chart_dir("pawl"), install::NAMESPACE, values, "");
        // A restart replaces all operator pods again, and with them their certificates.
        let deployment = "deployment/pawl-operator";
        kube.run(&["rollout", "restart", "-n", install::NAMESPACE, deployment]);
        kube.run(&[
            "rollout",
            "status",
            "-n",
            install::NAMESPACE,
            deployment,
            "--timeout=120s",
        ]);

        is_done.store(true, Ordering::Relaxed);
        reviews.join().unwrap()
    });
    println!("{reviewed} pods were reviewed during the upgrade and a restart, all successfully");
    assert!(reviewed > 10, "{reviewed}");

    assert_eq!(
        pod_snapshot(kube),
        pods_before,
        "the upgrade replaced or restarted pods"
    );
    kube.wait_until("deductions continue", TIMEOUT_SECS, || {
        bank::metric(kube, "bank_expected_balance").filter(|now| *now < balance_before - 0.5)
    });
    let lost = kube.wait_until("the bank responds", TIMEOUT_SECS, || {
        bank::metric(kube, "bank_lost_updates_total")
    });
    assert!(lost.abs() < 0.5, "{lost} updates were lost");
    let lost = "sum(pawl_leases_lost_total{namespace=\"bank\",reason!=\"draining\"}) or vector(0)";
    monitoring::wait_for_value(kube, lost, |lost| lost.abs() < 0.5);

    kube.wait_until("the status is up to date", TIMEOUT_SECS, || {
        let policies = kube.get(&["lockpolicies", "-n", bank::NAMESPACE]);
        let pods = &policies["items"][0]["status"]["pods"];
        (pods["current"] == 2 && pods["ready"] == 2).then_some(())
    });

    bank::uninstall(kube);
}
