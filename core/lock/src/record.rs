//! Lock records: the lock protocol for stores that support compare-and-swap.
//!
//! Each key has one [`LockRecord`], which lists its [`Claim`]s. A claim with a token is a hold, and
//! one without is a queue entry. A backend call reads the record, changes it through a
//! [`RecordUpdate`], and writes it back. The write succeeds only if the store still has the version
//! that was read, so each decision may assume that its copy of the record is current, however old
//! that copy is.
//!
//! A release only frees the key. The first waiter then acquires it with a write of its own, so
//! every hold starts with its full ttl, and no lease ever depends on a queue entry.
//!
//! # Time
//! A claim expires once it has been observed unchanged for its lifetime. Each process measures that
//! on its own boot clock, from when it first saw the claim, while the owner counts from before it
//! sent the write (see [`crate::observation`]). Once a hold has been renewed, it refers to its
//! process's [heartbeat], and lasts as long as that keeps beating.
//!
//! The wall times in a record come from the server's clock. They are used to manage the queue, and
//! to find unused records in a sweep. Marks and `minHold` also need the local wall clock to agree
//! (see [`WallClockBounds`]). The safety of leases and the order of tokens depend on neither.
//!
//! # Format
//! Records are stored as JSON, which `docs/development/servers.md` describes. A record with a newer
//! [`FORMAT_VERSION`] is rejected and never rewritten. [`Additions`] are preserved.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use crate::{
    BackendToken, HoldId, Owner, Ttl,
    backend::{AcquireRequest, Vacancy},
    lease::LockMode,
};
pub use expiry::{HeartbeatQuery, RecordObservations};
use heartbeat::HeartbeatId;
use mark::StoredMark;
pub use sweep::SweepRecord;
pub use update::{RecordUpdate, UpdateContext};
pub use wall_clock::{MAX_CLOCK_DIFFERENCE, WallClockBounds};

mod breaks;
pub(crate) mod codec;
mod expiry;
pub mod heartbeat;
mod mark;
mod reason;
mod sweep;
mod update;
mod wall_clock;

/// The version of the record format that this crate reads and writes.
pub const FORMAT_VERSION: u32 = 1;

/// The maximum number of claims in a record. A full record takes about 100 kB.
pub const MAX_CLAIMS: usize = 500;

/// The maximum size of a stored value, which still fits into the annotations of a Kubernetes Lease.
/// It is enough for [`MAX_CLAIMS`] claims and a full mark, unless the owners' names consist of
/// characters that JSON escapes, or hundreds of shared holds have the longest names and hosts.
pub const MAX_RECORD_BYTES: usize = 260_000;

/// A record with at most this many claims and no break note is never larger than
/// [`MAX_RECORD_BYTES`].
const CLAIMS_THAT_ALWAYS_FIT: usize = 280;

/// The number of random low bits in a [`LockRecord::revision`].
const REVISION_RANDOM_BITS: u32 = 20;

/// The fields that a later version of Pawl has added to a stored value. Whoever rewrites the value
/// must keep them (invariant: Neighbouring versions work together).
pub type Additions = Map<String, Value>;

/// The stored state of one key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LockRecord {
    /// The [`FORMAT_VERSION`] that the record was written in.
    format: u32,
    /// The full key, because some stores name the record only by a hash of it.
    pub key: String,
    /// Identifies the last write. The upper bits count the writes, and the lower 20 bits are
    /// random, so no two writes are identical and a larger revision is newer. The count starts
    /// above the server's clock and the last known [floor](FloorRecord), so that watches can tell
    /// a new record from a deleted one.
    pub revision: u64,
    /// When the record was written, in milliseconds since the Unix epoch. Only the sweep reads
    /// this.
    pub written_ms: i64,
    /// The millisecond of the last token that was granted.
    pub token: u64,
    /// The millisecond and the number of the last block that was granted. An older version keeps
    /// this when it grants a later millisecond, so it counts only if it names `token`.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    last_block: Option<(u64, u8)>,
    /// Whether `token` may be below the [floor](FloorRecord), because the record was created by a
    /// write that could not compare the floor. A token from such a record must be verified before
    /// it is used.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub is_provisional: bool,
    /// The holds, followed by the queue entries in queue order.
    pub claims: Vec<Claim>,
    /// The runs of the key that have succeeded.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    mark: Option<Box<StoredMark>>,
    #[serde(flatten)]
    additions: Additions,
}

