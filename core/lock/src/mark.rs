//! Marks, which record the runs of a job that have succeeded.
//!
//! The key names the job, and an [`Occurrence`] names one run of it. A key has at most one mark. It
//! lists the last [`MAX_OCCURRENCES`] occurrences that succeeded, each with its own expiry, and
//! describes the [newest](LastSuccess) of them. It exists until its last occurrence has expired.
//!
//! A *burst* is a full mark whose runs have the [`DEFAULT_KEEP`], and span at most the
//! [`BURST_WINDOW`]. Its caller probably uses occurrences for items, so for the [`BURST_DURATION`],
//! another such run is refused instead of dropping one.
//!
//! # Why it is correct
//! * The lock is on the key, so runs of one job never overlap.
//! * A mark changes only in one step with a check of the hold, and that hold serves no later lease.
//!   A delayed change therefore takes effect before the next grant, or never.
//! * A runner reads the mark after its grant, so it sees every change that an earlier holder made.
//!
//! `tests/model_marks.rs` checks these rules, and those that Redlock adds to them.

use std::{fmt, num::ParseIntError, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{FencingToken, HoldId, Key, Occurrence, Owner, record::codec};

/// How many occurrences a mark lists. An occurrence that is no longer among them runs again.
pub const MAX_OCCURRENCES: usize = 256;

/// How long a named occurrence counts as done if its caller sets no `keep`: a century. No caller
/// can set nearly as much, so an expiry shows whether its run had the default, and when that was.
pub const DEFAULT_KEEP: Duration = Duration::from_hours(36_500 * 24);

/// The longest time between the oldest and the newest run of a burst.
pub const BURST_WINDOW: Duration = Duration::from_mins(15);

/// How long a mark remains a burst after its oldest run. That outlasts the next passes of a loop.
/// It has to end, or a backfill or a wrong clock would stop a daily job for ever.
pub const BURST_DURATION: Duration = Duration::from_hours(24);

/// A key's mark, as returned by [`Backend::read_mark`](crate::Backend::read_mark).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mark {
    /// Whether the mark lists the requested occurrence, and that entry has not expired.
    pub is_done: bool,
    /// How many occurrences the mark lists that have not expired: 1 to [`MAX_OCCURRENCES`].
    pub occurrence_count: usize,
    /// The newest run. Its own entry may have expired before those of older runs.
    pub last_success: LastSuccess,
    /// If the mark is a burst, how long it remains one. See [`burst_remaining`].
    pub burst_remaining: Option<Duration>,
}

/// Returns how long a mark remains a burst, or `None` if it is none. It lists `occurrence_count`
/// occurrences that have not expired, and the first of them expires in `first_expiry_in`. The age
/// of its newest run must be measured on the same clock.
pub fn burst_remaining(
    occurrence_count: usize,
    first_expiry_in: Duration,
    newest_age: Duration,
) -> Option<Duration> {
    let oldest_age = DEFAULT_KEEP.saturating_sub(first_expiry_in);
    let is_dense = oldest_age.saturating_sub(newest_age) <= BURST_WINDOW;

    // Runs that lie far in the future had a wrong clock, and must not stop the job until then.
    let remaining = first_expiry_in.saturating_sub(DEFAULT_KEEP.saturating_sub(BURST_DURATION));
    let is_recent = !remaining.is_zero() && remaining <= BURST_DURATION + BURST_WINDOW;

    (occurrence_count >= MAX_OCCURRENCES && is_dense && is_recent).then_some(remaining)
}

/// The newest successful run of a job. For display only.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastSuccess {
    /// The name of the run.
    pub occurrence: Occurrence,
    /// The owner of the run's lease.
    pub owner: Owner,
    /// The fencing token of the run's lease.
    pub token: FencingToken,
    /// When the run was marked as done, in milliseconds since the Unix epoch on the server's clock.
    pub at_ms: i64,
    /// How long ago that was.
    pub age: Duration,
}

