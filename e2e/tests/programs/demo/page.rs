//! Tests of the bank's live web page in a real browser.

use std::collections::HashSet;
use std::process::Stdio;

use hyper::Method;
use pawl_demo::clock;
use pawl_demo::http::HttpClient;
use pawl_fixtures::{
    demo::{
        BankProcess, ChildGuard, TIMEOUT, demo_command, free_port, sqlite_store, start_sidecar,
        store_checks::open_store,
    },
    wait::wait_for,
};
use rustix::process::Signal;
use serde_json::{Value, json};

mod browser;
mod failures;
mod stores;

use browser::Browser;

/// Opens or resets an account with a balance of 1000.
async fn open_account(bank: &BankProcess, user: &str) {
    let (status, _) = bank
        .post("/api/balance/init", json!({"userId": user}))
        .await;
    assert_eq!(status, 200);
}

/// Deducts 100.
async fn deduct(bank: &BankProcess, user: &str) {
    let (status, _) = bank.post("/api/deduct", json!({"userId": user})).await;
    assert_eq!(status, 200);
}

/// Deducts 100, with a stall between the read and the write.
async fn deduct_slowly(bank: &BankProcess, user: &str, delay: &str) {
    let body = json!({"userId": user}).to_string();
    let delay = [("x-simulate-delay", delay)];
    let (status, _) = bank.send(Method::POST, "/api/deduct", &body, &delay).await;
    assert_eq!(status, 200);
}

async fn wait_for_stall(bank: &BankProcess) {
    let is_stalled = async || bank.get("/api/status").await.1["delayed"] == 1;
    wait_for("the request is stalled")
        .within(TIMEOUT)
        .until(is_stalled)
        .await;
}

/// Deducts 100 twice on a bank without a lock, so that one write overwrites the other.
async fn lose_an_update(bank: &BankProcess, user: &str) {
    let overtake = async {
        wait_for_stall(bank).await;
        deduct(bank, user).await;
    };
    tokio::join!(deduct_slowly(bank, user, "2s"), overtake);
}

/// Leaves a request stalled while it holds the lock of `user`.
async fn hold_a_lock(bank: &BankProcess, user: &str) {
    tokio::select! {
        () = deduct_slowly(bank, user, "5m") => panic!("the request should still hold the lock"),
        () = wait_for_stall(bank) => {}
    }
}

async fn wait_until_ready(client: &HttpClient) {
    let responds = async || client.get("/readyz", TIMEOUT).await.is_ok();
    wait_for("the bank responds")
        .within(TIMEOUT)
        .until(responds)
        .await;
}

/// Starts a bank that has exited again, on the same port.
async fn restart(bank: &mut BankProcess, store: &str, options: &[&str]) {
    let (_, port) = bank.url.rsplit_once(':').unwrap();
    let mut command = demo_command(&["bank", "--port", port, "--store", store]);
    bank.process = ChildGuard(command.args(options).stderr(Stdio::null()).spawn().unwrap());
    wait_until_ready(&bank.client).await;
}

/// Waits until the timeline has `count` stored samples that match `condition`.
async fn wait_for_samples(bank: &BankProcess, count: usize, condition: impl Fn(&Value) -> bool) {
    wait_for("the timeline has enough samples")
        .within(TIMEOUT)
        .until(async || {
            let (_, timeline) = bank.get("/api/timeline").await;
            // The last sample is taken for the response.
            let samples = timeline["samples"].as_array().unwrap().iter().rev().skip(1);
            samples.filter(|sample| condition(sample)).count() >= count
        })
        .await;
}

