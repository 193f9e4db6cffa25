//! Checks that a store's fence rejects writes whose token is lower than the highest one it has
//! seen. The tests in `stores` run these checks.

use pawl_demo::store::FencingToken::{Caller, Own};
use pawl_demo::store::{BankStore, FencingToken, Order, RowId, StoreError, WriteContext};

use crate::stores::{
    apply, deduct, ledger_amounts, new_order, read_account, read_order, set_status,
};

fn writer_with_token(token: &FencingToken) -> WriteContext<'_> {
    WriteContext {
        tokens: std::slice::from_ref(token),
        ..WriteContext::default()
    }
}

/// Returns the rejected token and the highest token if the write was stale, or `None` if it was
/// applied.
fn stale_tokens(outcome: Result<(), StoreError>) -> Option<(i64, i64)> {
    match outcome {
        Ok(()) => None,
        Err(StoreError::StaleToken { token, highest }) => Some((token, highest)),
        Err(other) => panic!("{other}"),
    }
}

pub(crate) async fn a_write_below_the_highest_token_is_rejected(store: &BankStore) {
    let write = async |change, token| {
        stale_tokens(apply(store, change, writer_with_token(&Own(token))).await)
    };

    let opened = store.open_account("fence", 100).await.unwrap();
    assert_eq!(write(deduct(&opened, 1), 5).await, None);
    assert_eq!(write(deduct(&opened, 1), 4).await, Some((4, 5)));
    let current = read_account(store, "fence").await;
    assert_eq!(
        (current.balance, current.last_token, current.applied),
        (99, 5, 1)
    );
    assert_eq!(write(deduct(&current, 1), 5).await, None);

    let entries = ledger_amounts(store, "fence").await;
    assert_eq!(entries, [1, 1], "a refused write leaves no entry");

    // Reopening the account does not reset its fence.
    let reopened = store.open_account("fence", 100).await.unwrap();
    assert_eq!(write(deduct(&reopened, 1), 4).await, Some((4, 5)));

    // Orders have a fence too.
    let fenced = Order {
        last_token: 7,
        ..new_order("fence", 10)
    };
    assert!(store.create_order(&fenced).await.unwrap());
    let order = read_order(store, "fence").await;

    assert_eq!(
        write(set_status(&order, "cancelled"), 6).await,
        Some((6, 7))
    );
    assert_eq!(write(set_status(&order, "cancelled"), 7).await, None);
}

pub(crate) async fn caller_tokens_are_tracked_separately_from_bank_tokens(store: &BankStore) {
    let opened = store.open_account("apart", 100).await.unwrap();
    let write = async |token| {
        stale_tokens(apply(store, deduct(&opened, 1), writer_with_token(&token)).await)
    };
    for (token, outcome) in [
        (Own(1000), None),
        (Caller(2), None),
        (Caller(1), Some((1, 2))),
        (Own(999), Some((999, 1000))),
        (Caller(2), None),
    ] {
        assert_eq!(write(token).await, outcome, "{token:?}");
    }

    let generated = store
        .issue_token(&RowId::Account("apart".into()))
        .await
        .unwrap();
    assert_eq!(generated, Own(1001), "higher than all earlier tokens");
    let late = write(Own(1000)).await;
    assert_eq!(
        late,
        Some((1000, 1001)),
        "generating a token raises the fence"
    );

    store.create_order(&new_order("apart", 1)).await.unwrap();
    let row = RowId::Order("apart".into());
    for token in [Own(7), Caller(3), Own(6)] {
        store.raise_fence(&row, token).await.unwrap();
    }

    let stored = read_order(store, "apart").await;
    assert_eq!((stored.last_token, stored.caller_token), (7, 3));
    assert_eq!(store.issue_token(&row).await.unwrap(), Own(8));
}
