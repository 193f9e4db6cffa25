//! Tests of the data behind the live page. The page itself is tested in `e2e/tests/programs/demo/`.

use futures::future::select_all;
use hyper::Method;
use pawl_demo::store::{Account, BankStore, RowChanges, RowId, WriteContext};
use pawl_fixtures::{
    demo::{BankProcess, TIMEOUT, sqlite_store, start_sidecar, store_checks::open_store},
    wait::wait_for,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Deducts `amount` from an account as it was read, whatever has been written since.
async fn deduct(store: &BankStore, read: &Account, amount: i64, mode: &str) {
    let change = RowChanges {
        account: Some((read.clone(), amount)),
        order: None,
    };
    let context = WriteContext {
        mode,
        ..WriteContext::default()
    };
    let transaction = store.begin().await.unwrap();
    transaction.apply(&change, context).await.unwrap();
}

async fn read(store: &BankStore, user: &str) -> Account {
    let rows = store.read(&[RowId::Account(user.to_owned())]).await;
    rows.unwrap().account.unwrap()
}

/// Deducts 100 in each of `modes`, all based on the same read.
async fn overlap(store: &BankStore, user: &str, modes: &[&str]) {
    let account = read(store, user).await;
    for mode in modes {
        deduct(store, &account, 100, mode).await;
    }
}

/// Starts a bank on `path`, and returns a line for each entry of `field` in its overview.
async fn fetch_sums(path: &str, field: &str) -> Vec<String> {
    let bank = BankProcess::start(path, &[]).await;
    let (_, overview) = bank.get("/api/overview").await;

    let describe = |entry: &Value| {
        let label = entry["label"].as_str().unwrap();
        let [amount, lost, all] =
            ["lostAmount", "lostUpdates", "deductions"].map(|name| entry[name].as_f64().unwrap());
        format!("{label}: {amount} in {lost} of {all}")
    };
    let entries = overview[field].as_array().unwrap();
    entries.iter().map(describe).collect()
}

#[tokio::test]
async fn a_loss_counts_against_the_mode_that_caused_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();
    store.open_account("ann", 1000).await.unwrap();

    // A writer without a lock is the cause, whether it writes first or last.
    overlap(&store, "ann", &["none", "none"]).await;
    overlap(&store, "ann", &["none", "sidecar"]).await;
    overlap(&store, "ann", &["sidecar", "none"]).await;
    overlap(&store, "ann", &["sidecar"]).await;
    let expected = ["No lock: 300 in 3 of 4", "Pawl: 0 in 0 of 3"];
    assert_eq!(fetch_sums(&path, "results").await, expected);

    // It is not the cause of later losses, as with an expired lease or two kinds of lock.
    overlap(&store, "ann", &["none"]).await;
    overlap(&store, "ann", &["sidecar", "sidecar"]).await;
    overlap(&store, "ann", &["row", "sidecar"]).await;
    let expected = [
        "No lock: 300 in 3 of 5",
        "Pawl: 100 in 1 of 6",
        "Row lock: 0 in 0 of 1",
        "Mixed locks: 100 in 1 of 0",
    ];
    assert_eq!(fetch_sums(&path, "results").await, expected);
}

#[tokio::test]
async fn an_update_that_a_later_write_restores_is_not_lost() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();

    let early = store.open_account("ann", 1000).await.unwrap();
    for _ in 0..3 {
        overlap(&store, "ann", &["none"]).await;
    }
    let late = read(&store, "ann").await;
    deduct(&store, &early, 7, "none").await;
    deduct(&store, &late, 1, "none").await;

    let expected = ["No lock: 7 in 1 of 5", "Pawl: 0 in 0 of 0"];
    assert_eq!(fetch_sums(&path, "results").await, expected);
}

