//! Tests of the store's guarantees. The same checks run on SQLite and on Postgres.

use std::path::Path;
use std::time::Duration;

use pawl_demo::clock;
use pawl_demo::store::{
    Account, AccountTotals, BankStore, Order, RowChanges, RowId, StoreError, StoreOptions,
    WriteContext,
};
use serde_json::{Value, json};

use crate::fences;
use crate::postgres::PostgresServer;
use crate::support::sqlite_store;

/// A writer that checks neither tokens nor versions.
const PLAIN_WRITER: WriteContext<'_> = WriteContext {
    replica: "test",
    mode: "none",
    tokens: &[],
    compares_versions: false,
};

/// A writer whose change is rejected if a row has been modified since it was read.
const OPTIMISTIC_WRITER: WriteContext<'_> = WriteContext {
    compares_versions: true,
    ..PLAIN_WRITER
};

async fn open_store(url: &str, ca_file: Option<&Path>) -> Result<BankStore, StoreError> {
    let options = StoreOptions {
        schema: "pawl_demo".to_owned(),
        ca_file: ca_file.map(Path::to_owned),
    };
    BankStore::open(url, &options).await
}

/// Applies a change in a transaction of its own.
pub(crate) async fn apply(
    store: &BankStore,
    change: RowChanges,
    writer: WriteContext<'_>,
) -> Result<(), StoreError> {
    store.begin().await?.apply(&change, writer).await
}

pub(crate) fn deduct(account: &Account, amount: i64) -> RowChanges {
    RowChanges {
        account: Some((account.clone(), amount)),
        order: None,
    }
}

pub(crate) fn set_status(order: &Order, status: &'static str) -> RowChanges {
    RowChanges {
        account: None,
        order: Some((order.clone(), status)),
    }
}

fn pay(account: &Account, order: &Order) -> RowChanges {
    RowChanges {
        order: Some((order.clone(), "paid")),
        ..deduct(account, order.amount)
    }
}

pub(crate) fn new_order(id: &str, amount: i64) -> Order {
    Order {
        amount,
        ..Order::new(id)
    }
}

fn account_row(user: &str) -> [RowId; 1] {
    [RowId::Account(user.to_owned())]
}

pub(crate) async fn read_account(store: &BankStore, user: &str) -> Account {
    store
        .read(&account_row(user))
        .await
        .unwrap()
        .account
        .unwrap()
}

pub(crate) async fn read_order(store: &BankStore, id: &str) -> Order {
    let rows = [RowId::Order(id.to_owned())];
    store.read(&rows).await.unwrap().order.unwrap()
}

/// Returns the amounts of an account's ledger entries, in ascending order.
pub(crate) async fn ledger_amounts(store: &BankStore, user: &str) -> Vec<Value> {
    let sql = "SELECT * FROM ledger WHERE user_id = $1 ORDER BY amount";
    let entries: Vec<Value> = store.select(sql, json!([user])).await.unwrap();
    entries
        .iter()
        .map(|entry| entry["amount"].clone())
        .collect()
}

/// Runs all checks in order. `store` and `second` are separate handles to the same empty database.
async fn run_checks(store: &BankStore, second: &BankStore) {
    assert_eq!(store.totals().await.unwrap(), AccountTotals::default());
    lost_updates_are_counted_exactly(store, second).await;
    fences::a_write_below_the_highest_token_is_rejected(store).await;
    fences::caller_tokens_are_tracked_separately_from_bank_tokens(store).await;
    missing_rows_get_their_defaults(store).await;
    an_order_version_reveals_a_lost_update(store).await;
    an_optimistic_write_is_rejected_after_a_concurrent_write(store).await;
    reopening_an_account_rejects_writes_based_on_earlier_reads(store).await;
    a_payment_is_atomic(store).await;
    a_row_lock_blocks_other_transactions(store, second).await;
    a_dropped_transaction_unlocks_its_rows_and_writes_nothing(store, second).await;
    sums_do_not_overflow(store).await;
    replica_reports_are_replaced_removed_and_expire(store, second).await;
    the_timeline_keeps_one_sample_per_second_and_drops_old_ones(store, second).await;
}