/// A key's mark, as returned by [`Backend::list_marks`](crate::Backend::list_marks).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedMark {
    /// The newest run.
    pub last_success: LastSuccess,
    /// Whether that run still counts as done. If it has expired or was forgotten, only older ones
    /// do.
    pub is_done: bool,
}

impl ListedMark {
    /// Describes a mark, given the digest of its first entry if that has not expired.
    pub fn new(last_success: LastSuccess, first: Option<OccurrenceDigest>) -> Self {
        Self {
            is_done: first == Some(OccurrenceDigest::of(&last_success.occurrence)),
            last_success,
        }
    }
}

/// The request for [`Backend::change_mark`](crate::Backend::change_mark).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MarkRequest {
    /// The key whose mark is changed.
    pub key: Key,
    /// The exclusive hold under which the change is made. It must not serve a later lease.
    pub hold: HoldId,
    /// The fencing token of the lease that makes the change.
    pub token: FencingToken,
    /// What to change.
    pub change: MarkChange,
}

/// A change to a mark.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MarkChange {
    /// Adds a successful run as the newest, as [`OccurrenceList::add`] does.
    Add {
        /// The name of the run.
        occurrence: Occurrence,
        /// The owner of the run's lease.
        owner: Owner,
        /// How long the occurrence counts as done, on the server's clock. At least 1 ms.
        keep: Duration,
    },
    /// Removes the mark with all of its occurrences.
    Forget,
    /// Removes one occurrence, as if it had expired. The mark still describes its newest run.
    ForgetOccurrence(Occurrence),
}

impl MarkChange {
    /// Returns whether the change forgets one or all occurrences.
    pub const fn is_removal(&self) -> bool {
        matches!(self, Self::Forget | Self::ForgetOccurrence(_))
    }
}

/// The response to [`Backend::change_mark`](crate::Backend::change_mark).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MarkResponse {
    /// The change has taken effect, and every later read reflects it.
    Applied,
    /// The backend refused the change, because the hold does not have the key. Some nodes of a
    /// backend that has several may have applied it nevertheless.
    NotOwner,
}

/// The first 128 bits of the SHA-256 hash of an occurrence's name. A mark stores these instead of
/// the names, so that a full mark takes about 13 kB.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OccurrenceDigest(u128);

impl OccurrenceDigest {
    /// Computes the digest of an occurrence.
    pub fn of(occurrence: &Occurrence) -> Self {
        let hash = Sha256::digest(occurrence.as_str());
        let bits = hash[..16]
            .iter()
            .fold(0, |bits, byte| bits << 8 | u128::from(*byte));
        Self(bits)
    }
}

/// Formats the digest as 32 lowercase hexadecimal digits.
impl fmt::Display for OccurrenceDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for OccurrenceDigest {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(text, 16).map(Self)
    }
}

/// The last `MAX` occurrences that succeeded, newest first. Times are in milliseconds since the
/// Unix epoch.
///
/// The compare-and-swap stores use this type. Redis and Postgres follow the same rules in Lua and
/// SQL, and the conformance suite holds all of them to these rules.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct OccurrenceList<const MAX: usize = MAX_OCCURRENCES>(Vec<ListEntry>);