/// An attempt's hold or queue entry in a [`LockRecord`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Claim {
    /// The id of the attempt.
    #[serde(with = "codec::text")]
    pub id: HoldId,
    /// The display name of the owner.
    #[serde(with = "codec::text")]
    pub owner: Owner,
    /// The pod or host of the hold's sidecar. Queue entries and older versions leave it out.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    host: Option<String>,
    /// The millisecond of the hold's token, or 0 for a queue entry.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub token: u64,
    /// The hold's block of that millisecond, or 0 if it has all of it.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    block: u8,
    /// Whether the claim is exclusive or shared.
    #[serde(
        rename = "shared",
        with = "codec::shared",
        default,
        skip_serializing_if = "codec::is_default"
    )]
    pub mode: LockMode,
    /// When the hold was granted, or when the queue entry's caller arrived, in milliseconds since
    /// the Unix epoch. Used to order the queue, and for display.
    pub since_ms: i64,
    /// When a write last extended the hold, in milliseconds since the Unix epoch. Used only to
    /// estimate whether its owner is dead.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    extended_ms: Option<i64>,
    /// How long the claim lasts as a hold, unless it is written again.
    #[serde(rename = "ttlMs", with = "codec::millis")]
    pub ttl: Duration,
    /// How long the claim lasts as a queue entry, unless it is written again.
    #[serde(
        rename = "keepMs",
        with = "codec::millis",
        default,
        skip_serializing_if = "codec::is_default"
    )]
    pub queue_entry_ttl: Duration,
    /// A longer lifetime for an entry in a long queue or on a costly store, which limits the rate
    /// of writes. It does not prolong the time for which a free key is reserved.
    #[serde(
        rename = "busyKeepMs",
        with = "codec::millis",
        default,
        skip_serializing_if = "codec::is_default"
    )]
    pub busy_entry_ttl: Duration,
    /// Until when the waiters ahead refresh this queue entry along with their own, in milliseconds
    /// since the Unix epoch. A hold never has this.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    refreshable_until_ms: Option<i64>,
    /// The lock delay of the claim's policy, for which a sweep keeps the hold after it has expired.
    #[serde(
        rename = "lockDelayMs",
        with = "codec::millis",
        default,
        skip_serializing_if = "codec::is_default"
    )]
    lock_delay: Duration,
    /// The [`LockRecord::revision`] in which the claim last changed.
    pub revision: u64,
    /// Whether its sidecar may retain the hold without a lease.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub may_idle: bool,
    /// Why the hold is kept, if its lease was lost.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    vacancy: Option<StoredVacancy>,
    /// The heartbeat that extends the hold, if any.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub heartbeat: Option<HeartbeatId>,
    /// If the hold was released before its `minHold` was over, the end of that `minHold` in
    /// milliseconds since the Unix epoch. This uses the wall clock, because a process that makes a
    /// single try-lock cannot observe how long ago the release was.
    #[serde(
        rename = "restsUntilMs",
        default,
        skip_serializing_if = "codec::is_default"
    )]
    pub min_hold_until_ms: Option<i64>,
    /// The text of the hold's [break note](crate::breaks). Any process may write it.
    #[serde(rename = "break", default, skip_serializing_if = "codec::is_default")]
    break_note: Option<String>,
    #[serde(flatten)]
    additions: Additions,
}

/// A [`Vacancy`], or the name of one that only a later version knows.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum StoredVacancy {
    Known(Vacancy),
    Later(String),
}

