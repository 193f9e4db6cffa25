//! Tests a cluster without IPv4.

use serde_json::json;

use super::{
    holders,
    injection::{pod_manifest, policy_manifest},
    install,
    kube::{KubeCluster, TIMEOUT_SECS},
    locks::wait_for_grant,
};

/// Covers every connection: from the API server to the webhook, from the operator to the API server
/// and to sidecars, from a sidecar to the API server, and from the kubelet to the operator and the
/// sidecar. The application uses the IPv4 loopback address, which pods always have.
pub(super) fn locks_work_in_an_ipv6_only_cluster(_: &KubeCluster) {
    let kube = KubeCluster::start_ipv6();
    install::install(&kube);

    let namespace = "six";
    kube.create_namespace(namespace);
    holders::allow_lease_access(&kube, namespace);
    kube.apply(
        namespace,
        &policy_manifest("leases", "{kubernetes: {}}", ""),
    );
    kube.apply(namespace, &pod_manifest("app", "leases", ""));
    kube.wait_for_pod(namespace, "app");

    let pod = kube.get(&["pod", "-n", namespace, "app"]);
    let address = pod["status"]["podIP"].as_str().unwrap();
    assert!(address.contains(':'), "{address}");

    wait_for_grant(&kube, namespace, "app", "-/key", &json!({}));
    kube.wait_until("the status counts the pod", TIMEOUT_SECS, || {
        let policy = kube.get(&["lockpolicy", "-n", namespace, "leases"]);
        (policy["status"]["pods"]["current"] == 1).then_some(())
    });
}
