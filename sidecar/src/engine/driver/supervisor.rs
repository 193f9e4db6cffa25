//! The keeper of one backend: runs the backend's background work, checks its health, and disconnects it while it is idle.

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

/// The time between two checks of a healthy backend.
const INTERVAL: Duration = Duration::from_secs(30);
/// How long one check may take.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds of the backoff while the backend is not healthy. The first is also the shortest time between two checks.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// After how long without a use the backend is disconnected, and how often that is looked at.
const IDLE: (Duration, u32) = (Duration::from_mins(1), 6);
/// The time between two checks of a disconnected backend.
const IDLE_INTERVAL: Duration = Duration::from_mins(10);

/// Runs until the service is closed.
pub(crate) async fn keep(engine: Engine, service: Rc<PolicyBackend>) {
    let clock = engine.clock();
    let kept = async {
        loop {
            tokio::select! {
                () = run(clock, &service) => {}
                () = look_after(&engine, &service) => {}
                () = disconnect_when_idle(clock, &service) => {}
            }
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

/// Ends when it has disconnected a backend without slots and calls. One that is not ready stays connected, so that its recovery shows.
async fn disconnect_when_idle(clock: &Clock, service: &PolicyBackend) {
    let (idle, looks) = IDLE;
    let mut unused = 0;
    while unused < looks || !service.backend.backend.disconnect() {
        clock.sleep(idle / looks).await;
        let is_ready = service.health.borrow().is_ready() == Some(true);
        unused = if service.take_use() || !is_ready {
            0
        } else {
            unused + 1
        };
    }
}

/// Checks a disconnected backend. Ends when that is not ready, or must stay connected.
async fn check_rarely(engine: &Engine, service: &PolicyBackend) {
    loop {
        // Pods that started together do not check together.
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

/// Runs the backend's background work. That work never ends by itself; if it does, the backend has a fault, and it is
/// started again.
async fn run(clock: &Clock, service: &PolicyBackend) {
    loop {
        let backend = Arc::clone(&service.backend.backend);
        let events: Arc<dyn EventHandler> = Arc::clone(&service.mailbox) as _;
        backend.run(events).await;
        tracing::error!(policy = %service.settings().name, "the backend's background work ended; starting it again");
        clock.sleep(BACKOFF.0).await;
    }
}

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
        // A failing call, or the first success after a failure, asks for an early check. It comes after a second at the
        // earliest, so that a flapping backend is not checked all the time.
        clock.sleep(BACKOFF.0).await;
        tokio::select! {
            () = clock.sleep(pause(failures)) => {}
            () = service.check_now.notified() => {}
        }
    }
}

/// Checks the backend, and returns whether it is ready.
async fn check(engine: &Engine, service: &PolicyBackend) -> bool {
    let clock = engine.clock();
    let health = look(clock, service).await;
    let is_well = health.is_ready() == Some(true);
    let could_be_asked = service.health.borrow().can_be_asked();
    if update(service, health) {
        engine.mark_stale();
    }
    if could_be_asked != service.health.borrow().can_be_asked() {
        let mut state = engine.state();
        state.renew_terms(service);
        state.settle(clock.now());
    }
    is_well
}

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

/// The time until the next check, less the second that always passes. It has full jitter, so that the sidecars of a
/// cluster do not return to a server together.
fn pause(failures: u32) -> Duration {
    if failures == 0 {
        return INTERVAL.saturating_sub(BACKOFF.0);
    }
    let doubled = BACKOFF
        .0
        .saturating_mul(2_u32.saturating_pow(failures.min(8)));
    rand::rng().random_range(Duration::ZERO..=doubled.min(BACKOFF.1).saturating_sub(BACKOFF.0))
}

/// Sets a backend's health, and logs a change; `false` if nothing changed.
fn update(service: &PolicyBackend, health: Health) -> bool {
    let before = service.health.replace(health);
    let health = service.health.borrow();
    let (reason, is_ready) = (health.reason(), health.is_ready());
    let same = before.is_ready() == is_ready
        && before.reason() == reason
        && reasons(&before).eq(reasons(&health));
    if same {
        return false;
    }
    let settings = service.settings();
    let (policy, backend) = (&settings.name, service.backend.profile.name);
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