/// Converts a record to and from the bytes in the store.
pub trait RecordCodec: Serialize + DeserializeOwned {
    /// Parses a stored value.
    ///
    /// # Errors
    /// Fails if the value is too large, is malformed or has an unsupported format version.
    fn parse(value: &[u8]) -> Result<Self, RecordParseError> {
        codec::parse(value)
    }

    /// Serializes the record as JSON.
    fn encode(&self) -> Vec<u8> {
        // Serialization fails only for maps with non-string keys, which records do not have.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// The store's opaque version of a value, used for compare-and-swap.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RecordVersion(pub Arc<str>);

/// The reason why a stored value cannot be used as a record.
#[derive(Debug, thiserror::Error)]
pub enum RecordParseError {
    /// The record has another format version, so a newer version of Pawl wrote it.
    #[error("it has format version {0}, but this version of Pawl supports only {FORMAT_VERSION}")]
    UnsupportedFormat(u32),
    /// The value was not written by Pawl, or has been edited.
    #[error("this version of Pawl cannot parse it: {0}")]
    Malformed(#[from] serde_json::Error),
    /// The value is larger than [`MAX_RECORD_BYTES`].
    #[error("it is {0} bytes long, which exceeds the limit of {MAX_RECORD_BYTES}")]
    TooLarge(usize),
    /// The record belongs to another key. Either it was copied, or two keys have the same hash.
    #[error("it belongs to the key {0:?}")]
    WrongKey(String),
}

/// A limit that prevents a record from being updated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CapacityError {
    /// The record would exceed [`MAX_CLAIMS`].
    #[error(
        "the limit of {MAX_CLAIMS} sidecars holding or waiting for the key was reached: retry \
         later, or use more keys"
    )]
    TooManyClaims,
    /// The record would exceed [`MAX_RECORD_BYTES`], so that nobody could read it.
    #[error(
        "its record would exceed {MAX_RECORD_BYTES} bytes: use shorter owner names, or more keys"
    )]
    TooLarge,
    /// The key has reached the largest possible token.
    #[error("its fencing tokens are exhausted")]
    TokensExhausted,
}

impl Default for LockRecord {
    fn default() -> Self {
        Self {
            format: FORMAT_VERSION,
            key: String::new(),
            revision: 0,
            written_ms: 0,
            token: 0,
            last_block: None,
            is_provisional: false,
            claims: Vec::new(),
            mark: None,
            additions: Additions::new(),
        }
    }
}

impl RecordCodec for LockRecord {
    // Overrides the default method so that the parser is compiled in this crate, which is optimized
    // in test builds.
    fn parse(value: &[u8]) -> Result<Self, RecordParseError> {
        codec::parse(value)
    }
}

impl LockRecord {
    /// Returns the claims that are holds, whether or not they have expired.
    fn holds(&self) -> impl Iterator<Item = &Claim> + Clone {
        self.claims.iter().filter(|claim| claim.is_held())
    }

    /// Returns the claims that are queue entries, oldest first, whether or not they have expired.
    fn queue(&self) -> impl Iterator<Item = &Claim> + Clone {
        self.claims.iter().filter(|claim| !claim.is_held())
    }

    /// Checks that the record may be written.
    ///
    /// # Errors
    /// Fails if it has too many claims, or is too large.
    pub fn check_capacity(&self) -> Result<(), CapacityError> {
        let claims = self.claims.len();
        let may_be_large =
            claims > CLAIMS_THAT_ALWAYS_FIT || self.holds().any(|hold| hold.break_note.is_some());

        if claims > MAX_CLAIMS {
            Err(CapacityError::TooManyClaims)
        } else if may_be_large && self.encode().len() > MAX_RECORD_BYTES {
            Err(CapacityError::TooLarge)
        } else {
            Ok(())
        }
    }

    /// Returns the floor that must be stored before this record is deleted, so that the key's
    /// tokens and revisions keep increasing.
    pub fn floor(&self) -> u64 {
        self.token.max(self.revision >> REVISION_RANDOM_BITS)
    }

