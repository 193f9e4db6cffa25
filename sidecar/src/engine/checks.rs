//! Runs the health check of a backend, and applies its result.

use std::{pin::pin, rc::Rc, time::Duration};

use pawl_kit::clock::Clock;
use pawl_lock::{Instant, backend::status_reasons};

use super::{
    Engine,
    backend::{PolicyBackend, check_log::CheckTimes, health::BackendHealth},
    error::describe_pause,
};

/// The timeout of one health check, unless the policy's ttl gives other calls more time.
pub(crate) const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// How far two estimates of the end of a recovery pause may differ before the new one is reported.
const RECOVERY_END_TOLERANCE: Duration = Duration::from_secs(5);

/// How many backends are checked for requests at a time. On Postgres, each check needs one of the
/// server's spare connections.
pub(super) const MAX_AWAITED_CHECKS: usize = 4;

/// After how long such a check stops counting, so that a frozen server does not keep the others
/// from being checked.
const MAX_TURN: Duration = Duration::from_secs(1);

/// Runs the health checks that requests wait for, each to its end. Never returns.
pub(crate) async fn run_awaited_checks(engine: &Engine, backend: &Rc<PolicyBackend>) {
    loop {
        backend.checks.until_awaited().await;
        let turn = engine.inner.check_turns.acquire().await;

        // The check connects, so the supervisor has to disconnect again later. If that wakes the
        // supervisor, let it start its first check, which then serves the requests too.
        backend.client.usage.record();
        tokio::task::yield_now().await;

        let mut check = pin!(check_if_awaited(engine, backend));
        tokio::select! {
            () = &mut check => {}
            () = engine.clock().sleep(MAX_TURN) => {
                drop(turn);
                check.await;
            }
        }
    }
}

/// Runs a health check, unless another one ends first.
async fn check_if_awaited(engine: &Engine, backend: &Rc<PolicyBackend>) {
    let _running = backend.checks.running.lock().await;
    if !backend.checks.is_awaited() {
        return;
    }

    // The supervisor's schedule has to learn of a problem, so that it notices its end.
    let was_healthy = backend.health.borrow().latest.is_ready() == Some(true);
    if !run_check(engine, backend).await && was_healthy {
        backend.client.check_requested.notify_one();
    }
}

/// Runs a health check, applies the result, and returns whether the backend is healthy.
pub(crate) async fn check_health(engine: &Engine, backend: &Rc<PolicyBackend>) -> bool {
    let _running = backend.checks.running.lock().await;
    run_check(engine, backend).await
}

async fn run_check(engine: &Engine, backend: &Rc<PolicyBackend>) -> bool {
    let clock = engine.clock();
    let started_at = clock.now();
    let health = probe(clock, backend).await;
    backend.checks.record(CheckTimes {
        started_at,
        ended_at: clock.now(),
    });
    let is_healthy = health.is_ready() == Some(true);

    let metrics = &backend.shared.metrics;
    metrics.set_recovering(health.recovers_at().is_some());
    // A replaced backend may have a login that has been revoked on purpose.
    if !backend.is_replaced() {
        metrics.set_findings(match &health {
            BackendHealth::Down { reason, .. } => [(*reason, true)].into(),
            health => health
                .findings()
                .iter()
                .map(|finding| (finding.reason, finding.is_fatal || finding.fails_acquires))
                .collect(),
        });
    }

    let had_hints = backend.health.borrow().delivers_hints;
    if update_health(backend, health, clock.now()) {
        engine.mark_status_stale();
    }

    // A waiter could still be served by a hold or a handover. A replaced backend leaves the waiters
    // alone, because its successor may have another address.
    if !backend.is_replaced()
        && let Err(error) = backend.check_may_grant(clock.now())
    {
        let mut state = engine.state();
        state.fail_waiters(Some(backend), &error);
        state.settle(clock.now());
    }

    // Retention and polling depend on hints, so reconfigure the slots when hints start or stop
    // working.
    if backend.health.borrow().delivers_hints != had_hints {
        let mut state = engine.state();
        state.slots.reconfigure(backend);
        state.settle(clock.now());
    }

    is_healthy
}

/// Calls the backend's health check.
async fn probe(clock: &Clock, backend: &PolicyBackend) -> BackendHealth {
    let mut result = backend.client.check(clock, MIN_CHECK_TIMEOUT).await;

    for finding in result.iter_mut().flatten() {
        if let Some(until) = finding.recovers_at {
            let end = clock.wall_at(until);
            finding.message = format!("no locks will be granted until {end}: {}", finding.message);
        }
    }
    BackendHealth::from_check(result)
}

/// Stores the health of a backend. Returns whether it has changed, in which case the change is
/// logged.
fn update_health(policy_backend: &PolicyBackend, health: BackendHealth, now: Instant) -> bool {
    let previous = policy_backend.health.borrow_mut().update(health);
    let health = &policy_backend.health.borrow().latest;
    let reason = health.reason();
    let is_ready = health.is_ready();

    let recovery_ends = previous.recovers_at().zip(health.recovers_at());
    let has_end_moved = recovery_ends.is_some_and(|(old, new)| {
        old.max(new).saturating_since(old.min(new)) > RECOVERY_END_TOLERANCE
    });

    let is_unchanged = previous.is_ready() == is_ready
        && !has_end_moved
        && previous.reason() == reason
        && finding_reasons(&previous).eq(finding_reasons(health));
    if is_unchanged {
        return false;
    }

    let settings = policy_backend.settings();
    let policy = &settings.name;
    let backend = policy_backend.client.profile.name;
    if is_ready == Some(true) {
        tracing::info!(%policy, backend, "the backend is ready");
    } else {
        let pause = health.recovers_at().map(|end| end.saturating_since(now));
        let pause = pause.map_or_default(describe_pause);
        tracing::warn!(%policy, backend, reason, "the backend is not ready: {pause}{health}");
    }
    for finding in health.findings().iter().filter(|finding| !finding.is_fatal) {
        if finding.reason == status_reasons::LOSSLESS {
            tracing::info!(%policy, backend, reason = finding.reason, "{}", finding.message);
        } else {
            tracing::warn!(%policy, backend, reason = finding.reason, "{}", finding.message);
        }
    }

    true
}

fn finding_reasons(health: &BackendHealth) -> impl Iterator<Item = &'static str> {
    health.findings().iter().map(|finding| finding.reason)
}
