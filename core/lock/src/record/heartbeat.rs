//! Heartbeats, which let a process renew many holds with a single write.
//!
//! A process keeps one heartbeat record for each ttl that it uses. Each write of that record, a
//! *beat*, extends all holds that refer to it.
//!
//! Before another process takes over such a hold, it must observe the heartbeat unchanged for the
//! ttl, and then mark it as stopped with a compare-and-swap on the version that it observed. That
//! write succeeds only if there was no beat in between, and no later beat can succeed after it.
//! Neither side therefore needs a transaction across two records.
//! `core/lock/tests/model_heartbeat.rs` checks all interleavings of these messages.
//!
//! A missing heartbeat record does not prove that any time has passed, because it may have been
//! deleted right after a beat. A process that finds it missing writes a
//! [placeholder](HeartbeatTable::placeholder), which must then stay unchanged for the ttl like any
//! other heartbeat. The owner's next beat fails, and the owner moves its holds to a new heartbeat.

use std::{collections::HashMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{FORMAT, RecordCodec, RecordVersion, codec};
use crate::Instant;

/// The id of a heartbeat: a random number below 2^53 that is never reused.
pub type HeartbeatId = u64;

/// How long a heartbeat stays in the [`HeartbeatTable`] after its last use.
const MEMORY: Duration = Duration::from_hours(2);

/// A claim's reference to the heartbeat of its process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeartbeatRef {
    /// The id of the heartbeat.
    pub id: HeartbeatId,
    /// How many beats the process had sent when it wrote the claim.
    pub beats: u64,
}

/// The stored state of a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeartbeatRecord {
    format: u32,
    /// The number of this beat, counted from 1. It is 0 in a placeholder.
    beats: u64,
    /// The ttl of the holds that it extends.
    #[serde(rename = "ttlMs", with = "codec::millis")]
    ttl: Duration,
    /// Whether another process has stopped the heartbeat, which is permanent.
    is_stopped: bool,
    /// When the record was written, in milliseconds since the Unix epoch. No grant depends on this.
    pub written_ms: i64,
    /// A random number that makes the contents of every write unique.
    salt: u64,
}

/// A conditional write of a heartbeat record, for the backend to send.
#[derive(Debug)]
pub struct HeartbeatWrite {
    /// The id of the heartbeat, which names the record.
    pub id: HeartbeatId,
    /// The new contents of the record.
    pub beat: HeartbeatRecord,
    /// The version that the store must still have, or `None` if the record must not exist.
    pub version: Option<RecordVersion>,
}

/// What this process knows about a heartbeat.
#[derive(Clone, Copy, Debug)]
pub enum HeartbeatState {
    /// The heartbeat has not been read yet, or it is this process's own and has no acknowledged
    /// beat yet.
    Unknown,
    /// The heartbeat belongs to this process.
    Own {
        /// The instant until which the last acknowledged beat extends holds. This remains valid
        /// even if the heartbeat has since been retired.
        until: Instant,
    },
    /// The heartbeat belongs to another process, and may beat again.
    Beating {
        /// When this process first saw the latest beat.
        since: Instant,
        /// How long each beat extends holds.
        ttl: Duration,
    },
    /// The heartbeat has been stopped, and will never beat again.
    Stopped {
        /// The number of its last beat.
        beats: u64,
        /// How long each beat extended holds.
        ttl: Duration,
        /// When this process first saw that it was stopped.
        at: Instant,
    },
}

/// The heartbeats that a process knows about: its own, and those that it has read from other
/// processes.
#[derive(Default, Debug)]
pub struct HeartbeatTable {
    others: HashMap<HeartbeatId, Other>,
    own: Vec<OwnHeartbeat>,
}

/// The last known record of another process's heartbeat.
#[derive(Debug)]
struct Other {
    beat: HeartbeatRecord,
    version: RecordVersion,
    /// When this process first saw the record with these contents.
    since: Instant,
    looked: Instant,
}

/// The state of one of this process's heartbeats.
#[derive(Debug)]
struct OwnHeartbeat {
    id: HeartbeatId,
    ttl: Duration,
    /// The number of the last beat that was sent.
    sent: u64,
    /// The number of the last beat that the store acknowledged.
    answered: u64,
    /// The record's version in the store, or `None` before the first response.
    version: Option<RecordVersion>,
    /// When the last acknowledged beat was sent.
    since: Option<Instant>,
    /// When this process gave the heartbeat up. A retired heartbeat never beats again, because
    /// holds that were lost with it must stay lost.
    retired: Option<Instant>,
}

