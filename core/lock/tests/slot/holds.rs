//! The lifetime of a hold: when it is retained, when it is renewed, and when the key must be
//! acquired again.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken, Instant,
    backend::{AcquireResponse, BusyInfo, HoldGrant, ReleaseResponse, RenewResponse},
    lease::{LeaseKind, LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallId, CallResponse, SlotAction, SlotEvent},
};

use crate::harness::{SlotHarness, grant_response, remote_waiter};

#[test]
fn retained_hold_grants_increasing_tokens_without_backend_calls() {
    let (mut harness, lease) = SlotHarness::with_retainable_hold(7);
    harness.release(lease).advance_ms(10);

    for n in 1..20 {
        harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        harness.assert_no_call();
        let grant = harness.take_grant();
        assert_eq!(grant.token.get(), 7 * 1024 + n);
        harness.release(grant.lease).advance_ms(10);
    }

    harness.advance_ms(1_000).handle(SlotEvent::Tick);
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(_)),
        "the hold is released when its retention ends"
    );
}

#[test]
fn holds_whose_retention_ends_at_about_the_same_time_are_released_together() {
    // The holds become idle between 1.001 s and 1.007 s, and are retained for 1 s. The slot rounds
    // the end of a retention up to a multiple of 8 ms, so all of them are released at 2.008 s.
    for idle_since in 1..8 {
        let (mut harness, lease) = SlotHarness::with_retainable_hold(7);
        harness.advance_ms(idle_since).release(lease);

        harness
            .advance_ms(1_008 - idle_since - 1)
            .handle(SlotEvent::Tick)
            .assert_no_call();

        harness.advance_ms(1).handle(SlotEvent::Tick);
        assert!(
            matches!(harness.take_backend_call(), BackendCall::Release(_)),
            "{idle_since}"
        );
    }
}

#[test]
fn retained_hold_is_released_immediately_when_another_sidecar_wants_it() {
    let (mut harness, lease) = SlotHarness::with_retainable_hold(7);
    harness.release(lease).assert_no_call();

    harness.handle(SlotEvent::Wanted(remote_waiter(5)));
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(request) if request.next.is_none())
    );
}

#[test]
fn key_is_reacquired_when_the_hold_runs_out_of_tokens() {
    let (mut harness, mut lease) = SlotHarness::with_retainable_hold(7);
    // Use up the 1,024 tokens of the hold. The first lease has already been granted.
    for _ in 1..1024 {
        harness.release(lease);
        harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        lease = harness.take_grant().lease;
    }

    harness.release(lease);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, backend_call) = harness.take_call();
    assert!(matches!(backend_call, BackendCall::Release(request) if request.next.is_some()));

    let token = BackendToken::try_new(9).unwrap();
    let next = Some(AcquireResponse::Granted(HoldGrant {
        token,
        previous: None,
        session: 0,
        remote_waiter: None,
        valid_for: None,
    }));
    harness.respond(
        call_id,
        CallResponse::Release(Ok(ReleaseResponse {
            was_owner: true,
            next,
        })),
    );
    assert_eq!(harness.take_grant().token.get(), 9 * 1024);
}

#[test]
fn hold_granted_in_a_lost_session_is_reacquired_before_use() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);
    let (call_id, _) = harness.take_call();

    // The session ends while the acquire is in flight.
    harness.handle(SlotEvent::SessionLost { session: 4 });
    let granted = HoldGrant {
        token: BackendToken::MIN,
        previous: None,
        session: 4,
        remote_waiter: None,
        valid_for: None,
    };
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
    );

    let is_grant = |action: &SlotAction| matches!(action, SlotAction::Grant { .. });
    assert!(
        !harness.actions.iter().any(is_grant),
        "{:?}",
        harness.actions
    );
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(request) if request.next.is_some())
    );
}

#[test]
fn idle_hold_is_reacquired_before_use_after_a_reconnect() {
    let (mut harness, lease) = SlotHarness::with_retainable_hold(7);
    harness.release(lease);

    harness.handle(SlotEvent::Reconnected).assert_no_call();
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);

    assert!(
        !harness
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Grant { .. }))
    );
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(request) if request.next.is_some())
    );
}

#[test]
fn hold_is_not_retained_if_the_key_was_used_once_or_wanted_elsewhere() {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.release(lease);
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(_)),
        "a key that was used only once is not retained"
    );

    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.release(lease);
    let (call_id, _) = harness.take_call();
    let released = ReleaseResponse {
        was_owner: true,
        next: None,
    };
    harness.respond(call_id, CallResponse::Release(Ok(released)));
    assert!(
        !harness.slot.has_no_state(),
        "the slot remembers the recent use"
    );

    harness.handle(SlotEvent::Wanted(remote_waiter(0)));
    assert!(
        harness.slot.has_no_state(),
        "a remote waiter makes the slot forget the use"
    );

    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(8, None));
    let lease = harness.take_grant().lease;
    harness.release(lease);
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(_)),
        "a key that another sidecar wanted is not retained"
    );
}

