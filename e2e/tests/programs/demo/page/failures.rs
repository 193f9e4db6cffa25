//! Tests of what the page says when payments fail, and when a server or the bank is down.

use hyper::Method;
use pawl_e2e::server::{
    postgres::PostgresOptions,
    redis::{RedisOptions, RedisServer},
};
use pawl_fixtures::demo::{BankProcess, sqlite_store};
use serde_json::json;

use super::{Browser, deduct, open_account};
use crate::demo::postgres::{start_server, url};

/// Returns a condition that holds for one text that starts with `start`.
fn starts_with(start: &str) -> impl Fn(&[String]) -> bool {
    move |texts| matches!(texts, [text] if text.starts_with(start))
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn refused_payments_are_counted_by_reason() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--name", "till", "--lock-mode", "none"];
    let bank = BankProcess::start(&sqlite_store(dir.path()), &options).await;

    for (token, amount, expected) in [
        ("2", 1, 200),
        ("1", 1, 409),
        ("2", 5000, 402),
        ("2", 5000, 402),
    ] {
        let body = json!({"amount": amount}).to_string();
        let token = [("x-fence-token", token)];
        let (status, _) = bank.send(Method::POST, "/api/deduct", &body, &token).await;
        assert_eq!(status, expected);
    }

    let mut page = Browser::open(&bank.url).await;
    let row = "till No lock off – 1 3 balance too low: 2 outdated token: 1";
    page.wait_for("#replicas tr", &[row]).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_says_that_no_locks_are_granted_while_redis_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let redis = RedisServer::start(RedisOptions::default());
    let url = redis.url();
    let options = ["--name", "till", "--use-redis-lock", "--redis-url", &url];
    let bank = BankProcess::start(&sqlite_store(dir.path()), &options).await;
    deduct(&bank, "ann").await;
    let mut page = Browser::open(&bank.url).await;
    let (good, bad) = ("#replicas td:nth-child(4) .good", "#replicas .bad");

    for stop in [RedisServer::pause, RedisServer::kill] {
        redis.resume();
        page.wait_for(good, &["up"]).await;
        page.wait_for("#obstacle-note", &[]).await;

        stop(&redis);
        page.wait_for(bad, &["grants no locks"]).await;
        let explains = starts_with("No locks are granted to till: ");
        page.wait_until("#obstacle-note", explains).await;
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_notice_names_the_database_while_that_is_down() {
    let server = start_server(PostgresOptions::default());
    let bank = BankProcess::start(&url(&server, "disable"), &["--lock-mode", "none"]).await;
    let mut page = Browser::open(&bank.url).await;

    server.pause();
    let is_silent = starts_with("The bank’s database does not respond.");
    page.wait_until("#notice", is_silent).await;
    server.resume();
    page.wait_for("#notice", &[]).await;

    server.crash();
    let is_unreachable = starts_with("The bank cannot reach its database");
    page.wait_until("#notice", is_unreachable).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_notice_does_not_cover_the_target_of_the_skip_link() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--lock-mode", "none"]).await;
    // The page must be long enough for the target to reach the top.
    for number in 0..24 {
        open_account(&bank, &number.to_string()).await;
    }
    let mut page = Browser::open(&bank.url).await;
    drop(bank);
    page.wait_for("#link", &["not live"]).await;

    for width in [1280, 320] {
        page.resize(width).await;
        page.evaluate("new Promise(requestAnimationFrame)").await;
        page.map(".skip", "e.click()").await;

        let notice = "document.getElementById('notice').getBoundingClientRect()";
        let distance = format!("Math.abs(e.getBoundingClientRect().top - {notice}.bottom) < 1");
        assert_eq!(page.map("#accounts-title", &distance).await, [true]);
    }
    page.save_screenshot("skip-link").await;
}
