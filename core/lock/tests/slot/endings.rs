//! Leases that the sidecar ends early, by a revocation, a drain or a shutdown (rules: Reported
//! expiries, Lock delay).

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    LossReason,
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, ShutdownMode, SlotAction, SlotEvent},
};

use crate::story::{Story, granted, terms, wanted};

#[test]
fn a_lease_that_ends_without_its_owners_action_keeps_the_key_until_the_promised_expiry() {
    let end = |lease| {
        [
            SlotEvent::Revoke {
                lease,
                reason: LossReason::Sibling,
            },
            SlotEvent::Drain(LossReason::PolicyRemoved),
        ]
    };

    for number in 0..2 {
        let (mut story, lease) = Story::held(7);
        story
            .after(500)
            .on(end(lease).into_iter().nth(number).unwrap());

        story
            .after(9_397)
            .on(SlotEvent::Wanted(wanted(0)))
            .on(SlotEvent::Tick)
            .no_call();

        story.after(1).on(SlotEvent::Tick);
        assert!(
            matches!(story.call().1, BackendCall::Abandon(_)),
            "the reported expiry is 9.898 s after the grant"
        );
    }
}

#[test]
fn an_owner_on_a_stream_has_a_moment_to_read_that_its_lease_is_lost() {
    let (mut story, lease) = Story::held(7);
    story.on(SlotEvent::Attach {
        lease,
        is_attached: true,
    });

    story
        .after(500)
        .on(SlotEvent::Drain(LossReason::PolicyRemoved));

    // The default notice is 100 ms.
    story.after(99).on(SlotEvent::Tick).no_call();
    story.after(1).on(SlotEvent::Tick);
    assert!(matches!(story.call().1, BackendCall::Release(_)));
}

#[test]
fn a_notice_keeps_the_key_closed_but_not_beyond_the_promised_expiry() {
    let with_notice = |millis| {
        let (mut story, lease) = Story::held(7);
        story.slot.attach(story.now, lease, true);
        story
            .slot
            .extend_notice(lease, Duration::from_millis(millis));
        story
    };

    // The notice lasts at least 100 ms, and at most until the reported expiry.
    for (notice, closed) in [(0, 100), (2_000, 2_000), (60_000, 9_398)] {
        let mut story = with_notice(notice);
        story
            .after(500)
            .on(SlotEvent::Drain(LossReason::PolicyRemoved));

        story.after(closed - 1).on(SlotEvent::Tick).no_call();
        story.after(1).on(SlotEvent::Tick);
        assert!(matches!(
            story.call().1,
            BackendCall::Release(_) | BackendCall::Abandon(_)
        ));
    }

    // A shutdown cannot wait for a notice that is longer than the default.
    let mut story = with_notice(2_000);
    story
        .on(SlotEvent::Shutdown(ShutdownMode::Expire))
        .no_call();
    assert!(
        story.slot.is_idle(),
        "the hold is left to expire at the backend"
    );
}

#[test]
fn a_sidecar_that_ends_leaves_its_holds_to_expire_unless_the_owners_have_ended() {
    // The owner may still be running, and cannot be notified.
    let (mut story, _) = Story::held(7);
    story
        .on(SlotEvent::Shutdown(ShutdownMode::Expire))
        .no_call();
    assert!(
        story.slot.is_idle(),
        "the hold is left to expire at the backend"
    );

    // The owner can be notified on its stream.
    let (mut story, lease) = Story::held(7);
    story.on(SlotEvent::Attach {
        lease,
        is_attached: true,
    });
    story
        .on(SlotEvent::Shutdown(ShutdownMode::Expire))
        .no_call();
    story.after(100).on(SlotEvent::Tick);
    assert!(
        matches!(story.call().1, BackendCall::Release(_)),
        "the owner's notice has passed"
    );

    // The owner has exited.
    let (mut story, _) = Story::held(7);
    story.on(SlotEvent::Shutdown(ShutdownMode::Release));
    assert!(matches!(story.call().1, BackendCall::Release(_)));
}

#[test]
fn the_lock_delay_blocks_a_lost_key_but_not_a_released_one() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.on(SlotEvent::Reconfigure(Arc::new(terms(
        Duration::from_millis(500),
    ))));
    story.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    let lease = story.grant().lease;

    story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let is_grant = |action: &SlotAction| matches!(action, SlotAction::Grant { .. });

    story.on(SlotEvent::Attach {
        lease,
        is_attached: true,
    });
    story.on(SlotEvent::Revoke {
        lease,
        reason: LossReason::Idle,
    });

    // The owner has a notice of 100 ms to read the event. The lock delay starts after that.
    story.after(599).on(SlotEvent::Tick);
    assert!(!story.actions.iter().any(is_grant));
    story.after(1).on(SlotEvent::Tick);
    let lease = story.grant().lease;

    // After a release, the next waiter is served immediately.
    story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    story.release(lease);
    story.grant();
}
