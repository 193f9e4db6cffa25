//! Confirmed releases, whose callers want to know whether the backend still had the hold.

use pawl_lock::{
    BackendError, LossReason,
    backend::RenewResponse,
    lease::{LeaseRef, LockMode, RenewMode},
    slot::{BackendCall, CallResponse, ReleaseConfirmation, SlotAction, SlotEvent},
};

use crate::harness::{SlotHarness, grant_response};

const EXTENDED: RenewResponse = RenewResponse::Extended {
    remote_waiter: None,
    token: None,
    valid_for: None,
};

impl SlotHarness {
    fn release_with_confirmation(&mut self, lease: LeaseRef) -> &mut Self {
        self.handle(SlotEvent::Release {
            lease,
            confirm: true,
        })
    }

    /// Responds to the pending call, which must be a confirming renewal.
    fn respond_to_renewal(&mut self, response: Result<RenewResponse, BackendError>) {
        let (call_id, backend_call) = self.take_call();
        assert!(
            matches!(&backend_call, BackendCall::Renew(request) if request.is_confirming),
            "{backend_call:?}"
        );

        self.respond(call_id, CallResponse::Renew(response));
    }

    /// Advances the clock to the slot's next timer, and sends a tick.
    fn advance_to_next_wake(&mut self) {
        self.now = self.now.max(self.slot.next_wake().unwrap());
        self.handle(SlotEvent::Tick);
    }

    /// Removes and returns the pending release confirmations.
    fn take_confirmations(&mut self) -> Vec<(LeaseRef, ReleaseConfirmation)> {
        self.actions
            .extract_if(.., |action| {
                matches!(action, SlotAction::ReleaseConfirmed { .. })
            })
            .filter_map(|action| match action {
                SlotAction::ReleaseConfirmed { lease, result } => Some((lease, result)),
                _ => None,
            })
            .collect()
    }
}

#[test]
fn hold_that_the_backend_has_lost_serves_no_local_waiter() {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);

    harness
        .advance_ms(10)
        .release_with_confirmation(lease)
        .respond_to_renewal(Ok(RenewResponse::NotOwner));
    assert!(matches!(
        harness.take_confirmations()[..],
        [(_, ReleaseConfirmation::Lost(LossReason::NotOwner))]
    ));

    // The waiter is served from a new hold.
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(9, None));
    assert_eq!(harness.take_grant().token.get(), 9 * 1024);
}

#[test]
fn shared_hold_is_renewed_to_confirm_the_release_of_one_lease() {
    for is_owner in [true, false] {
        let mut harness = SlotHarness::new(pawl_lock::lease::QueueOrder::Fifo);
        harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
        let (call_id, _) = harness.take_call();
        harness.respond(call_id, grant_response(7, None));
        let first = harness.take_grant().lease;
        harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
        let second = harness.take_grant().lease;

        harness.advance_ms(10).release_with_confirmation(first);
        assert!(
            harness.take_confirmations().is_empty(),
            "the backend has not responded yet"
        );

        let (call_id, backend_call) = harness.take_call();
        assert!(
            matches!(backend_call, BackendCall::Renew(_)),
            "{backend_call:?}"
        );
        let response = if is_owner {
            EXTENDED
        } else {
            RenewResponse::NotOwner
        };
        harness.respond(call_id, CallResponse::Renew(Ok(response)));

        let confirmed = harness.take_confirmations();
        assert!(matches!(
            (&confirmed[..], is_owner),
            ([(_, ReleaseConfirmation::Released)], true)
                | ([(_, ReleaseConfirmation::Lost(_))], false)
        ));
        let is_held = harness.slot.lease(harness.now, second).is_some();
        assert_eq!(is_held, is_owner);
    }
}

#[test]
fn confirmation_stays_unknown_until_the_backend_responds_or_the_hold_expires() {
    // `None` means that the backend never responds.
    for last_response in [Some(EXTENDED), Some(RenewResponse::NotOwner), None] {
        let (mut harness, lease) = SlotHarness::with_lease(7);
        harness.advance_ms(10).release_with_confirmation(lease);

        for _ in 0..3 {
            harness.respond_to_renewal(Err(BackendError::timeout()));
            assert!(matches!(
                harness.take_confirmations()[..],
                [(_, ReleaseConfirmation::Unknown(_))]
            ));
            harness.advance_to_next_wake();
        }

        match last_response {
            Some(response) => harness.respond_to_renewal(Ok(response)),
            None => {
                harness.advance_ms(10_000).handle(SlotEvent::Tick);
            }
        }
        if last_response == Some(EXTENDED) {
            // The renewal has already confirmed the hold, so the outcome of the release call does
            // not matter.
            let (call_id, _) = harness.take_call();
            harness.respond(call_id, CallResponse::Release(Err(BackendError::timeout())));
        }

        let confirmed = harness.take_confirmations();
        assert!(
            matches!(
                (&confirmed[..], last_response),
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
fn release_during_a_renewal_starts_another_renewal_right_after_it() {
    let mut harness = SlotHarness::new(pawl_lock::lease::QueueOrder::Fifo);
    harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness
        .respond(call_id, grant_response(7, None))
        .take_grant();
    let leases = [(); 2].map(|()| {
        harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
        harness.take_grant().lease
    });

    // The second release happens while the renewal for the first one is in flight.
    for lease in leases {
        harness.advance_ms(1).release_with_confirmation(lease);
    }

    for lease in leases {
        harness.respond_to_renewal(Ok(EXTENDED));
        assert!(
            matches!(harness.take_confirmations()[..], [(confirmed_lease, ReleaseConfirmation::Released)] if confirmed_lease == lease)
        );
    }
}
