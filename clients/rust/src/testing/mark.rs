//! The mark of a key in the test double.

use std::collections::VecDeque;
use std::time::Duration;

use crate::clock::Instant;
use crate::error::Error;
use crate::request::AcquireRequest;

const MAX_OCCURRENCES: usize = 256;
/// For this long, a run without `keep` is not pushed out of a mark by a burst of such runs.
const BURST_WINDOW: Duration = Duration::from_mins(15);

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

        let has_no_keep = request.keep.is_none() && self.0.iter().all(|run| run.keep.is_none());
        match self.0.get(MAX_OCCURRENCES - 1) {
            Some(oldest) if has_no_keep && now < oldest.done_at + BURST_WINDOW => {
                Err(burst_error((oldest.done_at + BURST_WINDOW).since(now)))
            }
            _ => Ok(()),
        }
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
             of them ran in the last 15 minutes, so one could run twice; give each item, such as a \
             tenant or a message, a key of its own, under which it runs anew, or if the oldest \
             occurrences may run again, set keep"
        ),
        retry_after: Some(retry_after),
    }
}
