//! Support for service meshes: where the sidecar starts relative to the mesh's proxy, and which
//! ports bypass that proxy.
//!
//! A mesh redirects a pod's connections to its proxy with kernel rules, and its webhook reads the
//! ports to exclude from the pod's annotations. Those annotations must therefore be complete before
//! the mesh's webhook runs. Pawl's webhook runs first because the name of its configuration sorts
//! first.
//!
//! An annotation on a pod replaces the mesh's default list, so each list that Pawl writes starts
//! with the ports that would have applied without it.

use std::collections::{BTreeMap, BTreeSet};

use pawl_crds::{BackendKind, LockPolicy, RedisTopology, SelectedBackend};
use pawl_lock::url::UrlParts;
use serde_json::Value;

use super::pod::{RawContainer, RawPod};

/// Containers that proxy the pod's traffic.
const PROXY_CONTAINERS: [&str; 2] = ["istio-proxy", "linkerd-proxy"];
/// Containers that check whether the mesh's network plugin has installed its rules. The meshes
/// place them before all others.
const VALIDATOR_CONTAINERS: [&str; 2] = ["istio-validation", "linkerd-network-validator"];
/// Containers that install the rules if there is no network plugin.
const INITIALIZER_CONTAINERS: [&str; 2] = ["istio-init", "linkerd-init"];

/// The names of the annotations from which a mesh reads the ports to exclude. Each value is a
/// comma-separated list.
struct MeshAnnotations {
    /// Lists the pod's ports on which incoming connections bypass the proxy.
    inbound: &'static str,
    /// Lists the remote ports to which outgoing connections bypass the proxy.
    outbound: &'static str,
    /// Whether pods inherit the annotations of their namespace.
    inherits_from_namespace: bool,
}

const MESHES: [MeshAnnotations; 2] = [
    MeshAnnotations {
        inbound: "traffic.sidecar.istio.io/excludeInboundPorts",
        outbound: "traffic.sidecar.istio.io/excludeOutboundPorts",
        inherits_from_namespace: false,
    },
    MeshAnnotations {
        inbound: "config.linkerd.io/skip-inbound-ports",
        outbound: "config.linkerd.io/skip-outbound-ports",
        inherits_from_namespace: true,
    },
];

/// The default port of HTTPS. Excluding it from the mesh causes a warning, because pods use it for
/// much more than their backend.
pub(super) const HTTPS_PORT: u16 = 443;

/// The annotations of a Kubernetes object, keyed by name.
pub type Annotations = BTreeMap<String, String>;

/// Returns the ports that the meshes' Helm charts exclude by default. Linkerd excludes the
/// replication ports of Galera.
pub(super) fn default_excluded_ports() -> Annotations {
    let [_, linkerd] = &MESHES;
    let names = [linkerd.inbound, linkerd.outbound];
    names
        .map(|name| (name.to_owned(), "4567,4568".to_owned()))
        .into()
}

/// Returns whether a mesh reads a list of ports from the annotation with this name.
pub fn is_port_list_annotation(name: &str) -> bool {
    MESHES
        .iter()
        .any(|mesh| [mesh.inbound, mesh.outbound].contains(&name))
}

/// The ports whose connections must bypass the mesh.
pub(super) struct ExcludedPorts {
    /// The pod's own ports.
    pub(super) inbound: BTreeSet<u16>,
    /// The ports of other hosts.
    pub(super) outbound: BTreeSet<u16>,
}

/// Returns the annotations that must change so that the meshes exclude the given ports, with their
/// new values.
///
/// `defaults` holds the lists that apply without an annotation, and `namespace` the annotations of
/// the pod's namespace. If `namespace` is `None` because it could not be read, a list that the pod
/// might inherit is left alone, because an annotation on the pod would replace that list.
pub(super) fn port_list_updates(
    pod: RawPod<'_>,
    excluded: &ExcludedPorts,
    defaults: &Annotations,
    namespace: Option<&Annotations>,
) -> Vec<(&'static str, String)> {
    let mut updates = Vec::new();
    for mesh in &MESHES {
        for (name, ports) in [
            (mesh.inbound, &excluded.inbound),
            (mesh.outbound, &excluded.outbound),
        ] {
            let on_pod = pod
                .annotations()
                .and_then(|all| all.get(name))
                .and_then(Value::as_str);
            let inherited = if mesh.inherits_from_namespace && on_pod.is_none() {
                let Some(namespace) = namespace else {
                    continue;
                };
                namespace.get(name)
            } else {
                None
            };

            let effective = on_pod.or(inherited.or_else(|| defaults.get(name)).map(String::as_str));
            let list = extend_port_list(effective.unwrap_or_default(), ports);
            if !ports.is_empty() && on_pod != Some(list.as_str()) {
                updates.push((name, list));
            }
        }
    }

    updates
}

/// Appends the ports that a comma-separated list does not cover yet. An entry of the list is a
/// port, a range such as `80-90`, or `*`.
fn extend_port_list(list: &str, ports: &BTreeSet<u16>) -> String {
    let is_covered = |port: u16| {
        list.split(',').map(str::trim).any(|entry| {
            let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
            let range = first
                .trim()
                .parse::<u16>()
                .ok()
                .zip(last.trim().parse().ok());
            entry == "*" || range.is_some_and(|(first, last)| (first..=last).contains(&port))
        })
    };

    let missing = ports.iter().filter(|port| !is_covered(**port));
    let mut entries: Vec<String> = missing.map(ToString::to_string).collect();
    if entries.is_empty() {
        return list.to_owned();
    }

    let existing = list.trim().trim_end_matches(',');
    if !existing.is_empty() {
        entries.insert(0, existing.to_owned());
    }
    entries.join(",")
}

