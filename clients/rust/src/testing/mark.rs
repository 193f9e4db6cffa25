//! The mark of a key in the test double.

use std::collections::VecDeque;
use std::time::Duration;

use crate::clock::Instant;
use crate::error::Error;
use crate::request::AcquireRequest;

const MAX_OCCURRENCES: usize = 256;
/// A full mark of runs without `keep` is a burst if they span at most this long.
const BURST_SPAN: Duration = Duration::from_mins(15);
/// A burst refuses another run without `keep` until its oldest run is this old.
const BURST_LIFETIME: Duration = Duration::from_hours(24);

/// The last runs of a job that have succeeded, newest first. Expired ones keep their place.
#[derive(Default)]
pub(super) struct Mark(VecDeque<Run>);

struct Run {
    occurrence: Option<String>,
    keep: Option<Duration>,
    done_at: Instant,
}

impl Mark {
    pub(super) fn add(&mut self, request: &AcquireRequest, now: Instant) {
        self.0.retain(|run| run.occurrence != request.occurrence);
        self.0.push_front(Run {
            occurrence: request.occurrence.clone(),
            keep: request.keep,
            done_at: now,
        });
        self.0.truncate(MAX_OCCURRENCES);
    }

    pub(super) fn has_valid_run(&self, now: Instant) -> bool {
        self.0.iter().any(|run| run.is_valid(now))
    }

    /// Fails if the run of `request` must not start.
    pub(super) fn admit(&self, request: &AcquireRequest, now: Instant) -> Result<(), Error> {
        let is_requested = |run: &Run| run.occurrence == request.occurrence && run.is_valid(now);
        if self.0.iter().any(is_requested) {
            return Err(Error::invalid("already_done", "the job is already done"));
        }

        match self.burst_end() {
            Some(end) if request.keep.is_none() && now < end => Err(burst_error(end.since(now))),
            _ => Ok(()),
        }
    }

    /// If the runs are a burst, returns when that ends.
    fn burst_end(&self) -> Option<Instant> {
        let (newest, oldest) = (self.0.front()?, self.0.get(MAX_OCCURRENCES - 1)?);
        let is_burst = newest.done_at.since(oldest.done_at) <= BURST_SPAN
            && self.0.iter().all(|run| run.keep.is_none());
        is_burst.then(|| oldest.done_at + BURST_LIFETIME)
    }
}

impl Run {
    fn is_valid(&self, now: Instant) -> bool {
        self.keep.is_none_or(|keep| now < self.done_at + keep)
    }
}

fn burst_error(retry_after: Duration) -> Error {
    Error::Invalid {
        code: "too_many_occurrences".to_owned(),
        reason: None,
        detail: format!(
            "did not start the run: the key remembers only {MAX_OCCURRENCES} occurrences, and all \
             of them ran within 15 minutes, so it refuses new ones for a day; give each item, such \
             as a tenant or a day of a backfill, a key of its own, under which it runs anew, or if \
             all runs may repeat, as they do when a loop over more than {MAX_OCCURRENCES} items \
             starts again, set keep"
        ),
        retry_after: Some(retry_after),
        has_no_policies: false,
    }
}
