//! Tests pods that request the `pawl` binary with the annotation `pawl.dev/cli`.

use serde_json::{Value, json};

use super::{apply, refused};
use crate::inject::{fixtures::minimal, pod::Pod};

fn with_cli() -> Value {
    let mut pod = minimal();
    pod["metadata"]["annotations"]["pawl.dev/cli"] = "true".into();
    pod["spec"]["initContainers"] = json!([{"name": "migrate"}]);
    pod
}

fn mounting(mount: Value) -> Value {
    let mut pod = with_cli();
    pod["spec"]["containers"][0]["volumeMounts"] = json!([mount]);
    pod
}

/// Returns the names of the containers that mount the binary, once for each such mount.
fn receivers(pod: &Value) -> Vec<&str> {
    let containers = Pod::try_new(pod).unwrap().containers();
    containers
        .flat_map(|one| one.mounts().iter().map(move |mount| (one.name(), mount)))
        .filter(|(_, mount)| mount["mountPath"] == "/usr/local/bin/pawl")
        .map(|(name, _)| name)
        .collect()
}

fn insert(pod: &mut Value, list: &str, at: usize, container: Value) {
    let containers = pod["spec"][list].as_array_mut().unwrap();
    containers.insert(at, container);
}

#[test]
fn only_containers_behind_the_sidecar_mount_the_program() {
    let mut pod = with_cli();
    apply(&mut pod);
    assert_eq!(receivers(&pod), ["migrate", "app"]);

    // Other webhooks add containers. Those that do not get the binary may use any mount path.
    let tools = json!([{"name": "tools", "mountPath": "/usr/local/bin"}]);
    let own = |name: &str| json!({"name": name, "volumeMounts": tools});
    insert(&mut pod, "initContainers", 1, json!({"name": "second"}));
    insert(&mut pod, "initContainers", 0, own("first"));
    insert(&mut pod, "containers", 0, json!({"name": "late"}));
    insert(&mut pod, "containers", 0, own("istio-proxy"));
    apply(&mut pod);
    assert_eq!(receivers(&pod), ["second", "migrate", "late", "app"]);
}

#[test]
fn an_annotation_that_comes_after_the_sidecar_mounts_nothing() {
    let mut pod = with_cli();
    pod["metadata"]["annotations"]["pawl.dev/cli"] = "false".into();
    apply(&mut pod);
    assert!(!pod["spec"].to_string().contains("pawl-cli"), "{pod}");

    pod["metadata"]["annotations"]["pawl.dev/cli"] = "true".into();
    apply(&mut pod);
    assert!(receivers(&pod).is_empty());
}

#[test]
fn a_container_with_the_mount_cannot_move_before_the_sidecar() {
    let mut pod = with_cli();
    apply(&mut pod);

    let init = pod["spec"]["initContainers"].as_array_mut().unwrap();
    init.swap(0, 1);

    assert_eq!(
        refused(&pod),
        "spec.initContainers[0].volumeMounts: mounts /usr/local/bin/pawl before the sidecar has written it; \
         remove the mount, or start the container after the sidecar"
    );
}

#[test]
fn a_mount_at_above_or_below_the_program_is_refused() {
    let data = |path: &str| mounting(json!({"name": "data", "mountPath": path}));
    for path in [
        "/usr/local/bin/pawl",
        "/usr/local/bin/",
        "/usr",
        "/usr/local/bin/pawl/x",
    ] {
        let mut pod = data(path);
        let expected = format!(
            "spec.containers[0].volumeMounts: `{path}` overlaps /usr/local/bin/pawl; use a different path, or remove \
             pawl.dev/cli and copy the program into your image"
        );
        assert_eq!(refused(&pod), expected);

        pod["metadata"]["annotations"]["pawl.dev/cli"] = "false".into();
        apply(&mut pod);
    }

    // A path that only shares a string prefix does not overlap.
    let mut pod = data("/usr/local/bin/pawl2");
    apply(&mut pod);
    assert_eq!(receivers(&pod), ["migrate", "app"]);
}

#[test]
fn no_container_can_change_the_program_of_the_others() {
    let file = json!({"name": "pawl-cli", "mountPath": "/usr/local/bin/pawl", "subPath": "pawl"});
    for mount in [file, json!({"name": "pawl-cli", "mountPath": "/x"})] {
        let reason = refused(&mounting(mount));
        assert!(reason.contains("mounts `pawl-cli`, which is"), "{reason}");
    }
}