#[tokio::test]
async fn the_timeline_has_the_mode_of_a_replica_that_writes_while_it_shuts_down() {
    let dir = tempfile::tempdir().unwrap();
    let store = sqlite_store(dir.path());
    let locked = BankProcess::start(&store, &["--lock-mode", "row"]).await;
    let unlocked = BankProcess::start(&store, &["--lock-mode", "none"]).await;

    // The replica deletes its report at SIGTERM, seconds before the stalled request writes.
    let shut_down = async {
        wait_for_stall(&unlocked).await;
        unlocked.process.signal(Signal::TERM);
    };
    tokio::join!(deduct_slowly(&unlocked, "1", "4s"), shut_down);

    wait_for_samples(&locked, 1, |sample| {
        sample["totals"]["balance"] == 900.0 && sample["modes"] == json!(["none", "row"])
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_shows_lost_updates_and_lock_holders() {
    let dir = tempfile::tempdir().unwrap();
    let store = sqlite_store(dir.path());
    let sidecar = start_sidecar();
    let url = sidecar.url();
    let unlocked = BankProcess::start(&store, &["--name", "<b>till-1</b>"]).await;
    let options = ["--name", "till-2", "--sidecar", &url, "--lock-ttl", "1m"];
    let locked = BankProcess::start(&store, &options).await;

    lose_an_update(&unlocked, "unlocked").await;
    deduct(&locked, "locked").await;
    let mut page = Browser::open(&unlocked.url).await;
    hold_a_lock(&locked, "locked").await;

    let tiles = [
        "No lock: money lost 100 1 lost update in 2 deductions",
        "Pawl: money lost 0 0 lost updates in 1 deduction",
        "Balance 1,800 expected: 1,700",
        "Running now 2 replicas No lock, Pawl on memory",
    ];
    page.wait_for(".tile", &tiles).await;
    let accounts = ["locked 900 900 – 1 0", "unlocked 900 800 +100 2 1"];
    assert_eq!(page.texts("#accounts tr").await, accounts);
    page.wait_for("#switching", &[]).await;

    // A name is text, even if it looks like HTML.
    let replicas = [
        "<b>till-1</b> No lock off – 2 0",
        "till-2 Pawl on memory on up 1 0",
    ];
    page.wait_for("#replicas tr", &replicas).await;

    let token = &locked.get("/api/balance/locked").await.1["lastToken"];
    let held = format!("account/locked till-2 {token} ");
    let is_held = |rows: &[String]| matches!(rows, [row] if row.starts_with(&held));
    page.wait_until("#locks tr", is_held).await;

    let backend = page.texts("#backend-note").await.concat();
    assert!(
        backend.contains("the memory of one Pawl sidecar"),
        "{backend}"
    );
    let fencing = page.texts("section:has(#replicas) .hint").await.concat();
    assert!(fencing.starts_with("With fencing, "), "{fencing}");

    page.save_screenshot("bank-light").await;
    page.use_dark_colours().await;
    page.save_screenshot("bank-dark").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_of_the_race_compares_the_modes_from_the_moment_of_the_switch() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let mut command = demo_command(&["race", "--replicas", "2", "--serve", &address, "--out"]);
    command
        .arg(dir.path())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let _race = ChildGuard(command.spawn().unwrap());

    let url = format!("http://{address}");
    wait_until_ready(&HttpClient::new(&url).unwrap()).await;
    let mut page = Browser::open(&url).await;

    let has_switched = |hints: &[String]| hints.iter().any(|hint| hint == "Pawl on memory");
    page.wait_until(".tile .hint", has_switched).await;
    assert_eq!(
        page.texts(".tile.bad .label").await,
        ["No lock: money lost"]
    );

    page.wait_for(".tile.good :not(.hint)", &["Pawl: money lost", "0"])
        .await;
    let note = "This demo switches between no lock and Pawl by itself, about every 15 s.";
    assert_eq!(page.texts("#switching").await, [note]);
    page.save_screenshot("race").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_chart_of_many_short_phases_has_a_key_at_any_width() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();

    let now = clock::wall_ms();
    let modes = ["none", "sidecar", "none", "row"];
    let modes = modes.iter().flat_map(|mode| [mode; 15]).cycle();
    let mut lost = 0;
    for (second, mode) in (0..540).zip(modes) {
        lost += i64::from(*mode == "none");
        let at_ms = now + (second - 540) * 1000;
        let expected = 1540 - second;
        let totals = json!({"balance": expected + lost, "expected": expected, "lostUpdates": lost});
        let sample = json!({"atMs": at_ms, "modes": [mode], "backends": [], "totals": totals});
        store
            .monitoring
            .add_sample(at_ms, &sample, 600_000)
            .await
            .unwrap();
    }
    store.open_account("ann", 1000).await.unwrap();
    let bank = BankProcess::start(&path, &["--lock-mode", "row"]).await;
    let mut page = Browser::open(&bank.url).await;

    for width in [1280, 360] {
        page.resize(width).await;
        assert_eq!(
            page.texts("#legend .tag").await[..3],
            ["No lock", "Pawl", "Row lock"]
        );

        // Each entry looks like its bands, and the key is above them.
        let look = "getComputedStyle(e).background";
        let key = page.map("#legend .tag", look).await;
        let bands = page.map("#timeline .phase", look).await;
        assert_eq!(
            [&bands[0], &bands[1], &bands[3]],
            [&key[0], &key[1], &key[2]]
        );
        let order = page.map("#legend, #timeline", "e.id").await;
        assert_eq!(order, ["legend", "timeline"]);

        page.save_screenshot(&format!("many-phases-{width}")).await;
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_bands_differ_without_their_colours() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();
    store.open_account("ann", 1000).await.unwrap();

    let phases = [
        json!(["none"]),
        json!(["none", "sidecar"]),
        json!(["sidecar"]),
        json!(["row"]),
        json!(["optimistic"]),
        json!(["sidecar", "row"]),
    ];
    let start_ms = clock::wall_ms() - 40_000;
    for (second, modes) in (0..30).zip(phases.iter().flat_map(|modes| [modes; 5])) {
        let at_ms = start_ms + second * 1000;
        let totals = json!({"balance": 1000, "expected": 1000, "lostUpdates": 0});
        let sample = json!({"atMs": at_ms, "modes": modes, "backends": [], "totals": totals});
        store
            .monitoring
            .insert_sample(at_ms, &sample)
            .await
            .unwrap();
    }
    let bank = BankProcess::start(&path, &["--lock-mode", "row"]).await;
    let mut page = Browser::open(&bank.url).await;
    drop(bank);
    page.wait_for("#link", &["not live"]).await;

    // The seventh band is the gap.
    let pattern = r#"getComputedStyle(e).backgroundImage.replace(/(rgba?|color)\(.*?\)/g, "")"#;
    let patterns = page.map("#legend .tag", pattern).await;
    let distinct: HashSet<&Value> = patterns.iter().collect();
    assert_eq!([patterns.len(), distinct.len()], [7, 7], "{patterns:?}");
    page.save_screenshot("grey-bands").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_says_when_a_large_deposit_hides_the_earlier_balances() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--lock-mode", "none"]).await;
    let wait_for_balance = async |balance: f64| {
        wait_for_samples(&bank, 1, |sample| sample["totals"]["balance"] == balance).await;
    };

    // Neither the first account nor a small one hides anything.
    open_account(&bank, "ann").await;
    wait_for_balance(1000.0).await;
    deduct(&bank, "ann").await;
    wait_for_balance(900.0).await;
    open_account(&bank, "bob").await;
    let mut page = Browser::open(&bank.url).await;
    page.wait_for("#balances-note", &[]).await;

    // The page cannot tell this from many small accounts that were opened in the same second.
    wait_for_balance(1900.0).await;
    let large = json!({"userId": "cat", "amount": 1_000_000});
    bank.post("/api/balance/init", large).await;
    let note = "accounts raised the total by 1,000,000. The earlier balances are not drawn";
    let explains = |notes: &[String]| notes.concat().contains(note);
    page.wait_until("#balances-note", explains).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn old_figures_look_old_and_a_notice_stays_in_view() {
    let dir = tempfile::tempdir().unwrap();
    let sidecar = start_sidecar();
    let bank = BankProcess::start_with_sidecar(dir.path(), &sidecar.url()).await;
    let mut page = Browser::open(&bank.url).await;
    hold_a_lock(&bank, "ann").await;
    page.wait_for("#locks td:first-child", &["account/ann"])
        .await;

    drop(bank);
    page.wait_until("#link", |link| link != ["live"]).await;
    page.evaluate("scrollTo(0, document.body.scrollHeight)")
        .await;

    assert_eq!(page.texts("#replicas td:nth-child(4)").await, ["unknown"]);
    assert_eq!(page.texts("#locks td:last-child").await, ["unknown"]);
    let text = page.texts("main").await.concat();
    assert!(
        !text.contains("Running now") && !text.contains(" ago"),
        "{text}"
    );
    let filter = page.map("main", "getComputedStyle(e).filter").await;
    assert_eq!(filter, ["grayscale(1)"]);

    let notice = page.texts("#notice").await.concat();
    let start = "The bank does not respond. These figures are from ";
    assert!(notice.starts_with(start), "{notice}");
    let is_in_view = "scrollY > 200 && e.getBoundingClientRect().top >= 0";
    assert_eq!(page.map("#notice", is_in_view).await, [true]);
    page.save_screenshot("stale").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_locks_of_a_sidecar_that_is_down_are_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let sidecar = start_sidecar();
    let url = sidecar.url();
    let options = ["--name", "till", "--sidecar", &url];
    let bank = BankProcess::start(&sqlite_store(dir.path()), &options).await;
    let mut page = Browser::open(&bank.url).await;

    drop(sidecar);
    page.wait_for("#replicas td:nth-child(4)", &["down"]).await;

    let note = "The locks of till are unknown while the sidecar is down.";
    assert_eq!(page.texts("section:has(#locks) .empty").await, [note]);
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_narrow_window_has_every_figure() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--lock-mode", "none"]).await;
    lose_an_update(&bank, "ann").await;
    let mut page = Browser::open(&bank.url).await;

    for width in [640, 320] {
        page.resize(width).await;
        assert_eq!(page.texts("#accounts tr").await, ["ann 900 800 +100 2 1"]);

        // Only a table's own scroller may have content beyond its edge.
        let overflows = page
            .map("html, section, .tile", "e.scrollWidth > e.clientWidth")
            .await;
        assert!(!overflows.contains(&json!(true)), "{width}: {overflows:?}");
        let fits = "e.getBBox().width <= e.ownerSVGElement.clientWidth";
        assert_eq!(page.map("text.panel", fits).await, [true, true], "{width}");

        page.map(".skip", "e.focus()").await;
        let edges = "[e.getBoundingClientRect().top, e.getBoundingClientRect().bottom]";
        let edges = page.map(".skip, h1", edges).await;
        assert!(
            edges[0][1].as_f64() <= edges[1][0].as_f64(),
            "the link covers the title"
        );
        page.save_screenshot(&format!("narrow-{width}")).await;
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_refresh_keeps_the_selection_and_the_scroll_position() {
    let dir = tempfile::tempdir().unwrap();
    let sidecar = start_sidecar();
    let bank = BankProcess::start_with_sidecar(dir.path(), &sidecar.url()).await;
    let mut page = Browser::open(&bank.url).await;
    page.resize(360).await;

    // Select from a name to a figure. The figure then changes, and the row moves down and up.
    let select = "const [name, balance] = document.querySelector('#accounts tr').cells;
        getSelection().setBaseAndExtent(name.firstChild, 1, balance.firstChild, 3)";
    let selected = "getSelection().toString()";
    page.evaluate(select).await;
    open_account(&bank, "bob").await;
    page.wait_for("#accounts td:first-child", &["bob", "ann"])
        .await;
    assert_eq!(page.evaluate(selected).await, "nn\t100");
    open_account(&bank, "ann").await;
    page.wait_for("#accounts td:first-child", &["ann", "bob"])
        .await;
    assert_eq!(page.evaluate(selected).await, "nn\t1,0");

    // Scroll the table of locks, which then loses the row that made it wide.
    hold_a_lock(&bank, "a-customer-with-a-long-name").await;
    page.wait_until("#locks tr", |rows| rows.len() == 1).await;
    let scroller = ".scroll:has(#locks)";
    page.map(scroller, "e.scrollLeft = 150").await;
    drop(sidecar);
    page.wait_for("#locks tr", &[]).await;
    assert_eq!(page.map(scroller, "e.scrollLeft").await, [150]);
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_loads_nothing_from_other_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let bank = BankProcess::start(&sqlite_store(dir.path()), &["--lock-mode", "none"]).await;

    for (path, media_type) in [
        ("/", "text/html"),
        ("/page.css", "text/css"),
        ("/page.js", "text/javascript"),
        ("/timeline.js", "text/javascript"),
    ] {
        let response = bank.send_raw(Method::GET, path, "", &[]).await;
        assert_eq!(response.status(), 200);

        assert!(
            response.headers()["content-type"]
                .to_str()
                .unwrap()
                .starts_with(media_type)
        );
        let policy = response.headers()["content-security-policy"]
            .to_str()
            .unwrap();
        assert!(
            policy.contains("default-src 'none'") && !policy.contains("unsafe"),
            "{policy}"
        );

        let text = String::from_utf8(response.body().to_vec()).unwrap();
        let without_svg_namespace = text.replace("http://www.w3.org/2000/svg", "");
        assert!(
            !without_svg_namespace.contains("http:") && !without_svg_namespace.contains("https:"),
            "{path}"
        );
    }

    let html = bank.get_text("/").await;
    for needed in [
        "lang=\"en\"",
        "<main>",
        "<h1>",
        "scope=\"col\"",
        "role=\"status\"",
        "<noscript>",
        "name=\"viewport\"",
    ] {
        assert!(html.contains(needed), "{needed} is missing");
    }

    let mut page = Browser::open(&bank.url).await;
    assert_eq!(page.texts(".tile strong").await[..3], ["–", "–", "0"]);
    page.wait_for("#accounts tr, tfoot tr", &[]).await;
    assert_eq!(page.texts("#no-accounts").await.len(), 1);
    page.save_screenshot("bank-empty").await;
}