/// Creates a slot that has just released a hold with the token 7, and is acquiring the key again.
/// Also returns the id of that call.
fn reacquiring_slot(kind: LeaseKind) -> (SlotHarness, CallId) {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    let (call_id, _) = harness.release(lease).take_call();
    let released = ReleaseResponse {
        was_owner: true,
        next: None,
    };
    harness.respond(call_id, CallResponse::Release(Ok(released)));

    let mut waiter = harness.new_waiter(LockMode::Exclusive, 5_000, RenewMode::Auto);
    waiter.kind = kind;
    let (call_id, _) = harness.handle(SlotEvent::Acquire(waiter)).take_call();
    (harness, call_id)
}

/// Releases the pending grant's lease, and returns whether the slot retains the hold.
fn is_retained(harness: &mut SlotHarness) -> bool {
    let lease = harness.take_grant().lease;
    let is_call = |action: &SlotAction| matches!(action, SlotAction::Call { .. });
    !harness.release(lease).actions.iter().any(is_call)
}

#[test]
fn hold_is_not_retained_if_another_sidecar_held_the_key_in_between() {
    // A previous token of 0 stands for none. 7 is this slot's own last token.
    for (previous, should_retain) in [(0, true), (7, true), (8, false)] {
        let (mut harness, call_id) = reacquiring_slot(LeaseKind::Lock);
        let granted = HoldGrant {
            token: BackendToken::try_new(9).unwrap(),
            previous: BackendToken::try_new(previous).ok(),
            session: 0,
            valid_for: None,
            remote_waiter: None,
        };
        harness.respond(
            call_id,
            CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
        );

        assert_eq!(
            is_retained(&mut harness),
            should_retain,
            "previous token {previous}"
        );
    }
}

#[test]
fn a_permit_is_never_retained() {
    for (kind, should_retain) in [(LeaseKind::Lock, true), (LeaseKind::Permit, false)] {
        let (mut harness, call_id) = reacquiring_slot(kind);
        harness.respond(call_id, grant_response(9, None));

        assert_eq!(is_retained(&mut harness), should_retain, "{kind:?}");
    }
}

/// A handover does not include the previous token, so the busy response alone must rule out
/// retention.
#[test]
fn hold_is_not_retained_if_the_key_was_busy() {
    let (mut harness, call_id) = reacquiring_slot(LeaseKind::Lock);
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    let (call_id, backend_call) = harness.handle(SlotEvent::MayBeFree).take_call();
    assert!(matches!(backend_call, BackendCall::Acquire(request) if !request.may_idle));

    harness.respond(call_id, grant_response(9, None));
    assert!(!is_retained(&mut harness));
}

#[test]
fn hold_is_not_retained_after_its_lease_expired() {
    let (mut harness, lease) = SlotHarness::with_retainable_hold(7);
    harness
        .release(lease)
        .acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    harness.take_grant();

    let (call_id, _) = harness
        .advance_ms(9_000)
        .handle(SlotEvent::Tick)
        .take_call();
    let renewed = RenewResponse::Extended {
        remote_waiter: None,
        token: None,
        valid_for: None,
    };
    harness.respond(call_id, CallResponse::Renew(Ok(renewed)));

    // The lease expires 9,898 ms after its grant, although its hold was renewed.
    harness.advance_ms(898).handle(SlotEvent::Tick);
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Release(_) | BackendCall::Abandon(_)
    ));
}

#[test]
fn later_shared_lease_gets_a_new_backend_token() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness
        .advance_ms(1)
        .respond(call_id, grant_response(7, None))
        .take_grant();

    harness
        .advance_ms(1)
        .acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call_id, backend_call) = harness.take_call();
    assert!(matches!(backend_call, BackendCall::Renew(request) if request.needs_new_token));

    let token = Some(BackendToken::try_new(9).unwrap());
    let renewed = RenewResponse::Extended {
        remote_waiter: None,
        token,
        valid_for: None,
    };
    harness
        .advance_ms(1)
        .respond(call_id, CallResponse::Renew(Ok(renewed)));
    assert_eq!(harness.take_grant().token.get(), 9 * 1024);
}

/// Creates a slot that has granted one shared lease, from a hold with the token 7.
fn slot_with_shared_lease(order: QueueOrder) -> SlotHarness {
    let mut harness = SlotHarness::new(order);
    harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    harness.take_grant();
    harness
}

