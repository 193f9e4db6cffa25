//! Sends the demos' requests the way people type them into `curl`: JSON bodies with a form content
//! type, ids as numbers, and omitted fields.

use std::path::Path;

use futures::future::join_all;
use hyper::Method;
use pawl_fixtures::{
    demo::{BankProcess, TIMEOUT, sqlite_store, start_sidecar},
    sidecar::TestSidecar,
    wait::wait_for,
};
use serde_json::Value;

/// The content type that `curl -d` sends by default.
const FORM_CONTENT_TYPE: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");

async fn curl(bank: &BankProcess, method: Method, path: &str, body: &str) -> (u16, Value) {
    bank.send(method, path, body, &[FORM_CONTENT_TYPE]).await
}

async fn post(bank: &BankProcess, path: &str, body: &str) -> (u16, Value) {
    curl(bank, Method::POST, path, body).await
}

/// Updates order 123 with a fencing token that the caller supplies.
async fn post_with_token(bank: &BankProcess, token: &str, body: &str) -> (u16, Value) {
    let headers = [FORM_CONTENT_TYPE, ("x-fence-token", token)];
    bank.send(Method::POST, "/api/orders/123", body, &headers)
        .await
}

/// Starts two banks that share a store, and a sidecar if the lock mode needs one.
async fn start_two_banks(
    dir: &Path,
    mode: &str,
    think: &str,
) -> ([BankProcess; 2], Option<TestSidecar>) {
    let mut options = vec!["--lock-mode", mode, "--think", think, "--lock-wait", "30s"];
    let sidecar = (mode == "sidecar").then(start_sidecar);
    let url = sidecar.as_ref().map(TestSidecar::url);
    if let Some(url) = &url {
        options.extend(["--sidecar", url]);
    }

    let store = sqlite_store(dir);
    let banks = [
        BankProcess::start(&store, &options).await,
        BankProcess::start(&store, &options).await,
    ];
    (banks, sidecar)
}

