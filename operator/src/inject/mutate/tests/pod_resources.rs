//! Tests of pods with pod-level resources.

use serde_json::{Value, json};

use super::{pod_with, review_and_patch};

/// Injects the sidecar. Returns the pod's resources, the sidecar's, and the warnings.
fn inject(pod_level: Value, app_requests: &Value, init: Value) -> (Value, Value, Vec<String>) {
    let mut pod = pod_with("/spec/resources", pod_level);
    pod["spec"]["containers"][0]["resources"] = json!({"requests": app_requests});
    pod["spec"]["initContainers"] = init;
    let warnings = review_and_patch(&mut pod);

    let injected = pod.clone();
    review_and_patch(&mut pod);
    assert_eq!(pod, injected);

    let sidecar = pod["spec"]["initContainers"][0]["resources"].take();
    (pod["spec"]["resources"].take(), sidecar, warnings)
}

/// From 1.37 on, the API server defaults a pod's requests after the webhooks: to those of its
/// containers if any has one, and otherwise to its limits.
#[test]
fn a_pod_with_only_limits_still_requests_them() {
    let limits = json!({"cpu": "2", "memory": "4Gi"});
    for (app_requests, expected) in [
        (json!({}), limits.clone()),
        (json!({"cpu": "1"}), json!({"memory": "4Gi"})),
        (json!({"cpu": "1", "memory": "1Gi"}), Value::Null),
    ] {
        let (pod, ..) = inject(json!({"limits": limits}), &app_requests, json!([]));
        assert_eq!(pod["requests"], expected, "{app_requests}");
        assert_eq!(pod["limits"], limits);
    }
}

#[test]
fn the_requests_of_a_pod_cover_all_containers_that_run_together() {
    let init = |cpu: &str| json!({"name": "init", "resources": {"requests": {"cpu": cpu}}});
    let mut helper = init("200m");
    helper["name"] = "helper".into();
    helper["restartPolicy"] = "Always".into();

    for (init_containers, expected) in [
        (json!([init("100m")]), "1"),
        (json!([init("1")]), "1050m"),
        (json!([init("800m"), helper]), "1"),
        (json!([helper, init("800m")]), "1050m"),
    ] {
        let pod_level = json!({"requests": {"cpu": "1"}});
        let (pod, ..) = inject(pod_level, &json!({"cpu": "500m"}), init_containers.clone());
        assert_eq!(
            pod["requests"],
            json!({"cpu": expected}),
            "{init_containers}"
        );
    }
}

#[test]
fn every_notation_of_an_amount_is_understood() {
    for (amount, expected) in [
        ("1Ti", "1048592Mi"),
        ("1T", "1000016777216"),
        ("129e6", "145777216"),
        ("1500m", "16777217500m"),
    ] {
        let requests = json!({"memory": amount});
        let (pod, ..) = inject(json!({"requests": requests}), &requests, json!([]));
        assert_eq!(pod["requests"]["memory"], expected);
    }
}

#[test]
fn the_sidecar_gets_no_more_than_the_limits_of_its_pod_leave() {
    let requests = json!({"cpu": "980m", "memory": "256Mi"});
    let limits = json!({"cpu": "1", "memory": "256Mi"});
    let pod_level = json!({"requests": requests, "limits": limits});

    let (pod, sidecar, warnings) = inject(pod_level, &requests, json!([]));
    assert_eq!(pod, json!({"requests": limits, "limits": limits}));
    assert_eq!(
        sidecar,
        json!({"requests": {"cpu": "20m", "memory": "0"}, "limits": {"memory": "256Mi"}})
    );
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].starts_with("spec.resources.limits.cpu: "));
}
