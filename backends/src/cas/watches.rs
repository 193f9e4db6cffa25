//! Schedules the watches on the records that this process waits for, or holds for more than a
//! moment.

use std::collections::{BTreeSet, HashMap};

use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

use super::store::RecordName;
use crate::connection::backoff;

/// Waits out the backoff before a watch that has ended is restarted, and counts the failure.
pub(crate) async fn pause(failures: &mut u32, ended: Result<(), BackendError>) {
    let error = ended
        .inspect_err(|error| tracing::debug!(%error, "watch failed"))
        .err();
    let category = error.map_or(ErrorCategory::Connection, |error| error.category());

    tokio::time::sleep(backoff::after(*failures, category)).await;
    *failures = failures.saturating_add(1);
}

/// The records that are being watched or are about to be.
#[derive(Default, Debug)]
pub(super) struct Watches {
    wanted: HashMap<RecordName, Wanted>,
    /// The records, ordered by when their watch must next be started or stopped.
    due: BTreeSet<(Instant, RecordName)>,
}

#[derive(Debug)]
struct Wanted {
    is_watched: bool,
    /// When the watch stops. [`NEVER`] while the record is in use.
    until: Instant,
    /// The time of this watch's entry in the schedule's `due_queue`, or [`NEVER`] if it has none.
    due: Instant,
}

pub(super) const NEVER: Instant = Instant::from_nanos(u64::MAX);

impl Watches {
    /// Schedules a watch on a record from `from` to `until`. Returns whether [`Self::next_due`] has
    /// moved to an earlier time.
    pub(super) fn want(&mut self, name: &RecordName, from: Instant, until: Instant) -> bool {
        let wanted = self.wanted.entry(name.clone()).or_insert(Wanted {
            is_watched: false,
            until,
            due: NEVER,
        });
        wanted.until = until;

        let due = if wanted.is_watched { until } else { from };
        // If the entry is already due earlier, `pop_due` picks up the new `until` at that time.
        if due >= wanted.due {
            return false;
        }

        self.due.remove(&(wanted.due, name.clone()));
        wanted.due = due;
        let is_next = self.next().is_none_or(|next| due < next);
        self.due.insert((due, name.clone()));
        is_next
    }

    pub(super) fn is_wanted(&self, name: &RecordName) -> bool {
        self.wanted.contains_key(name)
    }

    pub(super) fn is_watched(&self, name: &RecordName) -> bool {
        self.wanted
            .get(name)
            .is_some_and(|wanted| wanted.is_watched)
    }

    /// Returns the next time at which a watch may have to start or stop.
    pub(super) fn next(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Pops a watch that is due at `now`. The flag is true if it must start, and false if it must
    /// stop.
    pub(super) fn take(&mut self, now: Instant) -> Option<(RecordName, bool)> {
        while self.next().is_some_and(|at| at <= now) {
            let (_, name) = self.due.pop_first()?;
            let Some(wanted) = self.wanted.get_mut(&name) else {
                continue;
            };

            let was_watched = wanted.is_watched;
            let is_wanted = wanted.until > now;
            wanted.is_watched = is_wanted;
            wanted.due = wanted.until;
            if !is_wanted {
                self.wanted.remove(&name);
            } else if wanted.until < NEVER {
                self.due.insert((wanted.until, name.clone()));
            }

            if was_watched != is_wanted {
                return Some((name, is_wanted));
            }
        }
        None
    }

    /// Schedules all watches to start again immediately, after the store has lost them.
    pub(super) fn begin_anew(&mut self) {
        self.due.clear();
        for (name, wanted) in &mut self.wanted {
            wanted.is_watched = false;
            wanted.due = Instant::default();
            self.due.insert((Instant::default(), name.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use pawl_lock::Key;

    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn a_watch_begins_after_a_moment_and_ends_a_while_after_the_last_use() {
        let mut watches = Watches::default();
        let name = RecordName::Lock(Key::try_new("k").unwrap());
        assert!(watches.want(&name, at(20), NEVER));

        // The hold is released before its watch is due, so the watch never starts.
        assert!(!watches.want(&name, at(20), at(10)));
        assert_eq!(watches.take(at(20)), None);

        // Repeated use starts the watch once, and postpones its end.
        for round in 0..3 {
            watches.want(&name, at(100), NEVER);
            let began = (round == 0).then(|| (name.clone(), true));
            assert_eq!(watches.take(at(100)), began);
            watches.want(&name, at(100), at(5_000 + round));
        }
        assert_eq!(watches.take(at(5_000)), None);
        assert!(watches.is_watched(&name));

        watches.begin_anew();
        assert_eq!(watches.take(at(4_000)), Some((name.clone(), true)));
        assert_eq!(watches.take(at(6_000)), Some((name, false)));
        assert_eq!((watches.wanted.len(), watches.due.len()), (0, 0));
    }
}
