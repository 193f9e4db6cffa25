//! Reconciles one policy.

use std::{sync::Arc, time::Duration};

use kube::runtime::{controller::Action, reflector::ObjectRef};
use pawl_crds::Chosen;
use rand::RngExt as _;

use super::{
    ObservedPolicy,
    apply::ApplyError,
    context::Context,
    deliver::deliver,
    events,
    status::{self, Delivery},
    validate::validate,
};

/// How often a policy is reconciled when nothing has changed. A random part of up to 10% is taken off.
const RESYNC: Duration = Duration::from_mins(10);

/// Reconciles a policy, and returns when to do it again.
pub(super) async fn reconcile(
    policy: Arc<ObservedPolicy>,
    context: Arc<Context>,
) -> Result<Action, ApplyError> {
    let start = context.clock.now();
    let done = update(&policy, &context).await;
    let result = done.as_ref().map_or_else(ApplyError::category, |_| "ok");
    let took = context.clock.now().saturating_since(start);
    context.metrics.reconciled(result, took);
    let again = done?.unwrap_or(RESYNC);
    let named = ObjectRef::from_obj(&*policy);
    context.backoffs.lock().remove(&named);
    let resync = RESYNC.mul_f64(rand::rng().random_range(0.9..=1.0));
    Ok(Action::requeue(again.min(resync)))
}

/// When to retry. After a conflict the watch delivers the newer version, so the retry is only a fallback.
pub(super) fn retry(policy: &ObservedPolicy, error: &ApplyError, context: &Context) -> Action {
    let mut backoffs = context.backoffs.lock();
    let backoff = backoffs.entry(ObjectRef::from_obj(policy)).or_default();
    let pause = backoff.next().unwrap_or(RESYNC);
    if !error.is_stale() {
        tracing::warn!(
            namespace = policy.namespace(), policy = policy.name(), %error,
            retry_ms = pause.as_millis(), "reconcile failed"
        );
    }
    Action::requeue(pause)
}

/// Writes the ConfigMaps and the status. Returns the rest of the wait, if only time holds the policy back.
async fn update(
    policy: &ObservedPolicy,
    context: &Context,
) -> Result<Option<Duration>, ApplyError> {
    if policy.metadata.deletion_timestamp.is_some() {
        return Ok(None);
    }
    let (backend, delivery) = match validate(policy) {
        Ok(parsed) => (
            parsed.spec.backend.chosen().map(Chosen::kind),
            deliver(policy, &parsed, context).await?,
        ),
        Err(fault) => (None, Delivery::Withheld(fault)),
    };
    let (pods, lacks_reports) = context.bound_pods(policy);
    let before = policy.status();
    let after = status::build(policy, backend, &delivery, &pods, context.clock.wall());
    // A new leader has no reports yet. The status that its predecessor wrote for this version stands until it has.
    let stands = lacks_reports && before.observed_generation == after.observed_generation;
    if !stands && !status::is_same(&before, &after) {
        context.writer.status(policy, &after).await?;
        let events = events::of(&before, &after);
        context.writer.events(policy, events).await;
    }
    Ok(match delivery {
        Delivery::HeldBack(wait) if wait.pods.is_empty() => Some(wait.left),
        _ => None,
    })
}
