//! The lifetime of a hold: when it is retained, when it is renewed, and when the key must be
//! acquired again.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken, Instant,
    backend::{AcquireResponse, BusyInfo, HoldGrant, ReleaseResponse, RenewResponse},
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallId, CallResponse, SlotAction, SlotEvent},
};

use crate::story::{Story, granted, wanted};

#[test]
fn a_retained_hold_serves_again_without_the_backend_and_tokens_climb() {
    let (mut story, lease) = Story::held_again(7);
    story.release(lease).after(10);

    for n in 1..20 {
        story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        story.no_call();
        let grant = story.grant();
        assert_eq!(grant.token.get(), 7 * 1024 + n);
        story.release(grant.lease).after(10);
    }

    story.after(1_000).on(SlotEvent::Tick);
    assert!(
        matches!(story.call().1, BackendCall::Release(_)),
        "the hold is released when its retention ends"
    );
}

#[test]
fn holds_whose_retention_ends_at_about_the_same_time_are_released_together() {
    // The holds become idle between 1.001 s and 1.007 s, and are retained for 1 s. All of them are
    // released at 2.008 s, which is the next multiple of 8 ms.
    for idle_since in 1..8 {
        let (mut story, lease) = Story::held_again(7);
        story.after(idle_since).release(lease);

        story
            .after(1_008 - idle_since - 1)
            .on(SlotEvent::Tick)
            .no_call();

        story.after(1).on(SlotEvent::Tick);
        assert!(
            matches!(story.call().1, BackendCall::Release(_)),
            "{idle_since}"
        );
    }
}

#[test]
fn a_retained_hold_is_released_at_once_when_another_sidecar_wants_it() {
    let (mut story, lease) = Story::held_again(7);
    story.release(lease).no_call();

    story.on(SlotEvent::Wanted(wanted(5)));
    assert!(matches!(story.call().1, BackendCall::Release(request) if request.next.is_none()));
}

#[test]
fn a_hold_without_tokens_left_is_acquired_again() {
    let (mut story, mut lease) = Story::held_again(7);
    for _ in 1..1024 {
        story.release(lease);
        story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        lease = story.grant().lease;
    }

    story.release(lease);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, what) = story.call();
    assert!(matches!(what, BackendCall::Release(request) if request.next.is_some()));

    let token = BackendToken::try_new(9).unwrap();
    let next = Some(AcquireResponse::Granted(HoldGrant {
        token,
        previous: None,
        session: 0,
        wanted: None,
        valid_for: None,
    }));
    story.answer(
        call,
        CallResponse::Release(Ok(ReleaseResponse {
            was_owner: true,
            next,
        })),
    );
    assert_eq!(story.grant().token.get(), 9 * 1024);
}

#[test]
fn a_grant_of_a_session_that_has_ended_is_acquired_again_before_use() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);
    let (call, _) = story.call();

    // The session ends while the acquire is in flight.
    story.on(SlotEvent::SessionLost { session: 4 });
    let granted = HoldGrant {
        token: BackendToken::MIN,
        previous: None,
        session: 4,
        wanted: None,
        valid_for: None,
    };
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
    );

    let is_grant = |action: &SlotAction| matches!(action, SlotAction::Grant { .. });
    assert!(!story.actions.iter().any(is_grant), "{:?}", story.actions);
    assert!(matches!(story.call().1, BackendCall::Release(request) if request.next.is_some()));
}

#[test]
fn a_hold_that_the_server_may_have_lost_is_acquired_again_before_use() {
    let (mut story, lease) = Story::held_again(7);
    story.release(lease);

    story.on(SlotEvent::Reconnected).no_call();
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);

    assert!(
        !story
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Grant { .. }))
    );
    assert!(matches!(story.call().1, BackendCall::Release(request) if request.next.is_some()));
}

#[test]
fn a_key_that_is_used_once_or_wanted_elsewhere_is_released_at_once() {
    let (mut story, lease) = Story::held(7);
    story.release(lease);
    assert!(
        matches!(story.call().1, BackendCall::Release(_)),
        "a key that was used only once is not retained"
    );

    let (mut story, lease) = Story::held(7);
    story.release(lease);
    let (call, _) = story.call();
    let released = ReleaseResponse {
        was_owner: true,
        next: None,
    };
    story.answer(call, CallResponse::Release(Ok(released)));
    assert!(!story.slot.is_idle(), "the slot remembers the recent use");

    story.on(SlotEvent::Wanted(wanted(0)));
    assert!(
        story.slot.is_idle(),
        "a remote waiter makes the slot forget the use"
    );

    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    story.answer(call, granted(8, None));
    let lease = story.grant().lease;
    story.release(lease);
    assert!(
        matches!(story.call().1, BackendCall::Release(_)),
        "a key that another sidecar wanted is not retained"
    );
}

/// Creates a slot that has just released a hold with the token 7, and is acquiring the key again.
/// Also returns the id of that call.
fn asking_again() -> (Story, CallId) {
    let (mut story, lease) = Story::held(7);
    let (call, _) = story.release(lease).call();
    let released = ReleaseResponse {
        was_owner: true,
        next: None,
    };
    story.answer(call, CallResponse::Release(Ok(released)));

    story.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);
    let (call, _) = story.call();
    (story, call)
}