impl RecordCodec for HeartbeatRecord {}

impl HeartbeatTable {
    /// Returns the last known state of a heartbeat.
    pub fn state(&self, id: HeartbeatId) -> HeartbeatState {
        if let Some(own) = self.own.iter().find(|own| own.id == id) {
            return own
                .until()
                .map_or(HeartbeatState::Unknown, |until| HeartbeatState::Own {
                    until,
                });
        }

        match self.others.get(&id) {
            None => HeartbeatState::Unknown,
            Some(Other { beat, since, .. }) if beat.is_stopped => HeartbeatState::Stopped {
                beats: beat.beats,
                ttl: beat.ttl,
                at: *since,
            },
            Some(Other { beat, since, .. }) => HeartbeatState::Beating {
                since: *since,
                ttl: beat.ttl,
            },
        }
    }

    /// Returns the time of another process's last beat, in milliseconds since the Unix epoch.
    /// Returns `None` if the heartbeat is unknown, stopped or a placeholder.
    pub(super) fn beat_ms(&self, id: HeartbeatId) -> Option<i64> {
        let beat = &self.others.get(&id)?.beat;
        (!beat.is_stopped && beat.beats > 0).then_some(beat.written_ms)
    }

    /// Returns whether another process's heartbeat should be read from the store: it is unknown, or
    /// it is not stopped and was last read more than a third of its ttl ago.
    pub fn is_old(&self, id: HeartbeatId, now: Instant) -> bool {
        let is_own = self.own.iter().any(|own| own.id == id);
        !is_own
            && self.others.get(&id).is_none_or(|known| {
                !known.beat.is_stopped && now.saturating_since(known.looked) > known.beat.ttl / 3
            })
    }

    /// Stores the record of another process's heartbeat, which was read at `now` and is known to
    /// have had these contents at `seen_at`. Also evicts the entries that have not been read for a
    /// long time.
    pub fn saw(
        &mut self,
        id: HeartbeatId,
        beat: HeartbeatRecord,
        version: RecordVersion,
        at: Instant,
        now: Instant,
    ) {
        let same = self.others.get(&id).filter(|known| known.beat == beat);
        let since = same.map_or(at, |known| known.since);

        self.others
            .retain(|_, known| now.saturating_since(known.looked) < MEMORY);

        let known = Other {
            beat,
            version,
            since,
            looked: now,
        };
        self.others.insert(id, known);
    }

    /// Returns the write that stops another process's heartbeat, or `None` if it has never been
    /// read.
    pub fn stop(&self, id: HeartbeatId, wall: i64, random: u64) -> Option<HeartbeatWrite> {
        let known = self.others.get(&id)?;
        let beat = HeartbeatRecord {
            is_stopped: true,
            written_ms: wall,
            salt: random,
            ..known.beat
        };
        let version = Some(known.version.clone());
        Some(HeartbeatWrite { id, beat, version })
    }

    /// Returns the write that replaces a missing heartbeat for holds with this ttl. The write
    /// succeeds only if the record is really missing, which a read from a lagging replica cannot
    /// prove.
    pub fn placeholder(id: HeartbeatId, ttl: Duration, wall: i64, random: u64) -> HeartbeatWrite {
        let beat = HeartbeatRecord {
            format: FORMAT,
            beats: 0,
            ttl,
            is_stopped: false,
            written_ms: wall,
            salt: random,
        };
        HeartbeatWrite {
            id,
            beat,
            version: None,
        }
    }

    /// Returns the reference to attach to a hold with this ttl, or `None` if this process has no
    /// heartbeat for that ttl that is beating at `now`.
    pub(super) fn anchor(&self, ttl: Duration, now: Instant) -> Option<HeartbeatRef> {
        let own = self.own.iter().find(|own| own.is_of(ttl))?;
        own.is_beating(now).then(|| own.anchor())
    }

