//! Tests of the bank's API, with bank processes that store their data in SQLite.

use std::time::Duration;

use futures::future::join_all;
use hyper::Method;
use rustix::process::Signal;
use serde_json::json;

use crate::support::{Bank, books, sidecar, until};

#[tokio::test]
async fn an_account_is_opened_read_and_spent_from() {
    let dir = tempfile::tempdir().unwrap();
    let bank = Bank::start(
        &books(dir.path()),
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
    let metrics = bank.text("/metrics").await;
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
async fn two_replicas_without_a_lock_lose_money_and_say_so() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--lock-mode", "none", "--think", "150ms"];
    let a = Bank::start(&books(dir.path()), &options).await;
    let b = Bank::start(&books(dir.path()), &options).await;
    a.post(
        "/api/balance/init",
        json!({"userId": "ann", "balance": 1000}),
    )
    .await;

    let deduct = json!({"userId": "ann", "amount": 100});
    let (x, y) = tokio::join!(
        a.post("/api/deduct", deduct.clone()),
        b.post("/api/deduct", deduct)
    );
    assert_eq!((x.0, y.0), (200, 200));

    let (_, account) = b.get("/api/balance/ann").await;
    let shown = ["balance", "expected", "lostUpdates"].map(|n| account[n].as_i64().unwrap());
    assert_eq!(shown, [900, 800, 1]);
    assert!(
        a.text("/metrics")
            .await
            .lines()
            .any(|l| l == "bank_lost_updates_total 1")
    );
}

#[tokio::test]
async fn row_and_optimistic_lose_nothing_on_two_replicas() {
    for mode in ["row", "optimistic"] {
        let dir = tempfile::tempdir().unwrap();
        let options = ["--lock-mode", mode, "--think", "10ms", "--lock-wait", "30s"];
        let banks = [
            Bank::start(&books(dir.path()), &options).await,
            Bank::start(&books(dir.path()), &options).await,
        ];
        banks[0]
            .post(
                "/api/balance/init",
                json!({"userId": "ann", "balance": 1000}),
            )
            .await;

        let deduct = json!({"userId": "ann", "amount": 100});
        let answers =
            join_all((0..14).map(|i| banks[i % 2].post("/api/deduct", deduct.clone()))).await;
        let mut statuses: Vec<u16> = answers.iter().map(|(status, _)| *status).collect();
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
async fn an_order_is_paid_once_and_together_with_the_account() {
    let dir = tempfile::tempdir().unwrap();
    let bank = Bank::start(
        &books(dir.path()),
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
    let (x, y) = tokio::join!(pay("o-1"), pay("o-1"));
    let mut statuses = [x.0, y.0];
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
async fn the_fence_refuses_late_writes() {
    let dir = tempfile::tempdir().unwrap();
    let bank = Bank::start(
        &books(dir.path()),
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
    let (late, early) = tokio::join!(patch("4", "400ms"), patch("5", "0s"));
    assert_eq!((late.1["code"].as_str(), early.0), (Some("stale"), 200));
    assert_eq!(bank.get("/api/orders/o-1").await.1["callerToken"], 5);
}

#[tokio::test]
async fn pending_requests_are_answered_at_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let mut bank = Bank::start(
        &books(dir.path()),
        &["--lock-mode", "none", "--think", "0s"],
    )
    .await;
    bank.post(
        "/api/balance/init",
        json!({"userId": "ann", "balance": 100}),
    )
    .await;

    let headers = [("x-simulate-delay", "800ms")];
    let deduct = bank.send(
        Method::POST,
        "/api/deduct",
        r#"{"userId":"ann","amount":10}"#,
        &headers,
    );
    let (answer, ()) = tokio::join!(deduct, async {
        until("the request is stalled", async || {
            bank.get("/api/status").await.1["delayed"] == 1
        })
        .await;
        bank.process.signal(Signal::TERM);
        until("the bank refuses new requests", async || {
            bank.client
                .get("/livez", Duration::from_secs(5))
                .await
                .is_err()
        })
        .await;
    });

    assert_eq!(answer.0, 200);
    assert_eq!(bank.process.ended().await.code(), Some(0));

    let bank = Bank::start(&books(dir.path()), &["--lock-mode", "none"]).await;
    assert_eq!(bank.get("/api/balance/ann").await.1["balance"], 90);
}

#[tokio::test]
async fn a_caller_that_leaves_does_not_leave_the_lock_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (sidecar, _process) = sidecar(dir.path()).await;
    let bank = Bank::start_with_sidecar(dir.path(), &sidecar).await;

    // Disconnect while the request holds the lock.
    {
        let headers = [("x-simulate-delay", "500ms")];
        let left = bank.send(
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":10}"#,
            &headers,
        );
        tokio::select! {
            _ = left => panic!("the request did not stall"),
            () = until("the request is stalled", async || {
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
    let of_account = bank.get("/api/balance/ann").await.1["lastToken"].as_i64();
    let of_order = bank.get("/api/orders/o-1").await.1["lastToken"].as_i64();
    assert_eq!(of_account, receipt["lock"]["fencingToken"].as_i64());
    assert!(of_account > Some(token) && of_order > Some(created));
}
