//! Schedules the watches on the records that this process waits for, or holds for more than a
//! moment.

use std::collections::{BTreeSet, HashMap};

use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

use super::store::RecordName;
use crate::connection::backoff;

/// Waits out the backoff before a watch that has ended is restarted, and counts the failure.
pub(crate) async fn wait_before_restart(failures: &mut u32, result: Result<(), BackendError>) {
    let error = result
        .inspect_err(|error| tracing::debug!(%error, "watch failed"))
        .err();
    let category = error.map_or(ErrorCategory::Connection, |error| error.category());

    tokio::time::sleep(backoff::delay_after_failure(*failures, category)).await;
    *failures = failures.saturating_add(1);
}

/// The records that are being watched or are about to be.
#[derive(Default, Debug)]
pub(super) struct WatchSchedule {
    scheduled: HashMap<RecordName, ScheduledWatch>,
    /// The records, ordered by when their watch must next be started or stopped.
    due_queue: BTreeSet<(Instant, RecordName)>,
}

#[derive(Debug)]
struct ScheduledWatch {
    is_watched: bool,
    /// When the watch stops. [`NEVER`] while the record is in use.
    until: Instant,
    /// The time of this watch's entry in the schedule's `due_queue`, or [`NEVER`] if it has none.
    due_at: Instant,
}

/// What must happen to a watch that is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WatchAction {
    Start,
    Stop,
}

/// An instant that is never reached.
pub(super) const NEVER: Instant = Instant::from_nanos(u64::MAX);

impl WatchSchedule {
    /// Schedules a watch on a record from `from` to `until`. Returns whether [`Self::next_due`] has
    /// moved to an earlier time.
    pub(super) fn schedule(&mut self, name: &RecordName, from: Instant, until: Instant) -> bool {
        let watch = self
            .scheduled
            .entry(name.clone())
            .or_insert(ScheduledWatch {
                is_watched: false,
                until,
                due_at: NEVER,
            });
        watch.until = until;

        let due_at = if watch.is_watched { until } else { from };
        // If the entry is already due earlier, `pop_due` picks up the new `until` at that time.
        if due_at >= watch.due_at {
            return false;
        }

        self.due_queue.remove(&(watch.due_at, name.clone()));
        watch.due_at = due_at;
        let is_earliest = self.next_due().is_none_or(|next| due_at < next);
        self.due_queue.insert((due_at, name.clone()));
        is_earliest
    }

    pub(super) fn is_scheduled(&self, name: &RecordName) -> bool {
        self.scheduled.contains_key(name)
    }

    pub(super) fn is_watched(&self, name: &RecordName) -> bool {
        self.scheduled
            .get(name)
            .is_some_and(|watch| watch.is_watched)
    }

    /// Returns the next time at which a watch may have to start or stop.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.due_queue.first().map(|(at, _)| *at)
    }

    /// Pops a watch that must start or stop at `now`.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(RecordName, WatchAction)> {
        while self.next_due().is_some_and(|at| at <= now) {
            let (_, name) = self.due_queue.pop_first()?;
            let Some(watch) = self.scheduled.get_mut(&name) else {
                continue;
            };

            let was_watched = watch.is_watched;
            let is_needed = watch.until > now;
            watch.is_watched = is_needed;
            watch.due_at = watch.until;
            if !is_needed {
                self.scheduled.remove(&name);
            } else if watch.until < NEVER {
                self.due_queue.insert((watch.until, name.clone()));
            }

            match (was_watched, is_needed) {
                (false, true) => return Some((name, WatchAction::Start)),
                (true, false) => return Some((name, WatchAction::Stop)),
                _ => {}
            }
        }
        None
    }

    /// Schedules all watches to start again immediately, after the store has lost them.
    pub(super) fn restart_all(&mut self) {
        self.due_queue.clear();
        for (name, watch) in &mut self.scheduled {
            watch.is_watched = false;
            watch.due_at = Instant::default();
            self.due_queue.insert((Instant::default(), name.clone()));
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
    fn a_watch_starts_after_a_delay_and_lingers_after_the_last_use() {
        let mut watches = WatchSchedule::default();
        let name = RecordName::Lock(Key::try_new("k").unwrap());
        assert!(watches.schedule(&name, at(20), NEVER));

        // The hold is released before its watch is due, so the watch never starts.
        assert!(!watches.schedule(&name, at(20), at(10)));
        assert_eq!(watches.pop_due(at(20)), None);

        // Repeated use starts the watch once, and postpones its end.
        for round in 0..3 {
            watches.schedule(&name, at(100), NEVER);
            let started = (round == 0).then(|| (name.clone(), WatchAction::Start));
            assert_eq!(watches.pop_due(at(100)), started);
            watches.schedule(&name, at(100), at(5_000 + round));
        }
        assert_eq!(watches.pop_due(at(5_000)), None);
        assert!(watches.is_watched(&name));

        watches.restart_all();
        assert_eq!(
            watches.pop_due(at(4_000)),
            Some((name.clone(), WatchAction::Start))
        );
        assert_eq!(watches.pop_due(at(6_000)), Some((name, WatchAction::Stop)));
        assert_eq!((watches.scheduled.len(), watches.due_queue.len()), (0, 0));
    }
}
