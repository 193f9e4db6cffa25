//! Tests that the bank rejects each kind of invalid request with the right problem document.

use hyper::Method;
use pawl_fixtures::demo::{BankProcess, sqlite_store};

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "it is one table")]
async fn invalid_requests_are_rejected_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--lock-mode", "none"]).await;
    let json = ("content-type", "application/json");
    let large = format!(
        r#"{{"userId":"ann","amount":1,"x":"{}"}}"#,
        "x".repeat(9000)
    );

    for (method, path, body, header, status, code) in [
        (Method::POST, "/api/deduct", "{", json, 400, "malformed"),
        (Method::POST, "/api/deduct", "[]", json, 422, "invalid"),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":1,"more":1}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":1.5}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":0}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":-5}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":99999999999999999999}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"a/b","amount":1}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":1001}"#,
            json,
            402,
            "insufficient",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":1}"#,
            ("x-fence-token", "-1"),
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/deduct",
            r#"{"userId":"ann","amount":1}"#,
            ("x-simulate-delay", "soon"),
            422,
            "invalid",
        ),
        (Method::POST, "/api/deduct", &large, json, 413, "too_large"),
        (
            Method::POST,
            "/api/balance/init",
            r#"{"userId":"ann","balance":-1}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/orders/o",
            r#"{"amount":0}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::PATCH,
            "/api/orders/o",
            r#"{"status":"lost"}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::PATCH,
            "/api/orders/o",
            r#"{"status":"shipped"}"#,
            json,
            409,
            "status",
        ),
        (
            Method::POST,
            "/api/orders/o",
            r#"{"status":"paid","amount":5}"#,
            json,
            422,
            "invalid",
        ),
        (
            Method::POST,
            "/api/balance/init",
            r#"{"amount":1,"balance":1}"#,
            json,
            422,
            "invalid",
        ),
        (Method::GET, "/api/orders/%2e%2e", "", json, 422, "invalid"),
        (Method::GET, "/api/deduct", "", json, 405, "method"),
        (Method::DELETE, "/api/orders/o", "", json, 405, "method"),
        (Method::GET, "/nothing", "", json, 404, "no_route"),
    ] {
        let response = bank.send_raw(method.clone(), path, body, &[header]).await;
        let problem: serde_json::Value = serde_json::from_slice(response.body()).unwrap();

        let actual = (
            response.status().as_u16(),
            problem["code"].as_str(),
            problem["status"].as_u64(),
        );
        assert_eq!(
            actual,
            (status, Some(code), Some(u64::from(status))),
            "{method} {path} {body:.80}"
        );
        assert_eq!(
            response.headers()["content-type"],
            "application/problem+json"
        );
        assert!(
            problem["detail"]
                .as_str()
                .is_some_and(|detail| detail.len() > 5),
            "{problem}"
        );
        assert_eq!(response.headers().contains_key("allow"), status == 405);
    }
}

#[tokio::test]
async fn errors_name_the_field() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--lock-mode", "none"]).await;

    for (body, expected) in [
        (r#"{"amount":1,"amount":2}"#, "duplicate field `amount`"),
        (r#"{"amount":"100"}"#, "amount: expected an integer"),
        (r#"{"amount":1000000000001}"#, "from 1 to 1000000000000"),
        (r#"{"userId":-1}"#, "userId: expected a name"),
        (r#"{"status":"lost"}"#, "status: expected one of pending, "),
        ("[1,1,null]", "a JSON object"),
        ("{} {}", "trailing characters"),
    ] {
        let (_, problem) = bank.send(Method::POST, "/api/orders/o", body, &[]).await;
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.contains(expected), "{body}: {detail}");
    }
}
