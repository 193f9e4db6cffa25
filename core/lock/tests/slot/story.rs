//! A slot with a clock, driven event by event.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendToken, Instant, Key, Owner, Ttl,
    backend::{AcquireResponse, HoldGrant, ReleaseResponse, RemoteWaiter},
    lease::{LeaseGrant, LeaseRef, LockMode, QueueOrder, RenewMode},
    name::HoldIdGenerator,
    slot::{
        BackendCall, Backoff, CallId, CallResponse, NewWaiter, Slot, SlotAction, SlotConfig,
        SlotEvent, WaiterId,
    },
};

/// A slot, the current time, and the actions that it returned.
pub(crate) struct Story {
    pub(crate) slot: Slot,
    pub(crate) now: Instant,
    pub(crate) actions: Vec<SlotAction>,
    pub(crate) waiters: u64,
}

impl Story {
    pub(crate) fn new(order: QueueOrder) -> Self {
        let terms = SlotConfig {
            order,
            ..terms(Duration::ZERO)
        };
        Self {
            slot: Slot::new(
                Key::try_new("k").unwrap(),
                Arc::new(terms),
                HoldIdGenerator::new(1, 1),
            ),
            now: Instant::from_nanos(1_000_000_000),
            actions: Vec::new(),
            waiters: 0,
        }
    }

    pub(crate) fn on(&mut self, event: SlotEvent) -> &mut Self {
        self.slot.handle(self.now, event, &mut self.actions);
        self
    }

    pub(crate) fn after(&mut self, millis: u64) -> &mut Self {
        self.now = self.now.saturating_add(Duration::from_millis(millis));
        self
    }

    pub(crate) fn acquire(&mut self, mode: LockMode, wait: u64, renew: RenewMode) -> WaiterId {
        self.waiters += 1;
        let waiter = WaiterId(self.waiters);
        self.on(SlotEvent::Acquire(NewWaiter {
            waiter,
            mode,
            ttl: Ttl::try_new(Duration::from_secs(10)).unwrap(),
            wait_until: self.now.saturating_add(Duration::from_millis(wait)),
            renew,
            max_hold: Duration::from_secs(600),
            is_attached: false,
            owner: Owner::try_new("me").unwrap(),
            may_retain: true,
        }));
        waiter
    }

    /// Removes the only backend call among the actions.
    pub(crate) fn call(&mut self) -> (CallId, BackendCall) {
        let calls: Vec<_> = self
            .actions
            .extract_if(.., |action| matches!(action, SlotAction::Call { .. }))
            .collect();
        match <[SlotAction; 1]>::try_from(calls) {
            Ok([SlotAction::Call { id, call, .. }]) => (id, call),
            other => panic!("one call was expected, not {other:?}"),
        }
    }

    pub(crate) fn no_call(&self) {
        assert!(
            !self
                .actions
                .iter()
                .any(|action| matches!(action, SlotAction::Call { .. })),
            "{:?}",
            self.actions
        );
    }

    pub(crate) fn grant(&mut self) -> LeaseGrant {
        let mut grants = self
            .actions
            .extract_if(.., |action| matches!(action, SlotAction::Grant { .. }));
        match grants.next() {
            Some(SlotAction::Grant { grant, .. }) => grant,
            other => panic!("a grant was expected, not {other:?}"),
        }
    }

    pub(crate) fn answer(&mut self, call: CallId, answer: CallResponse) -> &mut Self {
        self.on(SlotEvent::CallFinished {
            call,
            response: answer,
        })
    }

    /// A slot that was granted the lock with this token.
    pub(crate) fn held(token: u64) -> (Self, LeaseRef) {
        let mut story = Self::new(QueueOrder::Fifo);
        story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call, _) = story.call();
        story.answer(call, granted(token, None));
        let lease = story.grant().lease;
        (story, lease)
    }

    /// The same for a key that was used just before, so that the hold is retained.
    pub(crate) fn held_again(token: u64) -> (Self, LeaseRef) {
        let (mut story, lease) = Self::held(token - 1);
        story.release(lease);
        let (call, _) = story.call();
        let released = ReleaseResponse {
            was_owner: true,
            next: None,
        };
        story.answer(call, CallResponse::Release(Ok(released)));
        story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call, _) = story.call();
        story.answer(call, granted(token, None));
        let lease = story.grant().lease;
        (story, lease)
    }

    pub(crate) fn release(&mut self, lease: LeaseRef) -> &mut Self {
        self.on(SlotEvent::Release {
            lease,
            confirm: false,
        })
    }
}

pub(crate) fn granted(token: u64, wanted: Option<RemoteWaiter>) -> CallResponse {
    let token = BackendToken::try_new(token).unwrap();
    CallResponse::Acquire(Ok(AcquireResponse::Granted(HoldGrant {
        token,
        previous: None,
        session: 0,
        valid_for: None,
        wanted,
    })))
}

pub(crate) fn wanted(age: u64) -> RemoteWaiter {
    RemoteWaiter {
        mode: LockMode::Exclusive,
        age: Duration::from_millis(age),
    }
}

/// Terms with this lock delay, first come, first served.
pub(crate) fn terms(lock_delay: Duration) -> SlotConfig {
    SlotConfig {
        order: QueueOrder::Fifo,
        lock_delay,
        retain: Duration::from_secs(1),
        idle: None,
        retry: Backoff {
            initial: Duration::from_millis(50),
            max: Duration::from_secs(2),
            factor: 2,
            is_jittered: true,
        },
        poll_interval: Duration::from_secs(1),
        call_timeout: Duration::from_secs(2),
    }
}