async fn lost_updates_are_counted_exactly(store: &BankStore, second: &BankStore) {
    let sums = |account: &Account| {
        (
            account.balance,
            account.expected(),
            account.lost_updates(),
            account.applied,
        )
    };
    let totals = |balance, expected, lost_updates| AccountTotals {
        balance,
        expected,
        lost_updates,
    };

    let opened = store.open_account("lost", 1000).await.unwrap();
    assert_eq!(sums(&opened), (1000, 1000, 0, 0));

    // Three writers start from the same read. The last write wins, so two updates are lost.
    for amount in [100, 50, 7] {
        apply(second, deduct(&opened, amount), PLAIN_WRITER)
            .await
            .unwrap();
    }
    let current = read_account(store, "lost").await;
    assert_eq!(sums(&current), (993, 843, 2, 3));

    // A fourth writer reads the current values, so its update is not lost.
    apply(store, deduct(&current, 3), PLAIN_WRITER)
        .await
        .unwrap();
    assert_eq!(sums(&read_account(second, "lost").await), (990, 840, 2, 4));
    assert_eq!(ledger_amounts(store, "lost").await, [3, 7, 50, 100]);
    assert_eq!(store.totals().await.unwrap(), totals(990.0, 840.0, 2.0));

    let reopened = store.open_account("lost", 5).await.unwrap();
    assert_eq!(sums(&reopened), (5, 5, 0, 0));
    assert!(ledger_amounts(store, "lost").await.is_empty());
    let after = store.totals().await.unwrap();
    assert_eq!(
        after,
        totals(5.0, 5.0, 2.0),
        "the lost-update counter never decreases"
    );
}

async fn missing_rows_get_their_defaults(store: &BankStore) {
    let rows = [RowId::Account("new".into()), RowId::Order("new".into())];
    store.create_missing(&rows).await.unwrap();

    assert_eq!(read_account(store, "new").await.balance, 1000);
    assert_eq!(
        json!(read_order(store, "new").await),
        json!(Order::new("new"))
    );
}

async fn an_order_version_reveals_a_lost_update(store: &BankStore) {
    store.create_order(&new_order("versions", 1)).await.unwrap();
    let read = read_order(store, "versions").await;

    for _ in 0..2 {
        apply(store, set_status(&read, "completed"), PLAIN_WRITER)
            .await
            .unwrap();
    }

    assert_eq!(read_order(store, "versions").await.version, 2);
}

async fn an_optimistic_write_is_rejected_after_a_concurrent_write(store: &BankStore) {
    let read_by_both = store.open_account("version", 100).await.unwrap();
    apply(store, deduct(&read_by_both, 1), OPTIMISTIC_WRITER)
        .await
        .unwrap();

    let second = apply(store, deduct(&read_by_both, 1), OPTIMISTIC_WRITER).await;
    assert!(
        matches!(second, Err(StoreError::ConcurrentChange)),
        "{second:?}"
    );
    let current = read_account(store, "version").await;
    assert_eq!((current.balance, current.lost_updates()), (99, 0));
}

async fn reopening_an_account_rejects_writes_based_on_earlier_reads(store: &BankStore) {
    let before = store.open_account("epoch", 100).await.unwrap();
    store.open_account("epoch", 500).await.unwrap();

    let late = apply(store, deduct(&before, 1), PLAIN_WRITER).await;
    assert!(
        matches!(late, Err(StoreError::ConcurrentChange)),
        "{late:?}"
    );
    assert_eq!(read_account(store, "epoch").await.balance, 500);
}

