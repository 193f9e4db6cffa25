//! Heartbeats, which let a process renew many holds with a single write.
//!
//! A process keeps one heartbeat record for each ttl that it uses. Each write of that record, a
//! *beat*, extends all holds that refer to it.
//!
//! Before another process takes over such a hold, it must observe the heartbeat unchanged for the
//! ttl, and then mark it as stopped with a compare-and-swap on the version that it observed. That
//! write succeeds only if there was no beat in between, and no later beat can succeed after it.
//! Neither side therefore needs a transaction across two records.
//! `core/lock/tests/model_heartbeat.rs` checks this design, but not this code, in all
//! interleavings.
//!
//! A missing heartbeat record does not prove that any time has passed, because it may have been
//! deleted right after a beat. A process that finds it missing writes a
//! [placeholder](HeartbeatTable::prepare_placeholder), which must then stay unchanged for the ttl
//! like any other heartbeat. The owner's next beat fails, and the owner moves its holds to a new
//! heartbeat.

use std::{collections::HashMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Additions, FORMAT_VERSION, RecordCodec, RecordVersion, codec};
use crate::Instant;

/// The id of a heartbeat: a random number below 2^53 that is never reused.
pub type HeartbeatId = u64;

/// The number of bits in a [`HeartbeatId`], so that it stays exact as a JSON number.
const HEARTBEAT_ID_BITS: u32 = 53;

/// How often a heartbeat that has missed a beat may be read. This is less than any poll interval.
const SILENT_READ_INTERVAL: Duration = Duration::from_millis(500);

/// How long a heartbeat stays in the [`HeartbeatTable`] after its last use.
const EVICT_AFTER: Duration = Duration::from_hours(2);

/// The stored state of a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeartbeatRecord {
    format: u32,
    /// The number of this beat, counted from 1. It is 0 in a placeholder.
    beats: u64,
    /// The ttl of the holds that it extends.
    #[serde(rename = "ttlMs", with = "codec::millis")]
    pub ttl: Duration,
    /// Whether another process has stopped the heartbeat, which is permanent.
    is_stopped: bool,
    /// When the record was written, in milliseconds since the Unix epoch. No grant depends on this.
    pub written_ms: i64,
    /// A random number that makes the contents of every write unique.
    salt: u64,
    #[serde(flatten)]
    additions: Additions,
}

/// A conditional write of a heartbeat record, for the backend to send.
#[derive(Debug)]
pub struct HeartbeatWrite {
    /// The id of the heartbeat, which names the record.
    pub id: HeartbeatId,
    /// The new contents of the record.
    pub record: HeartbeatRecord,
    /// The version that the store must still have, or `None` if the record must not exist.
    pub version: Option<RecordVersion>,
}

/// Until when a heartbeat extends its holds, as far as this process knows.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeartbeatExpiry {
    /// When the last known beat runs out.
    pub(super) at: Instant,
    /// Whether another process may still beat, and so move that instant.
    pub(super) may_beat: bool,
}

/// The heartbeats that a process knows about: its own, and those that it has read from other
/// processes.
#[derive(Default, Debug)]
pub struct HeartbeatTable {
    remote: HashMap<HeartbeatId, RemoteHeartbeat>,
    own: Vec<OwnHeartbeat>,
}

/// The last known record of another process's heartbeat.
#[derive(Debug)]
struct RemoteHeartbeat {
    record: HeartbeatRecord,
    version: RecordVersion,
    /// When this process first saw the record with these contents.
    first_seen_at: Instant,
    last_read_at: Instant,
}

/// The state of one of this process's heartbeats.
#[derive(Debug)]
struct OwnHeartbeat {
    id: HeartbeatId,
    ttl: Duration,
    /// The number of the last beat that was sent.
    sent: u64,
    /// The number of the last beat that the store acknowledged.
    acknowledged: u64,
    /// The record's version in the store, or `None` before the first response.
    version: Option<RecordVersion>,
    /// When the last acknowledged beat was sent.
    last_beat_at: Option<Instant>,
    /// When this process gave the heartbeat up. A retired heartbeat never beats again, because
    /// holds that were lost with it must stay lost.
    retired_at: Option<Instant>,
}

impl RecordCodec for HeartbeatRecord {}

impl HeartbeatRecord {
    /// Returns whether the record stands in for a missing heartbeat, and has not been stopped yet.
    pub const fn is_placeholder(&self) -> bool {
        self.beats == 0 && !self.is_stopped
    }

    /// Returns the time of the last beat, in milliseconds since the Unix epoch. Returns `None` if
    /// the heartbeat is stopped or a placeholder.
    pub fn last_beat_ms(&self) -> Option<i64> {
        (!self.is_stopped && self.beats > 0).then_some(self.written_ms)
    }
}

