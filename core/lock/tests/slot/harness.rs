//! The harness for the scenarios: a slot and a manual clock, driven one event at a time.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendToken, Instant, Key, Owner, Ttl,
    backend::{
        AcquireResponse, BusyInfo, BusyReason, HoldGrant, Holder, ReleaseResponse, RemoteWaiter,
        RenewResponse, Vacancy,
    },
    lease::{LeaseGrant, LeaseKind, LeaseRef, LockMode, QueueOrder, RenewMode},
    name::HoldIdGenerator,
    slot::{
        BackendCall, Backoff, CallId, CallResponse, NewWaiter, Slot, SlotAction, SlotConfig,
        SlotEvent, WaiterId,
    },
};

/// Acts as the driver of one slot. The test plays the callers and the backend.
pub(crate) struct SlotHarness {
    pub(crate) slot: Slot,
    pub(crate) now: Instant,
    /// The actions that the slot has returned and the test has not taken yet.
    pub(crate) actions: Vec<SlotAction>,
    /// The number of waiters so far, which is also the id of the most recent one.
    pub(crate) waiter_count: u64,
}

impl SlotHarness {
    /// Creates a slot without a hold. The clock starts at 1 s.
    pub(crate) fn new(order: QueueOrder) -> Self {
        let config = SlotConfig {
            order,
            ..slot_config(Duration::ZERO)
        };

        Self {
            slot: Slot::new(
                Key::try_new("k").unwrap(),
                Arc::new(config),
                HoldIdGenerator::new(1, [0; 16], 1),
            ),
            now: Instant::from_nanos(1_000_000_000),
            actions: Vec::new(),
            waiter_count: 0,
        }
    }

    /// Passes an event to the slot at the current time.
    pub(crate) fn handle(&mut self, event: SlotEvent) -> &mut Self {
        self.slot.handle(self.now, event, &mut self.actions);
        self
    }

    /// Advances the clock without sending a [`SlotEvent::Tick`].
    pub(crate) fn advance_ms(&mut self, millis: u64) -> &mut Self {
        self.now = self.now.saturating_add(Duration::from_millis(millis));
        self
    }

    /// Adds a waiter that times out after `wait_ms`, or a try-lock if that is 0.
    ///
    /// The waiter requests a ttl of 10 s. Its hold is therefore due for renewal after about a third
    /// of that time, and the deadline is 9,898 ms (the ttl minus 1 % and 2 ms) after the start of
    /// the backend call.
    pub(crate) fn acquire(&mut self, mode: LockMode, wait_ms: u64, renew: RenewMode) -> WaiterId {
        let request = self.new_waiter(mode, wait_ms, renew);
        let waiter = request.waiter;
        self.handle(SlotEvent::Acquire(request));
        waiter
    }

    /// Builds the request that [`Self::acquire`] sends.
    pub(crate) fn new_waiter(
        &mut self,
        mode: LockMode,
        wait_ms: u64,
        renew: RenewMode,
    ) -> NewWaiter {
        self.waiter_count += 1;
        NewWaiter {
            waiter: WaiterId(self.waiter_count),
            mode,
            ttl: Ttl::try_new(Duration::from_secs(10)).unwrap(),
            wait_until: self.now.saturating_add(Duration::from_millis(wait_ms)),
            renew,
            max_hold: Duration::from_secs(600),
            is_attached: false,
            owner: Owner::try_new("me").unwrap(),
            may_retain: true,
            skips_if_held: false,
            kind: LeaseKind::Lock,
        }
    }

    /// Removes and returns the pending backend call. Panics unless there is exactly one.
    pub(crate) fn take_call(&mut self) -> (CallId, BackendCall) {
        let calls: Vec<_> = self
            .actions
            .extract_if(.., |action| matches!(action, SlotAction::Call { .. }))
            .collect();

        match <[SlotAction; 1]>::try_from(calls) {
            Ok([SlotAction::Call { id, call, .. }]) => (id, call),
            other => panic!("expected exactly one call, found {other:?}"),
        }
    }

    /// Like [`Self::take_call`], for a call that the test will not respond to.
    pub(crate) fn take_backend_call(&mut self) -> BackendCall {
        let (_, backend_call) = self.take_call();
        backend_call
    }

    pub(crate) fn assert_no_call(&self) {
        assert!(
            !self
                .actions
                .iter()
                .any(|action| matches!(action, SlotAction::Call { .. })),
            "{:?}",
            self.actions
        );
    }

    /// Removes and returns the oldest pending grant. Panics if there is none.
    pub(crate) fn take_grant(&mut self) -> LeaseGrant {
        let mut grants = self
            .actions
            .extract_if(.., |action| matches!(action, SlotAction::Grant { .. }));
        match grants.next() {
            Some(SlotAction::Grant { grant, .. }) => grant,
            other => panic!("expected a grant, found {other:?}"),
        }
    }