#[tokio::test]
async fn the_sums_cover_unlisted_accounts_and_the_time_before_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();

    store.open_account("oldest", 1000).await.unwrap();
    overlap(&store, "oldest", &["none", "none"]).await;
    for number in 0..27 {
        let user = number.to_string();
        store.open_account(&user, 1000).await.unwrap();
    }
    overlap(&store, "26", &["none", "none", "none"]).await;
    store.open_account("26", 1000).await.unwrap();

    let expected = [
        "4 older accounts: 100 in 1 of 2",
        "Before resets: 200 in 2 of 3",
        "Total: 300 in 3 of 5",
    ];
    assert_eq!(fetch_sums(&path, "accountSums").await, expected);
}

#[tokio::test]
async fn losses_in_a_store_without_results_have_an_unknown_mode() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();
    store.open_account("ann", 1000).await.unwrap();
    overlap(&store, "ann", &["none", "none"]).await;
    let database = rusqlite::Connection::open(&path).unwrap();
    database.execute_batch("DROP TABLE mode_results").unwrap();

    // The store is opened twice, and must not count the old deductions twice.
    let store = open_store(&path, None).await.unwrap();
    overlap(&store, "ann", &["sidecar"]).await;

    let expected = [
        "No lock: 0 in 0 of 0",
        "Pawl: 0 in 0 of 1",
        "Unknown mode: 100 in 1 of 2",
    ];
    assert_eq!(fetch_sums(&path, "results").await, expected);
}

#[tokio::test]
async fn the_timeline_has_a_loss_from_right_before_a_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();
    store.open_account("ann", 1000).await.unwrap();
    let mut bank = BankProcess::start(&path, &["--lock-mode", "none"]).await;
    let has_sample = async || !store.monitoring.samples().await.unwrap().is_empty();
    wait_for("a sample was just recorded")
        .within(TIMEOUT)
        .until(has_sample)
        .await;

    overlap(&store, "ann", &["none", "none"]).await;
    bank.process.signal(Signal::TERM);
    bank.process.wait().await;

    let last = store.monitoring.samples().await.unwrap().pop().unwrap();
    assert_eq!(last["totals"]["lostUpdates"], 1.0);
    assert_eq!(last["modes"], json!(["none"]));
}

/// Waits for three more samples, and returns the timeline with the labels of its phases. Gaps are
/// left out, because a busy machine can cause them.
async fn fetch_later_timeline(bank: &BankProcess) -> (Value, Vec<String>) {
    let fetch = async || bank.get("/api/timeline").await.1;
    let count = |timeline: &Value| timeline["samples"].as_array().unwrap().len();
    let expected = count(&fetch().await) + 3;
    wait_for("the timeline has more samples")
        .within(TIMEOUT)
        .until(async || count(&fetch().await) >= expected)
        .await;

    let timeline = fetch().await;
    let phases = timeline["phases"].as_array().unwrap().iter();
    let mut labels: Vec<String> = phases
        .filter(|phase| phase["kind"] != "gap")
        .map(|phase| phase["label"].as_str().unwrap().to_owned())
        .collect();
    labels.dedup();
    (timeline, labels)
}

#[tokio::test]
async fn the_phase_of_a_killed_replica_ends_when_the_next_one_starts() {
    // The replica that is first by name takes the samples.
    for next_name in ["a", "b", "c"] {
        let dir = tempfile::tempdir().unwrap();
        let path = sqlite_store(dir.path());
        let store = open_store(&path, None).await.unwrap();
        store.open_account("ann", 1000).await.unwrap();
        let killed = BankProcess::start(&path, &["--name", "b", "--lock-mode", "none"]).await;
        wait_for("the replica has a phase")
            .within(TIMEOUT)
            .until(async || store.monitoring.samples().await.unwrap().len() > 1)
            .await;

        overlap(&store, "ann", &["none", "none"]).await;
        drop(killed);
        let next = BankProcess::start(&path, &["--name", next_name, "--lock-mode", "row"]).await;

        let (timeline, labels) = fetch_later_timeline(&next).await;
        assert_eq!(labels, ["No lock", "Row lock"], "{timeline}");
        let phases = timeline["phases"].as_array().unwrap();
        let locked = phases.iter().find(|phase| phase["kind"] == "locked");
        let bar_end = timeline["losses"][0]["toMs"].as_i64().unwrap();
        assert!(Some(bar_end) <= locked.unwrap()["fromMs"].as_i64());
    }
}

