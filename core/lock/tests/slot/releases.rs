//! Confirmed releases, whose callers want to know whether the backend still had the hold.

use pawl_lock::{
    BackendError, LossReason,
    backend::RenewResponse,
    lease::{LeaseRef, LockMode, RenewMode},
    slot::{BackendCall, CallResponse, ReleaseConfirmation, SlotAction, SlotEvent},
};

use crate::story::{Story, granted};

const EXTENDED: RenewResponse = RenewResponse::Extended {
    wanted: None,
    token: None,
    valid_for: None,
};

impl Story {
    fn release_confirmed(&mut self, lease: LeaseRef) -> &mut Self {
        self.on(SlotEvent::Release {
            lease,
            confirm: true,
        })
    }

    /// Responds to the pending call, which must be a confirming renewal.
    fn renewed(&mut self, answer: Result<RenewResponse, BackendError>) {
        let (call, what) = self.call();
        assert!(
            matches!(&what, BackendCall::Renew(request) if request.is_confirming),
            "{what:?}"
        );

        self.answer(call, CallResponse::Renew(answer));
    }

    /// Advances the clock to the slot's next timer, and sends a tick.
    fn wake(&mut self) {
        self.now = self.now.max(self.slot.next_wake().unwrap());
        self.on(SlotEvent::Tick);
    }

    /// Removes and returns the pending release confirmations.
    fn confirmed(&mut self) -> Vec<(LeaseRef, ReleaseConfirmation)> {
        self.actions
            .extract_if(.., |action| matches!(action, SlotAction::Confirmed { .. }))
            .filter_map(|action| match action {
                SlotAction::Confirmed { lease, result } => Some((lease, result)),
                _ => None,
            })
            .collect()
    }
}

#[test]
fn a_hold_that_is_gone_goes_to_no_local_waiter() {
    let (mut story, lease) = Story::held(7);
    story.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);

    story
        .after(10)
        .release_confirmed(lease)
        .renewed(Ok(RenewResponse::NotOwner));
    assert!(matches!(
        story.confirmed()[..],
        [(_, ReleaseConfirmation::Lost(LossReason::NotOwner))]
    ));

    // The waiter is served from a new hold.
    let (call, _) = story.call();
    story.answer(call, granted(9, None));
    assert_eq!(story.grant().token.get(), 9 * 1024);
}

#[test]
fn a_hold_with_other_leases_is_renewed_to_confirm_the_release_of_one() {
    for is_owner in [true, false] {
        let mut story = Story::new(pawl_lock::lease::QueueOrder::Fifo);
        story.acquire(LockMode::Shared, 0, RenewMode::Auto);
        let (call, _) = story.call();
        story.answer(call, granted(7, None));
        let first = story.grant().lease;
        story.acquire(LockMode::Shared, 0, RenewMode::Auto);
        let second = story.grant().lease;

        story.after(10).release_confirmed(first);
        assert!(
            story.confirmed().is_empty(),
            "the backend has not responded yet"
        );

        let (call, what) = story.call();
        assert!(matches!(what, BackendCall::Renew(_)), "{what:?}");
        let answer = if is_owner {
            EXTENDED
        } else {
            RenewResponse::NotOwner
        };
        story.answer(call, CallResponse::Renew(Ok(answer)));

        let confirmed = story.confirmed();
        assert!(matches!(
            (&confirmed[..], is_owner),
            ([(_, ReleaseConfirmation::Released)], true)
                | ([(_, ReleaseConfirmation::Lost(_))], false)
        ));
        let is_held = story.slot.lease(story.now, second).is_some();
        assert_eq!(is_held, is_owner);
    }
}

#[test]
fn only_an_answer_about_the_owner_confirms_a_release() {
    for last in [Some(EXTENDED), Some(RenewResponse::NotOwner), None] {
        let (mut story, lease) = Story::held(7);
        story.after(10).release_confirmed(lease);

        for _ in 0..3 {
            story.renewed(Err(BackendError::timeout()));
            assert!(matches!(
                story.confirmed()[..],
                [(_, ReleaseConfirmation::Unknown(_))]
            ));
            story.wake();
        }

        match last {
            Some(answer) => story.renewed(Ok(answer)),
            None => {
                story.after(10_000).on(SlotEvent::Tick);
            }
        }
        if last == Some(EXTENDED) {
            // The renewal has already confirmed the hold, so the outcome of the release call does
            // not matter.
            let (call, _) = story.call();
            story.answer(call, CallResponse::Release(Err(BackendError::timeout())));
        }

        let confirmed = story.confirmed();
        assert!(
            matches!(
                (&confirmed[..], last),
                ([(_, ReleaseConfirmation::Released)], Some(EXTENDED))
                    | (
                        [(_, ReleaseConfirmation::Lost(LossReason::NotOwner))],
                        Some(RenewResponse::NotOwner)
                    )
                    | ([(_, ReleaseConfirmation::Lost(LossReason::Expired))], None)
            ),
            "{confirmed:?}"
        );
    }
}

#[test]
fn a_release_during_a_renewal_is_confirmed_by_the_next_one_at_once() {
    let mut story = Story::new(pawl_lock::lease::QueueOrder::Fifo);
    story.acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call, _) = story.call();
    story.answer(call, granted(7, None)).grant();
    let leases = [(); 2].map(|()| {
        story.acquire(LockMode::Shared, 0, RenewMode::Auto);
        story.grant().lease
    });

    // The second release happens while the renewal for the first one is in flight.
    for lease in leases {
        story.after(1).release_confirmed(lease);
    }

    for lease in leases {
        story.renewed(Ok(EXTENDED));
        assert!(
            matches!(story.confirmed()[..], [(of, ReleaseConfirmation::Released)] if of == lease)
        );
    }
}
