//! The record of one key, and the decisions on it, for every server that writes a value only if its version still stands.
//!
//! A [`Claim`] is an attempt that holds the key, if it has a token, or waits for it. A [`RecordUpdate`] is a record with the changes of
//! one call. They take effect only if the server still has the version that they were drafted on. So every decision may assume
//! that its record is the newest, however old it is.
//!
//! # Time
//! A claim ends when it was seen unchanged for its time. Each process counts that time on its boot clock, from when it first saw the
//! claim; the owner counts from before it sent it ([`crate::observation`]). A hold that is renewed refers to the heartbeat of
//! its process, its [heartbeat], and then lives as long as that does.
//!
//! Wall times in a record come from the server's clock. They end marks and `minHold`, order the
//! queue, and tell a sweep what is unused. No lease and no token depends on them.
//!
//! # Format
//! JSON, see `docs/development/servers.md`. A record of a newer [`FORMAT`] is refused and never rewritten. Unknown fields are kept.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use crate::{
    FencingToken, HoldId, Key, Owner, Ttl,
    backend::{AcquireRequest, FenceResult},
    lease::LockMode,
};
use heartbeat::HeartbeatRef;
pub use update::{HeartbeatQuery, RecordUpdate, UpdateContext};

mod codec;
pub mod heartbeat;
mod overdue;
mod update;

/// The newest format that is understood.
pub const FORMAT: u32 = 1;
/// The most claims of a record, which then has about 100 kB.
pub const MAX_CLAIMS: usize = 500;
/// The most bytes of a stored value. [`MAX_CLAIMS`] claims with the longest owners fit, and so do the annotations of a Lease.
pub const MAX_BYTES: usize = 260_000;

/// The record of one key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LockRecord {
    /// The format that it was written in.
    format: u32,
    /// The key. Some servers know the record only by a hash of it.
    pub key: String,
    /// A number that grows with each write, times 2^20, plus a random number. So no two writes are alike, and the larger one is
    /// newer. It begins above the floor, so that it is larger than that of a deleted record.
    pub revision: u64,
    /// When it was written, in milliseconds since 1970. Only the sweep reads it.
    pub written_ms: i64,
    /// The last token that was granted.
    pub token: u64,
    /// The holders, then the waiters in the order of the queue.
    pub claims: Vec<Claim>,
    /// The mark of the last run that is done.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    done: Option<StoredMark>,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

/// A [`Mark`](crate::backend::Mark). Its times are milliseconds since 1970, because it outlives
/// the processes that could observe it.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredMark {
    token: u64,
    since_ms: i64,
    until_ms: i64,
}

/// An attempt that holds the key or waits for it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Claim {
    /// The attempt.
    #[serde(with = "codec::text")]
    pub id: HoldId,
    /// The display name of the owner.
    #[serde(with = "codec::text")]
    pub owner: Owner,
    /// Its token; 0 if it waits.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub token: u64,
    /// Exclusive or shared.
    #[serde(
        rename = "shared",
        with = "codec::shared",
        default,
        skip_serializing_if = "codec::is_default"
    )]
    pub mode: LockMode,
    /// When it was granted, or when its caller arrived, in milliseconds since 1970. For the order of the queue and for
    /// display.
    pub since_ms: i64,
    /// How long it holds the key if it is not written again.
    #[serde(rename = "ttlMs", with = "codec::millis")]
    pub ttl: Duration,
    /// How long its place in the queue lasts.
    #[serde(
        rename = "keepMs",
        with = "codec::millis",
        default,
        skip_serializing_if = "codec::is_default"
    )]
    pub keep: Duration,
    /// [`LockRecord::revision`] when its owner last wrote it.
    pub revision: u64,
    /// Whether a release passed the key on to it. Its owner may be dead, so it lasts no longer than a place until its owner writes it.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub is_given: bool,
    /// Whether its sidecar may keep it without a lease.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub may_idle: bool,
    /// The heartbeat that extends it.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub heartbeat: Option<HeartbeatRef>,
    /// The end of its `minHold` in milliseconds since 1970, if it was released before. The wall clock counts here, because a process that
    /// tries once cannot observe how long ago that was.
    #[serde(default, skip_serializing_if = "codec::is_default")]
    pub rests_until_ms: Option<i64>,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

/// A record as it is stored.
pub trait RecordCodec: Serialize + DeserializeOwned {
    /// Parses a stored value.
    ///
    /// # Errors
    /// [`RecordParseError`].
    fn parse(value: &[u8]) -> Result<Self, RecordParseError> {
        codec::parse(value)
    }

