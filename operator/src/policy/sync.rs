//! Keeps one pod in sync: asks its sidecar which policies it has read, and touches the pod while it is behind.
//!
//! The kubelet refreshes the mounts of a pod about once a minute, and at once when the pod changes. So the operator
//! changes an annotation of pods that are behind. The kubelet may refresh the mount before it has seen the new
//! ConfigMap; therefore the pod is touched up to three more times, with growing pauses.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures::SinkExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::runtime::controller::Action;
use pawl_crds::names::annotations;
use rand::RngExt as _;

use super::{
    context::Context,
    pod::{self, PodState},
    render,
    report::{Report, ServingState},
};

/// How often a sidecar that is in sync is asked. A random part of up to 10% is taken off.
const IN_SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Longest pause between requests to a sidecar that does not answer.
const UNRESPONSIVE_INTERVAL: Duration = Duration::from_mins(1);
/// Shortest pause between requests to a sidecar that is out of sync.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// A pod that has not answered for this time is touched once, because it may lack policies. Before that it may still
/// be starting.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// A pod that is still behind after these times is touched again.
const TOUCH_AGAIN_AFTER: [Duration; 3] = [
    Duration::from_secs(2),
    Duration::from_secs(6),
    Duration::from_secs(14),
];

/// Whether a sidecar has read the policies that were rendered for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SyncState {
    /// It has read the newest version of all.
    InSync,
    /// It lacks the newest version of at least one.
    Behind,
    /// It does not answer.
    Unresponsive,
}

/// Asks the pod's sidecar once, touches the pod if necessary, and returns when to ask again. Errors are logged and
/// retried.
pub(super) async fn sync_pod(pod: Arc<Pod>, context: Arc<Context>) -> Result<Action, Infallible> {
    let PodState::Running(address) = pod::state(&pod) else {
        return Ok(Action::await_change());
    };
    let writer = &context.writer;
    if let Some(since) = pod::restarted(&pod) {
        writer.annotate(&pod, annotations::RESTARTED, &since).await;
    }
    let (namespace, name) = pod::name(&pod);
    let report = context.fetch.report(address, namespace, name).await;
    let report = report.inspect_err(|error| {
        tracing::debug!(namespace, pod = name, %error, "a sidecar did not report");
    });
    let find = |policy| (policy, context.config_map(namespace, &render::name(policy)));
    let rendered: Vec<_> = pod::policies(&pod).into_iter().map(find).collect();
    let sync_state = sync_state(&rendered, report.as_ref().ok());
    let now = context.clock.now();
    let (is_news, since) = match context.sidecars.lock().get_mut(&pod) {
        Some(sidecar) => (
            sidecar.note(report.ok(), sync_state == SyncState::InSync, now),
            sidecar.out_of_sync_since,
        ),
        None => return Ok(Action::await_change()),
    };
    if is_news {
        // It fails only after both controllers were dropped.
        let _ = context.reported.clone().send(vec![Arc::clone(&pod)]).await;
    }
    let Some(out_of_sync) = since.map(|since| now.saturating_since(since)) else {
        let jitter = rand::rng().random_range(0.9..=1.0);
        return Ok(Action::requeue(IN_SYNC_INTERVAL.mul_f64(jitter)));
    };
    let maps = rendered.iter().map(|(name, map)| (*name, map.as_deref()));
    if let Some(touch) = next_touch(&pod, sync_state, out_of_sync, &render::sum(maps)) {
        writer.annotate(&pod, annotations::POLICY_SUM, &touch).await;
    }
    let longest = match sync_state {
        SyncState::Unresponsive => UNRESPONSIVE_INTERVAL,
        SyncState::Behind | SyncState::InSync => IN_SYNC_INTERVAL,
    };
    let pause = (out_of_sync / 2).clamp(MIN_INTERVAL, longest);
    Ok(Action::requeue(pause))
}

fn sync_state(rendered: &[(&str, Option<Arc<ConfigMap>>)], report: Option<&Report>) -> SyncState {
    let Some(report) = report else {
        return SyncState::Unresponsive;
    };
    let is_behind = rendered.iter().any(|(policy, map)| {
        let wanted = map.as_deref().and_then(render::generation);
        match (wanted, report.policies.get(*policy)) {
            // Generations are compared for equality, because they restart at 1 when a policy is recreated.
            (Some(wanted), Some(reported)) => {
                reported.read != Some(wanted) || reported.state == ServingState::Removed
            }
            (Some(_), None) => true,
            (None, Some(reported)) => reported.state != ServingState::Removed,
            (None, None) => false,
        }
    });
    if is_behind {
        SyncState::Behind
    } else {
        SyncState::InSync
    }
}

/// The new value of the annotation; none if no touch is due.
fn next_touch(
    pod: &Pod,
    sync_state: SyncState,
    out_of_sync: Duration,
    sum: &str,
) -> Option<String> {
    let due = match sync_state {
        SyncState::Behind => TOUCH_AGAIN_AFTER
            .iter()
            .filter(|after| out_of_sync >= **after)
            .count(),
        SyncState::Unresponsive if out_of_sync >= START_TIMEOUT => 0,
        SyncState::Unresponsive | SyncState::InSync => return None,
    };
    let written = pod::annotation(pod, annotations::POLICY_SUM).unwrap_or_default();
    let (before, touches) = written.split_once('.').unwrap_or((written, "0"));
    if before == sum && touches.parse().is_ok_and(|touches: usize| touches >= due) {
        return None;
    }
    Some(if due == 0 {
        sum.to_owned()
    } else {
        format!("{sum}.{due}")
    })
}

#[cfg(test)]
mod tests;
