//! Tests that the chart contains the generated custom resource definition.

use expect_test::expect_file;
use pawl_e2e::chart::{folder, helm::Helm, read, root};
use serde_json::{Value, json};

/// The start of the template, which makes the definition conditional on `crds.enabled`.
const GUARD: &str = "\
# Generated from crds/lockpolicies.pawl.dev.yaml by the test `charts`; `make bless` regenerates it.
{{- if .Values.crds.enabled }}
";

/// The line of the definition after which [`EXTRA_METADATA`] is inserted.
const METADATA: &str = "  name: lockpolicies.pawl.dev\n";

/// The labels and annotations that the chart adds to the definition.
const INSERTED: &str = r#"  labels:
    {{- include "pawl.labels" (dict "root" $ "component" "definition") | nindent 4 }}
  {{- if .Values.crds.keep }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
"#;

/// Generates the chart's template from the definition in `crds/`.
fn made() -> String {
    let definition = read(&root().join("crds/lockpolicies.pawl.dev.yaml"));
    assert!(
        !definition.contains("{{"),
        "the definition contains braces that Helm would read as a template action"
    );

    let (comment, definition) = definition
        .split_once('\n')
        .expect("the file has several lines");
    assert!(comment.starts_with('#'), "{comment}");
    let (before, after) = definition
        .split_once(METADATA)
        .expect("the definition has a name");
    format!("{GUARD}{before}{METADATA}{INSERTED}{after}{{{{- end }}}}\n")
}

#[test]
fn golden_the_chart_contains_the_generated_definition() {
    expect_file![folder("pawl").join("templates/crd-lockpolicies.yaml")].assert_eq(&made());
}

/// The chart renders the same definition as the one in `crds/`. Values control whether it is
/// rendered at all, and whether it is kept on uninstall.
#[test]
fn the_values_control_whether_the_definition_is_rendered_and_kept() {
    let helm = Helm::new();
    let rendered = |arguments: &[&str]| -> Option<Value> {
        let objects = helm.objects("pawl", arguments);
        objects
            .into_iter()
            .find(|object| object["kind"] == "CustomResourceDefinition")
    };
    let text = read(&root().join("crds/lockpolicies.pawl.dev.yaml"));
    let original: Value = serde_yaml::from_str(&text).expect("valid YAML");

    let kept = rendered(&[]).expect("the definition is rendered");
    assert_eq!(kept["spec"], original["spec"]);
    assert_eq!(kept["metadata"]["name"], original["metadata"]["name"]);
    assert_eq!(
        kept["metadata"]["annotations"],
        json!({"helm.sh/resource-policy": "keep"})
    );

    let given_up = rendered(&["--set", "crds.keep=false"]).expect("the definition is rendered");
    assert_eq!(given_up["metadata"]["annotations"], Value::Null);

    assert_eq!(rendered(&["--set", "crds.enabled=false"]), None);
}
