//! Tests `helm upgrade` of the chart while locks are being acquired and pods are being created.

use std::thread;

use pawl_e2e::{
    chart::chart_dir,
    cluster::images,
    programs::{find_other, other_checkout},
};

use super::{
    bank, documents, injection, install,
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

    bank::wait_for_contention(kube, bank::NAMESPACE, 2);
    let pods_before = pod_snapshot(kube);

    let reviewed = thread::scope(|scope| {
        let upgrade = scope.spawn(|| upgrade_and_restart_operator(kube));

        // Keep the webhook busy with dry runs of pod creations, none of which may fail.
        let mut reviewed = 0;
        while !upgrade.is_finished() {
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
    println!("{reviewed} pods were reviewed during the upgrade and a restart, all successfully");
    assert!(reviewed > 10, "{reviewed}");

    assert_eq!(
        pod_snapshot(kube),
        pods_before,
        "the upgrade replaced or restarted pods"
    );
    assert_bank_is_healthy(kube);

    bank::uninstall(kube);
}

fn upgrade_and_restart_operator(kube: &KubeCluster) {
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
}

/// Asserts that the bank makes progress, has lost nothing, and has two sidecars that are ready.
fn assert_bank_is_healthy(kube: &KubeCluster) {
    bank::assert_nothing_is_lost(kube, bank::NAMESPACE, 2);
    let lost = "sum(pawl_leases_lost_total{namespace=\"bank\",reason!=\"draining\"})";
    monitoring::wait_for_value(kube, lost, |lost| lost.abs() < 0.5);

    kube.wait_until("the status is up to date", TIMEOUT_SECS, || {
        let policies = kube.get(&["lockpolicies", "-n", bank::NAMESPACE]);
        let pods = &policies["items"][0]["status"]["pods"];
        (pods["current"] == 2 && pods["ready"] == 2).then_some(())
    });
}

/// Installs the chart of the other version, with images of its programs.
fn install_other_version(kube: &KubeCluster) {
    let layout = kube.own_layout().unwrap();
    let image_values = ["operator", "sidecar"].map(|part| {
        let repository = format!("localhost/pawl-cluster/other-{part}");
        let program = find_other(&format!("pawl-{part}")).unwrap();
        let recipe = images::program_recipe(part, &program, &format!("{repository}:other"));
        let archive = images::build(&layout, &recipe.unwrap()).unwrap();
        images::load(&layout, &archive).unwrap();

        format!("{part}.image.repository={repository},{part}.image.tag=other")
    });

    let chart = other_checkout().unwrap().join("charts/pawl");
    let values = "operator.replicas=2";
    kube.install_chart(
        "pawl",
        &chart,
        install::NAMESPACE,
        values,
        &image_values.join(","),
    );
    install::wait_until_old_pods_are_gone(kube);
}

/// Returns the names of the bank's pods that have the sidecar of the other version, and the names
/// of the rest.
fn pods_by_version(kube: &KubeCluster) -> [Vec<String>; 2] {
    let label = "app.kubernetes.io/component=bank";
    let list = kube.get(&["pods", "-n", bank::NAMESPACE, "-l", label]);

    let mut other = Vec::new();
    let mut own = Vec::new();
    for pod in list["items"].as_array().unwrap() {
        let name = pod["metadata"]["name"].as_str().unwrap().to_owned();
        let image = pod["spec"]["initContainers"][0]["image"].as_str().unwrap();
        if image.ends_with(":other") {
            other.push(name);
        } else {
            own.push(name);
        }
    }
    [other, own]
}

/// Deletes one of the bank's pods, and waits until its successor is ready.
fn replace_pod(kube: &KubeCluster, pod: &str) {
    install::wait_until_old_pods_are_gone(kube);
    kube.run(&["delete", "pod", "-n", bank::NAMESPACE, pod]);
    for pod in pods_by_version(kube).concat() {
        kube.wait_for_pod(bank::NAMESPACE, &pod);
    }
}

/// Makes the operator deliver the policy again, with any defaults of the installed CRD.
fn edit_policy(kube: &KubeCluster, idle: &str) {
    let policy = "lockpolicy/pawl-demo-postgres-advisory";
    let patch = format!(r#"{{"spec":{{"lease":{{"idle":"{idle}"}}}}}}"#);
    kube.run(&[
        "patch",
        "-n",
        bank::NAMESPACE,
        policy,
        "--type=merge",
        "-p",
        &patch,
    ]);

    kube.wait_until("the operator has seen the edit", TIMEOUT_SECS, || {
        let policy = kube.get(&["-n", bank::NAMESPACE, policy]);
        (policy["status"]["observedGeneration"] == policy["metadata"]["generation"]).then_some(())
    });
}

/// Each of the two operators manages sidecars of both versions, which share a key.
pub(super) fn another_version_is_upgraded_and_rolled_back_under_load(kube: &KubeCluster) {
    monitoring::install(kube);
    install_other_version(kube);
    bank::install(kube, "sidecar", 2);
    assert_bank_is_healthy(kube);

    install::install(kube);
    let [other, _] = pods_by_version(kube);
    replace_pod(kube, &other[0]);
    let [other, own] = pods_by_version(kube);
    assert_eq!([other.len(), own.len()], [1, 1]);
    edit_policy(kube, "7m");
    assert_bank_is_healthy(kube);

    let other_sidecar = find_other("pawl-sidecar").unwrap();
    documents::roll_back(kube, other_sidecar.parent().unwrap());
    replace_pod(kube, &other[0]);
    assert_eq!(pods_by_version(kube).map(|pods| pods.len()), [1, 1]);
    edit_policy(kube, "8m");
    assert_bank_is_healthy(kube);

    bank::uninstall(kube);
    install::install(kube);
}