/// Releases the pending grant's lease, and returns whether the slot retains the hold.
fn is_retained(story: &mut Story) -> bool {
    let lease = story.grant().lease;
    let is_call = |action: &SlotAction| matches!(action, SlotAction::Call { .. });
    !story.release(lease).actions.iter().any(is_call)
}

#[test]
fn a_key_that_another_sidecar_held_in_between_is_not_retained() {
    // A previous token of 0 stands for none. 7 is this slot's own last token.
    for (previous, is_expected) in [(0, true), (7, true), (8, false)] {
        let (mut story, call) = asking_again();
        let granted = HoldGrant {
            token: BackendToken::try_new(9).unwrap(),
            previous: BackendToken::try_new(previous).ok(),
            session: 0,
            valid_for: None,
            wanted: None,
        };
        story.answer(
            call,
            CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
        );

        assert_eq!(
            is_retained(&mut story),
            is_expected,
            "previous token {previous}"
        );
    }
}

/// The slot decides this without the previous token, which a handover does not include.
#[test]
fn a_key_that_was_busy_is_not_retained() {
    let (mut story, call) = asking_again();
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    let (call, what) = story.on(SlotEvent::MayBeFree).call();
    assert!(matches!(what, BackendCall::Acquire(request) if !request.may_idle));

    story.answer(call, granted(9, None));
    assert!(!is_retained(&mut story));
}

#[test]
fn a_lease_that_expired_is_not_retained() {
    let (mut story, lease) = Story::held_again(7);
    story
        .release(lease)
        .acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    story.grant();

    let (call, _) = story.after(9_000).on(SlotEvent::Tick).call();
    let renewed = RenewResponse::Extended {
        wanted: None,
        token: None,
        valid_for: None,
    };
    story.answer(call, CallResponse::Renew(Ok(renewed)));

    story.after(898).on(SlotEvent::Tick);
    assert!(matches!(
        story.call().1,
        BackendCall::Release(_) | BackendCall::Abandon(_)
    ));
}

#[test]
fn a_shared_lease_that_is_requested_later_gets_a_new_token() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call, _) = story.call();
    story.after(1).answer(call, granted(7, None)).grant();

    story.after(1).acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call, what) = story.call();
    assert!(matches!(what, BackendCall::Renew(request) if request.needs_new_token));

    let token = Some(BackendToken::try_new(9).unwrap());
    let renewed = RenewResponse::Extended {
        wanted: None,
        token,
        valid_for: None,
    };
    story
        .after(1)
        .answer(call, CallResponse::Renew(Ok(renewed)));
    assert_eq!(story.grant().token.get(), 9 * 1024);
}

#[test]
fn a_hold_is_believed_no_longer_than_the_server_keeps_it() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    let asked = story.now;

    let granted = HoldGrant {
        token: BackendToken::MIN,
        previous: None,
        session: 0,
        valid_for: Some(Duration::from_secs(6)),
        wanted: None,
    };
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
    );
    let lease = story.grant().lease;

    let deadline = |story: &Story| story.slot.lease(story.now, lease).unwrap().deadline;
    let after = |start: Instant, millis| start.saturating_add(Duration::from_millis(millis));
    assert_eq!(deadline(&story).instant(), after(asked, 6_000 - 60 - 2));

    // The hold is renewed within a third of that time. A renewal may again be valid for less than
    // the ttl, but the slot never relies on more than the ttl.
    for (kept, believed) in [(8, 8_000 - 80 - 2), (60, 10_000 - 100 - 2)] {
        let (call, what) = story.after(3_400).on(SlotEvent::Tick).call();
        assert!(matches!(what, BackendCall::Renew(_)), "{what:?}");
        let asked = story.now;

        let extended = RenewResponse::Extended {
            wanted: None,
            token: None,
            valid_for: Some(Duration::from_secs(kept)),
        };
        story.answer(call, CallResponse::Renew(Ok(extended)));
        assert_eq!(deadline(&story).instant(), after(asked, believed));
    }
}

/// The server keeps the hold for only a tenth of the ttl, no matter how often it is renewed.
#[test]
fn a_hold_that_is_kept_for_less_than_the_ttl_serves_leases_without_a_renewal_each() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    let valid_for = Some(Duration::from_secs(1));
    let granted = HoldGrant {
        token: BackendToken::MIN,
        previous: None,
        session: 0,
        valid_for,
        wanted: None,
    };
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
    );
    story.grant();

    let (call, what) = story.after(400).on(SlotEvent::Tick).call();
    assert!(matches!(what, BackendCall::Renew(_)), "{what:?}");
    let error = BackendError::timeout();
    story
        .after(50)
        .answer(call, CallResponse::Renew(Err(error)));

    // The retry must be sent before the hold expires.
    let (call, what) = story.after(200).on(SlotEvent::Tick).call();
    assert!(matches!(what, BackendCall::Renew(_)), "{what:?}");
    let extended = RenewResponse::Extended {
        wanted: None,
        token: None,
        valid_for,
    };
    story.answer(call, CallResponse::Renew(Ok(extended)));

    assert!(
        !story
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Call { .. }))
    );
}
