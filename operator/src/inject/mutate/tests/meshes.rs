//! Tests pods that belong to a service mesh. The tests change each pod as the current release of
//! the mesh's webhook does, and then call Pawl's webhook again.

use serde_json::{Value, json};

use super::mutate;
use crate::inject::fixtures::{NAMESPACE, config, minimal_pod};

/// Reviews the pod, applies the patch to it, and returns the warnings.
fn review_and_patch(pod: &mut Value) -> Vec<String> {
    let mutation = mutate(&config(), NAMESPACE, pod).unwrap();
    json_patch::patch(pod, &mutation.patch).unwrap();
    mutation.warnings
}

/// Returns a pod that has an init container of its own and has been reviewed once.
fn injected_pod(annotations: &Value) -> Value {
    let mut pod = minimal_pod();
    json_patch::merge(&mut pod["metadata"]["annotations"], annotations);
    pod["spec"]["initContainers"] = json!([{"name": "migrate"}]);
    review_and_patch(&mut pod);
    pod
}

fn init_container_names(pod: &Value) -> Vec<&str> {
    let containers = pod["spec"]["initContainers"].as_array().unwrap();
    let names = containers
        .iter()
        .map(|container| container["name"].as_str().unwrap());
    names.collect()
}

fn insert_container(pod: &mut Value, list: &str, index: usize, container: Value) {
    pod["spec"][list]
        .as_array_mut()
        .unwrap()
        .insert(index, container);
}

fn native_sidecar(name: &str) -> Value {
    json!({"name": name, "restartPolicy": "Always"})
}

#[test]
fn the_admin_port_is_excluded_for_istio_and_linkerd() {
    let pod = injected_pod(&json!({
        "pawl.dev/admin-port": "5601",
        "traffic.sidecar.istio.io/excludeInboundPorts": "9000",
    }));

    let annotations = &pod["metadata"]["annotations"];
    assert_eq!(
        annotations["traffic.sidecar.istio.io/excludeInboundPorts"],
        "9000,5601"
    );
    assert_eq!(
        annotations["config.linkerd.io/skip-inbound-ports"],
        "4567,4568,5601"
    );
    let outbound = annotations.get("traffic.sidecar.istio.io/excludeOutboundPorts");
    assert_eq!(outbound, None, "no setting requests it");
}

#[test]
fn backends_bypass_the_mesh_on_request() {
    let mut pod = minimal_pod();
    let annotations = &mut pod["metadata"]["annotations"];
    annotations["pawl.dev/policies"] = "tree,leases".into();
    annotations["pawl.dev/bypass-mesh"] = "true".into();

    let warnings = review_and_patch(&mut pod);

    let annotations = &pod["metadata"]["annotations"];
    assert_eq!(
        annotations["traffic.sidecar.istio.io/excludeOutboundPorts"],
        "443,2181"
    );
    assert_eq!(
        annotations["config.linkerd.io/skip-outbound-ports"],
        "4567,4568,443,2181"
    );
    assert!(
        warnings[0].contains("to port 443 will bypass the mesh"),
        "{warnings:?}"
    );
}

#[test]
fn a_native_proxy_starts_before_the_sidecar_and_stops_after_it() {
    let mut pod = injected_pod(&json!({}));
    insert_container(&mut pod, "initContainers", 0, native_sidecar("istio-proxy"));
    insert_container(
        &mut pod,
        "initContainers",
        0,
        json!({"name": "istio-validation"}),
    );

    let before = pod.clone();
    assert_eq!(review_and_patch(&mut pod), Vec::<String>::new());
    assert_eq!(pod, before, "the mesh's containers are unchanged");
    assert_eq!(
        init_container_names(&pod),
        ["istio-validation", "istio-proxy", "pawl-sidecar", "migrate"]
    );

    // The order is the same if the mesh was injected first, for example by hand.
    let mut pod = minimal_pod();
    pod["spec"]["initContainers"] =
        json!([{"name": "istio-validation"}, native_sidecar("istio-proxy"), {"name": "migrate"}]);
    review_and_patch(&mut pod);
    assert_eq!(
        init_container_names(&pod),
        ["istio-validation", "istio-proxy", "pawl-sidecar", "migrate"]
    );
}

/// Istio and Linkerd put their native proxy first, but other injectors may append it.
#[test]
fn the_sidecar_moves_after_a_later_proxy_unless_init_containers_need_the_lock_api() {
    let mut pod = minimal_pod();
    review_and_patch(&mut pod);
    insert_container(
        &mut pod,
        "initContainers",
        1,
        json!({"name": "linkerd-init"}),
    );
    insert_container(
        &mut pod,
        "initContainers",
        2,
        native_sidecar("linkerd-proxy"),
    );

    assert_eq!(review_and_patch(&mut pod), Vec::<String>::new());
    assert_eq!(
        init_container_names(&pod),
        ["linkerd-init", "linkerd-proxy", "pawl-sidecar"]
    );

    // `migrate` may take locks, so the sidecar has to stay before it.
    let mut pod = injected_pod(&json!({}));
    insert_container(
        &mut pod,
        "initContainers",
        2,
        native_sidecar("linkerd-proxy"),
    );
    let warnings = review_and_patch(&mut pod);
    assert_eq!(
        init_container_names(&pod),
        ["pawl-sidecar", "migrate", "linkerd-proxy"]
    );
    assert!(
        warnings[0].starts_with("spec.initContainers[2]: this proxy starts after migrate"),
        "{warnings:?}"
    );
}
