//! Makes the real slot usable as part of a model's state.

use std::{
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use pawl_lock::{
    Instant, Key, Owner, Ttl,
    lease::{LockMode, QueueOrder, RenewMode},
    name::HoldIdGenerator,
    slot::{Backoff, NewWaiter, Slot, SlotConfig, SlotEvent, WaiterId},
};

use crate::TTL;

/// A slot that is hashed and compared by its `Debug` output, which includes its whole state.
#[derive(Clone)]
pub(crate) struct Ours {
    pub(crate) slot: Slot,
    /// The `Debug` output of `slot`. It must be updated after every event.
    pub(crate) text: String,
}

impl Ours {
    pub(crate) fn new() -> Self {
        let terms = SlotConfig {
            order: QueueOrder::Fifo,
            lock_delay: Duration::ZERO,
            retain: Duration::ZERO,
            idle: None,
            retry: Backoff {
                initial: Duration::from_millis(50),
                max: Duration::from_millis(500),
                factor: 2,
                is_jittered: false,
            },
            poll_interval: Duration::from_secs(1),
            call_timeout: Duration::from_secs(1),
        };

        let key = Key::try_new("k").unwrap();
        let slot = Slot::new(key, Arc::new(terms), HoldIdGenerator::new(1, 1));
        let text = format!("{slot:?}");
        Self { slot, text }
    }
}

impl PartialEq for Ours {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Ours {}

impl Hash for Ours {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl fmt::Debug for Ours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

pub(crate) fn at(tick: u8) -> Instant {
    Instant::from_nanos(u64::from(tick) * 1_000_000_000)
}

/// Returns the event for a caller that requests an exclusive lease and never times out.
pub(crate) fn acquire(caller: u64) -> SlotEvent {
    SlotEvent::Acquire(NewWaiter {
        waiter: WaiterId(caller),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(Duration::from_secs(u64::from(TTL))).unwrap(),
        wait_until: at(u8::MAX),
        renew: RenewMode::Auto,
        max_hold: Duration::from_secs(600),
        is_attached: false,
        owner: Owner::try_new("me").unwrap(),
        may_retain: true,
    })
}
