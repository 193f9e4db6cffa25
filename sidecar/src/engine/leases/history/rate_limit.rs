//! Bounds the rate of the history (invariant: Bounded resources).

use std::{collections::BTreeMap, time::Duration};

use pawl_lock::Instant;

use super::line::Outcome;

/// How many lines of one budget are logged within one [`WINDOW`].
const MAX_LINES_PER_WINDOW: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// Gives each outcome a budget for the keys in `keys.log`, and one for all others. So a flood of
/// skips hides no failure or loss, and busy keys hide no listed one.
#[derive(Debug, Default)]
pub(super) struct RateLimit {
    budgets: BTreeMap<(Outcome, bool), Budget>,
    /// The numbers of lines that have been neither logged nor reported as suppressed.
    suppressed: BTreeMap<Outcome, u64>,
}

#[derive(Debug, Default)]
struct Budget {
    window_end: Instant,
    lines_left: u32,
}

impl RateLimit {
    /// Returns whether another line may be logged. If not, the line counts as suppressed.
    pub(super) fn admit(&mut self, now: Instant, outcome: Outcome, is_listed: bool) -> bool {
        let budget = self.budgets.entry((outcome, is_listed)).or_default();
        if now >= budget.window_end {
            budget.window_end = now.saturating_add(WINDOW);
            budget.lines_left = MAX_LINES_PER_WINDOW;
        }

        let is_admitted = budget.lines_left > 0;
        if is_admitted {
            budget.lines_left -= 1;
        } else {
            *self.suppressed.entry(outcome).or_default() += 1;
        }
        is_admitted
    }

    /// Returns the numbers of suppressed lines, and resets them.
    pub(super) fn take_suppressed(&mut self) -> BTreeMap<Outcome, u64> {
        std::mem::take(&mut self.suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_window_has_a_new_budget_and_a_line_is_counted_once() {
        let mut limit = RateLimit::default();
        let start = Instant::from_nanos(1);

        for now in [start, start.saturating_add(WINDOW)] {
            let admitted = (0..150).filter(|_| limit.admit(now, Outcome::Done, false));
            assert_eq!(admitted.count(), 100);
            assert_eq!(limit.take_suppressed(), [(Outcome::Done, 50)].into());
        }
    }
}
