//! Tests of the bank's API, with bank processes that store their data in SQLite.

use std::time::Duration;

use futures::future::join_all;
use hyper::Method;
use pawl_fixtures::{
    demo::{BankProcess, TIMEOUT, sqlite_store, start_sidecar},
    wait::wait_for,
};
use rustix::process::Signal;
use serde_json::json;

#[tokio::test]
async fn an_account_is_opened_debited_and_read() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(
        &sqlite_store(dir.path()),
        &["--lock-mode", "none", "--think", "0s"],
    )
    .await;
    let (status, opened) = bank
        .post(
            "/api/balance/init",
            json!({"userId": "ann", "balance": 250}),
        )
        .await;
    assert_eq!((status, opened["balance"].as_i64()), (200, Some(250)));

    let (status, receipt) = bank
        .post("/api/deduct", json!({"userId": "ann", "amount": 100}))
        .await;
    assert_eq!(
        (
            status,
            receipt["balance"].as_i64(),
            receipt["mode"].as_str()
        ),
        (200, Some(150), Some("none"))
    );
    assert_eq!(
        bank.post("/api/deduct", json!({"userId": "ann", "amount": 151}))
            .await
            .0,
        402
    );

    let (status, account) = bank.get("/api/balance/ann").await;
    let expected = json!({
        "userId": "ann",
        "initial": 250,
        "balance": 150,
        "expected": 150,
        "deductions": 1,
        "lostUpdates": 0,
        "lastToken": 0,
    });
    assert_eq!((status, account), (200, expected));

    assert_eq!(bank.get("/livez").await.0, 200);
    let metrics = bank.get_text("/metrics").await;
    for line in [
        "bank_balance 150",
        "bank_expected_balance 150",
        "bank_lost_updates_total 0",
        "bank_deductions_total{mode=\"none\",result=\"applied\"} 1",
        "bank_deductions_total{mode=\"none\",result=\"insufficient\"} 1",
    ] {
        assert!(
            metrics.lines().any(|l| l == line),
            "{line} is missing in\n{metrics}"
        );
    }
}

#[tokio::test]
async fn two_replicas_without_a_lock_lose_an_update_and_report_it() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--lock-mode", "none", "--think", "2s"];
    let a = BankProcess::start(&sqlite_store(dir.path()), &options).await;
    let b = BankProcess::start(&sqlite_store(dir.path()), &options).await;
    a.post(
        "/api/balance/init",
        json!({"userId": "ann", "balance": 1000}),
    )
    .await;

    let deduct = json!({"userId": "ann", "amount": 100});
    let (first, second) = tokio::join!(
        a.post("/api/deduct", deduct.clone()),
        b.post("/api/deduct", deduct)
    );
    assert_eq!((first.0, second.0), (200, 200));

    let (_, account) = b.get("/api/balance/ann").await;
    let actual =
        ["balance", "expected", "lostUpdates"].map(|field| account[field].as_i64().unwrap());
    assert_eq!(actual, [900, 800, 1]);
    assert!(
        a.get_text("/metrics")
            .await
            .lines()
            .any(|l| l == "bank_lost_updates_total 1")
    );
}

#[tokio::test]
async fn row_and_optimistic_modes_lose_no_updates_on_two_replicas() {
    for mode in ["row", "optimistic"] {
        let dir = tempfile::tempdir().unwrap();
        let options = ["--lock-mode", mode, "--think", "10ms", "--lock-wait", "30s"];
        let banks = [
            BankProcess::start(&sqlite_store(dir.path()), &options).await,
            BankProcess::start(&sqlite_store(dir.path()), &options).await,
        ];
        banks[0]
            .post(
                "/api/balance/init",
                json!({"userId": "ann", "balance": 1000}),
            )
            .await;

        let deduct = json!({"userId": "ann", "amount": 100});
        let responses =
            join_all((0..14).map(|i| banks[i % 2].post("/api/deduct", deduct.clone()))).await;
        let mut statuses: Vec<u16> = responses.iter().map(|(status, _)| *status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [vec![200; 10], vec![402; 4]].concat(), "{mode}");

        let (_, account) = banks[1].get("/api/balance/ann").await;
        assert_eq!(
            (account["balance"].as_i64(), account["lostUpdates"].as_i64()),
            (Some(0), Some(0)),
            "{mode}"
        );
    }
}

#[tokio::test]
async fn an_order_is_paid_once_and_atomically_with_the_deduction() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(
        &sqlite_store(dir.path()),
        &["--lock-mode", "row", "--think", "30ms"],
    )
    .await;
    bank.post(
        "/api/balance/init",
        json!({"userId": "ann", "balance": 100}),
    )
    .await;

    assert_eq!(
        bank.post("/api/orders/o-1", json!({"amount": 60})).await.0,
        201
    );
    assert_eq!(
        bank.post("/api/orders/o-1", json!({"amount": 60})).await.1["code"],
        "exists"
    );
    bank.post("/api/orders/o-2", json!({"amount": 60})).await;

    let pay = |order: &str| bank.post("/api/payment", json!({"userId": "ann", "orderId": order}));
    let (first, second) = tokio::join!(pay("o-1"), pay("o-1"));
    let mut statuses = [first.0, second.0];
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 409]);
    assert_eq!(pay("o-2").await.1["code"], "insufficient");
    assert_eq!(bank.get("/api/orders/o-2").await.1["status"], "pending");
    assert_eq!(bank.get("/api/orders/o-1").await.1["status"], "paid");
    assert_eq!(bank.get("/api/balance/ann").await.1["balance"], 40);

    assert_eq!(
        bank.send(
            Method::PATCH,
            "/api/orders/o-1",
            r#"{"status":"shipped"}"#,
            &[]
        )
        .await
        .1["orderStatus"],
        "shipped"
    );
    let (status, problem) = bank
        .send(
            Method::PATCH,
            "/api/orders/o-1",
            r#"{"status":"cancelled"}"#,
            &[],
        )
        .await;
    assert_eq!((status, problem["code"].as_str()), (409, Some("status")));

    assert_eq!(
        pay("nothing").await.1["code"],
        "insufficient",
        "an order that was not created costs 100"
    );
}

