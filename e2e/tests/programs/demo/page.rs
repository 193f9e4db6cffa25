//! Tests of the bank's live web page in a real browser.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hyper::Method;
use pawl_fixtures::demo::{
    BankProcess, ChildGuard, demo_command, run_to_completion, sqlite_store, start_sidecar,
    store_checks::open_store, wait_until,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Loads `url` in headless Chromium, and lets its scripts run for four seconds of virtual time.
/// Returns the resulting DOM and the path of a screenshot.
async fn render_page(url: &str, name: &str, dark: bool) -> (String, PathBuf) {
    let chromium = [
        "/usr/bin/chromium",
        "/usr/bin/chromium-browser",
        "/usr/bin/google-chrome",
    ];
    let Some(chromium) = chromium.iter().find(|path| Path::new(path).exists()) else {
        panic!("this test needs a browser: apt-get install -y --no-install-recommends chromium");
    };

    let screenshot_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/screenshots");
    std::fs::create_dir_all(&screenshot_dir).unwrap();
    let screenshot = screenshot_dir
        .canonicalize()
        .unwrap()
        .join(format!("{name}.png"));
    let _ = std::fs::remove_file(&screenshot);

    let profile = tempfile::tempdir().unwrap();
    let mut command = Command::new(chromium);
    command.args([
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--no-first-run",
        "--disable-background-networking",
    ]);
    command.args([
        "--disable-component-update",
        "--disable-sync",
        "--disable-dev-shm-usage",
        "--hide-scrollbars",
    ]);
    command.args([
        "--window-size=1280,1000",
        "--virtual-time-budget=4000",
        "--dump-dom",
    ]);
    if dark {
        command.arg("--blink-settings=preferredColorScheme=0");
    }
    command.arg(format!("--user-data-dir={}", profile.path().display()));
    command
        .arg(format!("--screenshot={}", screenshot.display()))
        .arg(url);

    let output = run_to_completion(command).await;
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    (String::from_utf8(output.stdout).unwrap(), screenshot)
}

/// Returns the text of the element with the given id.
fn element_text(dom: &str, id: &str) -> String {
    let (_, rest) = dom
        .split_once(&format!("id=\"{id}\""))
        .unwrap_or_else(|| panic!("{id} is missing in\n{dom}"));
    let (_, rest) = rest.split_once('>').unwrap();
    rest.split_once('<').unwrap().0.to_owned()
}

/// Returns the text of each row in the table body with the given id.
fn table_rows(dom: &str, id: &str) -> Vec<String> {
    let (_, rest) = dom
        .split_once(&format!("<tbody id=\"{id}\">"))
        .unwrap_or_else(|| panic!("{id} is missing in\n{dom}"));
    let body = rest.split_once("</tbody>").unwrap().0;

    let strip_tags = |row: &str| {
        let texts = row
            .split('<')
            .filter_map(|part| part.split_once('>'))
            .map(|(_, text)| text.trim());
        texts
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    };

    body.split("<tr")
        .skip(1)
        .map(|row| strip_tags(&format!("<tr{row}")))
        .collect()
}

/// Returns the numeric attribute `name` of each element whose start tag begins with `start`.
fn attributes(dom: &str, start: &str, name: &str) -> Vec<f64> {
    let attribute = |element: &str| {
        let (_, rest) = element.split_once(&format!(" {name}=\"")).unwrap();
        rest.split_once('"').unwrap().0.parse().unwrap()
    };
    dom.split(start).skip(1).map(attribute).collect()
}

/// Returns the y coordinates of the timeline's line with the given class.
fn line_heights(dom: &str, class: &str) -> Vec<f64> {
    let start = format!("<polyline class=\"{class}\" points=\"");
    let (_, rest) = dom.split_once(&start).unwrap();
    let points = rest.split_once('"').unwrap().0.split(' ');
    points
        .map(|point| point.split_once(',').unwrap().1.parse().unwrap())
        .collect()
}

/// Sends pairs of concurrent deductions from the account `ann` until the guard is dropped.
fn start_load(bank: &BankProcess) -> ChildGuard {
    let mut command = demo_command(&["load", "--url", &bank.url, "--user", "ann"]);
    command.args(["--rate", "4", "--burst", "2", "--for", "1h"]);
    ChildGuard(command.stderr(Stdio::null()).spawn().unwrap())
}

/// Waits until the timeline has `count` samples that match `condition`.
async fn wait_for_samples(bank: &BankProcess, count: usize, condition: impl Fn(&Value) -> bool) {
    wait_until("the timeline has enough samples", async || {
        let (_, timeline) = bank.get("/api/timeline").await;
        let samples = timeline["samples"].as_array().unwrap().iter();
        samples.filter(|sample| condition(sample)).count() >= count
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_timeline_shows_that_the_losses_end_where_the_lock_begins() {
    let dir = tempfile::tempdir().unwrap();
    let store = sqlite_store(dir.path());
    let (sidecar, _process) = start_sidecar(dir.path()).await;

    // While updates are being lost, the page is red.
    let mut unlocked =
        BankProcess::start(&store, &["--lock-mode", "none", "--think", "100ms"]).await;
    let load = start_load(&unlocked);
    wait_for_samples(&unlocked, 3, |sample| {
        sample["totals"]["lostUpdates"] != 0.0
    })
    .await;

    let (dom, _) = render_page(&unlocked.url, "timeline-unlocked", false).await;
    assert!(dom.contains(r#"class="tile bad" id="lost-tile""#), "{dom}");
    assert!(dom.contains(r#"<tr class="wrong">"#), "{dom}");
    assert!(!dom.contains(r#"class="marker""#), "{dom}");

    // Replace the replica with one that uses Pawl, so the history can come only from the store.
    drop(load);
    unlocked.process.signal(Signal::TERM);
    unlocked.process.wait().await;
    let locked = BankProcess::start(&store, &["--sidecar", &sidecar, "--policy", "accounts"]).await;

    let deduct = || locked.post("/api/deduct", json!({"userId": "ann", "amount": 1}));
    let (first, second) = tokio::join!(deduct(), deduct());
    assert_eq!((first.0, second.0), (200, 200));

    // The page stays red for five seconds after the last loss, and there is one sample a second.
    wait_for_samples(&locked, 7, |sample| sample["modes"] == json!(["sidecar"])).await;

    let (dom, _) = render_page(&locked.url, "timeline-locked", true).await;
    assert!(dom.contains(r#"class="tile good" id="lost-tile""#), "{dom}");
    assert!(!dom.contains(r#"<tr class="wrong">"#), "{dom}");
    assert_eq!(element_text(&dom, "lost-recently"), "0");
    assert_ne!(element_text(&dom, "lost"), "0");

    // The two modes may share a second, which makes a short phase between them.
    assert!(dom.contains("Lock modes: No lock, then "), "{dom}");
    assert!(dom.contains(", then Pawl on memory\""), "{dom}");
    let markers = attributes(&dom, r#"<line class="marker""#, "x1");
    let losses = attributes(&dom, r#"<rect class="lost""#, "x");
    assert!((1..=2).contains(&markers.len()), "{dom}");
    assert!(losses.len() >= 2, "{dom}");
    assert!(losses.iter().all(|x| x < markers.last().unwrap()), "{dom}");

    // The legend has both modes, in the colours of their bands.
    assert!(dom.contains(r#""tag bad">No lock<"#), "{dom}");
    assert!(dom.contains(r#""tag good">Pawl on memory<"#), "{dom}");

    // The lost deductions leave the actual balance above the expected one, and y grows downwards.
    let [actual, expected] = ["actual", "expected"].map(|class| line_heights(&dom, class));
    let gaps: Vec<f64> = std::iter::zip(actual, expected)
        .map(|(actual, expected)| expected - actual)
        .collect();
    assert!(gaps.last().unwrap() > &(gaps[0] + 10.0), "{gaps:?}");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_timeline_has_the_mode_of_a_replica_that_writes_while_it_shuts_down() {
    let dir = tempfile::tempdir().unwrap();
    let store = sqlite_store(dir.path());
    let locked = BankProcess::start(&store, &["--lock-mode", "row"]).await;
    let unlocked = BankProcess::start(&store, &["--lock-mode", "none"]).await;

    // The replica deletes its report at SIGTERM, seconds before the stalled request writes.
    let delay = [("x-simulate-delay", "4s")];
    let write = unlocked.send(Method::POST, "/api/deduct", r#"{"amount":100}"#, &delay);
    let shut_down = async {
        let is_stalled = async || unlocked.get("/api/status").await.1["delayed"] == 1;
        wait_until("the request is stalled", is_stalled).await;
        unlocked.process.signal(Signal::TERM);
    };
    let ((status, _), ()) = tokio::join!(write, shut_down);
    assert_eq!(status, 200);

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
    let (sidecar, _process) = start_sidecar(dir.path()).await;
    // The requests without a lock must overlap even on a busy machine.
    let unlocked = ["--lock-mode", "none", "--think", "2s"];
    let locked = [
        "--sidecar",
        sidecar.as_str(),
        "--policy",
        "accounts",
        "--lock-ttl",
        "60s",
        "--think",
        "0s",
        "--name",
        "till-3",
    ];
    let a = BankProcess::start(&store, &[&unlocked[..], &["--name", "till-1"]].concat()).await;
    let b = BankProcess::start(&store, &[&unlocked[..], &["--name", "till-2"]].concat()).await;
    let c = BankProcess::start(&store, &locked).await;

    for (bank, user) in [(&a, "unlocked"), (&c, "locked")] {
        bank.post(
            "/api/balance/init",
            json!({"userId": user, "balance": 1000}),
        )
        .await;
    }

    // In each iteration, the two banks without a lock lose one update.
    for _ in 0..2 {
        let deduct = json!({"userId": "unlocked", "amount": 100});
        tokio::join!(
            a.post("/api/deduct", deduct.clone()),
            b.post("/api/deduct", deduct)
        );
        c.post("/api/deduct", json!({"userId": "locked", "amount": 150}))
            .await;
    }

    // Stall a request while it holds the lock, so that the page has a holder to show.
    let body = r#"{"userId":"locked","amount":50}"#;
    let long_delay = [("x-simulate-delay", "100s")];
    let holding = c.send(Method::POST, "/api/deduct", body, &long_delay);
    tokio::select! {
        _ = holding => panic!("the request should still be holding the lock"),
        () = wait_until("the overview shows the lock", async || {
            let (_, overview) = a.get("/api/overview").await;
            overview["replicas"].as_array().is_some_and(|reports| reports.len() == 3
                && reports[2]["locks"]["leases"][0].is_object()
                && reports[0]["deductions"]["applied"] == 2)
        }) => {}
    }

    let (dom, screenshot) = render_page(&a.url, "bank-light", false).await;
    assert!(dom.contains("data-ready=\"true\""), "{dom}");
    let sums = ["balance", "expected", "lost", "count", "modes"].map(|id| element_text(&dom, id));
    assert_eq!(
        sums,
        ["1,500", "1,300", "2", "3", "No lock, Pawl on memory"]
    );
    assert_eq!(
        table_rows(&dom, "accounts"),
        ["locked 700 700 – 2 0", "unlocked 800 600 +200 4 2"]
    );

    let replicas = table_rows(&dom, "replicas");
    assert_eq!(
        replicas,
        [
            "till-1 No lock off – 2 0",
            "till-2 No lock off – 2 0",
            "till-3 Pawl on memory on up 2 0"
        ]
    );

    let locks = table_rows(&dom, "locks");
    assert_eq!(locks.len(), 1, "{locks:?}");
    let token = &c.get("/api/balance/locked").await.1["lastToken"];
    let held = format!("account/locked till-3 {token} ");
    assert!(locks[0].starts_with(&held), "{locks:?}");

    assert_eq!(element_text(&dom, "link"), "live");
    assert!(
        std::fs::metadata(&screenshot).unwrap().len() > 20_000,
        "{}",
        screenshot.display()
    );

    let (dom, _) = render_page(&a.url, "bank-dark", true).await;
    assert!(dom.contains("data-ready=\"true\""), "{dom}");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_shows_one_holder_although_the_reports_are_from_different_moments() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let bank = BankProcess::start(&path, &["--lock-mode", "none"]).await;
    let store = open_store(&path, None).await.unwrap();

    // The latest holder is neither in the first report nor in the last.
    let keep_reporting = async {
        loop {
            for (name, token) in [("till-1", 8), ("till-2", 10), ("till-3", 9)] {
                let lease = json!({"key": "account/ann", "owner": name, "fencingToken": token});
                let (_, mut report) = bank.get("/api/status").await;
                report["name"] = name.into();
                report["locks"] = json!({"leases": [lease]});
                store.publish_report(name, &report).await.unwrap();
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let render = async {
        let has_reports = async || bank.get("/api/overview").await.1["replicas"][3].is_object();
        wait_until("the overview has all reports", has_reports).await;
        render_page(&bank.url, "bank-one-holder", false).await
    };
    let (dom, _) = tokio::select! {
        page = render => page,
        never = keep_reporting => never,
    };

    assert_eq!(table_rows(&dom, "locks"), ["account/ann till-2 10 –"]);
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

    let (dom, _) = render_page(&bank.url, "bank-empty", false).await;
    assert_eq!(element_text(&dom, "lost"), "0");
    assert!(table_rows(&dom, "accounts").is_empty());
    assert!(
        dom.contains("<p class=\"empty\" id=\"no-accounts\">"),
        "{dom}"
    );
}
