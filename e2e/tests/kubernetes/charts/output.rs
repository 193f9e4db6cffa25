//! Tests of the rendered charts, with sets of values that together cover every template.
//!
//! Each `testdata/<name>.values.yaml` is rendered to `testdata/<name>.golden.yaml`, unless [`demo`]
//! has assertions for it. A comment line `# helm: …` in the values file passes extra arguments to
//! helm.

use std::path::PathBuf;

use expect_test::expect_file;
use pawl_e2e::chart::{
    ALL_CHARTS, chart_dir,
    helm::{Helm, parse_documents},
    read_file,
};
use serde_json::Value;

mod demo;

/// Returns each values file of a chart, with the helm arguments that render it.
fn value_sets(chart: &str) -> Vec<(PathBuf, Vec<String>)> {
    let mut sets: Vec<_> = std::fs::read_dir(chart_dir(chart).join("testdata"))
        .expect("the testdata directory exists")
        .map(|entry| entry.expect("the directory is readable").path())
        .filter(|path| path.to_string_lossy().ends_with(".values.yaml"))
        .map(|path| {
            let text = read_file(&path);
            let extra_arguments = text.lines().find_map(|line| line.strip_prefix("# helm: "));
            let mut arguments = vec!["--values".to_owned(), path.display().to_string()];
            arguments.extend(
                extra_arguments
                    .unwrap_or_default()
                    .split_whitespace()
                    .map(str::to_owned),
            );
            (path, arguments)
        })
        .collect();

    sets.sort();
    assert!(sets.len() >= 3, "{chart}: only {} sets", sets.len());
    sets
}

