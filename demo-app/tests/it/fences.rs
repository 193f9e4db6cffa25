//! Checks that a store's fence rejects writes whose token is lower than the highest one it has
//! seen. The tests in `stores` run these checks.

use pawl_demo::store::Token::{Caller, Own};
use pawl_demo::store::{Order, Row, Store, StoreError, Token, Writer};

use crate::stores::{apply, ledger, order, read, read_order, set, take};

fn with(token: &Token) -> Writer<'_> {
    Writer {
        tokens: std::slice::from_ref(token),
        ..Writer::default()
    }
}

/// Returns the rejected token and the highest token if the write was stale, or `None` if it was
/// applied.
fn stale(outcome: Result<(), StoreError>) -> Option<(i64, i64)> {
    match outcome {
        Ok(()) => None,
        Err(StoreError::Stale { token, highest }) => Some((token, highest)),
        Err(other) => panic!("{other}"),
    }
}

pub(crate) async fn a_fenced_write_is_refused_below_the_highest_token(store: &Store) {
    let write = async |change, token| stale(apply(store, change, with(&Own(token))).await);

    let opened = store.open_account("fence", 100).await.unwrap();
    assert_eq!(write(take(&opened, 1), 5).await, None);
    assert_eq!(write(take(&opened, 1), 4).await, Some((4, 5)));
    let now = read(store, "fence").await;
    assert_eq!((now.balance, now.last_token, now.applied), (99, 5, 1));
    assert_eq!(write(take(&now, 1), 5).await, None);

    let entries = ledger(store, "fence").await;
    assert_eq!(entries, [1, 1], "a refused write leaves no entry");

    // Reopening the account does not reset its fence.
    let again = store.open_account("fence", 100).await.unwrap();
    assert_eq!(write(take(&again, 1), 4).await, Some((4, 5)));

    // Orders have a fence too.
    let fenced = Order {
        last_token: 7,
        ..order("fence", 10)
    };
    assert!(store.create_order(&fenced).await.unwrap());
    let order = read_order(store, "fence").await;

    assert_eq!(write(set(&order, "cancelled"), 6).await, Some((6, 7)));
    assert_eq!(write(set(&order, "cancelled"), 7).await, None);
}

pub(crate) async fn callers_tokens_are_kept_apart_from_the_banks(store: &Store) {
    let opened = store.open_account("apart", 100).await.unwrap();
    let write = async |token| stale(apply(store, take(&opened, 1), with(&token)).await);
    for (token, outcome) in [
        (Own(1000), None),
        (Caller(2), None),
        (Caller(1), Some((1, 2))),
        (Own(999), Some((999, 1000))),
        (Caller(2), None),
    ] {
        assert_eq!(write(token).await, outcome, "{token:?}");
    }

    let drawn = store.draw(&Row::Account("apart".into())).await.unwrap();
    assert_eq!(drawn, Own(1001), "higher than all earlier tokens");
    let late = write(Own(1000)).await;
    assert_eq!(
        late,
        Some((1000, 1001)),
        "generating a token raises the fence"
    );

    store.create_order(&order("apart", 1)).await.unwrap();
    let row = Row::Order("apart".into());
    for token in [Own(7), Caller(3), Own(6)] {
        store.present(&row, token).await.unwrap();
    }

    let seen = read_order(store, "apart").await;
    assert_eq!((seen.last_token, seen.caller_token), (7, 3));
    assert_eq!(store.draw(&row).await.unwrap(), Own(8));
}
