//! Tests of `pawl-demo race`: its results, its detection of a broken lock, and the cleanup of its
//! child processes.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pawl_demo::http::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{IN_MEMORY, Running, demo, free_port, output, script, sidecar_program, until};

/// Builds a `pawl-demo race` command that writes its results to `out`.
fn race(out: &Path, arguments: &[&str]) -> Command {
    let mut command = demo(&["race", "--out", out.to_str().unwrap()]);
    command.args(arguments);
    command
}

/// Runs the race, and returns its exit code, its output and the contents of `race.json`.
async fn play(out: &Path, arguments: &[&str]) -> (Option<i32>, String, Value) {
    let ended = output(race(out, arguments)).await;
    let printed = String::from_utf8([ended.stderr, ended.stdout].concat()).unwrap();

    let json = std::fs::read_to_string(out.join("race.json"));
    let json = json.unwrap_or_else(|e| panic!("{e}\n{printed}"));
    let json = serde_json::from_str(&json).unwrap();
    (ended.status.code(), printed, json)
}

#[tokio::test]
async fn only_the_unlocked_mode_loses_money() {
    let out = tempfile::tempdir().unwrap();
    let (code, printed, report) = play(out.path(), &[]).await;

    assert_eq!(code, Some(0), "{printed}");
    the_form_is_the_contracts_and_described(&report);
    let verdict = json!([report["backend"], report["passed"], report["failures"]]);
    assert_eq!(verdict, json!(["memory", true, []]));

    let rows = report["acts"]["race"].as_array().unwrap();
    let modes: Vec<&Value> = rows.iter().map(|row| &row["mode"]).collect();
    let twice = ["none", "sidecar", "row", "optimistic"].map(|mode| [mode; 2]);
    assert_eq!(modes, twice.as_flattened());
    for row in rows {
        let is_locked = row["mode"] != "none";
        assert_eq!(row["lostUpdates"] == 0, is_locked, "{row}");
        assert_eq!(row["expected"] == row["actual"], is_locked, "{row}");
        let expected = if row["replicas"] == 2 { 800 } else { 0 };
        assert!(!is_locked || row["expected"] == expected, "{row}");
    }

    let svg = std::fs::read_to_string(out.path().join("race.svg")).unwrap();
    assert!(svg.contains("memory: passed"), "{svg}");
    let bars = ["bad", "good"].map(|class| svg.matches(&format!(r#"class="{class}"/>"#)).count());
    assert_eq!(bars, [2, 6], "{svg}");

    the_readme_shows_what_is_printed(&printed);
}

/// Asserts that the sample output in the project's README matches the real output, ignoring numbers
/// and spacing.
fn the_readme_shows_what_is_printed(printed: &str) {
    let words = |line: &str| line.replace(|c: char| c.is_ascii_digit() || " .-".contains(c), "");
    let printed: Vec<String> = printed.lines().map(words).collect();

    let readme = include_str!("../../../README.md");
    let (_, screen) = readme.split_once("$ make race\n").unwrap();
    for line in screen.lines().take_while(|line| *line != "```") {
        assert!(printed.contains(&words(line)), "{line}\n{printed:#?}");
    }
}

/// Asserts that a row of `race.json` has exactly the expected fields, and that the demo's README
/// documents every field of the file.
fn the_form_is_the_contracts_and_described(json: &serde_json::Value) {
    let row: Vec<&String> = json["acts"]["race"][0]
        .as_object()
        .unwrap()
        .keys()
        .collect();
    let of_the_contract = [
        "actual",
        "expected",
        "lostUpdates",
        "mode",
        "operations",
        "p50Ms",
        "p99Ms",
        "replicas",
    ];
    assert_eq!(row, of_the_contract);

    let readme = include_str!("../../README.md");
    for field in fields(json).iter().filter(|field| *field != "acts") {
        let is_told = readme.contains(&format!("`{field}`"))
            || readme.contains(&format!("`acts.{field}[]`"))
            || readme.contains(&format!("`{field}[]`"));
        assert!(is_told, "README.md does not describe {field}");
    }
}

/// Returns the names of all fields in a JSON value, at any depth.
fn fields(value: &serde_json::Value) -> BTreeSet<String> {
    match value {
        serde_json::Value::Object(object) => {
            let below = object.values().flat_map(fields);
            object.keys().cloned().chain(below).collect()
        }
        serde_json::Value::Array(list) => list.iter().flat_map(fields).collect(),
        _ => BTreeSet::new(),
    }
}

#[tokio::test]
async fn a_lock_that_does_not_exclude_fails_the_race_and_its_mode_is_named() {
    let dir = tempfile::tempdir().unwrap();
    // The race starts a sidecar for each replica. This wrapper replaces the policy, so that each
    // sidecar keeps its locks in its own memory and excludes nobody else.
    let text = format!(
        "[ \"$1\" = --check ] && echo '{IN_MEMORY}' > \"$2/policy.json\"; exec '{}' \"$@\"",
        sidecar_program().display()
    );
    let sidecar = script(dir.path(), &text);

    let arguments = ["--backend", "redis://unused", "--sidecar-bin", &sidecar];
    let arguments = [&arguments[..], &["--replicas", "3", "--think", "100ms"]].concat();
    let (code, printed, report) = play(dir.path(), &arguments).await;

    assert_eq!((code, &report["passed"]), (Some(1), &json!(false)));
    let (_, failures) = printed
        .split_once("FAILED")
        .expect("the output reports a failure");

    // The broken lock can show up in two ways: as concurrent holders, or as stale writes that
    // fencing rejected to protect the money.
    let is_named = failures.contains("the lock at once") || failures.contains("stale");
    assert!(failures.contains("mode sidecar, ") && is_named, "{printed}");
    assert!(
        !failures.contains("mode row") && !failures.contains("mode optimistic"),
        "{printed}"
    );
}

#[tokio::test]
async fn no_child_outlives_the_race() {
    for signal in [Signal::INT, Signal::KILL] {
        let out = tempfile::tempdir().unwrap();
        // The long think time keeps the first round's banks running until the signal arrives.
        let mut race = Running(race(out.path(), &["--think", "1m"]).spawn().unwrap());
        let log = out.path().join("logs/bank-none-10.log");
        until("the banks are open", async || {
            std::fs::read_to_string(&log).is_ok_and(|l| l.contains("open"))
        })
        .await;

        let children = children_of(race.0.id());
        assert_eq!(children.len(), 11, "one sidecar and ten banks");

        race.signal(signal);
        let status = race.ended().await;
        assert!(!status.success());

        until("all children are gone", async || {
            children.iter().all(|pid| !is_running(*pid))
        })
        .await;
    }
}

#[tokio::test]
async fn serve_leaves_the_page_up_with_an_account_that_loses_and_one_that_does_not() {
    let out = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let arguments = ["--replicas", "2", &format!("--serve={address}")];
    let mut race = Running(race(out.path(), &arguments).spawn().unwrap());

    let page = Client::new(&format!("http://{address}")).unwrap();
    let account = async |name: &str| {
        let answer = page
            .get(&format!("/api/balance/{name}"), Duration::from_secs(5))
            .await
            .ok()?;
        serde_json::from_slice::<serde_json::Value>(answer.body()).ok()
    };

    until(
        "the unlocked account has lost updates, and the locked one has deductions",
        async || {
            let unlocked = account("unlocked").await;
            let locked = account("locked").await;
            unlocked.is_some_and(|a| a["lostUpdates"].as_i64() > Some(2))
                && locked.is_some_and(|a| a["deductions"].as_i64() > Some(6))
        },
    )
    .await;
    assert_eq!(account("locked").await.unwrap()["lostUpdates"], 0);

    race.signal(Signal::INT);
    assert_eq!(race.ended().await.code(), Some(0), "the race had passed");
    assert!(
        page.get("/livez", Duration::from_secs(1)).await.is_err(),
        "the page is no longer served"
    );
}

pub(crate) fn children_of(parent: u32) -> Vec<i32> {
    let dir = Path::new("/proc").read_dir().unwrap();
    let pids = dir.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| stat(*pid).is_some_and(|(_, ppid)| ppid == parent))
        .collect()
}

/// Returns whether a process exists and is not a zombie.
pub(crate) fn is_running(pid: i32) -> bool {
    stat(pid).is_some_and(|(state, _)| state != "Z")
}

/// Reads the state and the parent's id of a process from `/proc`.
fn stat(pid: i32) -> Option<(String, u32)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.to_owned(), fields.next()?.parse().ok()?))
}
