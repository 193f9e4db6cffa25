//! Tests of the alert rules, run with promtool. Each rule must fire on the problem that it detects
//! and stay silent otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::Command,
};

use expect_test::expect_file;
use pawl_e2e::chart::{chart_dir, helm::Helm, read_file, repo_root};
use serde_json::Value;

fn rules_file() -> PathBuf {
    chart_dir("pawl").join("files/alerts.yaml")
}

fn tests_file() -> PathBuf {
    chart_dir("pawl").join("testdata/alerts.test.yaml")
}

/// Runs promtool and asserts that it succeeds.
fn run_promtool(arguments: &[&str]) {
    let output = Command::new("promtool")
        .args(arguments)
        .output()
        .expect("promtool is not installed: apt-get install prometheus");

    let text = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "promtool {arguments:?}: {}",
        String::from_utf8_lossy(&text)
    );
}

/// Returns the alert rules of all groups.
fn rules() -> Vec<Value> {
    let file: Value = serde_saphyr::from_str(&read_file(&rules_file())).expect("valid YAML");
    let groups = file["groups"].as_array().expect("the file has groups");
    groups
        .iter()
        .flat_map(|group| group["rules"].as_array().expect("a group has rules"))
        .cloned()
        .collect()
}

#[test]
fn promtool_accepts_the_rules_and_their_tests_pass() {
    run_promtool(&["check", "rules", &rules_file().display().to_string()]);
    run_promtool(&["test", "rules", &tests_file().display().to_string()]);
}

/// A chart can read only its own files.
#[test]
fn golden_the_demo_has_a_copy_of_the_rules() {
    let header =
        "# Copied from the chart `pawl` by the test `charts`; `make bless` regenerates it.";
    expect_file![chart_dir("pawl-demo").join("files/alerts.yaml")]
        .assert_eq(&format!("{header}\n{}", read_file(&rules_file())));
}

#[test]
fn the_documented_scrape_configuration_is_that_of_the_demo() {
    let objects = Helm::new().objects("pawl-demo", &["--set", "prometheus.enabled=true"]);
    let config = objects
        .iter()
        .find_map(|object| object["data"]["prometheus.yaml"].as_str());

    let page = read_file(&repo_root().join("docs/metrics.md"));
    assert!(page.contains(config.unwrap()), "{config:?}");
}

#[test]
fn the_dashboard_counts_the_same_losses_as_the_alert() {
    let dashboard = read_file(&chart_dir("pawl").join("files/dashboard.json"));
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let mut panels = dashboard["panels"].as_array().unwrap().iter();
    let panel = panels.find(|it| it["title"] == "Lost leases, last hour");
    let rule = rules()
        .into_iter()
        .find(|it| it["alert"] == "PawlLeasesLost");

    let reasons = |query: &Value| -> BTreeSet<String> {
        let matchers = query["expr"].as_str().unwrap().split("reason=~").skip(1);
        matchers
            .map(|rest| rest.split('"').nth(1).unwrap().to_owned())
            .collect()
    };
    assert_eq!(
        reasons(&panel.unwrap()["targets"][0]),
        reasons(&rule.unwrap())
    );
}

