//! The names, types and labels of the metrics. Alerts and dashboards depend on them, so they are
//! kept in a golden file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use pawl_fixtures::{
    sidecar::{DEFAULT_POLICY, TestSidecar, policy_dir_argument, raw::RawConnection},
    wait::wait_until,
};

use crate::golden::assert_golden;

/// A policy whose server is unreachable. Some metrics appear only after the first backend error.
const UNREACHABLE_POLICY: &str = "\
apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata: {name: away}
spec: {backend: {redis: {url: 'redis://127.0.0.1:1'}}}
";

/// Reduces the output of `/metrics` to one line per metric, with its name, its type, and the labels
/// of all its series.
fn summarize_metrics(text: &str) -> String {
    let types: BTreeMap<&str, &str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .collect();

    let mut labels: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let name = line.split(['{', ' ']).next().unwrap();
        // The series of a histogram have suffixes that are not part of the metric's name.
        let family = ["_bucket", "_sum", "_count"]
            .iter()
            .filter_map(|suffix| name.strip_suffix(suffix))
            .find(|name| types.contains_key(name));
        let family_labels = labels.entry(family.unwrap_or(name)).or_default();

        if let Some((_, rest)) = line.split_once('{') {
            let (label_text, _) = rest.split_once('}').unwrap();
            let pairs = label_text.split("\",");
            family_labels.extend(pairs.map(|pair| pair.split('=').next().unwrap()));
            // `le` is the bound of a histogram's bucket, not a label of the metric.
            family_labels.remove("le");
        }
    }

    let mut summary = String::new();
    for (name, kind) in types {
        let labels: Vec<_> = labels[name].iter().copied().collect();
        writeln!(summary, "{name} {kind} {}", labels.join(",")).unwrap();
    }
    summary.replace(" \n", "\n")
}

fn scrape(sidecar: &TestSidecar) -> String {
    let mut admin = RawConnection::connect(sidecar.admin);
    admin.call("GET", "/metrics", "").body
}

fn wait_for_series(sidecar: &TestSidecar, series: &str) {
    wait_until(series, || scrape(sidecar).lines().any(|it| it == series));
}

#[test]
fn golden_metrics() {
    let sidecar = TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |command| {
        let path = policy_dir_argument(command).join("away.yaml");
        std::fs::write(path, UNREACHABLE_POLICY).unwrap();
    });

    // A histogram appears with its first observation.
    let grant = sidecar.acquire("p/k", "");
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    sidecar.call("DELETE", &lease, "");

    wait_until("a health check has failed", || {
        scrape(&sidecar).contains("pawl_backend_finding{")
    });

    assert_golden("metrics.txt", &summarize_metrics(&scrape(&sidecar)));
}

#[test]
fn the_refusals_of_a_moving_policy_are_counted_until_the_move_is_over() {
    let sidecar = TestSidecar::start();
    let moving = |count: u32| {
        format!(r#"pawl_lock_acquires_total{{backend="none",policy="p",result="moving"}} {count}"#)
    };
    let directory = sidecar.temp_dir.path().join("policies");
    let [policy, withdrawal] = ["p.yaml", "p.withdrawn.yaml"].map(|file| directory.join(file));
    let document = std::fs::read(&policy).unwrap();
    assert!(!scrape(&sidecar).contains("moving"));

    let text = "apiVersion: pawl.dev/v1alpha1\nkind: Withdrawal\nmetadata: {name: p}\n";
    std::fs::write(&withdrawal, text).unwrap();
    std::fs::remove_file(&policy).unwrap();
    wait_for_series(&sidecar, &moving(0));

    for (method, path, body) in [
        ("POST", "/v1/locks/p/k", ""),
        ("POST", "/v1/locks/-", r#"{"keys": ["a", "b"]}"#),
        ("POST", "/v1/once/p/k", ""),
        ("GET", "/v1/once/p/k", ""),
    ] {
        assert_eq!(sidecar.call(method, path, body).status, 503);
    }
    wait_for_series(&sidecar, &moving(3));
    wait_for_series(&sidecar, "pawl_policy_files_refused 0");

    std::fs::write(&policy, document).unwrap();
    std::fs::remove_file(&withdrawal).unwrap();
    wait_until("the move is over", || !scrape(&sidecar).contains("moving"));
}

#[test]
fn a_refused_file_is_exported_until_it_is_corrected() {
    let sidecar = TestSidecar::start();
    let path = sidecar.temp_dir.path().join("policies/p.yaml");
    let document = std::fs::read(&path).unwrap();

    std::fs::write(&path, "{").unwrap();
    wait_for_series(&sidecar, "pawl_policy_files_refused 1");
    std::fs::write(&path, document).unwrap();
    wait_for_series(&sidecar, "pawl_policy_files_refused 0");
}