async fn a_payment_is_atomic(store: &BankStore) {
    let account = store.open_account("pay", 100).await.unwrap();
    assert!(store.create_order(&new_order("pay", 10)).await.unwrap());
    assert!(!store.create_order(&new_order("pay", 20)).await.unwrap());
    let order = read_order(store, "pay").await;
    assert_eq!((order.amount, order.status.as_str()), (10, "pending"));

    apply(store, pay(&account, &order), OPTIMISTIC_WRITER)
        .await
        .unwrap();
    let account = read_account(store, "pay").await;
    assert_eq!(account.balance, 90);

    // The account is up to date and is written first. The order is stale, so the write to the
    // account must be rolled back.
    let second_payment = apply(store, pay(&account, &order), OPTIMISTIC_WRITER).await;
    assert!(
        matches!(second_payment, Err(StoreError::ConcurrentChange)),
        "{second_payment:?}"
    );
    let account = read_account(store, "pay").await;
    assert_eq!((account.balance, account.applied), (90, 1));
    assert_eq!(ledger_amounts(store, "pay").await, [10]);
    assert_eq!(read_order(store, "pay").await.status, "paid");
}

async fn a_row_lock_blocks_other_transactions(store: &BankStore, second: &BankStore) {
    store.open_account("row", 100).await.unwrap();
    store.create_order(&new_order("row", 10)).await.unwrap();
    let rows = [RowId::Account("row".into()), RowId::Order("row".into())];

    let first = store.begin().await.unwrap();
    let held = first.lock(&rows).await.unwrap();
    assert_eq!(held.order.unwrap().amount, 10);

    let pause = Duration::from_millis(150);
    let start = clock::now();
    let write = async {
        tokio::time::sleep(pause).await;
        first
            .apply(&deduct(&held.account.unwrap(), 30), PLAIN_WRITER)
            .await
            .unwrap();
    };
    let wait = async {
        let other = second.begin().await.unwrap();
        let seen = other.lock(&rows[..1]).await.unwrap().account.unwrap();
        assert!(start.elapsed() >= pause);
        assert_eq!(
            seen.balance, 70,
            "the second transaction sees the write of the first"
        );
        other.apply(&deduct(&seen, 20), PLAIN_WRITER).await.unwrap();
    };
    tokio::join!(write, wait);

    let current = read_account(store, "row").await;
    assert_eq!((current.balance, current.lost_updates()), (50, 0));
}

async fn a_dropped_transaction_unlocks_its_rows_and_writes_nothing(
    store: &BankStore,
    second: &BankStore,
) {
    store.open_account("drop", 100).await.unwrap();
    let lock = async |store: &BankStore| {
        let transaction = store.begin().await.unwrap();
        transaction.lock(&account_row("drop")).await.unwrap()
    };

    lock(store).await;
    let relocked = tokio::time::timeout(Duration::from_secs(5), lock(second)).await;
    assert_eq!(relocked.unwrap().account.unwrap().balance, 100);

    store.open_account("drop", 50).await.unwrap();
    assert_eq!(read_account(second, "drop").await.balance, 50);
}

async fn sums_do_not_overflow(store: &BankStore) {
    let opened = store.open_account("much", i64::MAX).await.unwrap();
    let low = Account {
        balance: i64::MIN,
        ..opened.clone()
    };

    for change in [deduct(&opened, i64::MAX), deduct(&low, 1)] {
        let result = apply(store, change, PLAIN_WRITER).await;
        assert!(matches!(result, Err(StoreError::Overflow)), "{result:?}");
    }

    store.totals().await.unwrap();
    // Reopen the account in a later millisecond than all others, because the next check expects it
    // to be the newest.
    tokio::time::sleep(Duration::from_millis(2)).await;
    store.open_account("much", 0).await.unwrap();
}

async fn replica_reports_are_replaced_removed_and_expire(store: &BankStore, second: &BankStore) {
    store.publish_report("b", &json!(1)).await.unwrap();
    second.publish_report("a", &json!(2)).await.unwrap();
    store.publish_report("b", &json!(3)).await.unwrap();
    assert_eq!(second.reports(20_000).await.unwrap(), [2, 3]);

    store.delete_report("a").await.unwrap();
    assert_eq!(second.reports(20_000).await.unwrap(), [3]);

    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(store.reports(5).await.unwrap().is_empty(), "too old");

    let newest = store.newest_accounts(2).await.unwrap();
    assert_eq!(newest.len(), 2);
    assert_eq!(newest[0].user_id, "much", "{newest:?}");
}