    /// Returns whether only the count of its writes puts the record's [floor](Self::floor) ahead of
    /// the clock. That happens to a key with over 1,000 writes a second, and deleting the record
    /// would then push the tokens of all keys ahead.
    pub fn has_writes_ahead_of(&self, wall_ms: i64) -> bool {
        let clock = u64::try_from(wall_ms).unwrap_or(0);
        (1..=clock).contains(&self.token) && self.floor() > clock
    }

    /// Returns the last token that was granted.
    fn last_token(&self) -> Option<BackendToken> {
        let last_block = self.last_block.filter(|(millis, _)| *millis == self.token);
        BackendToken::with_block(self.token, last_block.map_or(0, |(_, block)| block)).ok()
    }

    /// Assigns the key's next token to the claim at `index`.
    fn assign_token(&mut self, index: usize, token: BackendToken) {
        let (millis, block) = (token.millis(), token.block());
        self.token = millis;
        self.last_block = (block > 0).then_some((millis, block));

        let claim = &mut self.claims[index];
        claim.token = millis;
        claim.block = block;
    }

    /// Returns the claim of the given attempt, if it has one.
    pub fn claim(&self, id: HoldId) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.id == id)
    }
}

impl Claim {
    fn new(request: &AcquireRequest, since_ms: i64) -> Self {
        Self {
            id: request.hold,
            owner: request.owner.clone(),
            host: None,
            token: 0,
            block: 0,
            mode: request.mode,
            since_ms,
            extended_ms: None,
            ttl: request.ttl.as_duration(),
            queue_entry_ttl: request
                .queue_entry
                .map_or(Duration::ZERO, |entry| entry.ttl),
            revision: 0,
            busy_entry_ttl: Duration::ZERO,
            refreshable_until_ms: None,
            lock_delay: request.lock_delay,
            may_idle: request.may_idle,
            vacancy: None,
            heartbeat: None,
            min_hold_until_ms: None,
            break_note: None,
            additions: Additions::new(),
        }
    }

    /// Extends the hold at `wall_ms`. Its ttl is never lowered, because a late call must not undo a
    /// newer one.
    fn extend(&mut self, ttl: Ttl, owner: &Owner, wall_ms: i64) {
        self.ttl = self.ttl.max(ttl.as_duration());
        self.owner = owner.clone();
        self.extended_ms = Some(wall_ms);
    }

    /// Returns why the hold is kept, if its lease was lost. An unknown reason counts as a
    /// reservation, which lets no caller skip its work.
    pub fn vacancy(&self) -> Option<Vacancy> {
        self.vacancy.as_ref().map(|stored| match stored {
            StoredVacancy::Known(vacancy) => *vacancy,
            StoredVacancy::Later(_) => Vacancy::Reserved,
        })
    }

    /// Returns the hold's token, or `None` for a queue entry.
    fn backend_token(&self) -> Option<BackendToken> {
        BackendToken::with_block(self.token, self.block).ok()
    }

    /// Returns whether the claim is a hold instead of a queue entry.
    pub const fn is_held(&self) -> bool {
        self.token > 0
    }

    /// Returns how long the claim lasts after it was written, not counting any heartbeat.
    pub fn lifetime(&self) -> Duration {
        if self.is_held() {
            self.ttl
        } else {
            self.queue_entry_ttl.max(self.busy_entry_ttl)
        }
    }
}

/// The highest token of all deleted records, which keeps tokens increasing after a sweep.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FloorRecord {
    format: u32,
    /// Every later grant has a token larger than this.
    pub token: u64,
    #[serde(flatten)]
    additions: Additions,
}

impl RecordCodec for FloorRecord {}

impl Default for FloorRecord {
    fn default() -> Self {
        Self {
            format: FORMAT_VERSION,
            token: 0,
            additions: Additions::new(),
        }
    }
}

impl FloorRecord {
    /// Raises the floor to `token`, unless it is already higher.
    pub fn raise(&mut self, token: u64) {
        self.token = self.token.max(token);
    }
}
