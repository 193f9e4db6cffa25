//! Delivers LockPolicies to the sidecars of pods, and writes their status.
//!
//! # Flow of one policy
//! `controller` reconciles a policy when it, its ConfigMap or one of its pods changes. [`dereference`] collects these
//! from the watch caches. [`validate`] decides whether the policy is valid, and [`handover`] whether sidecars may have it
//! yet. `deliver` plans the ConfigMaps ([`render`], [`record`]), and [`status`] builds the status. These steps are pure
//! functions; [`apply`] writes what has changed.
//!
//! # Flow of one pod
//! [`sync`] asks the pod's sidecar which policies it has read ([`report`]). While the sidecar is behind, it touches
//! an annotation of the pod, so that the kubelet refreshes the mount at once instead of within a minute.
//!
//! # Invariants
//! - Only the leader writes, and a write of a former leader that arrives late undoes nothing ([`apply`]).
//! - Objects are written only when they have to change, so an idle operator causes no writes.
//! - An invalid policy does not affect others: policies are watched as raw JSON, and each is reconciled on its own.
//! - Secrets are never read.
//! - No finalizers: the ConfigMap of a policy has the policy as its owner and is garbage-collected with it. Only the
//!   [`record`] of a policy for `Correctness` has no owner, because it must outlive the policy until its last lease
//!   has expired.

pub mod apply;
mod context;
mod controller;
mod deliver;
pub mod dereference;
mod events;
mod fetch;
pub mod handover;
mod lookup;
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
pub mod validate;

pub use controller::Controller;
pub use lookup::Lookup;
pub use observed::ObservedPolicy;
