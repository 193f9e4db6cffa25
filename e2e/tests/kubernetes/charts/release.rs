//! Tests `scripts/release documents`, which generates the release files that need no compiler.

use std::{collections::BTreeMap, process::Command};

use pawl_e2e::chart::{read_file, repo_root};
use serde_json::Value;
use tempfile::TempDir;

#[test]
fn a_release_has_charts_manifests_notes_checksums_and_provenance() {
    let directory = TempDir::with_prefix("pawl-release-").expect("the directory can be created");
    let output = Command::new(repo_root().join("scripts/release"))
        .arg("documents")
        .env("FOLDER", directory.path())
        .output()
        .expect("python3 is installed");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let sums = read_file(&directory.path().join("SHA256SUMS"));
    let sums: BTreeMap<&str, &str> = sums
        .lines()
        .filter_map(|line| line.split_once("  "))
        .map(|(sum, name)| (name, sum))
        .collect();

    let verification = Command::new("sha256sum")
        .args(["--check", "--strict", "--quiet", "SHA256SUMS"])
        .current_dir(directory.path())
        .status();
    assert!(verification.is_ok_and(|status| status.success()));

    let version = env!("CARGO_PKG_VERSION");
    for name in [
        &format!("pawl-{version}.tgz"),
        &format!("pawl-demo-{version}.tgz"),
        "pawl.yaml",
        "notes.md",
        "provenance.json",
    ] {
        assert!(sums.contains_key(name), "{name} is missing: {sums:?}");
    }

    let provenance: Value =
        serde_json::from_str(&read_file(&directory.path().join("provenance.json"))).unwrap();
    assert_eq!(
        provenance["predicateType"],
        "https://slsa.dev/provenance/v1"
    );

    let subjects = provenance["subject"]
        .as_array()
        .expect("the provenance has subjects");
    assert_eq!(
        subjects.len(),
        sums.len() - 1,
        "the provenance covers every other file"
    );
    for subject in subjects {
        let name = subject["name"].as_str().unwrap_or_default();
        assert_eq!(subject["digest"]["sha256"], sums[name], "{name}");
    }

    assert!(read_file(&directory.path().join("notes.md")).contains("\n- "));
}
