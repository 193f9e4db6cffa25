//! Decides from the Sentinels' reports which server is the primary (invariant: Mutual exclusion).
//!
//! * **Only the newest epoch counts.** The *configuration epoch* increases with every failover, and
//!   at first only the Sentinel that leads one knows of it. An epoch older than one seen before is
//!   accepted only if a majority of the listed Sentinels keeps reporting it for [`RESET_DELAY`], as
//!   after an administrator has reset them.
//! * **One server needs more than half of those reports.** A Sentinel that has lost its
//!   configuration may name any server, and before the first failover it has the others' epoch. Two
//!   names with the same `runid` are one server.
//! * **A report without enough witnesses changes nothing**, unless it brings a newer epoch. It may
//!   come from such a Sentinel while the others are slow.
//!
//! Without a result, the primary stays what it was, unless a newer epoch shows that it has been
//! replaced.

use std::{cmp::Reverse, time::Duration};

use tokio::time::Instant;

use super::report::PrimaryReport;

/// How long an older epoch must persist to count as a reset. Sentinels that merely lag catch up
/// sooner, because they exchange their configuration every 2 s.
const RESET_DELAY: Duration = Duration::from_secs(5);

/// The outcome of all look-ups so far.
pub(super) struct PrimaryVote {
    sentinel_count: usize,
    /// How many reports of the newest epoch can choose a primary on their own.
    min_reports: usize,
    /// The newest epoch that was seen, or the one that a reset has brought.
    epoch: u64,
    /// When that epoch was first seen, unless it is the initial one.
    epoch_since: Option<Instant>,
    /// Since when every look-up has reached a majority, and found only older epochs.
    older_since: Option<Instant>,
    /// The report that last won in that epoch.
    primary: Option<PrimaryReport>,
    /// The reports of the last look-up that contradict it, or each other.
    dissent: Vec<PrimaryReport>,
}

/// Why a look-up has found no primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NoPrimary {
    /// There are no reports, or too few to rely on.
    TooFewReports,
    /// The reports lack a failover that was already seen.
    Outdated,
    /// No server has more than half of the reports with the newest epoch.
    Tie,
}

impl PrimaryVote {
    /// Without `needs_witnesses`, a single report can choose the primary. Otherwise that takes as
    /// many Sentinels as can prevent a failover.
    pub(super) const fn new(sentinel_count: usize, needs_witnesses: bool) -> Self {
        Self {
            sentinel_count,
            min_reports: if needs_witnesses {
                sentinel_count.div_ceil(2)
            } else {
                1
            },
            epoch: 0,
            epoch_since: None,
            older_since: None,
            primary: None,
            dissent: Vec::new(),
        }
    }

    /// Returns the primary to which connections may stay open.
    pub(super) const fn primary(&self) -> Option<&PrimaryReport> {
        self.primary.as_ref()
    }

    /// Returns the reports of the last look-up that name another server than the primary, except
    /// for those that may merely lag behind a failover. After a tie, there may be no primary.
    pub(super) fn dissent(&self) -> &[PrimaryReport] {
        &self.dissent
    }

    /// Records the reports of one look-up, and returns the one that wins.
    pub(super) fn record(
        &mut self,
        reports: &[PrimaryReport],
        now: Instant,
    ) -> Result<PrimaryReport, NoPrimary> {
        let result = self.choose_primary(reports, now);

        let may_lag = self.epoch_since.is_some_and(|it| now < it + RESET_DELAY);
        let counted = (reports.iter()).filter(|report| report.epoch >= self.epoch || !may_lag);
        let dissent = counted.filter(|report| match &self.primary {
            Some(primary) => !primary.agrees_with(report),
            None => matches!(result, Err(NoPrimary::Tie)),
        });
        self.dissent = dissent.cloned().collect();
        self.dissent.sort_by_key(|report| report.sentinel);

        result
    }

