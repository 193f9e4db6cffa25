//! The leader's work: one of kube's controllers reconciles policies, and a second one keeps pods in sync.
//!
//! They deduplicate requests, never work on the same object twice at the same time, and requeue an object after the pause
//! that its last run returned.

use std::{future::ready, sync::Arc, time::Duration};

use futures::{SinkExt as _, Stream, StreamExt as _, channel::mpsc, stream};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{
    Client,
    runtime::{
        self,
        controller::Config,
        reflector::{ObjectRef, Store},
    },
};
use parking_lot::Mutex;
use pawl_kit::{admin::Readiness, clock::Clock};

use super::{
    ObservedPolicy,
    apply::Writer,
    context::Context,
    fetch::Fetch,
    pod,
    reconcile::{reconcile, retry},
    render,
    sidecars::Sidecars,
    sweep::sweep,
    sync::sync_pod,
};
use crate::{
    api::scoped,
    metrics::Metrics,
    watch::{is_deleted, watch},
};

/// How many policies are reconciled at the same time.
const MAX_POLICIES: u16 = 16;
/// How many sidecars are asked at the same time. It is high, because each one that does not answer costs a whole timeout.
const MAX_PODS: u16 = 256;
/// Capacity of the channels between the controllers.
const BACKLOG: usize = 1024;
/// How long changes are collected, so that a policy is not reconciled for each of its pods. The delay also gives the
/// kubelet time to see a new ConfigMap before the pod is touched.
const BATCH_PERIOD: Duration = Duration::from_millis(100);

/// Reconciles policies while this replica leads.
pub struct Controller {
    /// Client of the API server.
    pub client: Client,
    /// Name of this replica, which events show.
    pub instance: String,
    /// The clock that waits are counted on.
    pub clock: Clock,
    /// The operator's metrics.
    pub metrics: Metrics,
    /// Shows the watches that fail.
    pub readiness: Readiness,
}

impl Controller {
    /// Watches and reconciles one namespace, or all, until it is dropped.
    pub async fn lead(&self, namespace: Option<&str>) {
        let (client, readiness) = (&self.client, &self.readiness);
        let (policies, mut policy_changes) =
            watch(scoped(client, namespace), "", |_| {}, readiness);
        let (ours, bound) = (render::selector(), pod::selector());
        let (maps, mut map_changes) = watch(scoped(client, namespace), &ours, |_| {}, readiness);
        let (pods, mut pod_changes) =
            watch(scoped(client, namespace), &bound, pod::trim, readiness);
        // Before the lists are complete, objects look as if they were missing, and pods as if they were behind.
        tokio::join!(
            policy_changes.next(),
            map_changes.next(),
            pod_changes.next()
        );

        let (reported, reports) = mpsc::channel(BACKLOG);
        let (to_sync, due) = mpsc::channel(BACKLOG);
        let context = Arc::new(self.context(policies.clone(), maps, pods.clone(), reported));
        let (shared, sender) = (Arc::clone(&context), to_sync.clone());
        let map_changes = map_changes.then(move |maps| {
            let pods = maps.iter().flat_map(|map| shared.pods_that_mount(map));
            forward(sender.clone(), pods.collect(), maps)
        });
        let shared = Arc::clone(&context);
        let pod_changes = pod_changes.then(move |pods| {
            // Noted before anything is awaited, because a reconcile must see a pod either in the cache or as ended.
            let (mut sidecars, now) = (shared.sidecars.lock(), shared.clock.now());
            for pod in &pods {
                sidecars.note(pod, is_deleted(&shared.pods, pod), now);
            }
            forward(to_sync.clone(), pods.clone(), pods)
        });

        let reconciles =
            runtime::Controller::for_shared_stream(policy_changes.flat_map(stream::iter), policies)
                .owns_shared_stream(batched(map_changes))
                .watches_shared_stream(batched(stream::select(pod_changes, reports)), |pod| {
                    policies_of(&pod)
                })
                .reconcile_all_on(stream::once(ready(())))
                .with_config(Config::default().concurrency(MAX_POLICIES))
                .run(
                    reconcile,
                    |policy, error, context| retry(&policy, error, &context),
                    Arc::clone(&context),
                );
        let syncs = runtime::Controller::for_shared_stream(batched(due), pods)
            .reconcile_all_on(stream::once(ready(())))
            .with_config(Config::default().concurrency(MAX_PODS))
            .run(
                sync_pod,
                |_, error, _| match *error {},
                Arc::clone(&context),
            );
        // `retry` has logged the errors. The others are about objects that do not exist, such as a policy that a pod names.
        tokio::select! {
            () = reconciles.for_each(|_| ready(())) => {}
            () = syncs.for_each(|_| ready(())) => {}
            () = sweep(&context) => {}
        }
    }

    fn context(
        &self,
        policies: Store<ObservedPolicy>,
        config_maps: Store<ConfigMap>,
        pods: Store<Pod>,
        reported: mpsc::Sender<Vec<Arc<Pod>>>,
    ) -> Context {
        let sidecars = Sidecars::new(pods.state().iter().map(Arc::as_ref), self.clock.now());
        Context {
            policies,
            config_maps,
            pods,
            sidecars: Mutex::new(sidecars),
            backoffs: Mutex::default(),
            fetch: Fetch::new(),
            writer: Writer::new(self.client.clone(), &self.instance),
            clock: self.clock.clone(),
            metrics: self.metrics.clone(),
            reported,
        }
    }
}

/// Sends pods to be synced, and passes on the changes that caused it.
async fn forward<T>(
    mut to_sync: mpsc::Sender<Vec<Arc<Pod>>>,
    pods: Vec<Arc<Pod>>,
    changes: T,
) -> T {
    // It fails only after both controllers were dropped.
    let _ = to_sync.send(pods).await;
    changes
}

/// Passes changes on in batches. The `debounce` of kube's controller is not used, because it begins anew with each change:
/// a policy whose pods change all the time would never be reconciled.
fn batched<T>(changes: impl Stream<Item = Vec<T>>) -> impl Stream<Item = T> {
    let batches = stream::unfold(Box::pin(changes.fuse()), |mut changes| async {
        let mut batch = changes.next().await?;
        let period = tokio::time::sleep(BATCH_PERIOD);
        batch.extend(changes.by_ref().take_until(period).concat().await);
        Some((stream::iter(batch), changes))
    });
    batches.flatten()
}

fn policies_of(pod: &Pod) -> Vec<ObjectRef<ObservedPolicy>> {
    let named = |policy| ObjectRef::new(policy).within(pod::name(pod).0);
    pod::policies(pod).into_iter().map(named).collect()
}

#[cfg(test)]
mod tests;
