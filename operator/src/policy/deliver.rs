//! Delivers a policy to the sidecars, unless an earlier one of its name is still in use at another server.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use pawl_crds::LockPolicy;

use super::{
    ObservedPolicy,
    apply::{ApplyError, Basis},
    context::Context,
    handover::{Handover, Holders, decide},
    record::{self, Record},
    render,
    status::Delivery,
};

/// The record of a policy, and the ConfigMap that sidecars mount. They are written in this order, so that a record exists
/// for every policy that sidecars may have, even if this process ends in between.
type Maps = [Option<Arc<ConfigMap>>; 2];

/// Writes the ConfigMaps of a valid policy, if they differ from the plan.
pub(super) async fn deliver(
    policy: &ObservedPolicy,
    parsed: &LockPolicy,
    context: &Context,
) -> Result<Delivery, ApplyError> {
    let (namespace, name) = (policy.namespace(), policy.name());
    let holders = context.holders(namespace, name);
    let names = [record::name(name), render::name(name)];
    let mut stored = names
        .each_ref()
        .map(|name| context.config_map(namespace, name));
    let (delivery, wanted) = plan(policy, parsed, &stored, holders.clone());
    if stored.iter().zip(&wanted).all(is_current) {
        return Ok(delivery);
    }
    // The cache may lack a record that was written a moment ago, and it lacks the ConfigMaps of others.
    for (stored, name) in stored.iter_mut().zip(&names) {
        *stored = context.writer.read(namespace, name).await?.map(Arc::new);
    }
    let (delivery, wanted) = plan(policy, parsed, &stored, holders);
    let basis = Basis {
        namespace,
        name,
        cached: Some(policy),
    };
    for pair in stored.iter().zip(&wanted) {
        match pair {
            _ if is_current(pair) => {}
            (stored, Some(wanted)) => context.writer.put(basis, stored.as_deref(), wanted).await?,
            (Some(stored), None) => context.writer.remove(basis, stored).await?,
            (None, None) => {}
        }
    }
    Ok(delivery)
}

/// Decides how the ConfigMaps should be.
fn plan(
    policy: &ObservedPolicy,
    parsed: &LockPolicy,
    stored: &Maps,
    mut holders: Holders,
) -> (Delivery, Maps) {
    if let Some(foreign) = stored.iter().flatten().find(|map| !render::is_ours(map)) {
        let config_map = foreign.name_any();
        return (Delivery::Foreign { config_map }, stored.clone());
    }
    let [recorded, rendered] = stored;
    // A new pod can read the ConfigMap for as long as it exists, so a move begins with its deletion.
    if rendered.is_some() {
        holders.quiet = Duration::ZERO;
    }
    let uid = policy.metadata.uid.as_deref().unwrap_or_default();
    let record = recorded.as_deref().and_then(Record::read);
    let mounted = rendered.as_deref().and_then(Record::of_rendered);
    // The first one that is of another policy, else the first one.
    let earlier = record.iter().chain(&mounted);
    let earlier = earlier.min_by_key(|earlier| earlier.uid == uid);
    let map = |record: &Record| Arc::new(record.config_map(policy.namespace(), policy.name()));
    match decide(uid, &parsed.spec.place(), earlier, &holders) {
        Handover::Forbidden(why) => (Delivery::Withheld(why), stored.clone()),
        Handover::Wait(wait) if earlier == record.as_ref() => {
            (Delivery::HeldBack(wait), [recorded.clone(), None])
        }
        // The ConfigMap is the only trace of the earlier policy.
        Handover::Wait(wait) => (Delivery::HeldBack(wait), [earlier.map(map), None]),
        Handover::Allowed => {
            let record = Record::of(policy, parsed, record.as_ref());
            let rendered = Arc::new(render::config_map(policy));
            let maps = [record.as_ref().map(map), Some(rendered)];
            (Delivery::Rendered, maps)
        }
    }
}

fn is_current(pair: (&Option<Arc<ConfigMap>>, &Option<Arc<ConfigMap>>)) -> bool {
    match pair {
        (Some(stored), Some(wanted)) => render::is_current(stored, wanted),
        (stored, wanted) => stored.is_none() && wanted.is_none(),
    }
}