    fn choose_primary(
        &mut self,
        reports: &[PrimaryReport],
        now: Instant,
    ) -> Result<PrimaryReport, NoPrimary> {
        let older_since = self.older_since.take().unwrap_or(now);
        let newest = newest_reports(reports);
        let epoch = newest.first().ok_or(NoPrimary::TooFewReports)?.epoch;

        // Even a response from all Sentinels proves no reset, because one address may lead to
        // several of them.
        if epoch < self.epoch {
            if reports.len() <= self.sentinel_count / 2 {
                return Err(NoPrimary::Outdated);
            }
            self.older_since = Some(older_since);
            if now < older_since + RESET_DELAY {
                return Err(NoPrimary::Outdated);
            }
        }

        let has_witnesses = newest.len() >= self.min_reports;
        let result = match leading_report(&newest) {
            Some((_, votes)) if votes <= newest.len() / 2 => Err(NoPrimary::Tie),
            Some((leader, _)) if has_witnesses || self.is_plausible(leader, reports) => {
                Ok(self.choose_name(leader, &newest, has_witnesses))
            }
            _ => Err(NoPrimary::TooFewReports),
        };

        if result.is_ok() || epoch > self.epoch {
            if epoch != self.epoch {
                self.epoch_since = Some(now);
            }
            self.epoch = epoch;
            self.older_since = None;
            self.primary = result.clone().ok();
        }
        result
    }

    /// Returns the report whose name for the `leader`'s server is dialed.
    ///
    /// A Sentinel may know its own pod's Redis by a loopback name, which leads elsewhere on the
    /// sidecar's host, so any other name is better. Then the most common one wins, but only
    /// witnesses can replace the name in use.
    fn choose_name(
        &self,
        leader: &PrimaryReport,
        newest: &[&PrimaryReport],
        has_witnesses: bool,
    ) -> PrimaryReport {
        let agreeing = newest.iter().copied().filter(|it| it.agrees_with(leader));
        let best = agreeing.max_by_key(|report| {
            let name = report.address.name();
            let namesakes = newest.iter().filter(|it| it.address.name() == name);
            let is_remote = !report.is_loopback();
            let has_id = !report.run_id.is_empty();
            (
                is_remote,
                namesakes.count(),
                has_id,
                Reverse(report.sentinel),
            )
        });
        let best = best.unwrap_or(leader);

        let in_use = self.primary().filter(|known| {
            let is_other_name = known.address.name() != best.address.name();
            let is_better = !has_witnesses || (best.is_loopback() && !known.is_loopback());
            known.epoch == best.epoch && known.agrees_with(best) && is_other_name && is_better
        });
        in_use.unwrap_or(best).clone()
    }

    /// Returns whether a report needs no witnesses, because it confirms the primary or shows a
    /// failover. At first and after a reset, only the other `reports` can show one.
    fn is_plausible(&self, report: &PrimaryReport, reports: &[PrimaryReport]) -> bool {
        match self.primary().filter(|known| known.epoch <= report.epoch) {
            Some(known) => known.epoch < report.epoch || known.agrees_with(report),
            None => reports.iter().any(|other| other.epoch < report.epoch),
        }
    }
}

/// Returns whether a look-up need not wait long for further reports: a majority has reported, and
/// either it is unanimous in the newest epoch, or the others could not outvote its leader.
pub(super) fn is_decided(reports: &[PrimaryReport], sentinel_count: usize) -> bool {
    let newest = newest_reports(reports);
    let is_clear = |(_, votes): (_, usize)| votes == newest.len() || votes > sentinel_count / 2;
    reports.len() > sentinel_count / 2 && leading_report(&newest).is_some_and(is_clear)
}

fn newest_reports(reports: &[PrimaryReport]) -> Vec<&PrimaryReport> {
    let epoch = reports.iter().map(|report| report.epoch).max();
    let newest = reports.iter().filter(|report| Some(report.epoch) == epoch);
    newest.collect()
}

/// Returns the report that most of `reports` agree with, and their number. The order of arrival
/// does not matter.
fn leading_report<'a>(reports: &[&'a PrimaryReport]) -> Option<(&'a PrimaryReport, usize)> {
    let tallies = reports.iter().map(|&report| {
        let votes = reports.iter().filter(|other| other.agrees_with(report));
        (report, votes.count())
    });
    tallies.max_by_key(|&(report, votes)| (votes, Reverse(report.sentinel)))
}

#[cfg(test)]
mod tests;
