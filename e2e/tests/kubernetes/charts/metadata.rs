//! Tests that `Chart.yaml`, which Artifact Hub displays, agrees with the charts and the repository.

use pawl_e2e::chart::{
    ALL_CHARTS, chart_dir,
    helm::{Helm, parse_documents},
    read_file, repo_root,
};
use serde_json::Value;

/// The URL prefix under which GitHub serves the repository's files.
const RAW_URL_PREFIX: &str = "https://raw.githubusercontent.com/pawl-dev/pawl/main/";

/// Parses the `Chart.yaml` of a chart.
fn chart_metadata(chart: &str) -> Value {
    serde_saphyr::from_str(&read_file(&chart_dir(chart).join("Chart.yaml")))
        .expect("Chart.yaml is YAML")
}

/// Parses the YAML list in the annotation `artifacthub.io/<name>`. Returns an empty list if the
/// annotation is missing.
fn annotation_list(metadata: &Value, name: &str) -> Vec<Value> {
    let text = &metadata["annotations"][format!("artifacthub.io/{name}")];
    text.as_str().map_or_else(Vec::new, |text| {
        serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{name}: {error}"))
    })
}

#[test]
fn artifact_hub_shows_the_images_that_the_chart_uses() {
    let helm = Helm::new();
    for chart in ALL_CHARTS {
        let output = helm.template(chart, &[]).expect("the chart renders");
        let listed: Vec<Value> = annotation_list(&chart_metadata(chart), "images");
        let listed: Vec<&str> = listed.iter().filter_map(|i| i["image"].as_str()).collect();
        assert!(!listed.is_empty(), "{chart}");

        for image in &listed {
            assert!(output.contains(image), "{chart} does not use {image}");
        }

        assert!(output.contains("ghcr.io/pawl-dev/"), "{chart}");
        let used = output.match_indices("ghcr.io/pawl-dev/");
        for (offset, _) in used {
            let image = output[offset..].split(['"', '\n', ' ']).next();
            let image = image.unwrap_or_default();
            assert!(listed.contains(&image), "{chart}: {image} is not listed");
        }
    }
}

#[test]
fn artifact_hub_shows_the_definition_and_examples_of_the_documentation() {
    let metadata = chart_metadata("pawl");
    let definition: Value = serde_saphyr::from_str(&read_file(
        &repo_root().join("crds/lockpolicies.pawl.dev.yaml"),
    ))
    .unwrap();

    let listed = &annotation_list(&metadata, "crds")[0];
    assert_eq!(listed["name"], definition["metadata"]["name"]);
    assert_eq!(listed["kind"], definition["spec"]["names"]["kind"]);
    assert_eq!(listed["version"], definition["spec"]["versions"][0]["name"]);

    let examples = annotation_list(&metadata, "crdsExamples");
    assert!(examples.len() >= 3, "only {} examples", examples.len());
    let documented: Vec<Value> = std::fs::read_dir(repo_root().join("docs/examples"))
        .expect("docs/examples exists")
        .flat_map(|entry| {
            parse_documents(&read_file(
                &entry.expect("the directory is readable").path(),
            ))
        })
        .collect();

    for example in examples {
        assert!(
            documented.contains(&example),
            "{} does not match any file in docs/examples",
            example["metadata"]["name"]
        );
    }
}

#[test]
fn artifact_hub_shows_changes_links_and_an_icon() {
    for chart in ALL_CHARTS {
        let metadata = chart_metadata(chart);

        for change in annotation_list(&metadata, "changes") {
            let kind = change["kind"].as_str().unwrap_or_default();
            let kinds = [
                "added",
                "changed",
                "deprecated",
                "removed",
                "fixed",
                "security",
            ];
            assert!(kinds.contains(&kind), "{chart}: {change}");
        }

        assert!(!annotation_list(&metadata, "changes").is_empty(), "{chart}");
        assert!(!annotation_list(&metadata, "links").is_empty(), "{chart}");

        let icon = metadata["icon"]
            .as_str()
            .and_then(|url| url.strip_prefix(RAW_URL_PREFIX));
        let icon = icon.unwrap_or_else(|| panic!("{chart}: the icon is not in the repository"));
        assert!(
            repo_root().join(icon).exists(),
            "{chart}: {icon} does not exist"
        );
    }
}