    /// Returns the updated reference for a claim that is being rewritten with this ttl, or `None`
    /// if its heartbeat was retired or has a different ttl.
    ///
    /// A heartbeat that is merely late keeps its claims. Otherwise a delayed write could detach a
    /// claim while renewals rely on the heartbeat.
    pub fn again(&self, anchor: HeartbeatRef, ttl: Duration) -> Option<HeartbeatRef> {
        let own = self.own.iter().find(|own| own.id == anchor.id)?;
        own.is_of(ttl).then(|| own.anchor())
    }

    /// Returns when the last acknowledged beat for holds with this ttl was sent.
    pub fn last_beat(&self, ttl: Duration) -> Option<Instant> {
        self.own.iter().find(|own| own.is_of(ttl))?.since
    }

    /// Returns the id and ttl of each of this process's heartbeats that extends holds at `now`.
    pub fn beating(&self, now: Instant) -> Vec<(HeartbeatId, Duration)> {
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
    pub fn beat(
        &mut self,
        ttl: Duration,
        now: Instant,
        wall: i64,
        random: u64,
    ) -> Option<HeartbeatWrite> {
        let is_known = |own: &OwnHeartbeat| own.is_of(ttl);
        let index = self.own.iter().position(is_known).unwrap_or_else(|| {
            // Evict old heartbeats, because callers choose their own ttls and may never use one
            // again.
            self.own.retain(|own| {
                own.retired
                    .or(own.since)
                    .is_none_or(|at| now.saturating_since(at) < MEMORY)
            });
            self.own.push(OwnHeartbeat {
                id: random >> 11,
                ttl,
                sent: 0,
                answered: 0,
                version: None,
                since: None,
                retired: None,
            });
            self.own.len() - 1
        });

        let own = &mut self.own[index];
        if own.until().is_some_and(|until| until <= now) {
            self.retire(index, now);
            return None;
        }

        // Count the beat before it is sent, because it may reach the store before a claim that is
        // written now.
        own.sent += 1;
        let beat = HeartbeatRecord {
            format: FORMAT,
            beats: own.sent,
            ttl,
            is_stopped: false,
            written_ms: wall,
            salt: random,
        };
        Some(HeartbeatWrite {
            id: own.id,
            beat,
            version: own.version.clone(),
        })
    }

    /// Records that the store acknowledged a beat that was sent at `sent_at`.
    pub fn beaten(&mut self, write: &HeartbeatWrite, version: RecordVersion, sent: Instant) {
        if let Some(own) = self.own.iter_mut().find(|own| own.id == write.id) {
            own.answered = write.beat.beats;
            own.version = Some(version);
            own.since = Some(sent);
        }
    }

    /// Handles a beat that failed because the store had another version, `found`. Returns whether
    /// the heartbeat can continue.
    ///
    /// It can if the conflict was caused by an earlier beat whose response was lost. Otherwise the
    /// record was stopped or deleted, or the store has lost an acknowledged beat, and the heartbeat
    /// is retired.
    pub fn was_refused(
        &mut self,
        write: &HeartbeatWrite,
        found: Option<(HeartbeatRecord, RecordVersion)>,
        now: Instant,
    ) -> bool {
        let Some(index) = self.own.iter().position(|own| own.id == write.id) else {
            return false;
        };

        let own = &mut self.own[index];
        let alive = found.filter(|(beat, _)| !beat.is_stopped && beat.beats >= own.answered);
        if let Some((_, version)) = alive {
            own.version = Some(version);
            return true;
        }

        self.retire(index, now);
        false
    }

    fn retire(&mut self, index: usize, now: Instant) {
        self.own[index].retired = Some(now);
    }
}

impl OwnHeartbeat {
    /// Returns the instant until which the last acknowledged beat extends holds.
    fn until(&self) -> Option<Instant> {
        self.since.map(|since| since.saturating_add(self.ttl))
    }

    fn is_beating(&self, now: Instant) -> bool {
        self.retired.is_none() && self.until() > Some(now)
    }

    const fn anchor(&self) -> HeartbeatRef {
        HeartbeatRef {
            id: self.id,
            beats: self.sent,
        }
    }

    /// Returns whether this is the current heartbeat for holds with this ttl.
    fn is_of(&self, ttl: Duration) -> bool {
        self.ttl == ttl && self.retired.is_none()
    }
}
