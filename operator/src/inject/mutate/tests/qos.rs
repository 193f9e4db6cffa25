//! Tests of the warning for a pod that loses the QoS class `Guaranteed`.

use serde_json::{Value, json};

use super::{pod_with, review_and_patch};
use crate::inject::qos::GUARANTEED_RESOURCES;

/// Returns the warning for a pod with two containers, of which the first has equal amounts.
fn qos_warning(pod_level: &Value, second: &Value, sidecar: &str) -> Option<String> {
    let mut pod = pod_with("/spec/resources", pod_level.clone());
    pod["metadata"]["annotations"]["pawl.dev/resources"] = sidecar.into();
    pod["spec"]["containers"] = json!([
        {"name": "first", "resources": equal_amounts("1", "1Gi")},
        {"name": "second", "resources": second},
    ]);

    let mut warnings = review_and_patch(&mut pod).into_iter();
    warnings.find(|warning| warning.contains("Burstable"))
}

fn equal_amounts(cpu: &str, memory: &str) -> Value {
    let amounts = json!({"cpu": cpu, "memory": memory});
    json!({"requests": amounts, "limits": amounts})
}

#[test]
fn losing_the_guaranteed_qos_class_causes_a_warning() {
    let equal = equal_amounts("1", "1Gi");
    let limits = json!({"limits": equal["limits"]});
    let burstable = json!({"limits": equal["limits"], "requests": {"cpu": "500m"}});

    for no_pod_level in [Value::Null, json!({})] {
        let warns = |app: &Value, sidecar| qos_warning(&no_pod_level, app, sidecar).is_some();

        assert!(warns(&equal, "{}"));
        assert!(warns(&limits, "{}"));
        assert!(!warns(&burstable, "{}"));
        assert!(!warns(&json!({}), "{}"));
        assert!(!warns(&equal, GUARANTEED_RESOURCES));
    }
}

#[test]
fn a_pod_with_only_requests_gets_its_limits_from_all_containers() {
    let equal = equal_amounts("1", "1Gi");
    let requests = |cpu: &str| json!({"requests": {"cpu": cpu, "memory": "2048Mi"}});

    let warning = qos_warning(&requests("2"), &equal, "{}").unwrap();
    assert!(warning.contains("set spec.resources.limits"), "{warning}");
    assert!(qos_warning(&requests("3"), &equal, "{}").is_some());

    // The pod keeps its class.
    assert_eq!(
        qos_warning(&requests("2"), &equal, GUARANTEED_RESOURCES),
        None
    );
    assert_eq!(qos_warning(&equal_amounts("3", "3Gi"), &equal, "{}"), None);

    // The pod never had it.
    let higher_limit =
        json!({"requests": equal["requests"], "limits": {"cpu": "2", "memory": "1Gi"}});
    assert_eq!(qos_warning(&requests("2"), &higher_limit, "{}"), None);
    assert_eq!(qos_warning(&requests("2"), &json!({}), "{}"), None);
}
