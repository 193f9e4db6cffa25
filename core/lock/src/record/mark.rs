//! Stores a key's [mark](crate::mark) in its lock record.
//!
//! The mark and the holds are part of one record, so the store's version check makes a change of
//! the mark atomic with the check of its hold.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Additions, LockRecord, RecordUpdate, WallClockBounds, codec};
use crate::{
    FencingToken, Occurrence, Owner,
    lease::LockMode,
    mark::{
        LastSuccess, ListedMark, Mark, MarkChange, MarkRequest, MarkResponse, OccurrenceDigest,
        OccurrenceList,
    },
};

/// The stored form of a [`Mark`]. All fields but the list describe the newest run. Its times are in
/// milliseconds since the Unix epoch, because a mark outlives the processes that could observe its
/// age.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredMark {
    #[serde(with = "codec::text")]
    occurrence: Occurrence,
    #[serde(with = "codec::text")]
    owner: Owner,
    token: u64,
    since_ms: i64,
    #[serde(rename = "done")]
    list: OccurrenceList,
    #[serde(flatten)]
    additions: Additions,
}

impl StoredMark {
    fn last_success(&self, wall_ms: i64) -> Option<LastSuccess> {
        let age_ms = u64::try_from(wall_ms.saturating_sub(self.since_ms)).unwrap_or(0);
        Some(LastSuccess {
            occurrence: self.occurrence.clone(),
            owner: self.owner.clone(),
            token: FencingToken::try_new(self.token).ok()?,
            at_ms: self.since_ms,
            age: Duration::from_millis(age_ms),
        })
    }
}

impl LockRecord {
    /// Returns whether the record has a mark that is still valid at `wall_ms`, in milliseconds
    /// since the Unix epoch.
    pub fn has_mark(&self, wall_ms: i64) -> bool {
        self.valid_mark(wall_ms).is_some()
    }

    /// Returns the mark for [`crate::Backend::list_marks`], at `wall_ms` on the server's clock.
    pub fn listed_mark(&self, wall_ms: i64, bounds: WallClockBounds) -> Option<ListedMark> {
        let mark = self.mark.as_deref()?;
        let first = mark.list.valid_at(bounds.earliest_ms).next()?;
        Some(ListedMark::new(mark.last_success(wall_ms)?, Some(first)))
    }

    fn valid_mark(&self, wall_ms: i64) -> Option<&StoredMark> {
        self.mark
            .as_deref()
            .filter(|mark| mark.list.has_valid_entry(wall_ms))
    }
}

impl RecordUpdate<'_> {
    /// Returns the response to [`crate::Backend::read_mark`].
    pub fn read_mark(&self, occurrence: Option<&Occurrence>) -> Option<Mark> {
        let wall_ms = self.context.wall_bounds.earliest_ms;
        let mark = self.record.valid_mark(wall_ms)?;
        let digest = occurrence.map(OccurrenceDigest::of);

        Some(Mark {
            is_done: digest.is_some_and(|digest| mark.list.contains(digest, wall_ms)),
            occurrence_count: mark.list.valid_at(wall_ms).count(),
            burst_remaining: mark.list.burst_remaining(wall_ms),
            last_success: mark.last_success(self.context.wall_ms)?,
        })
    }

    /// Applies [`crate::Backend::change_mark`] to the record.
    pub fn change_mark(&mut self, request: &MarkRequest) -> MarkResponse {
        let token = request.token.get();
        let hold = self.find_grant(request.hold, request.token);
        if hold.is_none_or(|index| self.record.claims[index].mode != LockMode::Exclusive) {
            // An earlier copy of the request may have been applied while the hold was valid.
            return match &self.record.mark {
                Some(mark) if mark.token == token => MarkResponse::Applied,
                _ => MarkResponse::NotOwner,
            };
        }

        let earlier = self.record.mark.take();
        match &request.change {
            MarkChange::Add {
                occurrence,
                owner,
                keep,
            } => {
                let kept = earlier.map(|mark| (mark.list, mark.additions));
                let (mut list, additions) = kept.unwrap_or_default();
                list.add(OccurrenceDigest::of(occurrence), self.wall_ms_after(*keep));

                self.record.mark = Some(Box::new(StoredMark {
                    occurrence: occurrence.clone(),
                    owner: owner.clone(),
                    token,
                    since_ms: self.context.wall_ms,
                    list,
                    additions,
                }));
                self.is_changed = true;
            }
            MarkChange::Forget => self.is_changed |= earlier.is_some(),
            MarkChange::ForgetOccurrence(occurrence) => {
                self.record.mark = earlier;
                if let Some(mark) = &mut self.record.mark {
                    self.is_changed |= mark.list.remove(OccurrenceDigest::of(occurrence));
                }
            }
        }

        MarkResponse::Applied
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        Key,
        mark::MAX_OCCURRENCES,
        record::{CLAIMS_THAT_ALWAYS_FIT, CapacityError, MAX_CLAIMS, RecordCodec as _},
    };

    /// Returns a record with a full mark and `claims` claims, whose names repeat `filler`.
    fn largest_record(claims: usize, filler: &str) -> LockRecord {
        let longest = |len| filler.repeat(len);
        let wall_ms = 9_999_999_999_999_u64;
        let day_ms = 86_400_000;
        let claim = json!({
            "id": "f".repeat(32), "owner": longest(Owner::MAX_LEN), "token": wall_ms, "block": 31,
            "shared": true, "sinceMs": wall_ms, "extendedMs": wall_ms, "ttlMs": day_ms,
            "keepMs": day_ms, "busyKeepMs": day_ms, "lockDelayMs": day_ms, "revision": u64::MAX,
            "mayIdle": true, "vacancy": "lockDelay", "heartbeat": u64::MAX,
        });
        let record = json!({
            "format": 1, "key": longest(Key::MAX_LEN), "revision": u64::MAX, "writtenMs": wall_ms,
            "token": wall_ms, "lastBlock": [wall_ms, 31], "claims": vec![claim; claims],
            "mark": {
                "occurrence": longest(Occurrence::MAX_LEN), "owner": longest(Owner::MAX_LEN),
                "token": FencingToken::MAX.get(), "sinceMs": wall_ms,
                "done": vec![("f".repeat(32), wall_ms); MAX_OCCURRENCES],
            },
        });
        serde_json::from_value(record).unwrap()
    }

    /// Quotes are escaped, so they take twice their length.
    #[test]
    fn a_full_mark_fits_beside_the_most_claims() {
        let mut with_hosts = largest_record(CLAIMS_THAT_ALWAYS_FIT, "\"");
        for claim in &mut with_hosts.claims {
            claim.host = Some(claim.owner.to_string());
        }

        for record in [largest_record(MAX_CLAIMS, "a"), with_hosts] {
            assert!(record.has_mark(0));
            assert_eq!(record.check_capacity(), Ok(()));
            assert_eq!(LockRecord::parse(&record.encode()).unwrap(), record);
        }
    }

    /// Its key could never be locked again.
    #[test]
    fn a_record_that_nobody_could_read_is_not_written() {
        let record = largest_record(MAX_CLAIMS, "\"");

        assert!(LockRecord::parse(&record.encode()).is_err());
        assert_eq!(record.check_capacity(), Err(CapacityError::TooLarge));
    }
}
