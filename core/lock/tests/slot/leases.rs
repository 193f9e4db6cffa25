//! The states of a lease (held, uncertain, lost), and how long its owner may rely on it.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, BackendToken, Instant, LossReason, Ttl,
    backend::{AcquireResponse, HoldGrant, RenewResponse},
    lease::{LeaseRef, LeaseState, LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, LeaseChange, RenewId, SlotAction, SlotConfig, SlotEvent},
};

use crate::story::{Story, granted, terms, wanted};

#[test]
fn the_deadline_counts_from_before_the_call() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call, _) = story.call();
    let asked = story.now;

    story.after(1_500).answer(call, granted(7, None));

    let grant = story.grant();
    assert_eq!(
        grant.deadline.instant().saturating_since(asked),
        Duration::from_millis(9_898)
    );
}

#[test]
fn a_pause_beyond_the_deadline_is_answered_with_lost_whatever_comes_first() {
    for event in [
        SlotEvent::Tick,
        SlotEvent::Touch(LeaseRef(1)),
        SlotEvent::MayBeFree,
        SlotEvent::Wanted(wanted(0)),
    ] {
        let (mut story, lease) = Story::held(7);
        assert_eq!(
            story.slot.lease(story.now, lease).unwrap().state,
            LeaseState::Held
        );

        story.after(9_898);
        let state = story.slot.lease(story.now, lease).unwrap().state;
        assert_eq!(
            state,
            LeaseState::Lost(LossReason::Expired),
            "the state must not depend on an event being handled"
        );

        // Whatever the event is, the loss is reported first (rule: Expiry first).
        story.on(event);
        let first = &story.actions[0];
        assert!(
            matches!(
                first,
                SlotAction::LeaseChanged {
                    change: LeaseChange::Lost(LossReason::Expired),
                    ..
                }
            ),
            "{first:?}"
        );
        assert_eq!(story.slot.lease(story.now, lease), None);
    }
}

#[test]
fn a_renewal_that_says_not_owner_loses_the_lease() {
    let (mut story, lease) = Story::held(7);

    let (call, _) = story.after(3_400).on(SlotEvent::Tick).call();
    story.answer(call, CallResponse::Renew(Ok(RenewResponse::NotOwner)));

    assert!(story.actions.iter().any(|action| matches!(
        action,
        SlotAction::LeaseChanged { change: LeaseChange::Lost(LossReason::NotOwner), lease: lost } if *lost == lease
    )));
    assert!(story.slot.is_idle());
}

#[test]
fn a_silent_backend_makes_a_lease_uncertain_and_an_answer_makes_it_held() {
    let (mut story, lease) = Story::held(7);

    let (call, _) = story.after(3_400).on(SlotEvent::Tick).call();
    story
        .after(2_000)
        .answer(call, CallResponse::Renew(Err(BackendError::timeout())));
    assert_eq!(
        story.slot.lease(story.now, lease).unwrap().state,
        LeaseState::Uncertain
    );

    let (call, _) = story.after(1_700).on(SlotEvent::Tick).call();
    let asked = story.now;
    story.answer(
        call,
        CallResponse::Renew(Ok(RenewResponse::Extended {
            wanted: None,
            token: None,
            valid_for: None,
        })),
    );
    let view = story.slot.lease(story.now, lease).unwrap();
    assert_eq!(view.state, LeaseState::Held);
    assert!(view.deadline.instant() <= asked.saturating_add(Duration::from_millis(9_898)));
}

#[test]
fn a_manually_renewed_lease_ends_with_its_own_ttl() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    let lease = story.grant().lease;

    story.after(9_897);
    assert_eq!(
        story.slot.lease(story.now, lease).unwrap().state,
        LeaseState::Held
    );

    story.after(1).on(SlotEvent::Tick);
    let is_lost = |action: &SlotAction| {
        let change = LeaseChange::Lost(LossReason::NotRenewed);
        matches!(action, SlotAction::LeaseChanged { change: found, .. } if *found == change)
    };
    assert!(story.actions.iter().any(is_lost), "{:?}", story.actions);
}

/// Advances the clock by `millis` in steps of 100 ms, and extends the hold whenever the slot renews
/// it.
fn renewed_for(story: &mut Story, millis: u64) {
    for _ in 0..millis / 100 {
        story.after(100).on(SlotEvent::Tick);

        let calls: Vec<_> = story
            .actions
            .extract_if(.., |action| matches!(action, SlotAction::Call { .. }))
            .collect();
        for action in calls {
            if let SlotAction::Call {
                id,
                call: BackendCall::Renew(_),
                ..
            } = action
            {
                let extended = RenewResponse::Extended {
                    wanted: None,
                    token: None,
                    valid_for: None,
                };
                story.answer(id, CallResponse::Renew(Ok(extended)));
            }
        }
    }
}

#[test]
fn a_lease_whose_connection_was_reset_lives_to_its_ttl_unless_its_owner_gives_a_sign() {
    for is_alive in [false, true] {
        let (mut story, lease) = Story::held(7);
        renewed_for(&mut story, 20_000);

        let since = story.now;
        story.on(SlotEvent::Orphaned { lease, since });
        renewed_for(&mut story, 9_700);
        let view = story.slot.lease(story.now, lease).unwrap();
        assert_eq!(
            view.state,
            LeaseState::Held,
            "the lease lasts until its reported expiry"
        );
        assert!(view.deadline.remaining(story.now) <= Duration::from_millis(198));

        if is_alive {
            story.on(SlotEvent::Touch(lease));
        }
        renewed_for(&mut story, 30_000);

        assert_eq!(story.slot.lease(story.now, lease).is_some(), is_alive);
        let reason = LossReason::NotRenewed;
        let is_lost = story.actions.iter().any(|action| {
            matches!(action, SlotAction::LeaseChanged { change, .. } if *change == LeaseChange::Lost(reason))
        });
        assert_eq!(is_lost, !is_alive);
    }
}

