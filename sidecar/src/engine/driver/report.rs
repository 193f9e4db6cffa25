//! Reports what no event does: the ages of each policy's oldest lease and oldest waiter, and the
//! numbers of slow waiters and of lines that the history has suppressed.
//!
//! The tables have the leases and waiters of all policies, so one pass reports on all of them.

use std::{collections::HashMap, rc::Rc, time::Duration};

use pawl_lock::Instant;

use crate::engine::{Engine, state::EngineState};

/// How often the gauges are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The gauges of one policy.
#[derive(Default)]
struct PolicyReport {
    oldest_lease: Duration,
    oldest_waiter: Duration,
    slow_waiters: usize,
}

/// Makes each report that is due, unless another caller has made it. The supervisor of each
/// connected backend runs this, so a sidecar whose backends are all idle has no timer for it.
pub(super) async fn report_loop(engine: &Engine) {
    let clock = engine.clock();
    loop {
        let due_at = engine.state().next_report_at;
        clock.sleep_until(due_at).await;

        let now = clock.now();
        let mut state = engine.state();
        if state.next_report_at <= now {
            state.next_report_at = now.saturating_add(REPORT_INTERVAL);
            state.leases.history.report_suppressed();
            update_gauges(&state, now);
        }
    }
}

fn update_gauges(state: &EngineState, now: Instant) {
    // A backend and its predecessors share one report.
    let mut reports: HashMap<_, PolicyReport> = HashMap::new();

    for lease in state.leases.values().filter(|it| !it.role.is_step()) {
        let policy = Rc::as_ptr(&lease.backend.shared);
        let report = reports.entry(policy).or_default();
        let age = now.saturating_since(lease.granted_instant);
        report.oldest_lease = report.oldest_lease.max(age);
    }

    for waiter in state.waiters.queued() {
        let policy = Rc::as_ptr(&waiter.backend.shared);
        let report = reports.entry(policy).or_default();
        let age = now.saturating_since(waiter.started_at);
        report.oldest_waiter = report.oldest_waiter.max(age);
        report.slow_waiters += usize::from(waiter.is_slow(now));
    }

    for backend in state.policies.values().filter_map(|it| it.backend()) {
        let policy = Rc::as_ptr(&backend.shared);
        let report = reports.remove(&policy).unwrap_or_default();
        let metrics = &backend.shared.metrics;
        metrics.set_oldest_ages(report.oldest_lease, report.oldest_waiter);
        metrics.set_slow_waiters(report.slow_waiters);
    }
}