    /// The value to store.
    fn encode(&self) -> Vec<u8> {
        // Fails only for maps whose keys are not texts.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// The version of a stored value, as the server names it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RecordVersion(pub Arc<str>);

/// The reason why a stored value is not used.
#[derive(Debug, thiserror::Error)]
pub enum RecordParseError {
    /// A newer version of Pawl wrote it.
    #[error("it has the format {0}, and this version of Pawl knows {FORMAT}: upgrade")]
    Format(u32),
    /// It was not written by Pawl, or edited.
    #[error("it is not a record of Pawl: {0}")]
    Garbled(#[from] serde_json::Error),
    /// It has more than [`MAX_BYTES`].
    #[error("it is not a record of Pawl: it has {0} bytes, more than {MAX_BYTES}")]
    Large(usize),
    /// It was copied, or two keys have the same hash.
    #[error("it belongs to the key {0:?}")]
    OtherKey(String),
}

/// The reason why a record cannot be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CapacityError {
    /// It has [`MAX_CLAIMS`].
    #[error("{MAX_CLAIMS} sidecars hold the key or wait for it: ask again later, or use more keys")]
    Claims,
    /// The last token was granted.
    #[error("its tokens are used up")]
    Tokens,
}

impl Default for LockRecord {
    fn default() -> Self {
        Self {
            format: FORMAT,
            key: String::new(),
            revision: 0,
            written_ms: 0,
            token: 0,
            claims: Vec::new(),
            done: None,
            unknown: Map::new(),
        }
    }
}

impl RecordCodec for LockRecord {
    // Not the default method, so that it is compiled with this crate, which tests optimize.
    fn parse(value: &[u8]) -> Result<Self, RecordParseError> {
        codec::parse(value)
    }
}

impl LockRecord {
    /// The parts that are observed: each claim, by its last write.
    pub fn parts(&self) -> impl Iterator<Item = (HoldId, u64)> {
        self.claims.iter().map(|claim| (claim.id, claim.revision))
    }

    /// Whether it has a mark that counts at `wall`, in milliseconds since 1970.
    pub fn is_marked(&self, wall: i64) -> bool {
        self.done.is_some_and(|done| wall < done.until_ms)
    }

    /// The floor that must be stored before this record is deleted, so that neither the tokens nor
    /// the revisions of its key fall.
    pub fn floor(&self) -> u64 {
        self.token.max(self.revision >> 20)
    }

    /// The claim of an attempt.
    pub fn claim(&self, id: HoldId) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.id == id)
    }
}

impl Claim {
    fn new(request: &AcquireRequest, since_ms: i64) -> Self {
        Self {
            id: request.hold,
            owner: request.owner.clone(),
            token: 0,
            mode: request.mode,
            since_ms,
            ttl: request.ttl.as_duration(),
            keep: request
                .queue_entry
                .map_or(Duration::ZERO, |place| place.ttl),
            revision: 0,
            is_given: false,
            may_idle: request.may_idle,
            heartbeat: None,
            rests_until_ms: None,
            unknown: Map::new(),
        }
    }

    /// Raises its ttl. It never falls, because a late call must not undo a newer one.
    fn extend(&mut self, ttl: Ttl) {
        self.ttl = self.ttl.max(ttl.as_duration());
    }

    /// Whether it holds the key.
    pub const fn is_held(&self) -> bool {
        self.token > 0
    }

    /// How long it lasts after a write.
    pub fn lifetime(&self) -> Duration {
        match (self.is_held(), self.is_given) {
            (true, false) => self.ttl,
            (true, true) => self.ttl.min(self.keep),
            (false, _) => self.keep,
        }
    }
}

/// The highest fencing token that was presented for a key. It is a record of its own, so that checks do not conflict with the
/// lock's writes.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FenceRecord {
    format: u32,
    /// The key.
    pub key: String,
    highest: u64,
    /// When it was written, in milliseconds since 1970.
    pub written_ms: i64,
}

impl RecordCodec for FenceRecord {}

impl FenceRecord {
    /// Compares a token with the highest one so far. Returns the fence to store, if that must change.
    pub fn present(
        key: &Key,
        known: Option<&Self>,
        token: FencingToken,
        wall: i64,
    ) -> (FenceResult, Option<Self>) {
        let highest = known.map_or(0, |known| known.highest);
        match FencingToken::try_new(highest) {
            Ok(highest) if token < highest => (FenceResult::Stale { highest }, None),
            _ => {
                let fence = Self {
                    format: FORMAT,
                    key: key.to_string(),
                    highest: token.get(),
                    written_ms: wall,
                };
                (FenceResult::Newest, Some(fence))
            }
        }
    }
}

/// The last time at which a process did what one does for all: it deleted unused records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SweepRecord {
    format: u32,
    /// In milliseconds since 1970.
    pub written_ms: i64,
}

impl RecordCodec for SweepRecord {}

impl SweepRecord {
    /// A sweep that begins now.
    pub const fn at(wall: i64) -> Self {
        Self {
            format: FORMAT,
            written_ms: wall,
        }
    }
}

/// The highest token of deleted records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FloorRecord {
    format: u32,
    /// All later grants have larger tokens.
    pub token: u64,
}

impl RecordCodec for FloorRecord {}

impl FloorRecord {
    /// A floor at this token.
    pub const fn at(token: u64) -> Self {
        Self {
            format: FORMAT,
            token,
        }
    }
}