/// Returns the ports on which the sidecar connects to a policy's backend.
///
/// Sentinels announce the Redis servers only at runtime, so those are assumed to use the default
/// port. For a cluster, only the ports of the configured nodes are known.
pub(super) fn backend_ports(policy: &LockPolicy) -> BTreeSet<u16> {
    let Some(backend) = policy.spec.backend.selected() else {
        return BTreeSet::new();
    };

    let default = default_port(backend.kind());
    let parse_ports = |addresses: &[&str]| {
        addresses
            .iter()
            .map(|address| parse_port(address, default))
            .collect()
    };

    match backend {
        SelectedBackend::Redis(redis) => match redis.topology() {
            Some(RedisTopology::Standalone(url)) => parse_ports(&[url]),
            Some(RedisTopology::Sentinel(sentinel)) => {
                let mut all: BTreeSet<u16> = parse_ports(&as_strs(&sentinel.nodes));
                all.insert(default);
                all
            }
            Some(RedisTopology::Cluster(cluster)) => parse_ports(&as_strs(&cluster.nodes)),
            None => BTreeSet::new(),
        },
        SelectedBackend::Redlock(redlock) => redlock
            .nodes
            .iter()
            .map(|node| parse_port(&node.url, default))
            .collect(),
        SelectedBackend::Postgres(postgres) => parse_ports(&[&postgres.url]),
        SelectedBackend::Etcd(etcd) => parse_ports(&as_strs(&etcd.endpoints)),
        SelectedBackend::Zookeeper(zookeeper) => parse_ports(&as_strs(&zookeeper.servers)),
        SelectedBackend::Bucket(bucket) => match bucket.endpoint.as_deref() {
            Some(url) if url.starts_with("http://") => [parse_port(url, 80)].into(),
            url => parse_ports(&[url.unwrap_or_default()]),
        },
        SelectedBackend::Kubernetes(_) => [default].into(),
        SelectedBackend::Memory(_) => BTreeSet::new(),
    }
}

fn as_strs(list: &[String]) -> Vec<&str> {
    list.iter().map(String::as_str).collect()
}

const fn default_port(backend: BackendKind) -> u16 {
    match backend {
        BackendKind::Redis | BackendKind::Redlock => 6379,
        BackendKind::Postgres => 5432,
        BackendKind::Etcd => 2379,
        BackendKind::Zookeeper => 2181,
        // Pods reach the API server through the Service `kubernetes`.
        BackendKind::Kubernetes | BackendKind::Bucket | BackendKind::Memory => HTTPS_PORT,
    }
}

/// Extracts the port from `host:port` or `scheme://user@host:port/path`.
fn parse_port(address: &str, default: u16) -> u16 {
    let (_, port) = UrlParts::split(address).host_and_port();
    port.unwrap_or(default)
}

/// Returns whether the container belongs to a mesh. Such a container takes no locks, so it needs
/// neither Pawl's variables nor the token.
pub(super) fn belongs_to_mesh(container: RawContainer<'_>) -> bool {
    is_mesh_container(container.name())
}

/// Returns whether this is the name of a container that Istio or Linkerd injects.
pub fn is_mesh_container(name: &str) -> bool {
    let known = [
        PROXY_CONTAINERS,
        VALIDATOR_CONTAINERS,
        INITIALIZER_CONTAINERS,
    ];
    known.iter().flatten().any(|known| *known == name)
}

/// Returns the index at which the sidecar is inserted into the init containers.
///
/// If the mesh's proxy is a native sidecar, Pawl's sidecar goes directly after it, because native
/// sidecars stop in reverse order and the final releases need the proxy. If there is no such proxy,
/// or a container that may take locks precedes it, the sidecar goes before every container that may
/// take locks.
pub(super) fn sidecar_index(pod: RawPod<'_>) -> usize {
    match find_later_proxy(pod, 0) {
        Some(proxy) if proxy.containers_between.is_empty() => proxy.index + 1,
        _ => pod
            .init_containers()
            .take_while(|container| VALIDATOR_CONTAINERS.contains(&container.name()))
            .count(),
    }
}

/// A mesh proxy that runs as a native sidecar and starts after Pawl's sidecar, which means that it
/// stops first.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct LaterProxy {
    /// The proxy's index among the init containers.
    pub(super) index: usize,
    /// The names of the containers between the sidecar and the proxy that may take locks. If there
    /// are any, the sidecar cannot move after the proxy, because they need the sidecar to be
    /// running.
    pub(super) containers_between: Vec<String>,
}

impl LaterProxy {
    /// Returns the warning for the user who creates the pod.
    pub(super) fn warning(&self) -> String {
        format!(
            "spec.initContainers[{}]: this proxy starts after {} and stops before the sidecar, so \
             leases still held at shutdown remain until they expire; configure the mesh to start \
             its proxy first, or release leases before shutdown",
            self.index,
            self.containers_between.join(", ")
        )
    }
}

/// Finds the last proxy that runs as a native sidecar, searching the init containers from index
/// `from`.
pub(super) fn find_later_proxy(pod: RawPod<'_>, from: usize) -> Option<LaterProxy> {
    let later: Vec<RawContainer<'_>> = pod.init_containers().skip(from).collect();
    let is_native_proxy = |container: &RawContainer<'_>| {
        PROXY_CONTAINERS.contains(&container.name()) && container.value["restartPolicy"] == "Always"
    };
    let offset = later.iter().rposition(is_native_proxy)?;

    let between = later[..offset]
        .iter()
        .filter(|container| !belongs_to_mesh(**container));
    Some(LaterProxy {
        index: from + offset,
        containers_between: between
            .map(|container| container.name().to_owned())
            .collect(),
    })
}

#[cfg(test)]
mod tests;
