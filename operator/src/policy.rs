//! Delivers LockPolicies to the sidecars, and writes each policy's status.
//!
//! # Reconciling a policy
//! `controller` reconciles a policy whenever the policy, its ConfigMap or one of its pods changes:
//!
//! 1. [`dereference`] collects these objects from the watch caches.
//! 2. [`validate`] checks the policy, and [`moves`] decides whether sidecars may receive it yet.
//! 3. `deliver` plans two ConfigMaps: the one that sidecars mount (see [`render`]), and the
//!    *location record*, which says where the policy stores its keys (see [`record`]).
//!    [`status`] builds the status.
//! 4. [`apply`] writes whatever has changed.
//!
//! The decisions in steps 2 and 3 are pure functions.
//!
//! # Syncing a pod
//! [`sync`] polls the pod's sidecar to learn which policies it has read (see [`report`]). While the
//! sidecar is behind, the operator updates an annotation on the pod. This makes the kubelet refresh
//! the mounted ConfigMaps immediately, which could otherwise take a minute.
//!
//! # Labelling a leader
//! [`leader_label`] shares the watch of pods and the sidecars' reports, to label the pod that holds
//! a key.
//!
//! # Invariants
//! - Only the leader writes, and a delayed write from a former leader cannot undo a newer one (see
//!   [`apply`]).
//! - An object is written only when it has to change, so an idle operator makes no writes.
//! - An invalid policy does not affect other policies, because policies are watched as raw JSON and
//!   reconciled independently.
//! - Secrets are never read.
//! - There are no finalizers. A policy owns its ConfigMap, so the two are garbage-collected
//!   together. Only the location record has no owner, because it must outlive the policy until the
//!   last lease has expired.

pub mod apply;
mod config_map;
mod context;
mod controller;
mod deliver;
pub mod dereference;
mod events;
mod fetch;
mod leader_label;
mod lookup;
pub mod moves;
pub mod observed;
pub mod pod;
mod reconcile;
pub mod record;
pub mod render;
pub mod report;
mod sidecars;
pub mod status;
mod sweep;
mod sync;
mod unwatched;
pub mod validate;

pub use controller::PolicyController;
pub use lookup::ClusterLookup;
pub use observed::ObservedPolicy;