async fn the_timeline_keeps_one_sample_per_second_and_drops_old_ones(
    store: &BankStore,
    second: &BankStore,
) {
    let max_age_ms = 5000;
    for at_ms in [3000, 1200, 1900] {
        let sample = json!(at_ms);
        store.add_sample(at_ms, &sample, max_age_ms).await.unwrap();
    }
    assert_eq!(second.samples().await.unwrap(), [1200, 3000]);

    let sample = json!(7000);
    second.add_sample(7000, &sample, max_age_ms).await.unwrap();
    assert_eq!(store.samples().await.unwrap(), [3000, 7000]);

    // The earlier checks made deductions long after these samples, but not after a future one.
    let modes = store.modes_since_last_sample().await.unwrap();
    assert!(modes.contains(&json!(PLAIN_WRITER.mode)), "{modes:?}");
    let future = clock::wall_ms() + 2000;
    store.add_sample(future, &sample, max_age_ms).await.unwrap();
    assert!(store.modes_since_last_sample().await.unwrap().is_empty());
}

/// Opens a new database from twelve stores at once, as replicas do at startup, and runs all checks
/// with two of them.
async fn check_store(url: &str) {
    let opening = (0..12).map(|_| open_store(url, None));
    let stores = futures::future::try_join_all(opening).await.unwrap();
    run_checks(&stores[0], &stores[1]).await;
}

#[tokio::test]
async fn sqlite_passes_the_store_checks() {
    let dir = tempfile::tempdir().unwrap();
    check_store(&sqlite_store(dir.path())).await;
}

#[tokio::test]
async fn postgres_passes_the_store_checks() {
    let server = PostgresServer::start().await;
    check_store(&server.url("disable")).await;
}

#[tokio::test]
async fn a_tls_connection_to_postgres_needs_a_trusted_certificate() {
    let (server, certificate) = PostgresServer::start_tls().await;
    let trusted = Some(certificate.as_path());
    let store = open_store(&server.url("require"), trusted).await.unwrap();
    assert_eq!(store.open_account("tls", 5).await.unwrap().balance, 5);

    for (mode, ca_file) in [("require", None), ("prefer", None), ("disable", trusted)] {
        let error = open_store(&server.url(mode), ca_file).await.err().unwrap();
        assert!(
            matches!(error, StoreError::Unreachable(_)),
            "{mode}: {error}"
        );
    }
}

#[tokio::test]
async fn a_bank_and_a_race_run_on_postgres() {
    let server = PostgresServer::start().await;
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let mut command = crate::support::demo_command(&[
        "race",
        "--replicas",
        "3",
        "--store",
        &server.url("disable"),
    ]);
    command.args(["--out", out.to_str().unwrap()]);

    let output = crate::support::run_to_completion(command).await;
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{stdout}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(
        stdout.contains("Optimistic") && stdout.contains("PASSED"),
        "{stdout}"
    );
}

#[tokio::test]
async fn an_unavailable_store_is_reported_without_its_password() {
    for url in [
        "postgres://ann:hidden@127.0.0.1:1/bank",
        "postgres://ann:hidden@[bad/bank",
        "mysql://ann:hidden@h/b",
    ] {
        let error = open_store(url, None).await.err().unwrap();
        let message = format!("{error} {error:?}");
        assert!(!message.contains("hidden"), "{message}");
        match error {
            StoreError::Unreachable(_) if url.contains("127") => {}
            StoreError::InvalidUrl if !url.contains("127") => {}
            other => panic!("{url}: {other}"),
        }
    }

    let missing = Some(Path::new("/nowhere/none.pem"));
    let error = open_store("postgres://ann@127.0.0.1:1/bank", missing)
        .await
        .err();
    assert!(matches!(error, Some(StoreError::CaFile(_))), "{error:?}");
}