/// A new reason must be added either to the warnings in the alert, or to one of these lists.
#[test]
fn each_reason_of_a_backend_is_classified() {
    // These always stop locks, so the label `fatal` selects them.
    let always_fatal = "AuthFailed IndependentServers IsolationUnsafe QuorumLost SchemaMissing \
        SchemaUntrusted SecretMissing TlsFailed UnexpectedResponse Unreachable VersionUnsupported \
        WriteRejected";
    // Where these do not stop locks, the policy or the server was set up to allow them.
    let permanent_unless_fatal = "EvictionUnsafe PoolerDetected PreconditionsUnsafe";
    let permanent = "DurabilityOff HintsForbidden Lossless NodeReplicated ReplicationAsynchronous \
        SentinelsUnlisted ServerAlone SweepForbidden TimelineUnknown";
    let temporary = "NodeRestarted Recovering";

    let mut rules = rules().into_iter();
    let rule = rules.find(|it| it["alert"] == "PawlBackendNeedsAction");
    let expression = rule.unwrap()["expr"].as_str().unwrap().to_owned();
    let matchers = expression.split("reason=").skip(1);
    let warnings = matchers.flat_map(|rest| rest.split('"').nth(1).unwrap().split('|'));

    let mut classified: Vec<_> = [always_fatal, permanent_unless_fatal, permanent, temporary]
        .into_iter()
        .flat_map(str::split_whitespace)
        .chain(warnings)
        .collect();
    classified.sort_unstable();

    let source = read_file(&repo_root().join("core/lock/src/backend/status_reasons.rs"));
    let constants = source.split("&str = \"").skip(1);
    let mut declared: Vec<_> = constants
        .map(|rest| rest.split('"').next().unwrap())
        .collect();
    declared.sort_unstable();

    assert_eq!(classified, declared);
}

/// Every rule has a test in which it fires and one in which it does not.
#[test]
fn each_rule_is_tested_both_firing_and_silent() {
    let file: Value = serde_saphyr::from_str(&read_file(&tests_file())).expect("valid YAML");
    let tests = file["tests"].as_array().expect("the file has tests");

    let mut tested_outcomes: BTreeMap<&str, BTreeSet<bool>> = BTreeMap::new();
    for test in tests {
        for case in test["alert_rule_test"]
            .as_array()
            .expect("a test has cases")
        {
            let name = case["alertname"].as_str().expect("a case names its rule");
            let fires = case["exp_alerts"]
                .as_array()
                .is_some_and(|alerts| !alerts.is_empty());
            tested_outcomes.entry(name).or_default().insert(fires);
        }
    }

    for rule in rules() {
        let name = rule["alert"].as_str().expect("a rule has a name");
        assert_eq!(
            tested_outcomes.get(name),
            Some(&BTreeSet::from([false, true])),
            "{name} must be tested both firing and silent"
        );
    }
}

/// Every rule has a section in the troubleshooting guide, links to that section, and uses only
/// documented metrics.
#[test]
fn each_rule_has_a_runbook_and_uses_documented_metrics() {
    let guide = read_file(&repo_root().join("docs/troubleshooting.md"));
    let metrics = read_file(&repo_root().join("docs/metrics.md"));

    let mut names = Vec::new();
    for rule in rules() {
        let name = rule["alert"]
            .as_str()
            .expect("a rule has a name")
            .to_owned();
        assert!(
            guide.contains(&format!("\n### {name}\n")),
            "{name} is not in docs/troubleshooting.md"
        );

        let link = rule["annotations"]["runbook_url"]
            .as_str()
            .unwrap_or_default();
        assert!(
            link.ends_with(&format!("/docs/troubleshooting.md#{}", name.to_lowercase())),
            "{link}"
        );
        assert!(
            ["info", "warning", "critical"]
                .contains(&rule["labels"]["severity"].as_str().unwrap_or_default()),
            "{name}"
        );

        let expression = rule["expr"].as_str().expect("a rule has an expression");
        for metric in pawl_metrics(expression) {
            assert!(
                metrics.contains(&format!("`{metric}`")),
                "{name}: {metric} is not documented"
            );
        }

        names.push(name);
    }

    let sections = guide.matches("\n### Pawl").count();
    assert_eq!(
        sections,
        names.len(),
        "docs/troubleshooting.md describes a rule that does not exist"
    );
}

/// Returns the names of Pawl's metrics in a PromQL expression. Histogram suffixes are removed,
/// because the documentation lists histograms without them.
fn pawl_metrics(expression: &str) -> BTreeSet<String> {
    expression
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| word.starts_with("pawl_"))
        .map(|word| {
            let word = word.strip_suffix("_bucket").unwrap_or(word);
            word.strip_suffix("_count").unwrap_or(word).to_owned()
        })
        .collect()
}