#[tokio::test]
async fn a_replica_that_keeps_running_shares_the_phase_of_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let _old = BankProcess::start(&path, &["--name", "b", "--lock-mode", "none"]).await;
    let new = BankProcess::start(&path, &["--name", "a", "--lock-mode", "row"]).await;

    let (timeline, labels) = fetch_later_timeline(&new).await;
    assert_eq!(labels.last().unwrap(), "No lock + Row lock", "{timeline}");
}

#[tokio::test]
async fn the_waiters_of_each_sidecar_count_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let (shared, own) = (start_sidecar(), start_sidecar());
    let other_spelling = shared.url().replace("127.0.0.1", "localhost");
    let mut banks = Vec::new();
    for url in [shared.url(), other_spelling, own.url()] {
        let options = ["--sidecar", &url, "--lock-ttl", "1m", "--lock-wait", "1m"];
        banks.push(BankProcess::start(&path, &options).await);
    }

    // At each sidecar, one payment stalls with the lock. Five wait at one, and two at the other.
    let delay = [("x-simulate-delay", "5m")];
    let payers = banks.iter().flat_map(|bank| [bank; 3]);
    let payments =
        payers.map(|bank| Box::pin(bank.send(Method::POST, "/api/deduct", "{}", &delay)));

    let all_have_reported = async || {
        let (_, overview) = banks[0].get("/api/overview").await;
        let replicas = overview["replicas"].as_array().unwrap().iter();
        let waiters = replicas.filter_map(|report| report["locks"]["waiters"].as_u64());
        (waiters.sum::<u64>() == 5 + 5 + 2 && overview["locks"]["waiters"] == 7).ok_or(overview)
    };
    tokio::select! {
        (response, ..) = select_all(payments) => panic!("a payment has ended: {response:?}"),
        () = wait_for("seven waiters").within(TIMEOUT).until_ok(all_have_reported) => {}
    }
}

#[tokio::test]
async fn the_bars_and_the_earlier_losses_add_up_to_the_total() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let store = open_store(&path, None).await.unwrap();
    store.open_account("ann", 1000).await.unwrap();

    // No replica is running, so neither loss has a sample. The first is an hour old.
    overlap(&store, "ann", &["none", "none"]).await;
    let database = rusqlite::Connection::open(&path).unwrap();
    let backdate = "UPDATE recent_losses SET at = at - 3600000";
    database.execute_batch(backdate).unwrap();
    overlap(&store, "ann", &["none", "none", "none"]).await;

    let bank = BankProcess::start(&path, &[]).await;
    let (_, timeline) = bank.get("/api/timeline").await;

    let bars = timeline["losses"].as_array().unwrap().iter();
    let drawn: f64 = bars.map(|bar| bar["lostUpdates"].as_f64().unwrap()).sum();
    assert_eq!(
        json!([timeline["earlierLostUpdates"], drawn]),
        json!([1.0, 2.0])
    );
}

#[tokio::test]
async fn the_timeline_starts_over_only_if_the_accounts_file_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let path = sqlite_store(dir.path());
    let reopen = async || open_store(&path, None).await.unwrap().monitoring;

    let store = open_store(&path, None).await.unwrap();
    store.open_account("ann", 1000).await.unwrap();
    store.monitoring.insert_sample(1, &json!(1)).await.unwrap();
    drop(store);
    assert_eq!(reopen().await.samples().await.unwrap(), [1]);

    std::fs::remove_file(&path).unwrap();
    assert!(reopen().await.samples().await.unwrap().is_empty());
}
