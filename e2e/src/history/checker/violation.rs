//! The violations that the checker can find in a history.

use thiserror::Error;

/// A broken guarantee, with the evidence for it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Violation {
    /// Two workers relied on the same key at the same time.
    #[error(
        "{key}: lease {} was granted {} ms before lease {} was over; faults: {faults:?}",
        .leases.1, .overlap / 1000, .leases.0
    )]
    OverlappingLeases {
        /// The key that both leases covered.
        key: String,
        /// The numbers of the earlier and the later lease.
        leases: (u32, u32),
        /// How long before the end of the earlier lease the later one was granted, in microseconds.
        overlap: u64,
        /// The faults that were active between the two grants.
        faults: Vec<String>,
    },
    /// Two grants of one key had the same token.
    #[error("{key}: token {token} was issued twice")]
    DuplicateToken {
        /// The key that was granted twice.
        key: String,
        /// The token of both grants.
        token: u64,
    },
    /// A grant had a lower token than one that was received before its acquire was sent.
    #[error("{key}: the token decreased from {} to {}", .tokens.0, .tokens.1)]
    TokenDecreased {
        /// The key of both grants.
        key: String,
        /// The earlier and the later token.
        tokens: (u64, u64),
    },
    /// A resource accepted a lower token after a higher one.
    #[error("{key}: token {} was applied after {}", .tokens.1, .tokens.0)]
    StaleWrite {
        /// The key that protects the resource.
        key: String,
        /// The token of the previous write, and the lower one that was accepted after it.
        tokens: (u64, u64),
    },
    /// A write was accepted although its writer had not read the latest value.
    #[error("{key}: a writer had read {}, but the value was {}", .values.1, .values.0)]
    LostUpdate {
        /// The key that protects the resource.
        key: String,
        /// The latest value, and the value that the writer had read.
        values: (i64, i64),
    },
    /// A grant had much less than half of its ttl left.
    #[error("lease {lease}: granted with {expires_in_ms} ms left of a ttl of {ttl_ms} ms")]
    ShortGrant {
        /// The number of the lease in the history.
        lease: u32,
        /// The lease's ttl.
        ttl_ms: u64,
        /// The time that was left.
        expires_in_ms: u64,
    },
    /// A permit had a number that was out of range, or the key of another permit.
    #[error("lease {lease}: was granted the permit {permit}")]
    InvalidPermit {
        /// The number of the lease in the history.
        lease: u32,
        /// The number and the key in the grant.
        permit: String,
    },
    /// The command of a `pawl run` started while a process of another run of its job was alive.
    #[error("{occurrence} started while another run was in progress")]
    OverlappingRuns {
        /// The name of the occurrence that started.
        occurrence: String,
    },
    /// A `pawl run` skipped its run as held, although it had to wait or nobody used the key.
    #[error("{occurrence} was skipped as held: {message}")]
    SkippedAsHeld {
        /// The name of the occurrence.
        occurrence: String,
        /// What `pawl` printed.
        message: String,
    },
    /// A `pawl run` did not end, or was killed by a signal.
    #[error("pawl run did not exit for {occurrence}")]
    HungRun {
        /// The name of the occurrence.
        occurrence: String,
    },
    /// An occurrence ran again after it had been marked as done.
    #[error("{occurrence} ran again after it was marked")]
    RepeatedRun {
        /// The name of the occurrence.
        occurrence: String,
    },
    /// A run was refused as already done, although no run of its occurrence had succeeded.
    #[error("{occurrence} was skipped although it had not succeeded")]
    SkippedRun {
        /// The name of the occurrence.
        occurrence: String,
    },
    /// The reported expiry of a lease decreased.
    #[error("lease {lease}: validUntil went back by {} ms", .decrease / 1000)]
    ExpiryDecreased {
        /// The number of the lease in the history.
        lease: u32,
        /// How far the expiry moved back, in microseconds.
        decrease: u64,
    },
    /// The formula in `docs/api.md` gave a later expiry than the `validUntil` of the same response.
    #[error("lease {lease}: expiresInMs + waitedMs exceeds validUntil by {} ms", .excess / 1000)]
    ExpiryMismatch {
        /// The number of the lease in the history.
        lease: u32,
        /// How much later the computed expiry was, in microseconds.
        excess: u64,
    },
    /// A lease was lost although no fault justified it.
    #[error("lease {lease}: lost ({reason}) without a cause; faults: {faults:?}")]
    UnjustifiedLoss {
        /// The number of the lease in the history.
        lease: u32,
        /// The reason that the sidecar gave for the loss.
        reason: String,
        /// The faults that were active between the acquire and the loss.
        faults: Vec<String>,
    },
    /// Too many try-locks on free keys were refused, or all try-locks of one sidecar were.
    #[error("{refused} of {total} try-locks on free keys were refused")]
    FreeKeyRefused {
        /// The number of refused try-locks.
        refused: usize,
        /// The number of try-locks that were considered.
        total: usize,
    },
    /// A permit was free for a long time while a caller waited for it.
    #[error("{key}: free for {} ms while acquire {lease} waited", gap / 1000)]
    UnusedPermit {
        /// The key of the permit.
        key: String,
        /// The acquire that waited.
        lease: u32,
        /// How long the permit was free, in microseconds.
        gap: u64,
    },
    /// A key could not be acquired after the last fault.
    #[error("{key}: cannot be acquired after the faults: {last_error}")]
    StuckKey {
        /// The key that stayed unavailable.
        key: String,
        /// The response or error of the last attempt.
        last_error: String,
    },
    /// A sidecar exited unexpectedly.
    #[error("sidecar {sidecar} exited unexpectedly: {log_tail}")]
    SidecarExited {
        /// The index of the sidecar.
        sidecar: usize,
        /// The last lines of the sidecar's log, newest first.
        log_tail: String,
    },
}

impl Violation {
    /// Returns the label under which a report groups violations of this kind.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::OverlappingLeases { .. } => "overlapping leases",
            Self::DuplicateToken { .. } => "duplicate token",
            Self::TokenDecreased { .. } => "token decreased",
            Self::StaleWrite { .. } => "stale write",
            Self::LostUpdate { .. } => "lost update",
            Self::ShortGrant { .. } => "short grant",
            Self::InvalidPermit { .. } => "invalid permit",
            Self::OverlappingRuns { .. } => "overlapping runs",
            Self::SkippedAsHeld { .. } => "skipped as held",
            Self::HungRun { .. } => "hung run",
            Self::RepeatedRun { .. } => "repeated run",
            Self::SkippedRun { .. } => "skipped run",
            Self::ExpiryDecreased { .. } => "expiry decreased",
            Self::ExpiryMismatch { .. } => "expiries differ",
            Self::UnjustifiedLoss { .. } => "lost without a cause",
            Self::FreeKeyRefused { .. } => "free key refused",
            Self::UnusedPermit { .. } => "unused permit",
            Self::StuckKey { .. } => "stuck key",
            Self::SidecarExited { .. } => "sidecar exited",
        }
    }
}
