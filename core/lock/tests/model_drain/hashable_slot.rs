//! Makes the real slot usable as part of a model's state.

use std::{
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use pawl_lock::{
    Instant, Key, Owner, Ttl,
    lease::{LeaseKind, LockMode, QueueOrder, RenewMode},
    name::HoldIdGenerator,
    slot::{Backoff, NewWaiter, Slot, SlotConfig, SlotEvent, WaiterId},
};

use crate::TTL;

/// A slot that is hashed and compared by its `Debug` output, which includes its whole state.
#[derive(Clone)]
pub(crate) struct HashableSlot {
    pub(crate) inner: Slot,
    /// The `Debug` output of `inner`. It must be updated after every event.
    pub(crate) debug_output: String,
}

impl HashableSlot {
    pub(crate) fn new() -> Self {
        let config = SlotConfig {
            order: QueueOrder::Fifo,
            lock_delay: Duration::ZERO,
            retain: Duration::ZERO,
            idle_limit: None,
            retry: Backoff {
                initial: Duration::from_millis(50),
                max: Duration::from_millis(500),
                factor: 2,
                is_jittered: false,
            },
            min_poll_interval: None,
            must_announce_reuse: false,
            max_poll_interval: None,
            paces_polls: false,
            poll_interval: Duration::from_secs(1),
            call_timeout: Duration::from_secs(1),
        };

        let key = Key::try_new("k").unwrap();
        let slot = Slot::new(key, Arc::new(config), HoldIdGenerator::new(1, [0; 16], 1));
        let debug_output = format!("{slot:?}");
        Self {
            inner: slot,
            debug_output,
        }
    }
}

impl PartialEq for HashableSlot {
    fn eq(&self, other: &Self) -> bool {
        self.debug_output == other.debug_output
    }
}

impl Eq for HashableSlot {}

impl Hash for HashableSlot {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.debug_output.hash(state);
    }
}

impl fmt::Debug for HashableSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.debug_output)
    }
}

pub(crate) fn instant_at(tick: u8) -> Instant {
    Instant::from_nanos(u64::from(tick) * 1_000_000_000)
}

/// Returns the event for a caller that requests an exclusive lease and never times out.
pub(crate) fn acquire_event(caller: u64) -> SlotEvent {
    SlotEvent::Acquire(NewWaiter {
        waiter: WaiterId(caller),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(Duration::from_secs(u64::from(TTL))).unwrap(),
        wait_until: instant_at(u8::MAX),
        renew: RenewMode::Auto,
        max_hold: Duration::from_secs(600),
        is_attached: false,
        owner: Owner::try_new("me").unwrap(),
        may_retain: true,
        skips_if_held: false,
        kind: LeaseKind::Lock,
    })
}