/// Such a backend does not order shared tokens across sidecars.
#[test]
fn later_shared_lease_uses_the_old_backend_token_if_the_backend_returns_none() {
    let mut harness = slot_with_shared_lease(QueueOrder::Fifo);
    harness
        .advance_ms(1)
        .acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call_id, backend_call) = harness.take_call();
    assert!(matches!(backend_call, BackendCall::Renew(request) if request.needs_new_token));

    let renewed = RenewResponse::Extended {
        remote_waiter: None,
        token: None,
        valid_for: None,
    };
    harness
        .respond(call_id, CallResponse::Renew(Ok(renewed)))
        .assert_no_call();
    assert_eq!(harness.take_grant().token.get(), 7 * 1024 + 1);
}

#[test]
fn failing_token_requests_do_not_cost_the_hold() {
    let mut harness = slot_with_shared_lease(QueueOrder::Any);
    harness
        .advance_ms(1)
        .acquire(LockMode::Shared, 60_000, RenewMode::Auto);

    // This takes twice the ttl. The waiter never gets the old token.
    for _ in 0..10 {
        let (call_id, call) = harness.take_call();
        assert!(matches!(call, BackendCall::Renew(request) if request.needs_new_token));
        harness.respond(call_id, CallResponse::Renew(Err(BackendError::timeout())));

        let (call_id, call) = harness.advance_ms(2000).handle(SlotEvent::Tick).take_call();
        assert!(matches!(call, BackendCall::Renew(request) if !request.needs_new_token));
        let extended = RenewResponse::Extended {
            remote_waiter: None,
            token: None,
            valid_for: None,
        };
        harness.respond(call_id, CallResponse::Renew(Ok(extended)));
    }
}

#[test]
fn deadline_respects_the_validity_that_the_server_reports() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    let started_at = harness.now;

    let granted = HoldGrant {
        token: BackendToken::MIN,
        previous: None,
        session: 0,
        valid_for: Some(Duration::from_secs(6)),
        remote_waiter: None,
    };
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
    );
    let lease = harness.take_grant().lease;

    let deadline = |harness: &SlotHarness| harness.slot.lease(harness.now, lease).unwrap().deadline;
    let after = |start: Instant, millis| start.saturating_add(Duration::from_millis(millis));
    // The deadline is the reported validity minus 1 % and 2 ms.
    assert_eq!(
        deadline(&harness).instant(),
        after(started_at, 6_000 - 60 - 2)
    );

    // The hold is renewed within a third of its validity. A renewal may again be valid for less
    // than the ttl. If it is valid for longer, the slot relies only on the ttl.
    for (valid_for_secs, expected_ms) in [(8, 8_000 - 80 - 2), (60, 10_000 - 100 - 2)] {
        let (call_id, backend_call) = harness
            .advance_ms(3_400)
            .handle(SlotEvent::Tick)
            .take_call();
        assert!(
            matches!(backend_call, BackendCall::Renew(_)),
            "{backend_call:?}"
        );
        let started_at = harness.now;

        let extended = RenewResponse::Extended {
            remote_waiter: None,
            token: None,
            valid_for: Some(Duration::from_secs(valid_for_secs)),
        };
        harness.respond(call_id, CallResponse::Renew(Ok(extended)));
        assert_eq!(deadline(&harness).instant(), after(started_at, expected_ms));
    }
}

/// The server keeps the hold for only a tenth of the ttl, no matter how often it is renewed.
#[test]
fn short_lived_hold_retries_a_renewal_in_time_without_renewing_in_a_loop() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    let valid_for = Some(Duration::from_secs(1));
    let granted = HoldGrant {
        token: BackendToken::MIN,
        previous: None,
        session: 0,
        valid_for,
        remote_waiter: None,
    };
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
    );
    harness.take_grant();

    let (call_id, backend_call) = harness.advance_ms(400).handle(SlotEvent::Tick).take_call();
    assert!(
        matches!(backend_call, BackendCall::Renew(_)),
        "{backend_call:?}"
    );
    let error = BackendError::timeout();
    harness
        .advance_ms(50)
        .respond(call_id, CallResponse::Renew(Err(error)));

    // The retry must be sent before the hold expires.
    let (call_id, backend_call) = harness.advance_ms(200).handle(SlotEvent::Tick).take_call();
    assert!(
        matches!(backend_call, BackendCall::Renew(_)),
        "{backend_call:?}"
    );
    let extended = RenewResponse::Extended {
        remote_waiter: None,
        token: None,
        valid_for,
    };
    harness.respond(call_id, CallResponse::Renew(Ok(extended)));

    assert!(
        !harness
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Call { .. }))
    );
}