#[tokio::test]
async fn requests_are_accepted_as_people_type_them() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--think", "0s"]).await;

    assert_eq!(bank.get("/api/balance").await.1["balance"], 1000);
    assert_eq!(bank.get("/api/balance/7").await.1["balance"], 1000);
    assert_eq!(bank.get("/api/orders/123").await.1["version"], 1);

    for (path, body, status, field, value) in [
        (
            "/api/balance/init",
            r#"{"amount":1000}"#,
            200,
            "userId",
            "1",
        ),
        (
            "/api/balance/init",
            r#"{"userId":1,"amount":900}"#,
            200,
            "balance",
            "900",
        ),
        ("/api/payment", r#"{"amount":100}"#, 200, "balance", "800"),
        (
            "/api/payment",
            r#"{"userId":"user123","amount":100}"#,
            200,
            "balance",
            "900",
        ),
        (
            "/api/deduct",
            r#"{"userId":1,"amount":100}"#,
            200,
            "balance",
            "700",
        ),
        (
            "/api/orders",
            r#"{"userId":1,"amount":100}"#,
            201,
            "amount",
            "100",
        ),
        ("/api/orders", "", 201, "status", "pending"),
        (
            "/api/order/123",
            r#"{"status":"processing"}"#,
            200,
            "version",
            "2",
        ),
        (
            "/api/orders/123",
            r#"{"status":"completed"}"#,
            200,
            "orderStatus",
            "completed",
        ),
    ] {
        let (actual_status, response) = post(&bank, path, body).await;
        let actual = response[field]
            .as_str()
            .map_or_else(|| response[field].to_string(), str::to_owned);
        assert_eq!(
            (actual_status, actual.as_str()),
            (status, value),
            "{path} {body}: {response}"
        );
    }
    assert_eq!(bank.get("/api/balance/1").await.1["balance"], 700);

    let (status, problem) = post(&bank, "/api/payment", r#"{"amount":1,"user":2}"#).await;
    assert_eq!(status, 422);
    let detail = problem["detail"].as_str().unwrap();
    assert!(
        detail.contains("unknown field `user`") && detail.contains("userId"),
        "{detail}"
    );
}

#[tokio::test]
async fn caller_tokens_are_compared_only_with_each_other_in_every_mode() {
    for mode in ["none", "sidecar", "row", "optimistic"] {
        let dir = tempfile::tempdir().unwrap();
        let (banks, _sidecar) = start_two_banks(dir.path(), mode, "0s").await;

        // This write stores one of the bank's own tokens, if the mode uses any.
        let path = "/api/orders/123";
        assert_eq!(
            post(&banks[0], path, r#"{"status":"processing"}"#).await.0,
            200
        );

        for round in 0..2 {
            let accepted = post_with_token(&banks[0], "2", r#"{"status":"completed"}"#).await;
            assert_eq!(accepted.0, 200, "{mode}, {round}: {}", accepted.1);
            let (status, problem) =
                post_with_token(&banks[1], "1", r#"{"status":"processing"}"#).await;
            assert_eq!(
                (status, problem["code"].as_str()),
                (409, Some("stale")),
                "{mode}"
            );
        }

        assert_eq!(banks[1].get(path).await.1["status"], "completed", "{mode}");
    }
}

#[tokio::test]
async fn five_concurrent_changes_add_five_versions_only_with_a_lock() {
    // Without a lock, the changes must overlap even on a busy machine.
    for (mode, think) in [
        ("none", "2s"),
        ("sidecar", "100ms"),
        ("row", "100ms"),
        ("optimistic", "500ms"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (banks, _sidecar) = start_two_banks(dir.path(), mode, think).await;

        let path = "/api/orders/123";
        let body = r#"{"status":"completed"}"#;
        let changes = (0..5).map(|i| curl(&banks[i % 2], Method::PATCH, path, body));
        let responses = join_all(changes).await;

        assert!(
            responses.iter().all(|(status, _)| *status == 200),
            "{mode}: {responses:?}"
        );

        let version = banks[0].get(path).await.1["version"].as_i64().unwrap();
        assert_eq!(version == 6, mode != "none", "{mode}: {version}");

        let tries = responses
            .iter()
            .filter_map(|(_, receipt)| receipt["tries"].as_i64());
        assert_eq!(
            tries.max() > Some(1),
            mode == "optimistic",
            "{mode}: {responses:?}"
        );
    }
}

/// Runs demo 4 of `docs/demos.md`: a slow request's lease expires within a second, another request
/// acquires the lock, and the slow request writes late. Returns the slow request's response and the
/// order's final status.
async fn write_late(options: &[&str]) -> ((u16, Value), Value) {
    let dir = tempfile::tempdir().unwrap();
    let sidecar = start_sidecar();
    let url = sidecar.url();
    let options = [&["--sidecar", &url], options].concat();
    let slow = BankProcess::start(&sqlite_store(dir.path()), &options).await;
    let quick = BankProcess::start(&sqlite_store(dir.path()), &options).await;

    let headers = [FORM_CONTENT_TYPE, ("x-simulate-delay", "4000")];
    let late = slow.send(
        Method::POST,
        "/api/order/123",
        r#"{"status":"processing"}"#,
        &headers,
    );
    let (late, accepted) = tokio::join!(late, async {
        wait_for("the request is stalled")
            .within(TIMEOUT)
            .until(async || slow.get("/api/status").await.1["delayed"] == 1)
            .await;
        post(&quick, "/api/order/123", r#"{"status":"completed"}"#).await
    });

    assert_eq!(accepted.0, 200, "{}", accepted.1);
    (late, quick.get("/api/orders/123").await.1["status"].take())
}

#[tokio::test]
async fn a_late_write_is_rejected_with_default_settings() {
    let ((status, problem), order) = write_late(&[]).await;
    assert_eq!((status, problem["code"].as_str()), (409, Some("stale")));
    assert_eq!(order, "completed");
}

#[tokio::test]
async fn without_fencing_a_late_write_is_applied_and_the_release_reports_the_loss() {
    let ((status, receipt), order) = write_late(&["--use-fenced-tokens=false"]).await;
    assert_eq!(status, 200, "{receipt}");
    assert!(receipt["lock"]["lost"].is_string(), "{receipt}");
    assert_eq!(order, "processing");
}

/// Without a lock, the store generates the tokens.
#[tokio::test]
async fn fenced_tokens_work_without_a_lock() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--use-fenced-tokens"]).await;

    let headers = [FORM_CONTENT_TYPE, ("x-simulate-delay", "2000")];
    let late = bank.send(
        Method::POST,
        "/api/order/1",
        r#"{"status":"processing"}"#,
        &headers,
    );
    let (late, accepted) = tokio::join!(late, async {
        wait_for("the request is stalled")
            .within(TIMEOUT)
            .until(async || bank.get("/api/status").await.1["delayed"] == 1)
            .await;
        post(&bank, "/api/order/1", r#"{"status":"completed"}"#).await
    });

    assert_eq!((late.1["code"].as_str(), accepted.0), (Some("stale"), 200));
}

#[tokio::test]
async fn variables_switch_fenced_tokens_on_and_off() {
    let dir = tempfile::tempdir().unwrap();
    for (mode, switch, is_on) in [
        ("none", None, false),
        ("none", Some("true"), true),
        ("sidecar", None, true),
        ("sidecar", Some("false"), false),
    ] {
        let mut variables = vec![("LOCK_MODE", mode)];
        variables.extend(switch.map(|switch| ("USE_FENCED_TOKENS", switch)));
        let bank = BankProcess::start_with_env(&sqlite_store(dir.path()), &variables).await;

        let status = bank.get("/api/status").await.1;
        assert_eq!(status["fencing"], is_on, "{variables:?}");
    }
}

#[tokio::test]
async fn the_log_has_the_lock_mode_and_each_read_and_write() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let bank = BankProcess::start_with_log(
        &sqlite_store(dir.path()),
        &["--think", "0s", "--name", "a"],
        &log,
    )
    .await;
    assert_eq!(bank.get("/api/status").await.1["mode"], "none");

    post(&bank, "/api/payment", r#"{"amount":100}"#).await;

    let log = std::fs::read_to_string(log).unwrap();
    for line in [
        "payments are not protected by a lock; set USE_REDIS_LOCK=true, PAWL_URL or LOCK_MODE",
        "INFO read instance=a account=1 balance=1000",
        "INFO wrote instance=a account=1 was=1000 balance=900",
    ] {
        assert_eq!(log.matches(line).count(), 1, "{line} in\n{log}");
    }
}
