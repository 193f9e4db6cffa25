//! Tests pods that request the `pawl` binary with the annotation `pawl.dev/cli`.

use serde_json::{Value, json};

use super::{refusal_message, review_and_patch};
use crate::inject::{fixtures::minimal_pod, pod::RawPod};

fn pod_with_cli() -> Value {
    let mut pod = minimal_pod();
    pod["metadata"]["annotations"]["pawl.dev/cli"] = "true".into();
    pod["spec"]["initContainers"] = json!([{"name": "migrate"}]);
    pod
}

fn pod_with_mount(mount: Value) -> Value {
    let mut pod = pod_with_cli();
    pod["spec"]["containers"][0]["volumeMounts"] = json!([mount]);
    pod
}

/// Returns the names of the containers that mount the binary, once for each such mount.
fn containers_with_cli(pod: &Value) -> Vec<&str> {
    let containers = RawPod::try_new(pod).unwrap().containers();
    containers
        .flat_map(|container| {
            container
                .mounts()
                .iter()
                .map(move |mount| (container.name(), mount))
        })
        .filter(|(_, mount)| mount["mountPath"] == "/usr/local/bin/pawl")
        .map(|(name, _)| name)
        .collect()
}

fn insert_container(pod: &mut Value, list: &str, index: usize, container: Value) {
    let containers = pod["spec"][list].as_array_mut().unwrap();
    containers.insert(index, container);
}

#[test]
fn only_containers_after_the_sidecar_mount_the_binary() {
    let mut pod = pod_with_cli();
    review_and_patch(&mut pod);
    assert_eq!(containers_with_cli(&pod), ["migrate", "app"]);

    // Other webhooks add containers. Those that do not get the binary may use any mount path.
    let tools = json!([{"name": "tools", "mountPath": "/usr/local/bin"}]);
    let with_tools = |name: &str| json!({"name": name, "volumeMounts": tools});
    insert_container(&mut pod, "initContainers", 1, json!({"name": "second"}));
    insert_container(&mut pod, "initContainers", 0, with_tools("first"));
    insert_container(&mut pod, "containers", 0, json!({"name": "late"}));
    insert_container(&mut pod, "containers", 0, with_tools("istio-proxy"));
    review_and_patch(&mut pod);
    assert_eq!(
        containers_with_cli(&pod),
        ["second", "migrate", "late", "app"]
    );
}

#[test]
fn an_annotation_that_is_added_after_injection_mounts_nothing() {
    let mut pod = pod_with_cli();
    pod["metadata"]["annotations"]["pawl.dev/cli"] = "false".into();
    review_and_patch(&mut pod);
    assert!(!pod["spec"].to_string().contains("pawl-cli"), "{pod}");

    pod["metadata"]["annotations"]["pawl.dev/cli"] = "true".into();
    review_and_patch(&mut pod);
    assert!(containers_with_cli(&pod).is_empty());
}

#[test]
fn a_container_with_the_mount_cannot_move_before_the_sidecar() {
    let mut pod = pod_with_cli();
    review_and_patch(&mut pod);

    let init = pod["spec"]["initContainers"].as_array_mut().unwrap();
    init.swap(0, 1);

    assert_eq!(
        refusal_message(&pod),
        "spec.initContainers[0].volumeMounts: mounts /usr/local/bin/pawl before the sidecar has populated it; \
         remove the mount, or start the container after the sidecar"
    );
}

#[test]
fn a_mount_that_overlaps_the_binary_is_refused() {
    let with_data_mount = |path: &str| pod_with_mount(json!({"name": "data", "mountPath": path}));
    for path in [
        "/usr/local/bin/pawl",
        "/usr/local/bin/",
        "/usr",
        "/usr/local/bin/pawl/x",
    ] {
        let mut pod = with_data_mount(path);
        let expected = format!(
            "spec.containers[0].volumeMounts: `{path}` overlaps /usr/local/bin/pawl; use a different path, or remove \
             pawl.dev/cli and copy the `pawl` binary into your image"
        );
        assert_eq!(refusal_message(&pod), expected);

        pod["metadata"]["annotations"]["pawl.dev/cli"] = "false".into();
        review_and_patch(&mut pod);
    }

    // A path that only shares a string prefix does not overlap.
    let mut pod = with_data_mount("/usr/local/bin/pawl2");
    review_and_patch(&mut pod);
    assert_eq!(containers_with_cli(&pod), ["migrate", "app"]);
}

#[test]
fn no_container_can_mount_the_shared_binary_writable() {
    let file = json!({"name": "pawl-cli", "mountPath": "/usr/local/bin/pawl", "subPath": "pawl"});
    for mount in [file, json!({"name": "pawl-cli", "mountPath": "/x"})] {
        let reason = refusal_message(&pod_with_mount(mount));
        assert!(reason.contains("mounts `pawl-cli`, which is"), "{reason}");
    }
}
