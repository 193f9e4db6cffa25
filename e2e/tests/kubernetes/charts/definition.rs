//! Tests that the chart contains the generated custom resource definition.

use expect_test::expect_file;
use pawl_e2e::chart::{chart_dir, helm::Helm, read_file, repo_root};
use serde_json::{Value, json};

/// The start of the template, which makes the definition conditional on `crds.enabled`.
const TEMPLATE_HEADER: &str = "\
# Generated from crds/lockpolicies.pawl.dev.yaml by the test `charts`; `make bless` regenerates it.
{{- if .Values.crds.enabled }}
";

/// The line of the definition after which [`EXTRA_METADATA`] is inserted.
const NAME_LINE: &str = "  name: lockpolicies.pawl.dev\n";

/// The labels and annotations that the chart adds to the definition.
const EXTRA_METADATA: &str = r#"  labels:
    {{- include "pawl.labels" (dict "root" $ "component" "definition") | nindent 4 }}
  {{- if .Values.crds.keep }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  {{- end }}
"#;

/// Generates the chart's template from the definition in `crds/`.
fn generate_template() -> String {
    let definition = read_file(&repo_root().join("crds/lockpolicies.pawl.dev.yaml"));
    assert!(
        !definition.contains("{{"),
        "the definition contains braces that Helm would read as a template action"
    );

    let (comment, definition) = definition
        .split_once('\n')
        .expect("the file has several lines");
    assert!(comment.starts_with('#'), "{comment}");
    let (before, after) = definition
        .split_once(NAME_LINE)
        .expect("the definition has a name");
    format!("{TEMPLATE_HEADER}{before}{NAME_LINE}{EXTRA_METADATA}{after}{{{{- end }}}}\n")
}

#[test]
fn golden_the_chart_contains_the_generated_definition() {
    expect_file![chart_dir("pawl").join("templates/crd-lockpolicies.yaml")]
        .assert_eq(&generate_template());
}

/// The chart renders the same definition as the one in `crds/`. Values control whether it is
/// rendered at all, and whether it is kept on uninstall.
#[test]
fn the_values_control_whether_the_definition_is_rendered_and_kept() {
    let helm = Helm::new();
    let render = |arguments: &[&str]| -> Option<Value> {
        let objects = helm.objects("pawl", arguments);
        objects
            .into_iter()
            .find(|object| object["kind"] == "CustomResourceDefinition")
    };
    let text = read_file(&repo_root().join("crds/lockpolicies.pawl.dev.yaml"));
    let original: Value = serde_saphyr::from_str(&text).expect("valid YAML");

    let kept = render(&[]).expect("the definition is rendered");
    assert_eq!(kept["spec"], original["spec"]);
    assert_eq!(kept["metadata"]["name"], original["metadata"]["name"]);
    assert_eq!(
        kept["metadata"]["annotations"],
        json!({
            "helm.sh/resource-policy": "keep",
            "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
            "kustomize.toolkit.fluxcd.io/prune": "disabled",
        })
    );

    let not_kept = render(&["--set", "crds.keep=false"]).expect("the definition is rendered");
    assert_eq!(not_kept["metadata"]["annotations"], Value::Null);

    assert_eq!(render(&["--set", "crds.enabled=false"]), None);
}
