//! Tests of the operator process against a real API server, which also calls its webhook.
//!
//! The chart is installed, and the operator has only the permissions that the chart grants. There
//! is no kubelet. A pod is just an object whose status points to a local sidecar process, and the
//! tests update its mounted policies whenever the pod changes. The tests in `tests/cluster` use
//! real pods.

mod alerts;
mod attacks;
mod backend_moves;
mod certificates;
mod harness;
mod injection;
mod leader_election;
mod leader_label;
mod moves_with_leases;
mod namespaces;
mod node;
mod policies;
mod propagation;
mod resilience;
mod scale;
mod sidecar_restarts;
mod silent_connections;
mod termination;
