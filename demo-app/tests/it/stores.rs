//! Tests of the store's guarantees. The same checks run on SQLite and on Postgres.

use std::path::Path;
use std::time::Duration;

use pawl_demo::clock;
use pawl_demo::store::{Account, Change, Options, Order, Row, Store, StoreError, Totals, Writer};
use serde_json::{Value, json};

use crate::fences;
use crate::postgres::Server;
use crate::support::books;

/// A writer that checks neither tokens nor versions.
const PLAIN: Writer<'_> = Writer {
    replica: "test",
    mode: "none",
    tokens: &[],
    compares_versions: false,
};

/// A writer whose change is rejected if a row has been modified since it was read.
const UNCHANGED: Writer<'_> = Writer {
    compares_versions: true,
    ..PLAIN
};

async fn open(url: &str, ca_file: Option<&Path>) -> Result<Store, StoreError> {
    let options = Options {
        schema: "pawl_demo".to_owned(),
        ca_file: ca_file.map(Path::to_owned),
    };
    Store::open(url, &options).await
}

/// Applies a change in a transaction of its own.
pub(crate) async fn apply(
    store: &Store,
    change: Change,
    writer: Writer<'_>,
) -> Result<(), StoreError> {
    store.begin().await?.apply(&change, writer).await
}

pub(crate) fn take(account: &Account, amount: i64) -> Change {
    Change {
        account: Some((account.clone(), amount)),
        order: None,
    }
}

pub(crate) fn set(order: &Order, status: &'static str) -> Change {
    Change {
        account: None,
        order: Some((order.clone(), status)),
    }
}

fn pay(account: &Account, order: &Order) -> Change {
    Change {
        order: Some((order.clone(), "paid")),
        ..take(account, order.amount)
    }
}

pub(crate) fn order(id: &str, amount: i64) -> Order {
    Order {
        amount,
        ..Order::new(id)
    }
}

fn account_row(user: &str) -> [Row; 1] {
    [Row::Account(user.to_owned())]
}

pub(crate) async fn read(store: &Store, user: &str) -> Account {
    store
        .read(&account_row(user))
        .await
        .unwrap()
        .account
        .unwrap()
}

pub(crate) async fn read_order(store: &Store, id: &str) -> Order {
    let rows = [Row::Order(id.to_owned())];
    store.read(&rows).await.unwrap().order.unwrap()
}

/// Returns the amounts of an account's ledger entries, in ascending order.
pub(crate) async fn ledger(store: &Store, user: &str) -> Vec<Value> {
    let sql = "SELECT * FROM ledger WHERE user_id = $1 ORDER BY amount";
    let entries: Vec<Value> = store.select(sql, json!([user])).await.unwrap();
    entries
        .iter()
        .map(|entry| entry["amount"].clone())
        .collect()
}

/// Runs all checks in order. `store` and `second` are separate handles to the same empty database.
async fn all(store: &Store, second: &Store) {
    assert_eq!(store.totals().await.unwrap(), Totals::default());
    lost_updates_are_counted_exactly(store, second).await;
    fences::a_fenced_write_is_refused_below_the_highest_token(store).await;
    fences::callers_tokens_are_kept_apart_from_the_banks(store).await;
    missing_rows_get_their_defaults(store).await;
    an_orders_version_shows_a_write_that_was_destroyed(store).await;
    a_write_is_refused_when_somebody_else_wrote(store).await;
    opening_again_refuses_what_was_read_before(store).await;
    a_payment_is_whole_or_not_at_all(store).await;
    a_locked_row_keeps_others_out(store, second).await;
    a_lock_that_is_dropped_wrote_nothing(store, second).await;
    sums_do_not_overflow(store).await;
    reports_come_and_go(store, second).await;
}

async fn lost_updates_are_counted_exactly(store: &Store, second: &Store) {
    let sums = |a: &Account| (a.balance, a.expected(), a.lost_updates(), a.applied);
    let totals = |balance, expected, lost_updates| Totals {
        balance,
        expected,
        lost_updates,
    };

    let opened = store.open_account("lost", 1000).await.unwrap();
    assert_eq!(sums(&opened), (1000, 1000, 0, 0));

    // Three writers start from the same read. The last write wins, so two updates are lost.
    for amount in [100, 50, 7] {
        apply(second, take(&opened, amount), PLAIN).await.unwrap();
    }
    let now = read(store, "lost").await;
    assert_eq!(sums(&now), (993, 843, 2, 3));

    // A fourth writer reads the current values, so its update is not lost.
    apply(store, take(&now, 3), PLAIN).await.unwrap();
    assert_eq!(sums(&read(second, "lost").await), (990, 840, 2, 4));
    assert_eq!(ledger(store, "lost").await, [3, 7, 50, 100]);
    assert_eq!(store.totals().await.unwrap(), totals(990.0, 840.0, 2.0));

    let again = store.open_account("lost", 5).await.unwrap();
    assert_eq!(sums(&again), (5, 5, 0, 0));
    assert!(ledger(store, "lost").await.is_empty());
    let after = store.totals().await.unwrap();
    assert_eq!(
        after,
        totals(5.0, 5.0, 2.0),
        "the lost-update counter never decreases"
    );
}

