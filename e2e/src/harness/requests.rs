//! Builders for backend requests. All of them panic on invalid input.

use std::time::Duration;

use pawl_lock::{
    BackendToken, HoldId, Key, Owner, Ttl,
    backend::{AbandonRequest, AcquireRequest, QueueEntry, ReleaseRequest, RenewRequest},
    lease::{LockMode, QueueOrder},
};

/// A ttl that does not expire during a test. It is the default for holds and for queue entries.
pub const LONG_TTL: Duration = Duration::from_mins(1);

/// Parses a key.
pub fn key(name: &str) -> Key {
    Key::try_new(name).expect("tests use valid keys")
}

/// Converts a duration to a ttl.
pub fn ttl(duration: Duration) -> Ttl {
    Ttl::try_new(duration).expect("tests use valid ttls")
}

/// Parses the display name of an owner.
pub fn owner(name: &str) -> Owner {
    Owner::try_new(name).expect("tests use valid owners")
}

/// Returns a queue entry with [`LONG_TTL`] for a caller that has already waited for `age`.
pub fn queue_entry(age: Duration) -> QueueEntry {
    QueueEntry {
        age,
        ttl: LONG_TTL,
        sequence: 0,
        accepts_handover: true,
    }
}

/// Starts a new attempt: an exclusive try-lock in FIFO order, with a random id, [`LONG_TTL`], no
/// lock delay and the owner `somebody`.
pub fn acquire_request(key_name: &str) -> AcquireRequest {
    AcquireRequest {
        key: key(key_name),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: ttl(LONG_TTL),
        order: QueueOrder::Fifo,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        may_reuse: false,
        owner: owner("somebody"),
    }
}

/// Builds a plain renewal of the hold that `attempt` was granted, with the same ttl and owner.
pub fn renew_request(attempt: &AcquireRequest, token: BackendToken) -> RenewRequest {
    RenewRequest {
        key: attempt.key.clone(),
        hold: attempt.hold,
        mode: attempt.mode,
        token,
        ttl: attempt.ttl,
        owner: attempt.owner.clone(),
        needs_new_token: false,
        bypasses_heartbeat: false,
        ends_retention: false,
        vacancy: None,
    }
}

/// Builds the release of the hold that `attempt` was granted, without a next attempt or a remaining
/// `minHold`.
pub fn release_request(attempt: &AcquireRequest, token: BackendToken) -> ReleaseRequest {
    ReleaseRequest {
        key: attempt.key.clone(),
        hold: attempt.hold,
        mode: attempt.mode,
        token,
        next: None,
        remaining_min_hold: Duration::ZERO,
    }
}

/// Builds the request that abandons `attempt`.
pub fn abandon_request(attempt: &AcquireRequest) -> AbandonRequest {
    AbandonRequest {
        key: attempt.key.clone(),
        hold: attempt.hold,
        mode: attempt.mode,
        ttl: attempt.ttl,
    }
}

/// Builder methods for the fields of an [`AcquireRequest`] that tests change most often.
pub trait AcquireRequestExt {
    /// Replaces the key.
    #[must_use]
    fn with_key(self, name: &str) -> Self;

    /// Replaces the ttl of the hold.
    #[must_use]
    fn with_ttl(self, duration: Duration) -> Self;

    /// Replaces the lock mode.
    #[must_use]
    fn with_mode(self, mode: LockMode) -> Self;

    /// Replaces the display name of the owner.
    #[must_use]
    fn with_owner(self, name: &str) -> Self;

    /// Makes the attempt join the queue if the key is busy. The queue entry has [`LONG_TTL`].
    #[must_use]
    fn queued(self) -> Self;

    /// Like [`queued`](Self::queued), for a caller that has already waited for `age`.
    #[must_use]
    fn queued_with_age(self, age: Duration) -> Self;

    /// Like [`queued`](Self::queued), with a queue entry that expires after `ttl`.
    #[must_use]
    fn queued_with_ttl(self, ttl: Duration) -> Self;
}

impl AcquireRequestExt for AcquireRequest {
    fn with_key(mut self, name: &str) -> Self {
        self.key = key(name);
        self
    }

    fn with_ttl(mut self, duration: Duration) -> Self {
        self.ttl = ttl(duration);
        self
    }

    fn with_mode(mut self, mode: LockMode) -> Self {
        self.mode = mode;
        self
    }

    fn with_owner(mut self, name: &str) -> Self {
        self.owner = owner(name);
        self
    }

    fn queued(self) -> Self {
        self.queued_with_age(Duration::ZERO)
    }

    fn queued_with_age(mut self, age: Duration) -> Self {
        self.queue_entry = Some(queue_entry(age));
        self
    }

    fn queued_with_ttl(mut self, ttl: Duration) -> Self {
        self.queue_entry = Some(QueueEntry {
            ttl,
            ..queue_entry(Duration::ZERO)
        });
        self
    }
}