    /// Delivers the backend's response to a call.
    pub(crate) fn respond(&mut self, call_id: CallId, response: CallResponse) -> &mut Self {
        self.handle(SlotEvent::CallFinished {
            call: call_id,
            response,
        })
    }

    /// Advances the clock in steps of 1 ms, while another sidecar has a hold that may be idle and
    /// announces nothing. Returns the number of polls.
    pub(crate) fn poll_idle_hold_for_ms(&mut self, millis: u64) -> usize {
        let is_call = |action: &SlotAction| matches!(action, SlotAction::Call { .. });
        let mut polls = 0;
        for _ in 0..millis {
            self.advance_ms(1).handle(SlotEvent::Tick);
            if self.actions.iter().any(is_call) {
                let (call_id, _) = self.take_call();
                self.respond(call_id, held_response(true));
                polls += 1;
            }
        }
        polls
    }

    /// Expects the renewal that tells the backend about a vacancy, and lets it succeed.
    pub(crate) fn confirm_vacancy(&mut self, vacancy: Vacancy) -> &mut Self {
        let (call_id, call) = self.take_call();
        assert!(
            matches!(&call, BackendCall::Renew(request) if request.vacancy == Some(vacancy)),
            "{call:?}"
        );

        let extended = RenewResponse::Extended {
            remote_waiter: None,
            token: None,
            valid_for: None,
        };
        self.respond(call_id, CallResponse::Renew(Ok(extended)))
    }

    /// Creates a slot that has granted one exclusive lease, from a hold with the given backend
    /// token.
    pub(crate) fn with_lease(token: u64) -> (Self, LeaseRef) {
        let mut harness = Self::new(QueueOrder::Fifo);

        harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call_id, _) = harness.take_call();
        harness.respond(call_id, grant_response(token, None));
        let lease = harness.take_grant().lease;

        (harness, lease)
    }

    /// Like [`Self::with_lease`], but the key was also acquired and released just before. The slot
    /// will therefore retain the hold when the lease is released (rule: Retention).
    pub(crate) fn with_retainable_hold(token: u64) -> (Self, LeaseRef) {
        let (mut harness, lease) = Self::with_lease(token - 1);
        harness.release(lease);
        let (call_id, _) = harness.take_call();
        let released = ReleaseResponse {
            was_owner: true,
            next: None,
        };
        harness.respond(call_id, CallResponse::Release(Ok(released)));

        harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call_id, _) = harness.take_call();
        harness.respond(call_id, grant_response(token, None));
        let lease = harness.take_grant().lease;

        (harness, lease)
    }

    pub(crate) fn release(&mut self, lease: LeaseRef) -> &mut Self {
        self.handle(SlotEvent::Release(lease))
    }
}

/// Returns a response that grants a hold with the backend token `token`, and optionally reports a
/// remote waiter. The hold's leases get the fencing tokens from `token * 1024` upwards.
pub(crate) fn grant_response(token: u64, remote_waiter: Option<RemoteWaiter>) -> CallResponse {
    let token = BackendToken::try_new(token).unwrap();
    CallResponse::Acquire(Ok(AcquireResponse::Granted(HoldGrant {
        token,
        previous: None,
        session: 0,
        valid_for: None,
        remote_waiter,
    })))
}

/// Returns a response that says that another sidecar holds the key. If `may_be_idle` is set, that
/// sidecar may only be retaining its hold.
pub(crate) fn held_response(may_be_idle: bool) -> CallResponse {
    CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo {
        holder: Some(Holder {
            id: None,
            owner: Owner::try_new("another").unwrap(),
            host: None,
            mode: LockMode::Exclusive,
            token: None,
            held_for: None,
            expires_in: None,
            may_be_idle,
            reason: BusyReason::Held,
        }),
        ..BusyInfo::new(BusyReason::Held)
    })))
}

/// Returns an exclusive waiter at another sidecar that has been waiting for `age_ms`.
pub(crate) fn remote_waiter(age_ms: u64) -> RemoteWaiter {
    RemoteWaiter {
        mode: LockMode::Exclusive,
        age: Duration::from_millis(age_ms),
    }
}

/// Returns the default configuration of the scenarios: FIFO order, and 1 s of retention.
pub(crate) fn slot_config(lock_delay: Duration) -> SlotConfig {
    SlotConfig {
        order: QueueOrder::Fifo,
        lock_delay,
        retain: Duration::from_secs(1),
        idle_limit: None,
        retry: Backoff {
            initial: Duration::from_millis(50),
            max: Duration::from_secs(2),
            factor: 2,
            is_jittered: true,
        },
        min_poll_interval: None,
        must_announce_reuse: false,
        max_poll_interval: None,
        paces_polls: false,
        poll_interval: Duration::from_secs(1),
        call_timeout: Duration::from_secs(2),
    }
}