#[test]
fn a_lease_that_was_used_since_its_owner_can_have_died_goes_on() {
    let (mut story, lease) = Story::held(7);
    let granted = story.now;
    renewed_for(&mut story, 5_000);
    story.on(SlotEvent::Touch(lease));
    let touched = story.now;

    // The lease was used after `since`, so its owner is still alive.
    story.on(SlotEvent::Orphaned {
        lease,
        since: granted,
    });
    renewed_for(&mut story, 30_000);
    assert!(story.slot.lease(story.now, lease).is_some());

    // This time, `since` is after the last use.
    let since = touched.saturating_add(Duration::from_secs(1));
    story.on(SlotEvent::Orphaned { lease, since });
    renewed_for(&mut story, 9_000);

    // Repeating the event does not extend the lease.
    story.on(SlotEvent::Orphaned { lease, since });
    renewed_for(&mut story, 1_500);
    assert!(story.slot.lease(story.now, lease).is_none());
}

#[test]
fn max_hold_ends_a_lease_that_is_renewed_for_ever() {
    let (mut story, lease) = Story::held(7);

    for _ in 0..400 {
        story.after(3_000).on(SlotEvent::Tick);
        if let Some(SlotAction::Call {
            id,
            call: BackendCall::Renew(_),
            ..
        }) = story.actions.pop()
        {
            story.answer(
                id,
                CallResponse::Renew(Ok(RenewResponse::Extended {
                    wanted: None,
                    token: None,
                    valid_for: None,
                })),
            );
        }

        if story.slot.lease(story.now, lease).is_none() {
            // The clock starts at 1 s, `maxHold` is 600 s, and a step takes 3 s.
            assert!(story.now <= Instant::from_nanos(604_000_000_000));
            return;
        }
    }

    panic!("the lease outlived its maxHold");
}

#[test]
fn a_lease_of_a_lost_session_is_uncertain_until_a_renewal_confirms_it() {
    for (answer, expected) in [
        (
            RenewResponse::Extended {
                wanted: None,
                token: None,
                valid_for: None,
            },
            None,
        ),
        (RenewResponse::NotOwner, Some(LossReason::SessionLost)),
    ] {
        let mut story = Story::new(QueueOrder::Fifo);
        story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call, _) = story.call();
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
        let lease = story.grant().lease;

        // The loss of another session does not affect the hold.
        story.on(SlotEvent::SessionLost { session: 3 }).no_call();

        story.after(10).on(SlotEvent::SessionLost { session: 4 });
        let state = story.slot.lease(story.now, lease).unwrap().state;
        assert_eq!(state, LeaseState::Uncertain);

        let (call, what) = story.call();
        assert!(matches!(what, BackendCall::Renew(_)), "{what:?}");
        story.after(2).answer(call, CallResponse::Renew(Ok(answer)));

        let lost = story.actions.iter().find_map(|action| match action {
            SlotAction::LeaseChanged {
                change: LeaseChange::Lost(reason),
                ..
            } => Some(*reason),
            _ => None,
        });
        assert_eq!(lost, expected);
        let view = story.slot.lease(story.now, lease);
        assert_eq!(
            view.is_some_and(|view| view.state == LeaseState::Held),
            expected.is_none()
        );
    }
}

#[test]
fn no_renewal_and_no_stream_end_moves_the_promised_expiry_back() {
    // A renewal requests a shorter ttl.
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    let grant = story.grant();

    let ttl = Some(Ttl::try_new(Duration::from_secs(1)).unwrap());
    let id = RenewId(1);
    let lease = grant.lease;
    story.after(100).on(SlotEvent::Renew { lease, id, ttl });
    let renewed = story.actions.iter().find_map(|action| match action {
        SlotAction::RenewFinished { result, .. } => Some(*result.as_ref().unwrap()),
        _ => None,
    });
    assert!(renewed.unwrap() >= grant.deadline);

    story.after(5_000).on(SlotEvent::Tick);
    let state = story.slot.lease(story.now, lease).map(|view| view.state);
    assert_eq!(state, Some(LeaseState::Held));

    // A stream closes, so that the shorter idle limit starts to apply.
    let idle = SlotConfig {
        idle: Some(Duration::from_secs(2)),
        ..terms(Duration::ZERO)
    };
    let mut story = Story::new(QueueOrder::Fifo);
    story.on(SlotEvent::Reconfigure(Arc::new(idle)));
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    let lease = story.grant().lease;

    story.on(SlotEvent::Attach {
        lease,
        is_attached: true,
    });
    let promised = story.slot.lease(story.now, lease).unwrap().deadline;
    story.slot.record_reported_expiry(lease, promised);

    story.after(100).on(SlotEvent::Attach {
        lease,
        is_attached: false,
    });
    story.after(5_000);
    assert_eq!(
        story.slot.lease(story.now, lease).unwrap().state,
        LeaseState::Held
    );
}

/// Without these renewals, the owner would learn that the backend has lost the key only when one of
/// its own renewals needs a backend call.
#[test]
fn the_hold_of_a_manually_renewed_lease_is_confirmed_each_third_of_the_ttl() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    let lease = story.grant().lease;

    let (call, _) = story.after(3_400).on(SlotEvent::Tick).call();
    story.answer(call, CallResponse::Renew(Ok(RenewResponse::NotOwner)));

    assert_eq!(story.slot.lease(story.now, lease), None);
}
