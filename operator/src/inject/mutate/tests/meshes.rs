//! Tests pods that belong to a service mesh. The tests change each pod as the current release of
//! the mesh's webhook does, and then call Pawl's webhook again.

use serde_json::{Value, json};

use super::mutate;
use crate::inject::fixtures::{NAMESPACE, config, minimal};

/// Reviews the pod, applies the patch to it, and returns the warnings.
fn reviewed(pod: &mut Value) -> Vec<String> {
    let mutation = mutate(&config(), NAMESPACE, pod).unwrap();
    json_patch::patch(pod, &mutation.patch).unwrap();
    mutation.warnings
}

/// Returns a pod that has an init container of its own and has been reviewed once.
fn injected(annotations: &Value) -> Value {
    let mut pod = minimal();
    json_patch::merge(&mut pod["metadata"]["annotations"], annotations);
    pod["spec"]["initContainers"] = json!([{"name": "migrate"}]);
    reviewed(&mut pod);
    pod
}

fn init(pod: &Value) -> Vec<&str> {
    let containers = pod["spec"]["initContainers"].as_array().unwrap();
    let names = containers.iter().map(|one| one["name"].as_str().unwrap());
    names.collect()
}

fn insert(pod: &mut Value, list: &str, at: usize, container: Value) {
    pod["spec"][list]
        .as_array_mut()
        .unwrap()
        .insert(at, container);
}

fn native(name: &str) -> Value {
    json!({"name": name, "restartPolicy": "Always"})
}

#[test]
fn istio_and_linkerd_find_the_admin_port_excluded() {
    let pod = injected(&json!({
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
    let mut pod = minimal();
    let annotations = &mut pod["metadata"]["annotations"];
    annotations["pawl.dev/policies"] = "tree,leases".into();
    annotations["pawl.dev/bypass-mesh"] = "true".into();

    let warnings = reviewed(&mut pod);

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
        warnings[0].contains("to port 443 bypass the mesh"),
        "{warnings:?}"
    );
}

#[test]
fn a_native_proxy_starts_before_the_sidecar_and_ends_after_it() {
    let mut pod = injected(&json!({}));
    insert(&mut pod, "initContainers", 0, native("istio-proxy"));
    insert(
        &mut pod,
        "initContainers",
        0,
        json!({"name": "istio-validation"}),
    );

    let before = pod.clone();
    assert_eq!(reviewed(&mut pod), Vec::<String>::new());
    assert_eq!(pod, before, "the mesh's containers are unchanged");
    assert_eq!(
        init(&pod),
        ["istio-validation", "istio-proxy", "pawl-sidecar", "migrate"]
    );

    // The order is the same if the mesh was injected first, for example by hand.
    let mut pod = minimal();
    pod["spec"]["initContainers"] =
        json!([{"name": "istio-validation"}, native("istio-proxy"), {"name": "migrate"}]);
    reviewed(&mut pod);
    assert_eq!(
        init(&pod),
        ["istio-validation", "istio-proxy", "pawl-sidecar", "migrate"]
    );
}

/// Istio and Linkerd put their native proxy first, but other injectors may append it.
#[test]
fn the_sidecar_moves_behind_a_later_proxy_unless_init_containers_need_the_lock_api() {
    let mut pod = minimal();
    reviewed(&mut pod);
    insert(
        &mut pod,
        "initContainers",
        1,
        json!({"name": "linkerd-init"}),
    );
    insert(&mut pod, "initContainers", 2, native("linkerd-proxy"));

    assert_eq!(reviewed(&mut pod), Vec::<String>::new());
    assert_eq!(
        init(&pod),
        ["linkerd-init", "linkerd-proxy", "pawl-sidecar"]
    );

    // `migrate` may take locks, so the sidecar has to stay before it.
    let mut pod = injected(&json!({}));
    insert(&mut pod, "initContainers", 2, native("linkerd-proxy"));
    let warnings = reviewed(&mut pod);
    assert_eq!(init(&pod), ["pawl-sidecar", "migrate", "linkerd-proxy"]);
    assert!(
        warnings[0].starts_with("spec.initContainers[2]: this proxy starts after migrate"),
        "{warnings:?}"
    );
}
