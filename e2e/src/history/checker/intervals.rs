//! Extracts time intervals from a history: when workers relied on keys, and when they requested
//! them.

use std::collections::BTreeMap;

use super::{
    super::{HistoryEntry, HistoryEvent, ReportedExpiry},
    EXPIRY_TOLERANCE_US,
};

/// The interval during which the holder of a lease relied on one of its keys.
#[derive(Clone, Debug)]
pub(super) struct LeaseInterval<'a> {
    pub(super) lease: u32,
    pub(super) key: &'a str,
    pub(super) is_shared: bool,
    /// When the acquire was sent.
    pub(super) requested_at: u64,
    /// A time by which the sidecar had the key. It precedes `granted_at` if the acquire went on to
    /// wait for another key.
    pub(super) taken_by: u64,
    /// When the worker received the grant.
    pub(super) granted_at: u64,
    /// When the worker stopped relying on the key.
    pub(super) ended_at: u64,
    /// The latest reported expiry.
    pub(super) reported_expiry: u64,
    /// Whether the sidecar renewed the lease.
    pub(super) is_auto_renewed: bool,
    pub(super) token: u64,
}

/// An acquire of one key, with the interval during which it may have blocked other acquires.
#[derive(Clone, Debug)]
pub(super) struct KeyRequest<'a> {
    pub(super) lease: u32,
    pub(super) sidecar: usize,
    pub(super) key: &'a str,
    pub(super) is_try: bool,
    pub(super) requested_at: u64,
    /// When the grant or the refusal arrived, or `u64::MAX` if neither did.
    pub(super) responded_at: u64,
    pub(super) is_granted: bool,
    /// When the release was confirmed or the acquire was refused, or `u64::MAX` if neither
    /// happened.
    pub(super) finished_at: u64,
}

/// Returns the expiry that a worker relies on.
///
/// If the two forms differ by more than rounding, that is reported as a violation of its own. The
/// result is capped so that the same bug is not also reported as overlapping leases.
fn effective_expiry(expiry: ReportedExpiry) -> u64 {
    expiry
        .from_expires_in
        .min(expiry.valid_until + EXPIRY_TOLERANCE_US)
}

/// Returns an interval for each key of each granted lease, sorted by grant time.
pub(super) fn lease_intervals(history: &[HistoryEntry]) -> Vec<LeaseInterval<'_>> {
    // For each acquire: when it was sent, whether it is shared, and whether it is auto-renewed.
    let mut acquires = BTreeMap::new();
    let mut intervals: Vec<LeaseInterval<'_>> = Vec::new();
    // For each lease that is still in use, the range of its entries in `intervals`.
    let mut open: BTreeMap<u32, std::ops::Range<usize>> = BTreeMap::new();

    for HistoryEntry {
        at, lease, event, ..
    } in history
    {
        match event {
            HistoryEvent::Acquire {
                is_shared,
                is_auto_renewed,
                ..
            } => {
                acquires.insert(*lease, (*at, *is_shared, *is_auto_renewed));
            }
            HistoryEvent::Granted {
                tokens,
                ttl_ms,
                expiry,
            } => {
                let acquire = acquires.get(lease).copied();
                let (requested_at, is_shared, is_auto_renewed) =
                    acquire.unwrap_or((*at, false, false));
                let start = intervals.len();
                intervals.extend(tokens.iter().map(|(key, token)| LeaseInterval {
                    lease: *lease,
                    key,
                    is_shared,
                    requested_at,
                    taken_by: *at,
                    granted_at: *at,
                    ended_at: effective_expiry(*expiry),
                    reported_expiry: effective_expiry(*expiry),
                    is_auto_renewed,
                    token: *token,
                }));
                open.insert(*lease, start..intervals.len());

                // The keys are taken in order, and the expiry is a ttl after the oldest request
                // that the servers confirmed.
                if tokens.len() > 1 {
                    let confirmed_at = expiry.valid_until.saturating_sub(ttl_ms * 1000);
                    intervals[start].taken_by = confirmed_at.min(*at);
                }
            }
            HistoryEvent::ExpiryReported(expiry) => {
                for index in open.get(lease).cloned().into_iter().flatten() {
                    let interval = &mut intervals[index];
                    interval.reported_expiry =
                        interval.reported_expiry.max(effective_expiry(*expiry));
                    interval.ended_at = interval.reported_expiry;
                }
            }
            HistoryEvent::Release | HistoryEvent::Lost { .. } | HistoryEvent::StreamClosed => {
                for index in open.remove(lease).into_iter().flatten() {
                    intervals[index].ended_at = intervals[index].ended_at.min(*at);
                }
            }
            _ => {}
        }
    }

    intervals
}

/// Returns a request for each key of each acquire.
pub(super) fn key_requests(history: &[HistoryEntry]) -> Vec<KeyRequest<'_>> {
    let mut requests: Vec<KeyRequest<'_>> = Vec::new();
    // For each acquire, the range of its entries in `requests`.
    let mut open: BTreeMap<u32, std::ops::Range<usize>> = BTreeMap::new();

    for HistoryEntry {
        at,
        sidecar,
        lease,
        event,
    } in history
    {
        if let HistoryEvent::Acquire { keys, is_try, .. } = event {
            let start = requests.len();
            requests.extend(keys.iter().map(|key| KeyRequest {
                lease: *lease,
                sidecar: *sidecar,
                key,
                is_try: *is_try,
                requested_at: *at,
                responded_at: u64::MAX,
                is_granted: false,
                finished_at: u64::MAX,
            }));
            open.insert(*lease, start..requests.len());
            continue;
        }

        for index in open.get(lease).cloned().into_iter().flatten() {
            let request = &mut requests[index];
            match event {
                HistoryEvent::Granted { .. } => {
                    request.responded_at = *at;
                    request.is_granted = true;
                }
                HistoryEvent::Refused { .. } => {
                    request.responded_at = *at;
                    request.finished_at = *at;
                }
                HistoryEvent::Released => request.finished_at = *at,
                _ => {}
            }
        }
    }

    requests
}