impl HeartbeatTable {
    /// Returns until when a heartbeat extends its holds, or `None` if no beat of it is known.
    pub(super) fn expiry(&self, id: HeartbeatId) -> Option<HeartbeatExpiry> {
        if let Some(own) = self.own.iter().find(|own| own.id == id) {
            // The last acknowledged beat counts even if the heartbeat has since been retired.
            return Some(HeartbeatExpiry {
                at: own.valid_until()?,
                may_beat: false,
            });
        }

        let known = self.remote.get(&id)?;
        let may_beat = !known.record.is_stopped;
        // Whoever stopped the heartbeat has already waited for its ttl.
        let validity = if may_beat {
            known.record.ttl
        } else {
            Duration::ZERO
        };
        Some(HeartbeatExpiry {
            at: known.first_seen_at.saturating_add(validity),
            may_beat,
        })
    }

    /// Returns whether another process's heartbeat is known to be stopped.
    pub fn is_stopped(&self, id: HeartbeatId) -> bool {
        self.remote
            .get(&id)
            .is_some_and(|known| known.record.is_stopped)
    }

    /// Returns [`HeartbeatRecord::last_beat_ms`] of another process's heartbeat, if it is known.
    pub(super) fn last_beat_ms(&self, id: HeartbeatId) -> Option<i64> {
        self.remote.get(&id)?.record.last_beat_ms()
    }

    /// Returns whether another process's heartbeat should be read from the store.
    ///
    /// It is normally read three times per ttl. Once it has missed a beat, it is read with each
    /// poll, so that all waiters learn at about the same time that one of them has stopped it.
    pub(super) fn needs_read(&self, id: HeartbeatId, now: Instant) -> bool {
        if self.own.iter().any(|own| own.id == id) {
            return false;
        }
        let Some(known) = self.remote.get(&id) else {
            return true;
        };

        let beat_interval = known.record.ttl / 3;
        let has_missed_beat =
            known.last_read_at.saturating_since(known.first_seen_at) > beat_interval;
        let read_interval = if has_missed_beat {
            beat_interval.min(SILENT_READ_INTERVAL)
        } else {
            beat_interval
        };
        !known.record.is_stopped && now.saturating_since(known.last_read_at) > read_interval
    }

    /// Stores the record of another process's heartbeat, which was read at `now` and is known to
    /// have had these contents at `seen_at`. Also evicts the entries that have not been read for a
    /// long time.
    pub fn observe(
        &mut self,
        id: HeartbeatId,
        record: HeartbeatRecord,
        version: RecordVersion,
        seen_at: Instant,
        now: Instant,
    ) {
        let unchanged = self.remote.get(&id).filter(|known| known.record == record);
        let first_seen_at = unchanged.map_or(seen_at, |known| known.first_seen_at);

        self.remote
            .retain(|_, known| now.saturating_since(known.last_read_at) < EVICT_AFTER);

        let known = RemoteHeartbeat {
            record,
            version,
            first_seen_at,
            last_read_at: now,
        };
        self.remote.insert(id, known);
    }

    /// Returns the write that stops another process's heartbeat, or `None` if it has never been
    /// read.
    pub fn prepare_stop(
        &self,
        id: HeartbeatId,
        wall_ms: i64,
        random: u64,
    ) -> Option<HeartbeatWrite> {
        let known = self.remote.get(&id)?;
        let record = HeartbeatRecord {
            is_stopped: true,
            written_ms: wall_ms,
            salt: random,
            ..known.record.clone()
        };
        let version = Some(known.version.clone());
        Some(HeartbeatWrite {
            id,
            record,
            version,
        })
    }

    /// Returns the write that replaces a missing heartbeat for holds with this ttl. The write
    /// succeeds only if the record is really missing, which a read from a lagging replica cannot
    /// prove.
    pub fn prepare_placeholder(
        id: HeartbeatId,
        ttl: Duration,
        wall_ms: i64,
        random: u64,
    ) -> HeartbeatWrite {
        let record = HeartbeatRecord {
            format: FORMAT_VERSION,
            beats: 0,
            ttl,
            is_stopped: false,
            written_ms: wall_ms,
            salt: random,
            additions: Additions::new(),
        };
        HeartbeatWrite {
            id,
            record,
            version: None,
        }
    }

    /// Returns this process's heartbeat for holds with this ttl, if it is beating at `now`.
    pub(super) fn beating_id(&self, ttl: Duration, now: Instant) -> Option<HeartbeatId> {
        let own = self.own.iter().find(|own| own.serves_ttl(ttl))?;
        own.is_beating(now).then_some(own.id)
    }

