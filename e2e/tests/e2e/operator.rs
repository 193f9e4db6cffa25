//! Tests of the operator as a process with a real API server, which calls its webhook. The chart is installed, and the
//! operator has only the chart's permissions. Pods are objects whose status has the addresses of sidecar processes. The
//! tests do the work of the kubelet: they update mounts when the pod changes. `tests/cluster.rs` has tests with real
//! pods.

mod certificates;
mod injection;
mod leaders;
mod moves;
mod node;
mod policies;
mod scale;
mod trouble;
mod world;
