//! The state that all reconciles share.

use std::{collections::HashMap, sync::Arc};

use futures::channel::mpsc;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::{
    reflector::{ObjectRef, Store},
    watcher::DefaultBackoff,
};
use parking_lot::Mutex;
use pawl_kit::clock::Clock;

use super::{
    ObservedPolicy, apply::ApiWriter, fetch::StatusClient, leader_label::CandidateTable,
    pod::ObservedPod, sidecars::SidecarTracker, unwatched::UnwatchedPods,
};
use crate::metrics::LeaderMetrics;

/// The watch caches, clients and other state that all reconciles share. A new context is created
/// each time this replica becomes the leader.
pub(super) struct ReconcileContext {
    pub(super) policies: Store<ObservedPolicy>,
    pub(super) config_maps: Store<ConfigMap>,
    pub(super) pods: Store<ObservedPod>,
    pub(super) sidecars: Mutex<SidecarTracker>,
    pub(super) unwatched: Mutex<UnwatchedPods>,
    pub(super) candidates: Mutex<CandidateTable>,
    /// The retry backoff of each policy whose last reconcile failed.
    pub(super) backoffs: Mutex<HashMap<ObjectRef<ObservedPolicy>, DefaultBackoff>>,
    pub(super) status_client: StatusClient,
    pub(super) writer: ApiWriter,
    pub(super) clock: Clock,
    pub(super) metrics: LeaderMetrics,
    /// A pod is sent here when its sidecar reports something new, so that its policies are
    /// reconciled.
    pub(super) report_tx: mpsc::Sender<Vec<Arc<ObservedPod>>>,
}