    /// Returns whether `id` is this process's current heartbeat for holds with this ttl.
    ///
    /// A heartbeat that is merely late is still current, and keeps its claims. Otherwise a delayed
    /// write could detach a claim while renewals rely on the heartbeat.
    pub fn is_current(&self, id: HeartbeatId, ttl: Duration) -> bool {
        self.own
            .iter()
            .any(|own| own.id == id && own.serves_ttl(ttl))
    }

    /// Returns when the last acknowledged beat for holds with this ttl was sent.
    pub fn last_beat_at(&self, ttl: Duration) -> Option<Instant> {
        self.own
            .iter()
            .find(|own| own.serves_ttl(ttl))?
            .last_beat_at
    }

    /// Returns the id and ttl of each of this process's heartbeats that extends holds at `now`.
    pub fn active_heartbeats(&self, now: Instant) -> Vec<(HeartbeatId, Duration)> {
        self.own
            .iter()
            .filter(|own| own.is_beating(now))
            .map(|own| (own.id, own.ttl))
            .collect()
    }

    /// Returns the write for the next beat for holds with this ttl, and creates the heartbeat if
    /// there is none.
    ///
    /// If the last beat has already expired, this retires the heartbeat and returns `None`. Its
    /// holds may have been lost, and must be renewed individually. The next call then creates a new
    /// heartbeat.
    pub fn prepare_beat(
        &mut self,
        ttl: Duration,
        now: Instant,
        wall_ms: i64,
        random: u64,
    ) -> Option<HeartbeatWrite> {
        let serves_ttl = |own: &OwnHeartbeat| own.serves_ttl(ttl);
        let index = self.own.iter().position(serves_ttl).unwrap_or_else(|| {
            // Evict old heartbeats, because callers choose their own ttls and may never use one
            // again.
            self.own.retain(|own| {
                own.retired_at
                    .or(own.last_beat_at)
                    .is_none_or(|at| now.saturating_since(at) < EVICT_AFTER)
            });
            self.own.push(OwnHeartbeat {
                id: random >> (u64::BITS - HEARTBEAT_ID_BITS),
                ttl,
                sent: 0,
                acknowledged: 0,
                version: None,
                last_beat_at: None,
                retired_at: None,
            });
            self.own.len() - 1
        });

        let own = &mut self.own[index];
        if own.valid_until().is_some_and(|until| until <= now) {
            self.retire(index, now);
            return None;
        }

        own.sent += 1;
        let record = HeartbeatRecord {
            format: FORMAT_VERSION,
            beats: own.sent,
            ttl,
            is_stopped: false,
            written_ms: wall_ms,
            salt: random,
            additions: Additions::new(),
        };
        Some(HeartbeatWrite {
            id: own.id,
            record,
            version: own.version.clone(),
        })
    }

    /// Records that the store acknowledged a beat that was sent at `sent_at`.
    pub fn record_beat(
        &mut self,
        write: &HeartbeatWrite,
        version: RecordVersion,
        sent_at: Instant,
    ) {
        if let Some(own) = self.own.iter_mut().find(|own| own.id == write.id) {
            own.acknowledged = write.record.beats;
            own.version = Some(version);
            own.last_beat_at = Some(sent_at);
        }
    }

    /// Handles a beat that failed because the store had another version, `found`. Returns whether
    /// the heartbeat can continue.
    ///
    /// The heartbeat can continue if the conflict was caused by an earlier beat whose response was
    /// lost. Otherwise the record was stopped or deleted, or the store has lost an acknowledged
    /// beat, and the heartbeat is retired.
    pub fn handle_conflict(
        &mut self,
        write: &HeartbeatWrite,
        found: Option<(HeartbeatRecord, RecordVersion)>,
        now: Instant,
    ) -> bool {
        let Some(index) = self.own.iter().position(|own| own.id == write.id) else {
            return false;
        };

        let own = &mut self.own[index];
        let alive =
            found.filter(|(record, _)| !record.is_stopped && record.beats >= own.acknowledged);
        if let Some((_, version)) = alive {
            own.version = Some(version);
            return true;
        }

        self.retire(index, now);
        false
    }

    fn retire(&mut self, index: usize, now: Instant) {
        self.own[index].retired_at = Some(now);
    }
}

impl OwnHeartbeat {
    /// Returns the instant until which the last acknowledged beat extends holds.
    fn valid_until(&self) -> Option<Instant> {
        self.last_beat_at
            .map(|sent_at| sent_at.saturating_add(self.ttl))
    }

    fn is_beating(&self, now: Instant) -> bool {
        self.retired_at.is_none() && self.valid_until() > Some(now)
    }

    /// Returns whether this is the current heartbeat for holds with this ttl.
    fn serves_ttl(&self, ttl: Duration) -> bool {
        self.ttl == ttl && self.retired_at.is_none()
    }
}
