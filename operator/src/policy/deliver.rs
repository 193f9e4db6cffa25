//! Delivers a policy to the sidecars, or withdraws it while an earlier version may still be in use
//! at another location.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use pawl_crds::LockPolicy;
use pawl_lock::Instant;

use super::{
    ObservedPolicy,
    apply::{ApplyError, ExpectedPolicy},
    context::ReconcileContext,
    moves::{PossibleHolders, required_wait},
    record::{self, LocationRecord},
    render,
    status::DeliveryOutcome,
};

/// A policy's two ConfigMaps: its location record (see [`record`]), followed by the ConfigMap that
/// sidecars mount.
///
/// They are written in this order, so that the location record exists before any sidecar can read
/// the policy, even if this process exits between the two writes.
type PolicyConfigMaps = [Option<Arc<ConfigMap>>; 2];

/// Brings the ConfigMaps of a valid policy up to date. The outcome says whether the policy was
/// delivered, and if not, why.
pub(super) async fn deliver(
    policy: &ObservedPolicy,
    parsed: &LockPolicy,
    context: &ReconcileContext,
) -> Result<DeliveryOutcome, ApplyError> {
    let namespace = policy.namespace();
    let name = policy.name();
    let plan = |stored: &PolicyConfigMaps| {
        let holders = context.possible_holders(policy);
        plan(policy, parsed, stored, holders, context.clock.now())
    };
    let names = [record::config_map_name(name), render::config_map_name(name)];

    // Plan against the cache first, which needs no API calls unless something changes or moves.
    let mut stored = names
        .each_ref()
        .map(|name| context.config_map(namespace, name));
    if is_withdrawn(policy, &stored) {
        let withdrawal = render::file_hash(&render::withdrawal(policy));
        context
            .refresh_unwatched_pods(namespace, name, &withdrawal)
            .await?;
    }
    let (delivery, desired) = plan(&stored);
    if stored.iter().zip(&desired).all(is_up_to_date) {
        return Ok(delivery);
    }

    // Read the ConfigMaps from the API server and plan again. The cache may be missing a location
    // record that was just written, and it never contains ConfigMaps that the operator did not
    // create.
    for (stored, name) in stored.iter_mut().zip(&names) {
        *stored = context
            .writer
            .read_config_map(namespace, name)
            .await?
            .map(Arc::new);
    }
    if is_withdrawn(policy, &stored) {
        context
            .writer
            .check_holders_are_cached(namespace, name, &context.pods)
            .await?;
    }
    let (delivery, desired) = plan(&stored);

    let expected = ExpectedPolicy::unchanged(policy);
    for pair in stored.iter().zip(&desired) {
        match pair {
            _ if is_up_to_date(pair) => {}
            (stored, Some(desired)) => {
                context
                    .writer
                    .write_config_map(expected, stored.as_deref(), desired)
                    .await?;
            }
            (Some(stored), None) => context.writer.delete_config_map(expected, stored).await?,
            (None, None) => {}
        }
    }

    Ok(delivery)
}

/// Returns whether the mounted ConfigMap has the withdrawal for this version of the policy.
fn is_withdrawn(policy: &ObservedPolicy, [_, mounted_map]: &PolicyConfigMaps) -> bool {
    let is_current = |map| render::is_up_to_date(map, &render::withdrawal(policy));
    mounted_map.as_deref().is_some_and(is_current)
}

/// Decides whether the policy can be delivered, and returns the desired state of its ConfigMaps.
/// `None` means that a ConfigMap should not exist.
fn plan(
    policy: &ObservedPolicy,
    parsed: &LockPolicy,
    stored: &PolicyConfigMaps,
    holders: PossibleHolders,
    now: Instant,
) -> (DeliveryOutcome, PolicyConfigMaps) {
    if let Some(foreign) = stored.iter().flatten().find(|map| !render::is_managed(map)) {
        let config_map = foreign.name_any();
        return (DeliveryOutcome::NameConflict { config_map }, stored.clone());
    }

    let [record_map, mounted_map] = stored;
    let parsed_record = record_map
        .as_deref()
        .map_or(Ok(None), LocationRecord::from_config_map);
    let Ok(stored_record) = parsed_record else {
        let reason = format!(
            "this operator cannot parse the ConfigMap {}, which records where the policy's keys \
             are stored: upgrade the operator, or see docs/compatibility.md",
            record::config_map_name(policy.name())
        );
        return (DeliveryOutcome::Invalid(reason), stored.clone());
    };
    let earlier = LocationRecord::last_delivered(stored_record, mounted_map.as_deref());

    let location = parsed.spec.storage_location();
    let is_withdrawn = is_withdrawn(policy, stored);
    let (outcome, record, mounted) =
        match required_wait(&location, earlier.as_ref(), is_withdrawn, holders, now) {
            Some(wait) => (
                DeliveryOutcome::HeldBack(wait),
                earlier,
                render::withdrawal(policy),
            ),
            None => {
                let record = LocationRecord::for_policy(policy, parsed, earlier.as_ref());
                let mounted = render::config_map(policy, record.location_id.as_deref());
                (DeliveryOutcome::Rendered, Some(record), mounted)
            }
        };

    let record = record.map(|record| record.to_config_map(policy.namespace(), policy.name()));
    (outcome, [record.map(Arc::new), Some(Arc::new(mounted))])
}

/// Returns whether a `(stored, desired)` pair of ConfigMaps needs no write.
fn is_up_to_date(pair: (&Option<Arc<ConfigMap>>, &Option<Arc<ConfigMap>>)) -> bool {
    match pair {
        (Some(stored), Some(desired)) => render::is_up_to_date(stored, desired),
        (stored, desired) => stored.is_none() && desired.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unreadable_location_record_stops_the_delivery_and_is_left_unchanged() {
        let policy: ObservedPolicy = serde_json::from_value(json!({
            "metadata": {"name": "payments", "namespace": "shop", "uid": "u-1", "generation": 1},
            "spec": {"purpose": "Correctness", "backend": {"kubernetes": {}}},
        }))
        .unwrap();
        let parsed = pawl_crds::validate(&policy.document()).unwrap();
        let record = LocationRecord::for_policy(&policy, &parsed, None);

        for (known, later) in [(r#""format":1"#, r#""format":2"#), ("kubernetes", "later")] {
            let mut map = record.to_config_map("shop", "payments");
            for value in map.data.as_mut().unwrap().values_mut() {
                *value = value.replace(known, later);
            }
            let stored = [Some(Arc::new(map)), None];

            let (holders, now) = (PossibleHolders::default(), Instant::default());
            let (outcome, desired) = plan(&policy, &parsed, &stored, holders, now);

            assert!(matches!(outcome, DeliveryOutcome::Invalid(_)), "{later}");
            assert_eq!(desired, stored);
        }
    }
}
