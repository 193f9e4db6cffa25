//! Heartbeats: the heartbeat of a process, one record for each ttl. Each beat extends all holds that refer to it, so that many
//! holds are renewed by one write.
//!
//! A process that wants to take such a hold from a silent one first writes that the heartbeat has stopped, comparing the version that it saw
//! unchanged for the ttl. This succeeds only if no beat came in between, and no later beat can succeed. So neither side needs a
//! transaction on two records. `core/lock/tests/model_heartbeat.rs` checks all orders of these messages.
//!
//! A missing heartbeat record proves nothing about time: it may have been deleted right after a
//! beat. Whoever misses it writes a [placeholder](HeartbeatTable::placeholder), which must then stay silent
//! for the ttl like any other heartbeat. The owner's next beat fails, and it moves its holds to a
//! new heartbeat.

use std::{collections::HashMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{FORMAT, RecordCodec, RecordVersion, codec};
use crate::Instant;

/// The random number of a heartbeat, below 2^53. It is never used again.
pub type HeartbeatId = u64;

/// How long a heartbeat is remembered after its last use.
const MEMORY: Duration = Duration::from_hours(2);

/// A claim's reference to the heartbeat of its process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeartbeatRef {
    /// The heartbeat.
    pub id: HeartbeatId,
    /// How many beats its process had sent when it wrote the claim.
    pub beats: u64,
}

/// The record of a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeartbeatRecord {
    format: u32,
    /// The number of this beat, from 1. A placeholder has 0.
    beats: u64,
    /// The ttl of the holds that it extends.
    #[serde(rename = "ttlMs", with = "codec::millis")]
    ttl: Duration,
    /// Whether it never beats again.
    is_stopped: bool,
    /// When it was written, in milliseconds since 1970. No grant depends on it.
    pub written_ms: i64,
    /// Makes two writes differ.
    salt: u64,
}

/// A write of a heartbeat's record.
#[derive(Debug)]
pub struct HeartbeatWrite {
    /// The heartbeat.
    pub id: HeartbeatId,
    /// The record.
    pub beat: HeartbeatRecord,
    /// The version that the server must still have; `None` if it must have none.
    pub version: Option<RecordVersion>,
}

/// A heartbeat as it was last seen.
#[derive(Clone, Copy, Debug)]
pub enum HeartbeatState {
    /// Nothing.
    Unknown,
    /// It belongs to this process.
    Own {
        /// Until when its last acknowledged beat extends holds. That stands even if the heartbeat
        /// was retired since.
        until: Instant,
    },
    /// It belongs to another process, and may beat again.
    Beating {
        /// When this process first saw the last beat.
        since: Instant,
        /// How long a beat extends holds.
        ttl: Duration,
    },
    /// It never beats again.
    Stopped {
        /// The number of its last beat.
        beats: u64,
        /// How long a beat extended holds.
        ttl: Duration,
        /// When this process first saw that.
        at: Instant,
    },
}

/// The heartbeats that a process knows: its own and those of others.
#[derive(Default, Debug)]
pub struct HeartbeatTable {
    others: HashMap<HeartbeatId, Other>,
    own: Vec<OwnHeartbeat>,
}

#[derive(Debug)]
struct Other {
    beat: HeartbeatRecord,
    version: RecordVersion,
    /// When this process first saw this beat.
    since: Instant,
    looked: Instant,
}

#[derive(Debug)]
struct OwnHeartbeat {
    id: HeartbeatId,
    ttl: Duration,
    /// The numbers of the last beats that were sent and answered.
    sent: u64,
    answered: u64,
    /// `None` before the first answer.
    version: Option<RecordVersion>,
    /// When the last beat that was answered was sent.
    since: Option<Instant>,
    /// When it was given up. It never beats again, because holds that were lost with it must stay lost.
    retired: Option<Instant>,
}

impl RecordCodec for HeartbeatRecord {}

impl HeartbeatTable {
    /// The state of a heartbeat, as it was last seen.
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