fn as_strs(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

#[test]
fn golden_rendered_charts() {
    let helm = Helm::new();
    for chart in ALL_CHARTS {
        for (path, arguments) in value_sets(chart) {
            let rendered = helm
                .template(chart, &as_strs(&arguments))
                .unwrap_or_else(|error| panic!("{}: {error}", path.display()));

            let name = path.file_prefix().unwrap().to_str().unwrap();
            if chart == "pawl-demo"
                && let Some(assertions) = demo::assertions_for(name)
            {
                assertions(&demo::DemoObjects(parse_documents(&rendered)));
            } else {
                let golden = path.with_file_name(format!("{name}.golden.yaml"));
                expect_file![golden].assert_eq(&abbreviate_files(chart, rendered));
            }
        }
    }
}

/// Replaces each exact copy of the dashboard or the alerts with the file's name. Their contents
/// have tests of their own.
fn abbreviate_files(chart: &str, mut rendered: String) -> String {
    for entry in std::fs::read_dir(chart_dir(chart).join("files")).unwrap() {
        let path = entry.unwrap().path();
        let text = read_file(&path);
        let name = path.file_name().unwrap().display();

        for line_start in ["\n    ", "\n  "] {
            let copy = text.trim_end().replace('\n', line_start);
            rendered = rendered.replace(&copy, &format!("# The contents of files/{name}."));
        }
    }
    rendered
}

/// GitOps tools render a chart over and over. They would reapply any object that changes although
/// the values did not. The golden files show that the tested values always render the same.
#[test]
fn rendering_is_deterministic() {
    for chart in ALL_CHARTS {
        // Templates must not use randomness, the time or the state of the release. They must not
        // query the cluster either, because some renderers have no access to one.
        for entry in std::fs::read_dir(chart_dir(chart).join("templates"))
            .expect("the templates directory exists")
        {
            let path = entry.expect("the directory is readable").path();
            let text = if path.is_file() {
                read_file(&path)
            } else {
                super::values::read_templates(&path)
            };

            for word in [
                "lookup ",
                "randAlpha",
                "randNumeric",
                "genCA",
                "genSigned",
                "genPrivateKey",
                "uuidv4",
                "now ",
                "Release.IsUpgrade",
                "Release.IsInstall",
                "Release.Revision",
            ] {
                assert!(!text.contains(word), "{}: {word}", path.display());
            }
        }
    }
}

#[test]
fn helm_lint_passes() {
    let helm = Helm::new();
    for chart in ALL_CHARTS {
        let path = chart_dir(chart).display().to_string();
        for (values_file, _) in value_sets(chart) {
            let values_file = values_file.display().to_string();
            let lint_arguments = [
                "lint",
                "--strict",
                "--kube-version",
                "1.34.0",
                "--values",
                &values_file,
                &path,
            ];

            let result = helm.run(lint_arguments);
            assert!(
                result.is_ok(),
                "{chart} {values_file}: {}",
                result.unwrap_err()
            );
        }
    }
}

/// Every object has the recommended labels, and every pod the recommended security settings.
#[test]
fn objects_carry_the_recommended_labels_and_restricted_security_contexts() {
    let helm = Helm::new();
    let mut containers = 0;
    for chart in ALL_CHARTS {
        for (path, arguments) in value_sets(chart) {
            for object in helm.objects(chart, &as_strs(&arguments)) {
                let name = format!(
                    "{} {}: {}",
                    path.display(),
                    object["kind"],
                    object["metadata"]["name"]
                );

                let labels = &object["metadata"]["labels"];
                for label in ["name", "instance", "version", "managed-by", "component"] {
                    let label = format!("app.kubernetes.io/{label}");
                    assert!(labels[&label].is_string(), "{name} has no {label}");
                }

                let pod_spec = match object["kind"].as_str() {
                    Some("Pod") => &object["spec"],
                    _ => &object["spec"]["template"]["spec"],
                };
                for container in pod_spec["containers"].as_array().into_iter().flatten() {
                    containers += 1;
                    assert_restricted(&name, pod_spec, container);
                }
            }
        }
    }

    assert!(containers > 10, "only {containers} containers");
}

/// Asserts that a container meets the `restricted` Pod Security Standard, requests memory, and pins
/// its image by tag or digest.
fn assert_restricted(name: &str, pod: &Value, container: &Value) {
    let pod_context = &pod["securityContext"];
    let context = &container["securityContext"];

    assert_eq!(pod_context["runAsNonRoot"], true, "{name}");
    assert_eq!(
        pod_context["seccompProfile"]["type"], "RuntimeDefault",
        "{name}"
    );
    assert_eq!(context["allowPrivilegeEscalation"], false, "{name}");
    assert_eq!(context["readOnlyRootFilesystem"], true, "{name}");
    assert_eq!(context["capabilities"]["drop"][0], "ALL", "{name}");

    assert!(
        container["resources"]["requests"]["memory"].is_string(),
        "{name} requests no memory"
    );
    assert!(
        container["image"]
            .as_str()
            .is_some_and(|image| image.contains([':', '@'])),
        "{name}"
    );
}

/// The startup check creates a pod in a dry run, and would fail `helm install` if the webhook did
/// not cover that pod's namespace. With a namespace selector, the chart therefore renders the check
/// only if `startupCheck.namespace` is set.
#[test]
fn the_startup_check_needs_a_namespace_that_the_webhook_reviews() {
    let helm = Helm::new();
    let selector = "webhook.namespaceSelector.matchLabels.locks=yes";
    // Returns the `--namespace` argument of each rendered Job.
    let namespace_arguments = |values: &str| {
        let objects = helm.objects("pawl", &["--set", values]);
        let jobs = objects.iter().filter(|object| object["kind"] == "Job");
        let arguments =
            jobs.map(|job| job["spec"]["template"]["spec"]["containers"][0]["args"][1].clone());
        arguments.collect::<Vec<_>>()
    };

    assert_eq!(namespace_arguments(selector), Vec::<Value>::new());

    let with_namespace = format!("{selector},startupCheck.namespace=shop");
    assert_eq!(namespace_arguments(&with_namespace), ["--namespace=shop"]);
}

/// A quota refuses every pod that lacks what it counts, so one value must reach them all.
#[test]
fn every_pod_of_the_chart_gets_the_resources_of_the_operator() {
    let values = ["--set", "operator.resources.limits.cpu=321m"];
    let rendered = Helm::new().template("pawl", &values).unwrap();

    let pods = rendered.matches(" containers:\n").count();
    assert_eq!(rendered.matches("cpu: 321m").count(), pods);
}

/// Returns each image in a rendered chart with its pull policy, including the sidecar's.
pub(super) fn pull_policies(rendered: &str) -> Vec<(&str, &str)> {
    let values = |field: &str, flag: &str| {
        let lines = rendered.lines().map(str::trim);
        lines
            .filter_map(|line| line.strip_prefix(field).or_else(|| line.strip_prefix(flag)))
            .collect::<Vec<_>>()
    };

    let images = values("image: ", "- --sidecar-image=");
    let policies = values("imagePullPolicy: ", "- --sidecar-image-pull-policy=");
    assert!(!images.is_empty(), "{rendered}");
    assert_eq!(images.len(), policies.len(), "{images:?}");
    images.into_iter().zip(policies).collect()
}

/// Until there is a release, anybody could register the name of the default repositories.
#[test]
fn a_checkout_pulls_from_the_default_repositories_only_on_request() {
    let helm = Helm::new();
    for (chart, values, policy_of_defaults) in [
        ("pawl", "operator.image.tag=other", "Never"),
        ("pawl", "sidecar.image.repository=example.org/own", "Never"),
        ("pawl", "global.imageRegistry=example.org", "Never"),
        ("pawl-demo", "load.enabled=true", "Never"),
        ("pawl-demo", "global.imageRegistry=example.org", "Never"),
        ("pawl-demo", "bank.image.pullPolicy=Always", "Always"),
    ] {
        let rendered = helm.template(chart, &["--set", values]).unwrap();

        for (image, policy) in pull_policies(&rendered) {
            let expected = if image.starts_with("ghcr.io/pawl-dev/") {
                policy_of_defaults
            } else {
                "IfNotPresent"
            };
            assert_eq!(policy, expected, "{image} with {values}");
        }
    }
}

/// cert-manager warns of a self-signed certificate without a subject. A CA may restrict it.
#[test]
fn only_the_charts_own_issuer_gets_a_common_name() {
    let common_name = |value: &str| {
        let values = format!("webhook.certificates.mode=certManager,{value}");
        let objects = Helm::new().objects("pawl", &["--set", &values]);
        let certificate = objects.iter().find(|it| it["kind"] == "Certificate");
        certificate.unwrap()["spec"]["commonName"].clone()
    };

    let longest = common_name(&format!("nameOverride={}", "n".repeat(40)));
    assert!(
        (1..=64).contains(&longest.as_str().unwrap().len()),
        "{longest}"
    );
    assert!(common_name("webhook.certificates.certManager.issuerRef.name=ca").is_null());
}

/// Returns what `helm install` prints, which ends with the notes.
fn install_output(values: &str) -> String {
    let chart = chart_dir("pawl").display().to_string();
    let output = Helm::new().run([
        "install",
        "pawl",
        &chart,
        "--dry-run=client",
        "--set",
        values,
    ]);
    output.unwrap()
}

#[test]
fn the_notes_warn_of_the_self_certificates() {
    let has_warning = |values: &str| install_output(values).contains("is not for production");

    assert!(has_warning(""));
    assert!(!has_warning("webhook.certificates.mode=certManager"));
}

#[test]
fn the_notes_warn_of_monitors_that_kube_prometheus_stack_ignores() {
    let has_warning =
        |values: &str| install_output(values).contains("--set commonLabels.release=NAME");

    assert!(!has_warning(""));
    for kind in ["podMonitor", "serviceMonitor", "prometheusRule"] {
        let enabled = format!("metrics.{kind}.enabled=true");
        assert!(has_warning(&enabled), "{kind}");
        assert!(!has_warning(&format!(
            "{enabled},commonLabels.release=stack"
        )));
        assert!(!has_warning(&format!(
            "{enabled},metrics.{kind}.labels.release=stack"
        )));
    }
}
