//! Builds the status of a policy from the objects that belong to it.

use std::collections::BTreeMap;

use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::Timestamp,
};
use pawl_crds::{
    BackendKind, LockPolicyStatus, PodCounts,
    conditions::{ACCEPTED, BACKEND_READY, PROPAGATED, READY, reasons},
};
use pawl_kit::clock::WallTime;

use super::{
    ObservedPolicy,
    dereference::BoundPod,
    handover::Wait,
    pod::PodState,
    report::{PolicyReport, ServingState, Verdict},
};

/// How many pods a message names at most.
const MAX_NAMES: usize = 3;

/// Whether the policy was delivered to sidecars.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// Its ConfigMap is up to date.
    Rendered,
    /// The policy is invalid for this reason, so its ConfigMap was not updated.
    Withheld(String),
    /// An earlier policy of its name may still be in use at another server.
    HeldBack(Wait),
    /// A ConfigMap of that name exists, but the operator did not create it.
    Foreign {
        /// The ConfigMap's name.
        config_map: String,
    },
}

/// Builds the status. `kind` is the backend of a valid policy. Conditions that keep their value keep their transition time.
pub fn build(
    policy: &ObservedPolicy,
    kind: Option<BackendKind>,
    delivery: &Delivery,
    pods: &[BoundPod],
    now: WallTime,
) -> LockPolicyStatus {
    let generation = policy.generation();
    let before = policy.status();
    let mut found = vec![
        (ACCEPTED, accepted(delivery, pods, generation)),
        (BACKEND_READY, backend_ready(pods)),
        (PROPAGATED, propagated(policy, delivery, pods)),
    ];
    found.push((READY, ready(&found)));
    LockPolicyStatus {
        observed_generation: Some(generation),
        backend: kind
            .map(|kind| kind.as_str().to_owned())
            .or_else(|| before.backend.clone()),
        conditions: found
            .into_iter()
            .map(|(r#type, verdict)| condition(r#type, verdict, &before, generation, now))
            .collect(),
        pods: Some(counts(pods, generation)),
    }
}

/// Whether two statuses are equal apart from messages, which may name a port or a time that changes with each
/// attempt. Only the message of `HeldBack` counts, because it names pods that somebody may have to delete.
pub fn is_same(a: &LockPolicyStatus, b: &LockPolicyStatus) -> bool {
    let outline = |status: &LockPolicyStatus| -> Vec<_> {
        let outline = |condition: &Condition| {
            let is_held_back = condition.reason == reasons::HELD_BACK;
            (
                condition.type_.clone(),
                condition.status.clone(),
                condition.reason.clone(),
                condition.observed_generation,
                is_held_back.then(|| condition.message.clone()),
            )
        };
        status.conditions.iter().map(outline).collect()
    };
    a.observed_generation == b.observed_generation
        && a.backend == b.backend
        && a.pods == b.pods
        && outline(a) == outline(b)
}

fn accepted(delivery: &Delivery, pods: &[BoundPod], generation: i64) -> Verdict {
    if let Delivery::Withheld(fault) = delivery {
        return Verdict::new(Some(false), reasons::INVALID, fault);
    }
    if let Delivery::Foreign { config_map } = delivery {
        let message = format!(
            "the ConfigMap {config_map} was not made by the operator, which does not overwrite it: rename or delete it"
        );
        return Verdict::new(Some(false), reasons::CONFLICT, message);
    }
    // Sidecars without its Secrets can never accept this version of the policy, so `Accepted` is false, not only
    // `Propagated`.
    let is_hopeless = |report: &&PolicyReport| {
        report.read == Some(generation) && report.accepted.reason == reasons::SECRET_MISSING
    };
    majority(pods, |report| &report.accepted, is_hopeless)
        .unwrap_or_else(|| Verdict::new(Some(true), reasons::VALID, ""))
}

fn backend_ready(pods: &[BoundPod]) -> Verdict {
    let reports: Vec<_> = reports(pods).collect();
    if reports.is_empty() {
        let message = if pods.is_empty() {
            "no pod names this policy, so no sidecar has tried the backend"
        } else {
            "no sidecar has reported yet"
        };
        return Verdict::new(None, reasons::UNKNOWN, message);
    }
    if let Some(verdict) = majority(pods, |report| &report.backend, |_| true) {
        return verdict;
    }
    if reports
        .iter()
        .any(|(_, report)| report.backend.is_true.is_none())
    {
        return Verdict::new(
            None,
            reasons::UNKNOWN,
            "a sidecar has not tried the backend yet",
        );
    }
    Verdict::new(
        Some(true),
        reasons::CONNECTED,
        "all sidecars that report can use the backend",
    )
}

fn propagated(policy: &ObservedPolicy, delivery: &Delivery, pods: &[BoundPod]) -> Verdict {
    let generation = policy.generation();
    if let Delivery::HeldBack(wait) = delivery {
        return Verdict::new(Some(false), reasons::HELD_BACK, held_back(wait));
    }
    let names = |is_it: &dyn Fn(&BoundPod) -> bool| -> Vec<&str> {
        let pods = pods.iter().filter(|pod| is_it(pod));
        pods.map(|pod| pod.name.as_str()).collect()
    };
    if pods.is_empty() {
        return Verdict::new(Some(true), reasons::NO_PODS, "no pod names this policy");
    }
    let missing = names(&|pod| pod.state == PodState::NoSidecar);
    if !missing.is_empty() {
        let message = format!(
            "pods without a sidecar: {}. They were created while the webhook did not see them: delete them, so that new ones get a sidecar",
            shown(&missing)
        );
        return Verdict::new(Some(false), reasons::SIDECAR_MISSING, message);
    }
    let rejected = majority(
        pods,
        |report| &report.accepted,
        |report| report.read == Some(generation) && report.served != Some(generation),
    );
    if let Some(Verdict { message, .. }) = rejected {
        return Verdict::new(Some(false), reasons::REJECTED, message);
    }
    let switching = names(&|pod| {
        let report = pod.report.as_ref();
        report.is_some_and(|report| report.state == ServingState::Switching)
    });
    if !switching.is_empty() {
        let mut message = format!(
            "waiting for leases on the previous backend: {}",
            shown(&switching)
        );
        // A policy for `Correctness` cannot change its server, so its keys never have two holders.
        if policy.spec["purpose"] != "Correctness" {
            message.push_str(
                "; until all sidecars have switched, a key can have two holders, one at each server",
            );
        }
        return Verdict::new(Some(false), reasons::DRAINING, message);
    }
    let behind = names(&|pod| !is_current(pod, generation));
    if behind.is_empty() {
        return Verdict::new(
            Some(true),
            reasons::UP_TO_DATE,
            "all bound pods serve this version",
        );
    }
    let message = match delivery {
        Delivery::Rendered => format!("not served yet by: {}", shown(&behind)),
        Delivery::Withheld(_) | Delivery::Foreign { .. } | Delivery::HeldBack(_) => {
            "this version is not delivered, and sidecars keep the last good one: see Accepted"
                .to_owned()
        }
    };
    Verdict::new(Some(false), reasons::PENDING, message)
}

fn held_back(wait: &Wait) -> String {
    let pods: Vec<_> = wait.pods.iter().map(String::as_str).collect();
    let mut message = "an earlier policy of this name kept its keys at another server, and a key must not have two holders. ".to_owned();
    if pods.is_empty() {
        let rest = format!(
            "The pods that used it have ended; this policy is delivered {} after the last of them, when their leases have expired",
            wait.max_ttl
        );
        message.push_str(&rest);
    } else {
        let rest = format!(
            "Waiting for pods that still use the earlier policy or do not answer: {}. Delete pods that will never answer",
            shown(&pods)
        );
        message.push_str(&rest);
    }
    message
}

fn ready(parts: &[(&str, Verdict)]) -> Verdict {
    let first = |wanted: Option<bool>| parts.iter().find(|(_, verdict)| verdict.is_true == wanted);
    let summary = |(r#type, verdict): &(&str, Verdict)| {
        format!("{type}: {}: {}", verdict.reason, verdict.message)
    };
    match (first(Some(false)), first(None)) {
        (Some(part), _) => Verdict::new(Some(false), reasons::NOT_READY, summary(part)),
        (None, Some(part)) => Verdict::new(None, reasons::UNKNOWN, summary(part)),
        (None, None) => Verdict::new(Some(true), reasons::READY, ""),
    }
}

fn counts(pods: &[BoundPod], generation: i64) -> PodCounts {
    let count = |is_it: &dyn Fn(&BoundPod) -> bool| {
        u32::try_from(pods.iter().filter(|pod| is_it(pod)).count()).unwrap_or(u32::MAX)
    };
    PodCounts {
        bound: count(&|_| true),
        current: count(&|pod| is_current(pod, generation)),
        ready: count(&|pod| {
            let report = pod.report.as_ref();
            report.is_some_and(|report| {
                report.backend.is_true == Some(true)
                    && matches!(report.state, ServingState::Serving | ServingState::Other)
            })
        }),
    }
}

fn is_current(pod: &BoundPod, generation: i64) -> bool {
    let report = pod.report.as_ref();
    report.is_some_and(|report| {
        report.served == Some(generation)
            && report.read == Some(generation)
            && matches!(report.state, ServingState::Serving | ServingState::Other)
    })
}

fn reports(pods: &[BoundPod]) -> impl Iterator<Item = (&str, &PolicyReport)> {
    pods.iter().filter_map(|pod| {
        let report = pod.report.as_ref()?;
        (report.state != ServingState::Removed).then_some((pod.name.as_str(), report))
    })
}

/// The most frequent reason why `verdict` is false, among the reports that `counts` selects. The message names the
/// pods and quotes the first.
fn majority<'a>(
    pods: &'a [BoundPod],
    verdict: impl Fn(&'a PolicyReport) -> &'a Verdict,
    counts: impl Fn(&&PolicyReport) -> bool,
) -> Option<Verdict> {
    let mut complaints: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
    for (pod, report) in reports(pods).filter(|(_, report)| counts(report)) {
        let verdict = verdict(report);
        if verdict.is_true == Some(false) {
            let complaint = (pod, verdict.message.as_str());
            complaints
                .entry(&verdict.reason)
                .or_default()
                .push(complaint);
        }
    }
    // Equal counts are decided by name, so that the condition does not flap.
    let (reason, complaints) = complaints
        .into_iter()
        .rev()
        .max_by_key(|(_, complaints)| complaints.len())?;
    let names: Vec<_> = complaints.iter().map(|(pod, _)| *pod).collect();
    let (_, message) = complaints.first()?;
    let message = format!("{}: {message}", shown(&names));
    Some(Verdict::new(Some(false), reason, message))
}

fn shown(names: &[&str]) -> String {
    let first = names.get(..MAX_NAMES).unwrap_or(names).join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn condition(
    r#type: &str,
    verdict: Verdict,
    before: &LockPolicyStatus,
    generation: i64,
    now: WallTime,
) -> Condition {
    let status = match verdict.is_true {
        Some(true) => "True",
        Some(false) => "False",
        None => "Unknown",
    };
    let last = before.conditions.iter().find(|last| last.type_ == r#type);
    let since = last
        .filter(|last| last.status == status)
        .map(|last| last.last_transition_time.clone());
    Condition {
        type_: r#type.to_owned(),
        status: status.to_owned(),
        reason: verdict.reason,
        message: verdict.message,
        observed_generation: Some(generation),
        last_transition_time: since.unwrap_or_else(|| {
            Time(Timestamp::from_second(now.unix_seconds()).unwrap_or_default())
        }),
    }
}

#[cfg(test)]
mod tests;
