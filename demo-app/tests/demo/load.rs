//! Tests of `pawl-demo load` against a bank.

use pawl_fixtures::demo::{
    BankProcess, ChildGuard, demo_command, free_port, run_to_completion, sqlite_store,
};
use serde_json::{Value, json};

/// Runs `pawl-demo load`, and returns its exit code, its stderr and its JSON report.
async fn run_load(url: &str, arguments: &[&str]) -> (i32, String, Value) {
    let mut command = demo_command(&["load", "--url", url, "--json"]);
    command.args(arguments);
    let output = run_to_completion(command).await;
    let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stderr).unwrap(),
        report,
    )
}

#[tokio::test]
async fn a_bank_is_driven_no_faster_than_the_configured_rate() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(
        &sqlite_store(dir.path()),
        &["--lock-mode", "none", "--think", "5ms"],
    )
    .await;

    let (code, stderr, report) = run_load(
        &bank.url,
        &["--rate", "40", "--for", "2s", "--accounts", "4"],
    )
    .await;

    assert_eq!(code, 0, "{stderr}");
    assert_eq!(
        (report["operations"].as_u64(), report["done"].as_u64()),
        (Some(80), Some(80))
    );
    let rate = report["achievedRate"].as_f64().unwrap();
    assert!(rate < 42.0, "{report}");

    let millis = |name: &str| report[name].as_f64().unwrap();
    assert!(
        millis("p50Ms") >= 5.0
            && millis("p50Ms") <= millis("p99Ms")
            && millis("p99Ms") <= millis("maxMs"),
        "{report}"
    );

    let (_, account) = bank.get("/api/balance/load-1").await;
    assert_eq!(account["deductions"], 20);
}

#[tokio::test]
async fn a_burst_overlaps_on_one_account() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--lock-mode", "none", "--think", "800ms"];
    let bank = BankProcess::start(&sqlite_store(dir.path()), &options).await;

    // Without the burst, the two operations would be a second apart, and on different accounts.
    let options = [
        "--rate",
        "1",
        "--burst",
        "2",
        "--for",
        "2s",
        "--accounts",
        "2",
    ];
    let (code, stderr, _) = run_load(&bank.url, &options).await;
    assert_eq!(code, 0, "{stderr}");

    let (_, account) = bank.get("/api/balance/load-1").await;
    assert_eq!(account["deductions"], 2);
    assert_eq!(account["lostUpdates"], 1);
}

/// Fencing keeps the balance right although deductions overlap, and must not hide that they do.
#[tokio::test]
async fn verify_notices_overlapping_deductions_with_and_without_fencing() {
    let verify = async |lock_mode, fencing| {
        let dir = tempfile::tempdir().unwrap();
        let mut options = vec!["--think", "800ms"];
        options.extend(["--lock-mode", lock_mode, "--fencing", fencing]);
        let bank = BankProcess::start(&sqlite_store(dir.path()), &options).await;

        let options = ["--rate", "2", "--burst", "2", "--for", "1s", "--verify"];
        let (code, stderr, _) = run_load(&bank.url, &options).await;
        (code, stderr)
    };

    let (code, stderr) = verify("none", "off").await;
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("load were lost"), "{stderr}");

    let (code, stderr) = verify("none", "on").await;
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("409 stale"), "{stderr}");

    let (code, stderr) = verify("row", "off").await;
    assert_eq!(code, 0, "{stderr}");
}

#[tokio::test]
async fn latency_is_measured_from_when_an_operation_was_due() {
    let dir = tempfile::tempdir().unwrap();
    // Operations run one at a time and take 100 ms each, but one is due every 50 ms. The last one
    // therefore starts about two seconds late.
    let bank = BankProcess::start(
        &sqlite_store(dir.path()),
        &["--lock-mode", "none", "--think", "100ms"],
    )
    .await;

    let (code, _, report) = run_load(
        &bank.url,
        &["--rate", "20", "--for", "2s", "--in-flight", "1"],
    )
    .await;

    assert_eq!(code, 0);
    assert!(report["maxMs"].as_f64().unwrap() > 1500.0, "{report}");
}

#[tokio::test]
async fn errors_are_counted_by_kind_and_a_run_without_success_fails() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--sidecar", "http://127.0.0.1:1"];
    let bank = BankProcess::start(&sqlite_store(dir.path()), &options).await;

    let (code, stderr, report) = run_load(&bank.url, &["--rate", "20", "--for", "500ms"]).await;
    assert_eq!(code, 1);
    assert_eq!(report["errors"], json!({"503 lock_unavailable": 10}));
    assert!(stderr.contains("no operation succeeded"), "{stderr}");

    let (code, stderr, _) = run_load("http://127.0.0.1:1", &["--for", "1s"]).await;
    assert_eq!(code, 1);
    assert!(
        stderr.contains("cannot reach the bank: cannot connect to http://127.0.0.1:1"),
        "{stderr}"
    );
}

#[tokio::test]
async fn load_waits_for_a_bank_that_starts_late() {
    let dir = tempfile::tempdir().unwrap();
    let listen = format!("127.0.0.1:{}", free_port());
    let url = format!("http://{listen}");
    let store = sqlite_store(dir.path());

    let late_start = async {
        // Start the bank only after the first attempt to reach it has failed.
        tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
        let mut bank = demo_command(&["bank", "--listen", &listen, "--store", &store]);
        ChildGuard(bank.args(["--lock-mode", "none"]).spawn().unwrap())
    };

    let options = ["--rate", "20", "--for", "500ms", "--connect-timeout", "1m"];
    let ((code, stderr, report), _bank) = tokio::join!(run_load(&url, &options), late_start);

    assert_eq!(code, 0, "{stderr}");
    assert_eq!(report["done"], 10, "{stderr}");
    assert!(stderr.contains("retrying"), "{stderr}");
}
