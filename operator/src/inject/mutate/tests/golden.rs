//! Compares injected pods with golden files, which `make bless` regenerates.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::mutate;
use crate::inject::fixtures::{NAMESPACE, config, minimal_pod};

fn assert_matches_golden_file(name: &str, pod: &Value) {
    let mut after = pod.clone();
    let mutation = mutate(&config(), NAMESPACE, pod).unwrap();
    assert_eq!(mutation.warnings, Vec::<String>::new());
    json_patch::patch(&mut after, &mutation.patch).unwrap();

    let actual = pawl_crds::to_yaml(&after);
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("src/inject/golden")
        .join(name);
    expect_test::expect_file![path].assert_eq(&actual);
}

#[test]
fn golden_minimal() {
    assert_matches_golden_file("minimal.yaml", &minimal_pod());
}

#[test]
fn golden_full() {
    let mut pod = minimal_pod();
    pod["metadata"]["annotations"] = json!({
        "pawl.dev/policies": "payments, leases,tree",
        "pawl.dev/port": "5600",
        "pawl.dev/admin-port": "5601",
        "pawl.dev/socket": "true",
        "pawl.dev/cli": "true",
        "pawl.dev/image": "registry.example.org:5000/pawl/sidecar:2.0.0",
    });
    pod["spec"] = json!({
        "initContainers": [{"name": "migrate", "image": "app:1", "env": []}],
        "containers": [
            {
                "name": "app",
                "image": "app:1",
                "env": [
                    {"name": "LOCKS", "value": "$(PAWL_URL)/v1/locks"},
                    {"name": "PAWL_SOCKET", "value": "/mine"},
                ],
                "ports": [{"containerPort": 4600}, {"containerPort": 5600, "protocol": "UDP"}],
                "volumeMounts": [{"name": "data", "mountPath": "/var/run/pawl/tokens"}],
            },
            {"name": "proxy", "image": "proxy:1"},
        ],
        "volumes": [{"name": "data", "emptyDir": {}}],
        "aFieldOfTomorrow": {"is": ["kept", 1.50]},
    });

    assert_matches_golden_file("full.yaml", &pod);
}
