//! `--check` with files, directories and standard input. `process.rs` tests the report's format.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    process::Command,
};

use tempfile::TempDir;

/// No policy could contain this, because of its tag, its number and its duplicate key.
const OTHER_KIND: &str = "kind: ConfigMap\ndata: {a: !Ref b, c: 12e4567, c: d}\n";

fn policy(name: &str) -> String {
    format!(
        "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {{name: {name}}}\n\
         spec: {{backend: {{memory: {{}}}}}}\n"
    )
}

fn broken_policy() -> String {
    policy("broken").replace("memory", "memry")
}

fn tree(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    dir
}

/// Runs `--check ARGS` in `dir`, with its file `input` as standard input if that exists. Asserts
/// the exit code, and that each line of the report starts as expected.
#[track_caller]
fn assert_report(dir: &TempDir, args: &str, code: i32, expected: &[&str]) -> String {
    let report = run_check(dir, args, code);
    assert_eq!(report.lines().count(), expected.len(), "{report}");
    for (line, start) in report.lines().zip(expected) {
        assert!(line.starts_with(start), "{start} is not in:\n{report}");
    }
    report
}

#[track_caller]
fn run_check(dir: &TempDir, args: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"));
    command.env_clear().current_dir(dir);
    if let Ok(input) = File::open(dir.path().join("input")) {
        command.stdin(input);
    }

    let output = command
        .arg("--check")
        .args(args.split(' '))
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn standard_input_may_have_several_documents_of_any_kind_and_size() {
    let large = format!("kind: Secret\ndata: |\n  ---\n  {}\n", "é".repeat(100_000));
    let (a, b) = (policy("a"), policy("b"));
    let input = format!("---\n# Source: a\n{a}---\n{OTHER_KIND}---\n# Empty\n---\n{large}---\n{b}");

    for text in [input.clone(), input.replace('\n', "\r\n")] {
        let expected = [
            "<stdin>: skipped 2 documents of other kinds",
            "<stdin>:3: the policy a is valid",
            "<stdin>:18: the policy b is valid",
        ];
        assert_report(&tree(&[("input", &text)]), "-", 0, &expected);
    }
}

#[test]
fn the_items_of_a_list_are_checked() {
    let item = |text: &str| format!("- {}\n", text.trim_end().replace('\n', "\n  "));
    let items = [policy("a"), broken_policy()]
        .map(|text| item(&text))
        .concat();
    let yaml = format!("apiVersion: v1\nitems:\n{items}kind: List\n");
    let json = r#"{"kind":"List","items":[{"kind":"LockPolicy"},{"kind":"LockPolicy"}]}"#;
    let dir = tree(&[("a.yaml", &yaml), ("b.json", json)]);

    let expected = [
        "a.yaml:3:3: the policy a is valid",
        "a.yaml:7:3: rejected (Invalid): invalid policy: spec.backend.memry",
        "b.json:1:25: rejected (Invalid): invalid policy",
        "b.json:1:47: rejected (Invalid): invalid policy",
    ];
    assert_report(&dir, "a.yaml b.json", 1, &expected);
}

#[test]
fn a_mistake_never_gets_a_policy_skipped() {
    for (mistake, message) in [
        (
            policy("b").replace("LockPolicy", "LockPolcy"),
            "kind: must be",
        ),
        (
            policy("b").replace("pawl.dev", "pawl.io"),
            "apiVersion: must be",
        ),
        ("metadata: {name: b}\nspec: {}".into(), "kind: is required"),
        (format!("kind: Service\n{}", policy("b")), "line 8"),
        (
            "kind: list\nitems: [{kind: LockPolicy}]".into(),
            "apiVersion: is required",
        ),
        (policy("b").replace("{}}}", "{"), "failed to parse"),
        (policy(&"b".repeat(70_000)), "longer than 65536 bytes"),
    ] {
        let dir = tree(&[("input", &format!("{}---\n{mistake}", policy("a")))]);
        let report = run_check(&dir, "-", 1);
        assert!(report.contains(message), "{message} is not in: {report}");
    }
}

#[test]
fn a_check_without_a_policy_or_of_a_missing_file_fails() {
    let dir = tree(&[("input", ""), ("other", OTHER_KIND), ("a", &policy("a"))]);

    let none = "no policies found";
    assert_report(
        &dir,
        "-",
        1,
        &["<stdin>: skipped, because it is empty", none],
    );
    assert_report(&dir, "other", 1, &["other: skipped 1 document", none]);
    let expected = [
        "a: the policy a is valid",
        "b: rejected (Invalid): cannot read",
    ];
    assert_report(&dir, "a b", 1, &expected);
    assert_report(
        &dir,
        "/dev/zero",
        1,
        &["/dev/zero: rejected (Invalid): cannot read"],
    );
    run_check(&dir, "--dev", 64);
}

#[test]
fn a_directory_is_checked_with_its_subdirectories() {
    let (a, broken) = (policy("a"), broken_policy());
    let dir = tree(&[
        ("a.yaml", &a),
        ("team/deep/b.yml", &broken),
        ("team/notes.txt", &broken),
        (".git/c.yaml", &broken),
        ("secrets/a/password", ""),
    ]);
    symlink("..", dir.path().join("team/loop")).unwrap();
    symlink("nowhere", dir.path().join("team/gone.yaml")).unwrap();
    symlink("nowhere", dir.path().join("team/gone.txt")).unwrap();

    let valid = "a.yaml: the policy a is valid";
    let expected = [
        valid,
        "team/deep/b.yml: rejected",
        "team/gone.yaml: rejected",
    ];
    assert_report(&dir, ".", 1, &expected);

    let expected = [
        valid,
        "team/: rejected (Invalid): subdirectories are not read",
    ];
    assert_report(&dir, "--policies .", 1, &expected);
}

#[test]
fn a_name_must_be_unique_only_in_its_namespace_and_directory() {
    let (a, elsewhere) = (policy("a"), policy("a, namespace: other"));
    let dir = tree(&[
        ("prod/a.yaml", &format!("{a}---\n{elsewhere}")),
        ("test/a.yaml", &a),
        ("input", &format!("{a}---\n{a}")),
    ]);

    let expected = [
        "prod: note: a sidecar with --policies would not serve all of this directory",
        "prod/a.yaml:1: the policy a is valid",
        "prod/a.yaml:6: the policy a is valid",
        "test/a.yaml: the policy a is valid",
    ];
    assert_report(&dir, "prod test", 0, &expected);
    assert_report(
        &dir,
        "--policies prod",
        1,
        &["a.yaml: rejected (Invalid): found more"],
    );

    let expected = [
        "<stdin>:1: the policy a is valid",
        "<stdin>:6: rejected (Conflict)",
    ];
    assert_report(&dir, "-", 1, &expected);
}

#[test]
fn files_after_the_thousandth_are_checked_and_a_sidecar_reports_them() {
    let dir = tree(&[("p0000.yaml", &policy("a")), ("z.yaml", &broken_policy())]);
    for number in 1..=1_001 {
        fs::write(dir.path().join(format!("p{number:04}.yaml")), "").unwrap();
    }

    assert!(run_check(&dir, ".", 1).contains("\nz.yaml: rejected"));

    let report = run_check(&dir, "--policies .", 1);
    let expected = "p1000.yaml: rejected (Invalid): only the first 1000 of 1003 files are read";
    assert!(
        report.lines().last().unwrap().starts_with(expected),
        "{report}"
    );
}
