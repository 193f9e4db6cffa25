//! A one-node Kubernetes cluster on this machine, without a container engine.
//!
//! Like a kind node, the node is a set of processes in their own PID, mount, network, IPC and UTS
//! namespaces, here created by `unshare`. Its init process ([`node`]) starts etcd, containerd and
//! the Kubernetes components, each in its own process group, and restarts any that exit.
//!
//! Every process in the cluster, including those of pods, descends from the init process. When that
//! is killed, the kernel kills them all and removes their mounts, interfaces and iptables rules.
//! Only a directory and a few cgroups remain, which [`control::down`] or the next [`control::up`]
//! removes.
//!
//! The host gets one interface, `pawl<slot>`, where the slot is a number that distinguishes the
//! clusters on a machine. It has routes to pods and services, so tests can connect directly to the
//! API server, pods and services. The cluster has no access to other networks.
//!
//! No state survives a restart: etcd stores its data in memory, and each start creates a new
//! cluster.

pub mod addons;
pub mod cgroups;
pub mod components;
pub mod control;
pub mod credentials;
pub mod error;
pub mod images;
pub mod layout;
pub mod network;
pub mod node;
pub mod processes;
mod run;

pub use error::{ClusterError, Result};
pub use layout::ClusterLayout;
pub use network::{ClusterNetwork, IpFamily};