async fn missing_rows_get_their_defaults(store: &Store) {
    let rows = [Row::Account("new".into()), Row::Order("new".into())];
    store.add_missing(&rows).await.unwrap();

    assert_eq!(read(store, "new").await.balance, 1000);
    assert_eq!(
        json!(read_order(store, "new").await),
        json!(Order::new("new"))
    );
}

async fn an_orders_version_shows_a_write_that_was_destroyed(store: &Store) {
    store.create_order(&order("versions", 1)).await.unwrap();
    let read = read_order(store, "versions").await;

    for _ in 0..2 {
        apply(store, set(&read, "completed"), PLAIN).await.unwrap();
    }

    assert_eq!(read_order(store, "versions").await.version, 2);
}

async fn a_write_is_refused_when_somebody_else_wrote(store: &Store) {
    let read_by_both = store.open_account("version", 100).await.unwrap();
    apply(store, take(&read_by_both, 1), UNCHANGED)
        .await
        .unwrap();

    let second = apply(store, take(&read_by_both, 1), UNCHANGED).await;
    assert!(matches!(second, Err(StoreError::Changed)), "{second:?}");
    let now = read(store, "version").await;
    assert_eq!((now.balance, now.lost_updates()), (99, 0));
}

async fn opening_again_refuses_what_was_read_before(store: &Store) {
    let before = store.open_account("epoch", 100).await.unwrap();
    store.open_account("epoch", 500).await.unwrap();

    let late = apply(store, take(&before, 1), PLAIN).await;
    assert!(matches!(late, Err(StoreError::Changed)), "{late:?}");
    assert_eq!(read(store, "epoch").await.balance, 500);
}

async fn a_payment_is_whole_or_not_at_all(store: &Store) {
    let account = store.open_account("pay", 100).await.unwrap();
    assert!(store.create_order(&order("pay", 10)).await.unwrap());
    assert!(!store.create_order(&order("pay", 20)).await.unwrap());
    let order = read_order(store, "pay").await;
    assert_eq!((order.amount, order.status.as_str()), (10, "pending"));

    apply(store, pay(&account, &order), UNCHANGED)
        .await
        .unwrap();
    let account = read(store, "pay").await;
    assert_eq!(account.balance, 90);

    // The account is up to date and is written first. The order is stale, so the write to the
    // account must be rolled back.
    let again = apply(store, pay(&account, &order), UNCHANGED).await;
    assert!(matches!(again, Err(StoreError::Changed)), "{again:?}");
    let account = read(store, "pay").await;
    assert_eq!((account.balance, account.applied), (90, 1));
    assert_eq!(ledger(store, "pay").await, [10]);
    assert_eq!(read_order(store, "pay").await.status, "paid");
}

async fn a_locked_row_keeps_others_out(store: &Store, second: &Store) {
    store.open_account("row", 100).await.unwrap();
    store.create_order(&order("row", 10)).await.unwrap();
    let rows = [Row::Account("row".into()), Row::Order("row".into())];

    let first = store.begin().await.unwrap();
    let held = first.lock(&rows).await.unwrap();
    assert_eq!(held.order.unwrap().amount, 10);

    let pause = Duration::from_millis(150);
    let began = clock::now();
    let write = async {
        tokio::time::sleep(pause).await;
        first
            .apply(&take(&held.account.unwrap(), 30), PLAIN)
            .await
            .unwrap();
    };
    let wait = async {
        let other = second.begin().await.unwrap();
        let seen = other.lock(&rows[..1]).await.unwrap().account.unwrap();
        assert!(began.elapsed() >= pause);
        assert_eq!(
            seen.balance, 70,
            "the second transaction sees the write of the first"
        );
        other.apply(&take(&seen, 20), PLAIN).await.unwrap();
    };
    tokio::join!(write, wait);

    let now = read(store, "row").await;
    assert_eq!((now.balance, now.lost_updates()), (50, 0));
}

