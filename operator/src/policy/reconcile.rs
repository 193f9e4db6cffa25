//! Reconciles one policy.

use std::{sync::Arc, time::Duration};

use kube::{
    Resource as _,
    runtime::{controller::Action, reflector::ObjectRef},
};
use pawl_crds::{BackendKind, SelectedBackend};
use rand::RngExt as _;

use super::{
    ObservedPolicy,
    apply::ApplyError,
    context::ReconcileContext,
    deliver::deliver,
    events,
    status::{self, DeliveryOutcome},
    unwatched::LIST_INTERVAL,
    validate::validate,
};

/// How often a policy is reconciled when nothing has changed. Jitter shortens each interval by up
/// to 10%.
const RESYNC_INTERVAL: Duration = Duration::from_mins(10);

/// Reconciles a policy, and returns when to requeue it.
pub(super) async fn reconcile(
    policy: Arc<ObservedPolicy>,
    context: Arc<ReconcileContext>,
) -> Result<Action, ApplyError> {
    let start = context.clock.now();
    let result = update_objects(&policy, &context).await;
    let elapsed = context.clock.now().saturating_since(start);
    let label = result.as_ref().map_or_else(ApplyError::category, |_| "ok");
    context.metrics.record_reconcile(label, elapsed);

    let remaining_wait = result?.unwrap_or(RESYNC_INTERVAL);
    let reference = ObjectRef::from_obj(&*policy);
    context.backoffs.lock().remove(&reference);

    let resync = RESYNC_INTERVAL.mul_f64(rand::rng().random_range(0.9..=1.0));
    Ok(Action::requeue(remaining_wait.min(resync)))
}

/// Returns when to retry a failed reconcile. After a conflict, the watch delivers the newer version
/// and triggers a reconcile, so the retry is only a fallback.
pub(super) fn error_policy(
    policy: &ObservedPolicy,
    error: &ApplyError,
    context: &ReconcileContext,
) -> Action {
    let mut backoffs = context.backoffs.lock();
    let backoff = backoffs.entry(ObjectRef::from_obj(policy)).or_default();
    let delay = backoff.next().unwrap_or(RESYNC_INTERVAL);

    if !error.is_stale() {
        tracing::warn!(
            namespace = policy.namespace(), policy = policy.name(), %error,
            retry_ms = delay.as_millis(), "reconcile failed"
        );
    }
    Action::requeue(delay)
}

/// Writes the ConfigMaps and the status. Returns when to check again if the policy is held back by
/// something that no watch reports.
async fn update_objects(
    policy: &ObservedPolicy,
    context: &ReconcileContext,
) -> Result<Option<Duration>, ApplyError> {
    if policy.metadata.deletion_timestamp.is_some() {
        return Ok(None);
    }

    let (backend, delivery) = match validate(policy) {
        Ok(parsed) => (
            parsed.spec.backend.selected().map(SelectedBackend::kind),
            deliver(policy, &parsed, context).await,
        ),
        Err(reason) => (None, Ok(DeliveryOutcome::Invalid(reason))),
    };

    let outcome = match &delivery {
        Ok(outcome) => outcome.clone(),
        // The next reconcile follows at once, with the newer objects.
        Err(error) if error.is_stale() => return delivery.map(|_| None),
        Err(error) => DeliveryOutcome::Failed(error.to_string()),
    };
    let status_result = update_status(policy, backend, &outcome, context).await;
    // If both have failed, the delivery's error is the one to log.
    delivery.and(status_result)?;

    Ok(match outcome {
        DeliveryOutcome::HeldBack(wait) if !wait.unwatched_pods.is_empty() => Some(LIST_INTERVAL),
        DeliveryOutcome::HeldBack(wait) if wait.pods.is_empty() => Some(wait.remaining),
        _ => None,
    })
}

/// Writes the status if it has changed, and publishes the events for that change.
async fn update_status(
    policy: &ObservedPolicy,
    backend: Option<BackendKind>,
    delivery: &DeliveryOutcome,
    context: &ReconcileContext,
) -> Result<(), ApplyError> {
    let (pods, lacks_reports) = context.pods_for_status(policy);
    let before = policy.status();
    let after = status::build(policy, backend, delivery, &pods, context.clock.wall());

    // A new leader has no reports yet. Until it has them, it keeps the status that its predecessor
    // wrote for this generation.
    let keeps_status = lacks_reports && before.observed_generation == after.observed_generation;

    if !keeps_status && !status::is_equivalent(&before, &after) {
        context.writer.write_status(policy, &after).await?;
        let events = events::for_status_change(&before, &after);
        context
            .writer
            .publish_events(&policy.object_ref(&()), events)
            .await;
    }

    Ok(())
}
