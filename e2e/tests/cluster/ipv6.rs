//! Tests a cluster without IPv4.

use serde_json::json;

use super::{
    holders,
    injection::{pod, policy},
    install,
    kube::{Kube, PATIENCE},
    locks::granted,
};

/// Covers every connection: from the API server to the webhook, from the operator to the API server
/// and to sidecars, from a sidecar to the API server, and from the kubelet to the operator and the
/// sidecar. The application uses the IPv4 loopback address, which pods always have.
pub(super) fn a_cluster_of_ipv6_alone_locks(kube: &Kube) {
    if kube.own().is_none() {
        println!("skipped: an external cluster cannot be switched to IPv6");
        return;
    }

    let kube = Kube::of_ipv6();
    install::install(&kube);

    let namespace = "six";
    kube.namespace(namespace);
    holders::may_use_leases(&kube, namespace);
    kube.apply(namespace, &policy("leases", "{kubernetes: {}}", ""));
    kube.apply(namespace, &pod("app", "leases", ""));
    kube.ready(namespace, "app");

    let pod = kube.get(&["pod", "-n", namespace, "app"]);
    let address = pod["status"]["podIP"].as_str().unwrap();
    assert!(address.contains(':'), "{address}");

    granted(&kube, namespace, "app", "-/key", &json!({}));
    kube.until("the status counts the pod", PATIENCE, || {
        let policy = kube.get(&["lockpolicy", "-n", namespace, "leases"]);
        (policy["status"]["pods"]["current"] == 1).then_some(())
    });
}