async fn a_lock_that_is_dropped_wrote_nothing(store: &Store, second: &Store) {
    store.open_account("drop", 100).await.unwrap();
    let lock = async |store: &Store| {
        let transaction = store.begin().await.unwrap();
        transaction.lock(&account_row("drop")).await.unwrap()
    };

    lock(store).await;
    let again = tokio::time::timeout(Duration::from_secs(5), lock(second)).await;
    assert_eq!(again.unwrap().account.unwrap().balance, 100);

    store.open_account("drop", 50).await.unwrap();
    assert_eq!(read(second, "drop").await.balance, 50);
}

async fn sums_do_not_overflow(store: &Store) {
    let opened = store.open_account("much", i64::MAX).await.unwrap();
    let low = Account {
        balance: i64::MIN,
        ..opened.clone()
    };

    for change in [take(&opened, i64::MAX), take(&low, 1)] {
        let refused = apply(store, change, PLAIN).await;
        assert!(matches!(refused, Err(StoreError::Overflow)), "{refused:?}");
    }

    store.totals().await.unwrap();
    // Reopen the account in a later millisecond than all others, because the next check expects it
    // to be the newest.
    tokio::time::sleep(Duration::from_millis(2)).await;
    store.open_account("much", 0).await.unwrap();
}

async fn reports_come_and_go(store: &Store, second: &Store) {
    store.announce("b", &json!(1)).await.unwrap();
    second.announce("a", &json!(2)).await.unwrap();
    store.announce("b", &json!(3)).await.unwrap();
    assert_eq!(second.reports(20_000).await.unwrap(), [2, 3]);

    store.withdraw("a").await.unwrap();
    assert_eq!(second.reports(20_000).await.unwrap(), [3]);

    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(store.reports(5).await.unwrap().is_empty(), "too old");

    let newest = store.newest_accounts(2).await.unwrap();
    assert_eq!(newest.len(), 2);
    assert_eq!(newest[0].user_id, "much", "{newest:?}");
}

/// Opens a new database from twelve stores at once, as replicas do at startup, and runs all checks
/// with two of them.
async fn keeps_the_books(url: &str) {
    let opening = (0..12).map(|_| open(url, None));
    let stores = futures::future::try_join_all(opening).await.unwrap();
    all(&stores[0], &stores[1]).await;
}

#[tokio::test]
async fn sqlite_keeps_the_books() {
    let dir = tempfile::tempdir().unwrap();
    keeps_the_books(&books(dir.path())).await;
}

#[tokio::test]
async fn postgres_keeps_the_books() {
    let server = Server::start().await;
    keeps_the_books(&server.url("disable")).await;
}

#[tokio::test]
async fn postgres_is_reached_by_tls_only_when_its_certificate_is_trusted() {
    let (server, certificate) = Server::start_tls().await;
    let trusted = Some(certificate.as_path());
    let store = open(&server.url("require"), trusted).await.unwrap();
    assert_eq!(store.open_account("tls", 5).await.unwrap().balance, 5);

    for (mode, ca_file) in [("require", None), ("prefer", None), ("disable", trusted)] {
        let error = open(&server.url(mode), ca_file).await.err().unwrap();
        assert!(
            matches!(error, StoreError::Unreachable(_)),
            "{mode}: {error}"
        );
    }
}

#[tokio::test]
async fn a_bank_and_a_race_run_on_postgres() {
    let server = Server::start().await;
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let mut command =
        crate::support::demo(&["race", "--replicas", "3", "--store", &server.url("disable")]);
    command.args(["--out", out.to_str().unwrap()]);

    let played = crate::support::output(command).await;
    let shown = String::from_utf8_lossy(&played.stdout);
    assert!(
        played.status.success(),
        "{shown}\n{}",
        String::from_utf8_lossy(&played.stderr)
    );
    assert!(
        shown.contains("optimistic") && shown.contains("PASSED"),
        "{shown}"
    );
}

#[tokio::test]
async fn an_unavailable_store_is_reported_without_its_password() {
    for url in [
        "postgres://ann:hidden@127.0.0.1:1/bank",
        "postgres://ann:hidden@[bad/bank",
        "mysql://ann:hidden@h/b",
    ] {
        let error = open(url, None).await.err().unwrap();
        let shown = format!("{error} {error:?}");
        assert!(!shown.contains("hidden"), "{shown}");
        match error {
            StoreError::Unreachable(_) if url.contains("127") => {}
            StoreError::Url if !url.contains("127") => {}
            other => panic!("{url}: {other}"),
        }
    }

    let missing = Some(Path::new("/nowhere/none.pem"));
    let error = open("postgres://ann@127.0.0.1:1/bank", missing).await.err();
    assert!(matches!(error, Some(StoreError::CaFile(_))), "{error:?}");
}
