//! Tests of `pawl-demo race`: its results, its detection of a broken lock, and the cleanup of its
//! child processes.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pawl_demo::http::HttpClient;
use pawl_demo::units::format_amount;
use pawl_fixtures::programs::require_built;
use pawl_fixtures::{
    demo::{
        ChildGuard, TIMEOUT, child_pids, demo_command, free_port, is_running, run_to_completion,
        sqlite_store, write_script,
    },
    wait::wait_for,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Builds a `pawl-demo race` command that writes its results to `out`.
fn race_command(out: &Path, arguments: &[&str]) -> Command {
    let mut command = demo_command(&["race", "--out", out.to_str().unwrap()]);
    command.args(arguments);
    command
}

/// Runs the race, and returns its exit code, its output and the contents of `race.json`.
async fn run_race(out: &Path, arguments: &[&str]) -> (Option<i32>, String, Value) {
    let output = run_to_completion(race_command(out, arguments)).await;
    let printed = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();

    let json = std::fs::read_to_string(out.join("race.json"));
    let json = json.unwrap_or_else(|error| panic!("{error}\n{printed}"));
    let json = serde_json::from_str(&json).unwrap();
    (output.status.code(), printed, json)
}

#[tokio::test]
async fn only_the_unlocked_mode_loses_money() {
    let out = tempfile::tempdir().unwrap();
    let (code, printed, report) = run_race(out.path(), &[]).await;

    assert_eq!(code, Some(0), "{printed}");
    assert_report_fields_are_documented(&report);
    let summary = json!([report["backend"], report["passed"], report["failures"]]);
    assert_eq!(summary, json!(["memory", true, []]));

    let rows = report["acts"]["race"].as_array().unwrap();
    let modes: Vec<&Value> = rows.iter().map(|row| &row["mode"]).collect();
    let expected_modes = ["none", "sidecar", "row", "optimistic"].map(|mode| [mode; 2]);
    assert_eq!(modes, expected_modes.as_flattened());
    for row in rows {
        let is_locked = row["mode"] != "none";
        assert_eq!(row["lostUpdates"] == 0, is_locked, "{row}");
        assert_eq!(row["expected"] == row["actual"], is_locked, "{row}");
        let expected = if row["replicas"] == 2 { 800 } else { 0 };
        assert!(!is_locked || row["expected"] == expected, "{row}");
    }

    let svg = std::fs::read_to_string(out.path().join("race.svg")).unwrap();
    for text in ["Without a lock, ", ">Pawl<", "no server is needed"] {
        assert!(svg.contains(text), "{text}: {svg}");
    }
    let bars = ["bad", "good"].map(|class| svg.matches(&format!(r#"class="{class}"/>"#)).count());
    assert_eq!(bars, [2, 6], "{svg}");

    // How much the unlocked bank pays out and books depends on the timing.
    let taken = |field: &str| format_amount(1000 - rows[1][field].as_i64().unwrap());
    let outcome = format!(
        "Without a lock, {} was paid out of an account of 1,000, and {} was booked.\n\
         With Pawl, 1,000 was paid out of an account of 1,000, and 1,000 was booked.\n",
        taken("expected"),
        taken("actual")
    );
    assert!(printed.contains(&outcome), "{printed}");
    assert_readme_matches_output(&printed);
}

/// Asserts that the sample output in the project's README matches the real output, ignoring numbers
/// and spacing.
fn assert_readme_matches_output(printed: &str) {
    let normalize =
        |line: &str| line.replace(|c: char| c.is_ascii_digit() || " .,-".contains(c), "");
    let printed: Vec<String> = printed.lines().map(normalize).collect();

    let readme = include_str!("../../../README.md");
    let (_, sample) = readme.split_once("$ make race\n").unwrap();
    let sample = sample.lines().take_while(|line| *line != "```");
    for line in sample.filter(|line| *line != "…") {
        assert!(printed.contains(&normalize(line)), "{line}\n{printed:#?}");
    }
}

/// Asserts that a row of `race.json` has exactly the expected fields, and that the demo's README
/// documents every field of the file.
fn assert_report_fields_are_documented(json: &serde_json::Value) {
    let row: Vec<&String> = json["acts"]["race"][0]
        .as_object()
        .unwrap()
        .keys()
        .collect();
    let expected_fields = [
        "actual",
        "expected",
        "lostUpdates",
        "mode",
        "operations",
        "p50Ms",
        "p99Ms",
        "replicas",
    ];
    assert_eq!(row, expected_fields);

    let readme = include_str!("../../README.md");
    for field in field_names(json).iter().filter(|field| *field != "acts") {
        let is_documented = readme.contains(&format!("`{field}`"))
            || readme.contains(&format!("`acts.{field}[]`"))
            || readme.contains(&format!("`{field}[]`"));
        assert!(is_documented, "README.md does not describe {field}");
    }
}

/// Returns the names of all fields in a JSON value, at any depth.
fn field_names(value: &serde_json::Value) -> BTreeSet<String> {
    match value {
        serde_json::Value::Object(object) => {
            let nested = object.values().flat_map(field_names);
            object.keys().cloned().chain(nested).collect()
        }
        serde_json::Value::Array(list) => list.iter().flat_map(field_names).collect(),
        _ => BTreeSet::new(),
    }
}

#[tokio::test]
async fn a_broken_lock_fails_the_race_and_the_output_names_the_mode() {
    let dir = tempfile::tempdir().unwrap();
    // The race starts a sidecar for each replica. This wrapper replaces the backend, so that each
    // sidecar keeps its locks in its own memory and excludes nobody else.
    let text = format!(
        "PAWL_BACKEND=memory exec '{}' \"$@\"",
        require_built("pawl-sidecar").display()
    );
    let sidecar = write_script(dir.path(), &text);

    let arguments = ["--backend", "redis://unused", "--sidecar-bin", &sidecar];
    let arguments = [&arguments[..], &["--replicas", "3", "--think", "100ms"]].concat();
    let (code, printed, report) = run_race(dir.path(), &arguments).await;

    assert_eq!((code, &report["passed"]), (Some(1), &json!(false)));
    let (_, failures) = printed
        .split_once("FAILED")
        .expect("the output reports a failure");

    // The broken lock can show up in two ways: as concurrent holders, or as stale writes that
    // fencing rejected to protect the money.
    let names_cause = failures.contains("the lock at the same time") || failures.contains("stale");
    assert!(failures.contains("\n  Pawl, ") && names_cause, "{printed}");
    assert!(
        !failures.contains("Row lock") && !failures.contains("Optimistic"),
        "{printed}"
    );
}

#[tokio::test]
#[ignore = "waits 20 s for the backend"]
async fn an_unreachable_backend_causes_one_notice_and_one_error() {
    let out = tempfile::tempdir().unwrap();
    let arguments = ["--backend", "redis://127.0.0.1:1", "--replicas", "2"];

    let output = run_to_completion(race_command(out.path(), &arguments)).await;

    let printed = String::from_utf8(output.stderr).unwrap();
    assert_eq!(printed.lines().count(), 2, "{printed}");
    assert!(printed.contains("127.0.0.1:1"), "{printed}");
}

/// This is what `pawl-demo race 2>&1 | head` does.
#[tokio::test]
async fn the_race_finishes_if_nobody_reads_its_output() {
    let dir = tempfile::tempdir().unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let mut command = race_command(dir.path(), &["--replicas", "3"]);
    command.stdout(writer.try_clone().unwrap()).stderr(writer);
    let mut race = ChildGuard(command.spawn().unwrap());

    assert_eq!(race.wait().await.code(), Some(0));
    assert!(dir.path().join("race.json").exists());
}

#[tokio::test]
async fn no_child_outlives_the_race() {
    for signal in [Signal::INT, Signal::KILL] {
        let out = tempfile::tempdir().unwrap();
        // The long think time keeps the first round's banks running until the signal arrives.
        let mut race = ChildGuard(
            race_command(out.path(), &["--think", "1m"])
                .spawn()
                .unwrap(),
        );
        let log = out.path().join("logs/bank-none-10.log");
        wait_for("the banks have started")
            .within(TIMEOUT)
            .until(async || {
                std::fs::read_to_string(&log)
                    .is_ok_and(|text| text.contains("the bank has started"))
            })
            .await;

        let children = child_pids(race.0.id());
        assert_eq!(children.len(), 11, "one sidecar and ten banks");

        race.signal(signal);
        let status = race.wait().await;
        assert!(!status.success());

        wait_for("all children are gone")
            .within(TIMEOUT)
            .until(async || children.iter().all(|pid| !is_running(*pid)))
            .await;
    }
}

/// Runs the race from a hard link, and calls `change` with its path during the first lock mode.
/// Returns the exit code and stderr.
async fn run_race_while_changing(change: impl FnOnce(&Path)) -> (Option<i32>, String) {
    let original = require_built("pawl-demo");
    let dir = tempfile::tempdir_in(original.parent().unwrap()).unwrap();
    let program = dir.path().join("linked-demo");
    std::fs::hard_link(&original, &program).unwrap();

    let mut command = Command::new(&program);
    command.env_clear().arg("race").arg("--out").arg(dir.path());
    command.args(["--replicas", "2", "--think", "200ms", "--sidecar-bin"]);
    command.arg(require_built("pawl-sidecar"));

    let change_later = async {
        let log = dir.path().join("logs/bank-none-2.log");
        wait_for("the banks have started")
            .within(TIMEOUT)
            .until(async || std::fs::read_to_string(&log).is_ok_and(|text| text.contains("wrote")))
            .await;
        change(&program);
    };
    let (output, ()) = tokio::join!(run_to_completion(command), change_later);
    let stderr = String::from_utf8(output.stderr).unwrap();
    (output.status.code(), stderr)
}

#[tokio::test]
async fn the_race_continues_after_a_rebuild() {
    let replace = |program: &Path| {
        let rebuilt = program.with_extension("new");
        std::os::unix::fs::symlink(require_built("pawl-demo"), &rebuilt).unwrap();
        std::fs::rename(rebuilt, program).unwrap();
    };

    let (code, stderr) = run_race_while_changing(replace).await;
    assert_eq!(code, Some(0), "{stderr}");
}

#[tokio::test]
async fn the_race_names_its_executable_if_that_was_deleted() {
    let delete = |program: &Path| std::fs::remove_file(program).unwrap();

    let (code, stderr) = run_race_while_changing(delete).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("/linked-demo: No such file"), "{stderr}");
}

/// Starts a race with `--serve`, and waits until its page responds.
async fn start_serving(out: &Path, arguments: &[&str]) -> (ChildGuard, HttpClient) {
    let address = format!("127.0.0.1:{}", free_port());
    let mut command = race_command(out, &["--replicas", "2", "--serve", &address]);
    let race = ChildGuard(command.args(arguments).spawn().unwrap());

    let page = HttpClient::new(&format!("http://{address}")).unwrap();
    let is_served = async || page.get("/livez", TIMEOUT).await.is_ok();
    wait_for("the page is served")
        .within(TIMEOUT)
        .until(is_served)
        .await;
    (race, page)
}

/// Returns the list that the response to `path` has in `field`.
async fn fetch_list(page: &HttpClient, path: &str, field: &str) -> Vec<Value> {
    let response = page.get(path, TIMEOUT).await.unwrap();
    let body: Value = serde_json::from_slice(response.body()).unwrap();
    body[field].as_array().unwrap().clone()
}

#[tokio::test]
async fn serve_shows_one_account_and_refuses_writes_until_it_is_interrupted() {
    let out = tempfile::tempdir().unwrap();
    let (mut race, page) = start_serving(out.path(), &[]).await;

    let accounts = async || fetch_list(&page, "/api/overview", "accounts").await;
    wait_for("an account is open")
        .within(TIMEOUT)
        .until(async || !accounts().await.is_empty())
        .await;

    for (path, status) in [
        ("/api/deduct", 404),
        ("/api/payment", 404),
        ("/api/orders", 404),
        ("/api/orders/1", 405),
        ("/api/balance/init", 405),
    ] {
        let response = page.post(path, &json!({}), TIMEOUT).await.unwrap();
        assert_eq!(response.status(), status, "{path}");
    }
    assert_eq!(accounts().await.len(), 1);

    race.signal(Signal::INT);
    assert_eq!(race.wait().await.code(), Some(0), "the race had passed");
    assert!(
        page.get("/livez", Duration::from_secs(1)).await.is_err(),
        "the page is no longer served"
    );
}

#[tokio::test]
async fn serve_keeps_the_accounts_in_a_given_store() {
    let out = tempfile::tempdir().unwrap();
    let store = sqlite_store(out.path());
    let (_race, page) = start_serving(out.path(), &["--store", &store]).await;

    // The race has opened an account for each of its four modes.
    let accounts = fetch_list(&page, "/api/overview", "accounts").await;
    assert!(accounts.len() >= 4, "{accounts:?}");
}

#[tokio::test]
async fn serve_has_the_deductions_of_its_replicas_in_its_metrics() {
    let out = tempfile::tempdir().unwrap();
    let (_race, page) = start_serving(out.path(), &[]).await;

    let shown = async || {
        let accounts = fetch_list(&page, "/api/overview", "accounts").await;
        accounts
            .first()
            .and_then(|first| first["deductions"].as_u64())
    };
    wait_for("the page has deductions")
        .within(TIMEOUT)
        .until(async || shown().await > Some(3))
        .await;

    let before = shown().await.unwrap();
    let response = page.get("/metrics", TIMEOUT).await.unwrap();
    let after = shown().await.unwrap();

    let metrics = String::from_utf8_lossy(response.body());
    let series = metrics
        .lines()
        .filter(|line| line.contains(r#"result="applied"} "#));
    let values = series.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap());
    assert!((before..=after).contains(&values.sum()), "{metrics}");
}

#[tokio::test]
#[ignore = "waits for two phases of 15 s"]
async fn serve_alternates_and_a_phase_with_pawl_loses_no_payment() {
    let out = tempfile::tempdir().unwrap();
    let (_race, page) = start_serving(out.path(), &[]).await;

    let mut phases: Vec<Vec<Value>> = Vec::new();
    wait_for("a phase with Pawl has ended")
        .within(TIMEOUT)
        .until(async || {
            let samples = fetch_list(&page, "/api/timeline", "samples").await;
            let chunks = samples.chunk_by(|a, b| a["modes"] == b["modes"]);
            phases = chunks.map(<[Value]>::to_vec).collect();

            // On a busy machine, two samples between the phases can have both modes.
            phases.retain(|phase| phase.len() > 2);
            phases.len() >= 3
        })
        .await;

    let modes: Vec<&Value> = phases.iter().map(|phase| &phase[0]["modes"]).collect();
    assert_eq!(json!(modes), json!([["none"], ["sidecar"], ["none"]]));

    let start = &phases[1][0]["totals"];
    let end = &phases[1].last().unwrap()["totals"];
    assert_ne!(start["lostUpdates"], 0.0, "no loss without a lock");
    assert_ne!(end["expected"], start["expected"], "no payment with Pawl");
    assert_eq!(end["lostUpdates"], start["lostUpdates"]);
}
