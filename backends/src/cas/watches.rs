//! Which records are watched: those that this process waits for, or holds for more than a moment.

use std::collections::{BTreeSet, HashMap};

use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

use super::store::RecordName;
use crate::connection::backoff;

/// Waits before a watch that ended begins again.
pub(crate) async fn pause(failures: &mut u32, ended: Result<(), BackendError>) {
    let error = ended
        .inspect_err(|error| tracing::debug!(%error, "a watch broke"))
        .err();
    let category = error.map_or(ErrorCategory::Connection, |error| error.category());
    tokio::time::sleep(backoff::after(*failures, category)).await;
    *failures = failures.saturating_add(1);
}

/// The records that are watched, or will be.
#[derive(Default, Debug)]
pub(super) struct Watches {
    wanted: HashMap<RecordName, Wanted>,
    /// When each of them is looked at next.
    due: BTreeSet<(Instant, RecordName)>,
}

#[derive(Debug)]
struct Wanted {
    is_watched: bool,
    /// [`NEVER`] while it is in use.
    until: Instant,
    due: Instant,
}

pub(super) const NEVER: Instant = Instant::from_nanos(u64::MAX);

impl Watches {
    /// Has a record watched from `from` to `until`. Answers whether the next look is earlier than planned.
    pub(super) fn want(&mut self, name: &RecordName, from: Instant, until: Instant) -> bool {
        let wanted = self.wanted.entry(name.clone()).or_insert(Wanted {
            is_watched: false,
            until,
            due: NEVER,
        });
        wanted.until = until;
        let due = if wanted.is_watched { until } else { from };
        // An earlier look finds out what has changed since.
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

    /// When a watch may begin or end.
    pub(super) fn next(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Takes a watch that begins (true) or ends at `now`.
    pub(super) fn take(&mut self, now: Instant) -> Option<(RecordName, bool)> {
        while self.next().is_some_and(|at| at <= now) {
            let (_, name) = self.due.pop_first()?;
            let Some(wanted) = self.wanted.get_mut(&name) else {
                continue;
            };
            let (was_watched, is_wanted) = (wanted.is_watched, wanted.until > now);
            (wanted.is_watched, wanted.due) = (is_wanted, wanted.until);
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

    /// Has all watches begin anew, because they ended.
    pub(super) fn begin_anew(&mut self) {
        self.due.clear();
        for (name, wanted) in &mut self.wanted {
            (wanted.is_watched, wanted.due) = (false, Instant::default());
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
        // It was not used for long enough.
        assert!(!watches.want(&name, at(20), at(10)));
        assert_eq!(watches.take(at(20)), None);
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
