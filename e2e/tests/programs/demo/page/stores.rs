//! Tests of the page that run once on SQLite and once on Postgres.

use std::time::Duration;

use futures::future::{join_all, select_all};
use pawl_demo::clock;
use pawl_e2e::server::postgres::PostgresOptions;
use pawl_fixtures::demo::{BankProcess, TIMEOUT, sqlite_store, start_sidecar};
use pawl_fixtures::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    Browser, deduct, hold_a_lock, lose_an_update, open_account, restart, wait_for_samples,
};
use crate::demo::postgres::{start_server, url};

/// Defines a module with a test for each store, which calls the function of the same name.
macro_rules! on_both_stores {
    ($(#[$attribute:meta])* $name:ident) => {
        mod $name {
            use super::*;

            #[tokio::test]
            $(#[$attribute])*
            async fn on_sqlite() {
                let dir = tempfile::tempdir().unwrap();
                $name(&sqlite_store(dir.path())).await;
            }

            #[tokio::test]
            $(#[$attribute])*
            async fn on_postgres() {
                let server = start_server(PostgresOptions::default());
                $name(&url(&server, "disable")).await;
            }
        }
    };
}

on_both_stores!(
    #[ignore = "needs Chromium"]
    a_restart_in_another_mode_leaves_a_gap_and_the_loss_with_its_mode
);
async fn a_restart_in_another_mode_leaves_a_gap_and_the_loss_with_its_mode(store: &str) {
    let sidecar = start_sidecar();
    let url = sidecar.url();
    let mut bank = BankProcess::start(store, &["--lock-mode", "none"]).await;
    open_account(&bank, "ann").await;
    let mut page = Browser::open(&bank.url).await;

    lose_an_update(&bank, "ann").await;
    bank.process.signal(Signal::TERM);
    bank.process.wait().await;
    page.wait_until("#link", |link| link != ["live"]).await;
    tokio::time::sleep(Duration::from_secs(4)).await;

    let restarted_at = clock::wall_ms();
    restart(&mut bank, store, &["--sidecar", &url]).await;
    tokio::join!(deduct(&bank, "ann"), deduct(&bank, "ann"));
    wait_for_samples(&bank, 4, |s| s["atMs"].as_i64() > Some(restarted_at)).await;

    // The page that stayed open recovers by itself.
    let key = ["No lock", "No data", "Pawl on memory"];
    page.wait_for("#legend .tag", &key).await;
    page.wait_for("#notice", &[]).await;
    assert_eq!(page.texts("polyline.actual").await.len(), 2, "two lines");

    let tiles = [
        "No lock: money lost 100 1 lost update in 2 deductions",
        "Pawl: money lost 0 0 lost updates in 2 deductions",
        "Balance 700 expected: 600",
        "Running now 1 replica Pawl on memory",
    ];
    page.wait_for(".tile", &tiles).await;
    assert_eq!(
        page.texts(".tile.bad .label").await,
        ["No lock: money lost"]
    );
    assert_eq!(page.texts(".tile.good .label").await, ["Pawl: money lost"]);

    // The bar of the loss ends within the first band. A redraw moves both, so read them at once.
    let overhang = "[e, document.querySelector('foreignObject:has(.unlocked)')]\
        .map(it => it.getBBox().x + it.getBBox().width).reduce((bar, band) => bar - band)";
    let overhangs = page.map("rect.lost", overhang).await;
    assert_eq!(overhangs.len(), 1);
    assert!(overhangs[0].as_f64().unwrap() < 0.1, "{overhangs:?}");

    // The loss leaves the actual balance above the expected one, and y grows downwards.
    let last_y = "[...e.points].at(-1).y";
    let actual = page.map("polyline.actual", last_y).await;
    let expected = page.map("polyline.expected", last_y).await;
    assert!(actual[1].as_f64() < expected[1].as_f64());

    let kind = if store.starts_with("postgres:") {
        "postgres"
    } else {
        "sqlite"
    };
    page.save_screenshot(&format!("restart-{kind}")).await;
}

on_both_stores!(
    #[ignore = "needs Chromium"]
    the_accounts_add_up_to_the_totals
);
async fn the_accounts_add_up_to_the_totals(store: &str) {
    let bank = BankProcess::start(store, &["--lock-mode", "none"]).await;
    open_account(&bank, "oldest").await;
    lose_an_update(&bank, "oldest").await;
    for number in 1..28 {
        open_account(&bank, &format!("user-{number}")).await;
    }
    let mut page = Browser::open(&bank.url).await;

    lose_an_update(&bank, "user-26").await;
    open_account(&bank, "user-26").await;
    lose_an_update(&bank, "user-27").await;

    let sums = [
        "4 older accounts 3,900 3,800 +100 2 1",
        "Before resets – – +100 2 1",
        "Total 27,800 27,600 +300 6 3",
    ];
    page.wait_for("tfoot tr", &sums).await;
    let rows = page.texts("#accounts tr").await;
    assert_eq!(rows.len(), 24);
    let newest = ["user-26 1,000 1,000 – 0 0", "user-27 900 800 +100 2 1"];
    assert_eq!(rows[..2], newest);
    page.wait_for("#accounts .bad", &[]).await;

    let figures = ["300", "–", "27,800", "1 replica"];
    assert_eq!(page.texts(".tile strong").await, figures);
    let balance = &page.texts(".tile").await[2];
    assert!(
        balance.ends_with("another 100 lost before resets"),
        "{balance}"
    );

    page.evaluate("document.querySelector('tfoot').scrollIntoView(false)")
        .await;
    page.save_screenshot("many-accounts").await;
}

on_both_stores!(the_figures_agree_while_deductions_are_made);
async fn the_figures_agree_while_deductions_are_made(store: &str) {
    let bank = BankProcess::start(store, &["--lock-mode", "none", "--think", "0s"]).await;
    open_account(&bank, "ann").await;

    for _ in 0..100 {
        let pay = || bank.post("/api/deduct", json!({"userId": "ann", "amount": 2}));
        let (_, _, _, (_, overview)) = tokio::join!(pay(), pay(), pay(), bank.get("/api/overview"));

        let (account, result) = (&overview["accounts"][0], &overview["results"][0]);
        for name in ["deductions", "lostUpdates"] {
            assert_eq!(account[name].as_f64(), result[name].as_f64(), "{overview}");
        }
        assert_eq!(overview["accountSums"], json!([]), "{overview}");
    }
}

on_both_stores!(replicas_and_samples_stay_current_while_all_payments_wait);
async fn replicas_and_samples_stay_current_while_all_payments_wait(store: &str) {
    let busy = BankProcess::start(store, &["--name", "a", "--lock-mode", "row"]).await;
    let _idle = BankProcess::start(store, &["--name", "b", "--lock-mode", "row"]).await;
    hold_a_lock(&busy, "ann").await;

    // These are more than the replica has connections.
    let pay = |_| Box::pin(busy.post("/api/deduct", json!({"userId": "ann"})));
    let payments = select_all((0..20).map(pay));

    // A report from before the payments has expired by then.
    let later_ms = clock::wall_ms() + 5000;
    let is_later = |at_ms: &Value| at_ms.as_i64() > Some(later_ms);
    let observe = async {
        wait_for_samples(&busy, 1, |sample| is_later(&sample["atMs"])).await;
        wait_for("both replicas are listed")
            .within(TIMEOUT)
            .until(async || {
                let (_, overview) = busy.get("/api/overview").await;
                let replicas = overview["replicas"].as_array().unwrap().iter();
                replicas.filter(|r| is_later(&r["seenAtMs"])).count() == 2
            })
            .await;
    };

    tokio::select! {
        (response, ..) = payments => panic!("the page waited for a payment: {response:?}"),
        () = observe => {}
    }
}

/// Sends 150 payments at once, to three accounts. Without a lock, most of them are lost.
async fn flood(bank: &BankProcess) {
    let body = |number| json!({"userId": number % 3, "amount": 1});
    let payments = (0..150).map(|number| bank.post("/api/deduct", body(number)));
    for (status, response) in join_all(payments).await {
        assert_eq!(status, 200, "{response}");
    }
}

/// Returns the number of lost updates, after checking that the bars add up to it.
async fn check_bars(bank: &BankProcess) -> f64 {
    let (_, overview) = bank.get("/api/overview").await;
    let lost = |entry: &Value| entry["lostUpdates"].as_f64().unwrap();

    let bars = overview["timeline"]["losses"].as_array().unwrap();
    assert!(bars.iter().all(|bar| lost(bar) > 0.0), "{overview}");
    let difference = bars.iter().map(lost).sum::<f64>() - lost(&overview["results"][0]);
    assert!(difference.abs() < 0.5, "{overview}");

    lost(&overview["results"][0])
}

on_both_stores!(the_bars_add_up_to_the_total_during_a_flood);
async fn the_bars_add_up_to_the_total_during_a_flood(store: &str) {
    let options = ["--lock-mode", "none", "--think", "200ms"];
    let bank = BankProcess::start(store, &options).await;

    let keep_checking = async {
        loop {
            check_bars(&bank).await;
        }
    };
    tokio::select! {
        () = flood(&bank) => {}
        () = keep_checking => {}
    }

    assert!(check_bars(&bank).await > 0.0);
}

on_both_stores!(
    #[ignore = "needs Chromium"]
    the_heights_of_the_bars_add_up_to_the_tile
);
async fn the_heights_of_the_bars_add_up_to_the_tile(store: &str) {
    let options = ["--lock-mode", "none", "--think", "200ms"];
    let bank = BankProcess::start(store, &options).await;
    flood(&bank).await;
    lose_an_update(&bank, "ann").await;
    let lost = check_bars(&bank).await;

    let mut page = Browser::open(&bank.url).await;
    let hint = format!("{lost} lost updates in 152 deductions");
    assert_eq!(page.texts(".tile.bad .hint").await, [hint]);
    let note = format!("The bars add up to {lost} lost updates.");
    assert_eq!(page.texts("#losses-note").await, [note]);

    // Each bar has the height of its tooltip's count, but at least a pixel.
    let grid = page.map("line.grid", "e.y1.baseVal.value").await;
    let max: f64 = page.texts("text.axis").await[1].parse().unwrap();
    let unit = (grid[0].as_f64().unwrap() - grid[1].as_f64().unwrap()) / max;
    let read = "[parseInt(e.textContent), e.height.baseVal.value]";
    let bars = page.map("rect.lost", read).await;
    let bars: Vec<(f64, f64)> = serde_json::from_value(bars.into()).unwrap();
    for (count, height) in &bars {
        assert!(
            (height - f64::max(count * unit, 1.0)).abs() < 0.01,
            "{bars:?}"
        );
    }
    let drawn: f64 = bars.iter().map(|(count, _)| count).sum();
    assert!((drawn - lost).abs() < 0.5, "{drawn} of {lost}");
}
