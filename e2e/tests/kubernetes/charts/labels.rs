//! Tests how `commonLabels` combines with the other labels of an object.

use pawl_e2e::chart::helm::{Helm, parse_documents};
use serde_json::{Map, Value};

/// The labels that the charts set on every object, and that no selector uses.
const REPLACEABLE_LABELS: [&str; 4] = [
    "app.kubernetes.io/managed-by",
    "app.kubernetes.io/part-of",
    "app.kubernetes.io/version",
    "helm.sh/chart",
];

/// Returns the labels of each object and of each pod template.
fn label_sets(objects: &[Value]) -> Vec<&Map<String, Value>> {
    objects
        .iter()
        .flat_map(|object| [object, &object["spec"]["template"]])
        .filter_map(|object| object["metadata"]["labels"].as_object())
        .collect()
}

/// Renders a chart, and then renders it again with all of its label keys in `commonLabels`.
fn assert_labels_are_merged(chart: &str, values: &str) {
    let helm = Helm::new();
    let before = helm.objects(chart, &["--set", values]);

    let keys = label_sets(&before).into_iter().flat_map(Map::keys);
    let common = keys.map(|key| (key.clone(), Value::from("common")));
    let common = format!("commonLabels={}", Value::Object(common.collect()));
    let arguments = ["--set", values, "--set-json", &common];
    let rendered = helm.template(chart, &arguments).unwrap();

    // Like Kustomize, this refuses duplicate keys.
    let after = parse_documents(&rendered);
    for (old, new) in before.iter().zip(&after) {
        assert_eq!(new["spec"]["selector"], old["spec"]["selector"]);
    }
    for (old, new) in label_sets(&before).into_iter().zip(label_sets(&after)) {
        for (key, value) in old {
            if REPLACEABLE_LABELS.contains(&key.as_str()) {
                assert_eq!(new[key], "common", "{chart}: {key}");
            } else {
                assert_eq!(new[key], *value, "{chart}: {key}");
            }
        }
    }
}

#[test]
fn common_labels_are_merged_and_leave_the_selectors_unchanged() {
    let monitoring = [
        "dashboard",
        "podMonitor",
        "prometheusRule",
        "serviceMonitor",
    ]
    .map(|kind| format!("metrics.{kind}.enabled=true,metrics.{kind}.labels.team=own"))
    .join(",");
    let values = format!("{monitoring},operator.podLabels.team=own,admin.serviceLabels.team=own");
    assert_labels_are_merged("pawl", &values);

    let values = "serviceMonitor.enabled=true,serviceMonitor.labels.team=own";
    assert_labels_are_merged("pawl-demo", values);
}
