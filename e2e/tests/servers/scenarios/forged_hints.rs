//! A check for the backends that never hand a key over.

use pawl_e2e::harness::BackendHandle;
use pawl_lock::backend::BackendEvent;

/// Asserts that a backend ignores a forged handover. The test must send a hint `T` after it, whose
/// arrival shows that the forger can reach this backend.
pub(crate) async fn assert_no_handover_before_wakeup(waiter: &BackendHandle) {
    waiter
        .expect_event(|event| matches!(event, BackendEvent::MayBeFree { .. }))
        .await;

    let events = waiter.events();
    let is_handover = |event: &BackendEvent| matches!(event, BackendEvent::Granted { .. });
    assert!(!events.iter().any(is_handover), "{events:?}");
}
