//! Tests that the example policies in `docs/examples` are valid.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::collections::BTreeSet;
use std::path::Path;

use pawl_crds::parse;

/// The expected examples. Every backend has at least one, whose file name starts with the backend's
/// name.
const EXPECTED_FILES: [&str; 11] = [
    "bucket.yaml",
    "etcd.yaml",
    "kubernetes.yaml",
    "memory.yaml",
    "postgres-row.yaml",
    "postgres.yaml",
    "redis-cluster.yaml",
    "redis-sentinel.yaml",
    "redis.yaml",
    "redlock.yaml",
    "zookeeper.yaml",
];

#[test]
fn every_example_is_a_valid_policy_of_the_backend_in_its_name() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/examples");
    let mut files = BTreeSet::new();
    let mut names = BTreeSet::new();

    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let file = path.file_name().unwrap().to_string_lossy().into_owned();
        let policy = parse(&std::fs::read_to_string(&path).unwrap())
            .unwrap_or_else(|error| panic!("{file}: {error}"));

        let backend = serde_json::to_value(&policy.spec.backend).unwrap();
        let backend = backend.as_object().unwrap();
        let stem = file.trim_end_matches(".yaml");
        let expected = stem.split('-').next().unwrap();
        assert!(backend.contains_key(expected), "{file}: {backend:?}");

        // Names must be unique, so that all examples can be applied to the same namespace.
        assert!(
            names.insert(policy.metadata.name.unwrap()),
            "{file}: another example has the same policy name"
        );
        files.insert(file);
    }

    assert_eq!(files, BTreeSet::from(EXPECTED_FILES.map(str::to_owned)));
}