    /// When another process's heartbeat last beat, in milliseconds since 1970; `None` if it is
    /// unknown, stopped or a placeholder.
    pub(super) fn beat_ms(&self, id: HeartbeatId) -> Option<i64> {
        let beat = &self.others.get(&id)?.beat;
        (!beat.is_stopped && beat.beats > 0).then_some(beat.written_ms)
    }

    /// Whether the heartbeat should be read (again).
    pub fn is_old(&self, id: HeartbeatId, now: Instant) -> bool {
        let is_own = self.own.iter().any(|own| own.id == id);
        !is_own
            && self.others.get(&id).is_none_or(|known| {
                !known.beat.is_stopped && now.saturating_since(known.looked) > known.beat.ttl / 3
            })
    }

    /// Notes the record of another process's heartbeat as it was at `at`, and how it was read at `now`.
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

    /// The write that stops the heartbeat of a silent process; `None` if it was never seen.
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

    /// The write that replaces a missing heartbeat of holds with this ttl. It succeeds only if the
    /// record is really missing, which a read from a lagging replica cannot prove.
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

    /// The reference to attach to a hold with this ttl; `None` unless a heartbeat of this process
    /// extends such holds at `now`.
    pub(super) fn anchor(&self, ttl: Duration, now: Instant) -> Option<HeartbeatRef> {
        let own = self.own.iter().find(|own| own.is_of(ttl))?;
        own.is_beating(now).then(|| own.anchor())
    }

    /// The updated reference for a claim that is written again with this ttl; `None` if the
    /// heartbeat was retired or has another ttl.
    ///
    /// A heartbeat that is merely late keeps its claims. Otherwise a delayed write could detach a
    /// claim while renewals rely on the heartbeat.
    pub fn again(&self, anchor: HeartbeatRef, ttl: Duration) -> Option<HeartbeatRef> {
        let own = self.own.iter().find(|own| own.id == anchor.id)?;
        own.is_of(ttl).then(|| own.anchor())
    }

    /// When the last answered beat for holds with this ttl was sent.
    pub fn last_beat(&self, ttl: Duration) -> Option<Instant> {
        self.own.iter().find(|own| own.is_of(ttl))?.since
    }

    /// The heartbeats of this process that extend holds at `now`, with their ttls.
    pub fn beating(&self, now: Instant) -> Vec<(HeartbeatId, Duration)> {
        let beating = self.own.iter().filter(|own| own.is_beating(now));
        beating.map(|own| (own.id, own.ttl)).collect()
    }

    /// The next beat for holds with this ttl. `None` if the last one was too long ago: the holds that the heartbeat extended may be
    /// lost, and must be written one by one. The next call begins a new heartbeat.
    pub fn beat(
        &mut self,
        ttl: Duration,
        now: Instant,
        wall: i64,
        random: u64,
    ) -> Option<HeartbeatWrite> {
        let is_known = |own: &OwnHeartbeat| own.is_of(ttl);
        let index = self.own.iter().position(is_known).unwrap_or_else(|| {
            // Callers choose their ttls, and may never use one again.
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
        // Counted before it is sent, because it may arrive before a claim that is written now.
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

    /// Notes that a beat took effect, which was sent at `sent`.
    pub fn beaten(&mut self, write: &HeartbeatWrite, version: RecordVersion, sent: Instant) {
        if let Some(own) = self.own.iter_mut().find(|own| own.id == write.id) {
            own.answered = write.beat.beats;
            (own.version, own.since) = (Some(version), Some(sent));
        }
    }

    /// Notes that the server had another record. Answers whether the heartbeat goes on: an earlier beat
    /// arrived whose answer was lost. Otherwise it was stopped or deleted, or the server has lost a
    /// beat that it had answered.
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
    /// Until when its last acknowledged beat extends holds.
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

    /// Whether it beats for holds with this ttl.
    fn is_of(&self, ttl: Duration) -> bool {
        self.ttl == ttl && self.retired.is_none()
    }
}