#[tokio::test]
async fn the_fence_rejects_late_writes() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(
        &sqlite_store(dir.path()),
        &["--lock-mode", "none", "--fencing", "on", "--think", "0s"],
    )
    .await;
    bank.post(
        "/api/balance/init",
        json!({"userId": "ann", "balance": 100}),
    )
    .await;

    let deduct = async |token: &str| {
        bank.send(
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":10}"#,
            &[("x-fence-token", token)],
        )
        .await
    };

    assert_eq!(deduct("7").await.0, 200);
    assert_eq!(deduct("7").await.0, 200, "the same holder may write again");
    let (status, problem) = deduct("6").await;
    assert_eq!(
        (
            status,
            problem["code"].as_str(),
            problem["highestToken"].as_i64()
        ),
        (409, Some("stale"), Some(7))
    );
    assert_eq!(bank.get("/api/balance/ann").await.1["balance"], 80);

    let (status, _) = bank
        .post("/api/deduct", json!({"userId": "ann", "amount": 10}))
        .await;
    assert_eq!(
        status, 200,
        "a caller without a token gets one from the store"
    );

    // Orders are fenced too.
    bank.send(
        Method::POST,
        "/api/orders/o-1",
        r#"{"amount":5}"#,
        &[("x-fence-token", "3")],
    )
    .await;

    let patch = async |token: &str, delay: &str| {
        let headers = [("x-fence-token", token), ("x-simulate-delay", delay)];
        bank.send(
            Method::PATCH,
            "/api/orders/o-1",
            r#"{"status":"cancelled"}"#,
            &headers,
        )
        .await
    };
    let (late, early) = tokio::join!(patch("4", "2s"), async {
        wait_for("the request is stalled")
            .within(TIMEOUT)
            .until(async || bank.get("/api/status").await.1["delayed"] == 1)
            .await;
        patch("5", "0s").await
    });
    assert_eq!((late.1["code"].as_str(), early.0), (Some("stale"), 200));
    assert_eq!(bank.get("/api/orders/o-1").await.1["callerToken"], 5);
}

#[tokio::test]
async fn pending_requests_complete_during_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let mut bank = BankProcess::start(
        &sqlite_store(dir.path()),
        &["--lock-mode", "none", "--think", "0s"],
    )
    .await;
    bank.post(
        "/api/balance/init",
        json!({"userId": "ann", "balance": 100}),
    )
    .await;

    let headers = [("x-simulate-delay", "2s")];
    let deduct = bank.send(
        Method::POST,
        "/api/deduct",
        r#"{"userId":"ann","amount":10}"#,
        &headers,
    );
    let (response, ()) = tokio::join!(deduct, async {
        wait_for("the request is stalled")
            .within(TIMEOUT)
            .until(async || bank.get("/api/status").await.1["delayed"] == 1)
            .await;
        bank.process.signal(Signal::TERM);
        wait_for("the bank refuses new requests")
            .within(TIMEOUT)
            .until(async || {
                bank.client
                    .get("/livez", Duration::from_secs(5))
                    .await
                    .is_err()
            })
            .await;
    });

    assert_eq!(response.0, 200);
    assert_eq!(bank.process.wait().await.code(), Some(0));

    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--lock-mode", "none"]).await;
    assert_eq!(bank.get("/api/balance/ann").await.1["balance"], 90);
}

#[tokio::test]
async fn a_caller_that_disconnects_does_not_leak_the_lock() {
    let dir = tempfile::tempdir().unwrap();
    let sidecar = start_sidecar();
    let bank = BankProcess::start_with_sidecar(dir.path(), &sidecar.url()).await;

    // Disconnect while the request holds the lock.
    {
        let headers = [("x-simulate-delay", "2s")];
        let abandoned = bank.send(
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":10}"#,
            &headers,
        );
        tokio::select! {
            _ = abandoned => panic!("the request did not stall"),
            () = wait_for("the request is stalled").within(TIMEOUT).until(async || {
                bank.get("/api/status").await.1["delayed"] == 1
            }) => {}
        }
    }

    let (status, receipt) = bank
        .post("/api/deduct", json!({"userId": "ann", "amount": 10}))
        .await;
    assert_eq!(
        (status, receipt["balance"].as_i64()),
        (200, Some(80)),
        "both deductions were applied, one after the other"
    );
    let token = receipt["lock"]["fencingToken"].as_i64().unwrap();
    assert_eq!(bank.get("/api/balance/ann").await.1["lastToken"], token);

    let pay = json!({"userId": "ann", "orderId": "o-1"});
    let (_, created) = bank.post("/api/orders/o-1", json!({"amount": 80})).await;
    let created = created["lastToken"].as_i64().unwrap();
    assert!(created > 0, "an order is created under a lock");
    let (status, receipt) = bank.post("/api/payment", pay).await;
    assert_eq!(
        (status, receipt["orderStatus"].as_str()),
        (200, Some("paid")),
        "{receipt}"
    );

    // Each key has its own token. The receipt shows the token of the first key, the account.
    let account_token = bank.get("/api/balance/ann").await.1["lastToken"].as_i64();
    let order_token = bank.get("/api/orders/o-1").await.1["lastToken"].as_i64();
    assert_eq!(account_token, receipt["lock"]["fencingToken"].as_i64());
    assert!(account_token > Some(token) && order_token > Some(created));
}
