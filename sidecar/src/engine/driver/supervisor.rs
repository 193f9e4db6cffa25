//! The supervisor of a backend. It runs the backend's background work, checks its health, and
//! disconnects it while it is idle.

use std::{rc::Rc, sync::Arc, time::Duration};

use pawl_kit::clock::Clock;
use pawl_lock::{BackendError, backend::EventHandler};
use rand::RngExt;

use crate::{
    engine::{
        Engine,
        state::{health::Health, policy_backend::PolicyBackend},
    },
    metrics::Operation,
};

/// The interval between health checks of a healthy backend.
const INTERVAL: Duration = Duration::from_secs(30);

/// The timeout of one health check.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum time between two health checks, which is also the lower bound of the backoff.
const MIN_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum time between two health checks of an unhealthy backend.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// How long a backend must be unused before it is disconnected.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// How many times the backend's usage is polled within [`IDLE_TIMEOUT`].
const IDLE_POLLS: u32 = 6;

/// The interval between health checks of a disconnected backend.
const IDLE_INTERVAL: Duration = Duration::from_mins(10);

/// Supervises a backend until it is closed.
pub(crate) async fn keep(engine: Engine, service: Rc<PolicyBackend>) {
    let clock = engine.clock();
    let kept = async {
        loop {
            // Connected: runs until the backend has been disconnected for being idle.
            tokio::select! {
                () = run(clock, &service) => {}
                () = look_after(&engine, &service) => {}
                () = disconnect_when_idle(clock, &service) => {}
            }

            // Disconnected: runs until the backend is used again or has to stay connected.
            tokio::select! {
                biased;
                () = service.next_use() => {}
                () = check_rarely(&engine, &service) => {}
            }
        }
    };

    tokio::select! {
        () = service.closed.notified() => {}
        () = kept => {}
    }
}

/// Waits until the backend has had no slots or calls for [`IDLE_TIMEOUT`], disconnects it, and
/// returns. An unhealthy backend stays connected, so that its recovery is noticed.
async fn disconnect_when_idle(clock: &Clock, service: &PolicyBackend) {
    let mut unused = 0;
    while unused < IDLE_POLLS || !service.backend.backend.disconnect() {
        clock.sleep(IDLE_TIMEOUT / IDLE_POLLS).await;

        let is_ready = service.health.borrow().is_ready() == Some(true);
        unused = if service.take_use() || !is_ready {
            0
        } else {
            unused + 1
        };
    }
}

/// Checks a disconnected backend at long intervals, and disconnects it again after each check.
/// Returns if the backend is unhealthy or has to stay connected.
async fn check_rarely(engine: &Engine, service: &PolicyBackend) {
    loop {
        // Add jitter, so that pods that started together do not run their checks together.
        let early = rand::rng().random_range(Duration::ZERO..=IDLE_INTERVAL / 10);
        engine
            .clock()
            .sleep(IDLE_INTERVAL.saturating_sub(early))
            .await;

        if !(check(engine, service).await && service.backend.backend.disconnect()) {
            return;
        }
    }
}

/// Runs the backend's background work. That work should never return. If it does, the backend has a
/// bug, and the work is restarted.
async fn run(clock: &Clock, backend: &PolicyBackend) {
    loop {
        let client = Arc::clone(&backend.backend.backend);
        let events: Arc<dyn EventHandler> = Arc::clone(&backend.mailbox) as _;
        client.run(events).await;

        tracing::error!(
            policy = %backend.settings().name,
            "the backend's background work exited unexpectedly; restarting it"
        );
        clock.sleep(MIN_BACKOFF).await;
    }
}

/// Checks the health of a connected backend periodically, with a backoff while it is unhealthy.
async fn look_after(engine: &Engine, service: &PolicyBackend) {
    let clock = engine.clock();
    let mut failures = 0_u32;

    loop {
        let is_well = check(engine, service).await;
        failures = if is_well {
            0
        } else {
            failures.saturating_add(1)
        };

        // A failed call, or the first successful call after a failure, requests an early check.
        // Always wait for the minimum delay first, so that a flapping backend is not checked
        // constantly.
        clock.sleep(MIN_BACKOFF).await;
        tokio::select! {
            () = clock.sleep(pause(failures)) => {}
            () = service.check_now.notified() => {}
        }
    }
}

/// Runs a health check, applies the result, and returns whether the backend is healthy.
async fn check(engine: &Engine, service: &PolicyBackend) -> bool {
    let clock = engine.clock();
    let health = look(clock, service).await;
    let is_well = health.is_ready() == Some(true);

    let could_be_asked = service.health.borrow().can_be_asked();
    if update(service, health) {
        engine.mark_stale();
    }

    // Retention depends on hints, so reconfigure the slots when hints start or stop working.
    if could_be_asked != service.health.borrow().can_be_asked() {
        let mut state = engine.state();
        state.renew_terms(service);
        state.settle(clock.now());
    }

    is_well
}

/// Calls the backend's health check with a timeout, and records the call in the metrics.
async fn look(clock: &Clock, service: &PolicyBackend) -> Health {
    let start = clock.now();
    let result = tokio::select! {
        biased;
        result = service.backend.backend.check() => result,
        () = clock.sleep(TIMEOUT) => Err(BackendError::timeout()),
    };

    let took = clock.now().saturating_since(start);
    let error = result.as_ref().err().map(BackendError::category);
    service.metrics.called(Operation::Check, took, error);

    Health::of(result)
}

/// Returns the delay until the next health check, minus the [`MIN_BACKOFF`] that the caller always
/// waits. The backoff uses full jitter, so that the sidecars of a cluster do not all reconnect to a
/// server at once.
fn pause(failures: u32) -> Duration {
    if failures == 0 {
        return INTERVAL.saturating_sub(MIN_BACKOFF);
    }

    let doubled = MIN_BACKOFF.saturating_mul(2_u32.saturating_pow(failures.min(8)));
    let max_delay = doubled.min(MAX_BACKOFF).saturating_sub(MIN_BACKOFF);
    rand::rng().random_range(Duration::ZERO..=max_delay)
}

/// Stores the health of a backend. Returns whether it has changed, in which case the change is
/// logged.
fn update(policy_backend: &PolicyBackend, health: Health) -> bool {
    let before = policy_backend.health.replace(health);
    let health = policy_backend.health.borrow();
    let reason = health.reason();
    let is_ready = health.is_ready();

    let same = before.is_ready() == is_ready
        && before.reason() == reason
        && reasons(&before).eq(reasons(&health));
    if same {
        return false;
    }

    let settings = policy_backend.settings();
    let policy = &settings.name;
    let backend = policy_backend.backend.profile.name;
    if is_ready == Some(true) {
        tracing::info!(%policy, backend, "the backend is ready");
    } else {
        tracing::warn!(%policy, backend, reason, "the backend grants no locks: {health}");
    }
    for finding in health.findings().iter().filter(|finding| !finding.is_fatal) {
        tracing::warn!(%policy, backend, reason = finding.reason, "{}", finding.message);
    }

    true
}

fn reasons(health: &Health) -> impl Iterator<Item = &'static str> {
    health.findings().iter().map(|finding| finding.reason)
}
