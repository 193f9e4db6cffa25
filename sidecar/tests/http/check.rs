//! `--check` with files, directories and standard input. `process.rs` tests the report's format.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    process::Command,
};

use tempfile::TempDir;

/// No policy could contain this, because of its tag, its number and its duplicate key.
const OTHER_KIND: &str = "kind: ConfigMap\ndata: {a: !Ref b, c: 12e4567, c: d}\n";

const ADVICE: &str = "note: for a patch or a template, check the rendered output";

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
    let command = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"));
    run_check_via(command, dir, args, code)
}

/// Like [`run_check`] for standard input, but with a limit on the program's memory.
#[track_caller]
fn run_check_within(mebibytes: u32, input: &str, code: i32) -> String {
    let mut command = Command::new("/bin/sh");
    let script = format!(r#"ulimit -d {}; exec "$0" "$@""#, mebibytes << 10);
    command.args(["-c", &script, env!("CARGO_BIN_EXE_pawl-sidecar")]);
    run_check_via(command, &tree(&[("input", input)]), "-", code)
}

#[track_caller]
fn run_check_via(mut command: Command, dir: &TempDir, args: &str, code: i32) -> String {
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
        ADVICE,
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
        ADVICE,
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

#[test]
fn a_long_list_may_be_on_one_line() {
    let other = format!(r#"{{"kind":"Secret","data":"{}"}}"#, "x".repeat(70_000));
    let valid = r#"{"apiVersion":"pawl.dev/v1alpha1","kind":"LockPolicy","metadata":{"name":"a"},"spec":{"backend":{"memory":{}}}}"#;
    let list = |item: &str| format!(r#"{{"kind":"List","items":[{other},{item}]}}"#);

    let expected = [
        "<stdin>: skipped 1",
        "<stdin>:1:70053: the policy a is valid",
    ];
    assert_report(&tree(&[("input", &list(valid))]), "-", 0, &expected);

    let repeated = list(r#"{"kind":"LockPolicy","spec":1,"spec":2}"#);
    let report = run_check(&tree(&[("input", &repeated)]), "-", 1);
    assert!(report.contains("at line 1, column 70083"), "{report}");
}

#[test]
fn an_error_late_in_a_long_file_has_its_line() {
    for mistake in ["kind: again", "a: !Ref b", "a: 12e4567"] {
        let input = format!("{}{}{mistake}", "\n".repeat(70_000), policy("a"));
        let report = run_check(&tree(&[("input", &input)]), "-", 1);
        assert!(report.contains("at line 70005, column"), "{report}");
    }
}

/// The values are those that kubectl 1.34 reads as strings, or not.
#[test]
fn a_string_needs_quotes_if_kubectl_reads_it_as_something_else() {
    let with_fields = |fields: &str| policy("a").replace("spec: {", &format!("spec: {{{fields}, "));
    let with_keys = |keys: &str| with_fields(&format!("keys: {{allow: [{keys}]}}"));

    for value in [
        "no", "Y", "OFF", "007", "08", "1_000", "-0_7", "0x_1F", "1_0.5",
    ] {
        let dir = tree(&[("a.yaml", &with_keys(value))]);
        let expected = "a.yaml: rejected (Invalid): kubectl reads the text at line 4, column 23 as \
                        a boolean or a number; put it in quotes";
        assert_report(&dir, "a.yaml", 1, &[expected, ADVICE]);

        // A sidecar's own file never passes through kubectl.
        run_check(&dir, "--policies .", 0);
    }

    for text in [
        with_keys(r#"'no', "007", !!str on, nO, none, _1, 0x, 1.2.3, 1:30, 2026-01-01, inf"#),
        with_fields("sidecar: {resources: {requests: {cpu: 1}}}"),
    ] {
        run_check(&tree(&[("input", &text)]), "-", 0);
    }
}

#[test]
fn a_patch_gets_the_advice_to_check_the_rendered_output() {
    let patch = policy("a").replace("backend: {memory: {}}", "lease: {ttl: 5s}");
    let dir = tree(&[("patch.yaml", &patch)]);

    assert_report(&dir, ".", 1, &["patch.yaml: rejected", ADVICE]);
}

#[test]
fn documents_of_other_kinds_take_no_memory() {
    let values = "a,".repeat(1 << 20);
    let input = format!("{}---\nkind: Secret\ndata: [{values}]", policy("a"));

    run_check_within(64, &input, 0);
}

#[test]
fn many_policies_take_little_memory_and_still_conflict() {
    // The duplicate is the first policy after a full batch.
    let names = (0..1_000).chain([99]).map(|number| format!("p{number:03}"));
    let policies: Vec<_> = names.map(|name| policy(&name)).collect();

    let report = run_check_within(64, &policies.join("---\n"), 1);
    assert_eq!(report.matches("is valid").count(), 1_000);
    assert_eq!(report.matches("rejected (Conflict)").count(), 1);
}

#[test]
fn the_number_of_policies_is_limited_across_all_inputs() {
    let many = "- spec:\n".repeat(50_000);
    let dir = tree(&[("a", &policy("a")), ("b", &many)]);

    let expected = [
        "a: the policy a is valid",
        "b: rejected (Invalid): the input has more than 50000 policies",
    ];
    assert_report(&dir, "a b", 1, &expected);
}