/// An occurrence's digest and its expiry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
struct ListEntry(#[serde(with = "codec::text")] OccurrenceDigest, i64);

impl<const MAX: usize> OccurrenceList<MAX> {
    /// Adds an occurrence as the newest, and replaces an earlier entry for it. If the list is full,
    /// the oldest entry is dropped.
    ///
    /// Expired entries keep their place. The result therefore does not depend on the clock, and a
    /// writer whose clock is ahead cannot drop an entry that is still valid.
    pub fn add(&mut self, digest: OccurrenceDigest, until_ms: i64) {
        self.remove(digest);
        self.0.insert(0, ListEntry(digest, until_ms));
        self.0.truncate(MAX);
    }

    /// Removes the entry for an occurrence, and returns whether there was one.
    pub fn remove(&mut self, digest: OccurrenceDigest) -> bool {
        let before = self.0.len();
        self.0.retain(|ListEntry(other, _)| *other != digest);
        self.0.len() < before
    }

    /// Returns whether the list has an entry for the occurrence that is valid at `wall_ms`.
    pub fn contains(&self, digest: OccurrenceDigest, wall_ms: i64) -> bool {
        self.valid_at(wall_ms).any(|other| other == digest)
    }

    /// Returns whether any entry is valid at `wall_ms`.
    pub fn has_valid_entry(&self, wall_ms: i64) -> bool {
        self.valid_at(wall_ms).next().is_some()
    }

    /// Returns how long after `wall_ms` the list remains a burst. See [`burst_remaining`].
    pub fn burst_remaining(&self, wall_ms: i64) -> Option<Duration> {
        let expiries = self.0.iter().map(|&ListEntry(_, until_ms)| until_ms);
        let expiries_in = expiries
            .filter(|&until_ms| wall_ms < until_ms)
            .map(|until_ms| Duration::from_millis(until_ms.abs_diff(wall_ms)));

        // The stored time of the newest run would not do, because the expiries allow for the
        // difference between the clocks of the sidecar and the server.
        let newest_age = DEFAULT_KEEP.saturating_sub(expiries_in.clone().max()?);
        burst_remaining(expiries_in.clone().count(), expiries_in.min()?, newest_age)
    }

    /// Returns the entries that are valid at `wall_ms`, newest first.
    pub fn valid_at(&self, wall_ms: i64) -> impl Iterator<Item = OccurrenceDigest> {
        let entries = self.0.iter();
        entries
            .filter_map(move |&ListEntry(digest, until_ms)| (wall_ms < until_ms).then_some(digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_mark_of_runs_within_15_minutes_is_a_burst_for_a_day() {
        const DAY: i64 = 24 * 60;
        const MINUTE_MS: i64 = 60_000;
        let century_ms = i64::try_from(DEFAULT_KEEP.as_millis()).unwrap();

        // All times are in minutes.
        for (count, oldest_age, newest_age, expected) in [
            (MAX_OCCURRENCES, 0, 0, Some(DAY)),
            (MAX_OCCURRENCES, 15, 0, Some(DAY - 15)),
            (MAX_OCCURRENCES, 16, 0, None),
            (MAX_OCCURRENCES, 75, 60, Some(DAY - 75)),
            (MAX_OCCURRENCES, 76, 60, None),
            (MAX_OCCURRENCES, DAY - 1, DAY - 2, Some(1)),
            (MAX_OCCURRENCES, DAY, DAY - 2, None),
            (MAX_OCCURRENCES - 1, 0, 0, None),
            // A run with `keep` looks about a century old.
            (MAX_OCCURRENCES, 36_100 * DAY, 36_100 * DAY, None),
            // The clock was set back.
            (MAX_OCCURRENCES, -15, -15, Some(DAY + 15)),
            (MAX_OCCURRENCES, -16, -16, None),
        ] {
            let mut list = OccurrenceList::<MAX_OCCURRENCES>::default();
            for number in 0..count {
                let age = if number == 0 { oldest_age } else { newest_age };
                list.add(
                    OccurrenceDigest(number as u128),
                    century_ms - age * MINUTE_MS,
                );
            }

            let expected = expected.map(|minutes| Duration::from_mins(minutes.unsigned_abs()));
            let case = (count, oldest_age, newest_age);
            assert_eq!(list.burst_remaining(0), expected, "{case:?}");
        }
    }

    /// Digests are stored for a century, so they must not change between versions.
    #[test]
    fn a_digest_is_the_first_half_of_the_sha_256_hash() {
        // The test vector of FIPS 180-2, appendix B.1.
        let digest = OccurrenceDigest::of(&Occurrence::try_new("abc").unwrap());

        assert_eq!(digest.to_string(), "ba7816bf8f01cfea414140de5dae2223");
        assert_eq!(digest.to_string().parse(), Ok(digest));
    }
}
