//! Service meshes: the sidecar's position relative to their proxy, and the ports that the proxy excludes.
//!
//! A mesh captures a pod's connections with rules of the kernel, and its webhook reads the excluded ports from
//! annotations. So the lists must be complete before that webhook is called; the name of its configuration sorts after
//! that of Pawl's.
//!
//! An annotation of a pod replaces the mesh's default list. Therefore each list starts with the ports that would apply
//! without it.

use std::collections::{BTreeMap, BTreeSet};

use pawl_crds::{BackendKind, Chosen, LockPolicy, RedisTopology};
use serde_json::Value;

use super::pod::{Container, Pod};

/// Containers that proxy the pod's traffic.
const PROXIES: [&str; 2] = ["istio-proxy", "linkerd-proxy"];
/// Containers that check whether the mesh's network plugin has set its rules. The meshes place them before all others.
const VALIDATORS: [&str; 2] = ["istio-validation", "linkerd-network-validator"];
/// Containers that set the rules if there is no network plugin.
const INITIALIZERS: [&str; 2] = ["istio-init", "linkerd-init"];

/// The annotations of one mesh.
struct Mesh {
    /// Ports of the pod that incoming connections reach directly, separated by commas.
    inbound: &'static str,
    /// Ports of other hosts that outgoing connections reach directly.
    outbound: &'static str,
    /// Whether pods inherit the annotations of their namespace.
    is_inherited: bool,
}

const MESHES: [Mesh; 2] = [
    Mesh {
        inbound: "traffic.sidecar.istio.io/excludeInboundPorts",
        outbound: "traffic.sidecar.istio.io/excludeOutboundPorts",
        is_inherited: false,
    },
    Mesh {
        inbound: "config.linkerd.io/skip-inbound-ports",
        outbound: "config.linkerd.io/skip-outbound-ports",
        is_inherited: true,
    },
];

/// Excluded only with a warning, because pods use this port for many purposes.
pub(super) const HTTPS: u16 = 443;

/// Annotations by name.
pub type Annotations = BTreeMap<String, String>;

/// The default lists in the charts of the meshes. Linkerd's contains the replication ports of Galera.
pub(super) fn usual_ports() -> Annotations {
    let [_, linkerd] = &MESHES;
    let names = [linkerd.inbound, linkerd.outbound];
    names
        .map(|name| (name.to_owned(), "4567,4568".to_owned()))
        .into()
}

/// Whether a mesh reads a list of ports from this annotation.
pub fn is_port_list(name: &str) -> bool {
    MESHES
        .iter()
        .any(|mesh| [mesh.inbound, mesh.outbound].contains(&name))
}

/// Ports that the meshes must exclude.
pub(super) struct Exempt {
    /// Ports of the pod.
    pub(super) inbound: BTreeSet<u16>,
    /// Ports of other hosts.
    pub(super) outbound: BTreeSet<u16>,
}

/// The annotations to change, with their new values. `defaults` are the lists that apply without an annotation, and
/// `namespace` the annotations of the pod's namespace. If these are unknown, lists that the pod may inherit are not
/// changed, because an annotation would replace them.
pub(super) fn lists(
    pod: Pod<'_>,
    exempt: &Exempt,
    defaults: &Annotations,
    namespace: Option<&Annotations>,
) -> Vec<(&'static str, String)> {
    let mut changed = Vec::new();
    for mesh in &MESHES {
        for (name, ports) in [
            (mesh.inbound, &exempt.inbound),
            (mesh.outbound, &exempt.outbound),
        ] {
            let own = pod
                .annotations()
                .and_then(|all| all.get(name))
                .and_then(Value::as_str);
            let inherited = if mesh.is_inherited && own.is_none() {
                let Some(namespace) = namespace else {
                    continue;
                };
                namespace.get(name)
            } else {
                None
            };
            let there = own.or(inherited.or_else(|| defaults.get(name)).map(String::as_str));
            let list = extended(there.unwrap_or_default(), ports);
            if !ports.is_empty() && own != Some(list.as_str()) {
                changed.push((name, list));
            }
        }
    }
    changed
}

/// The list with the missing ports added.
fn extended(list: &str, ports: &BTreeSet<u16>) -> String {
    let has = |port: u16| {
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
    let lacking = ports.iter().filter(|port| !has(**port));
    let mut entries: Vec<String> = lacking.map(ToString::to_string).collect();
    if entries.is_empty() {
        return list.to_owned();
    }
    let kept = list.trim().trim_end_matches(',');
    if !kept.is_empty() {
        entries.insert(0, kept.to_owned());
    }
    entries.join(",")
}

/// The ports of a policy's backend. Sentinels and clusters report further servers, which are assumed to use the default
/// port of Redis.
pub(super) fn backend_ports(policy: &LockPolicy) -> BTreeSet<u16> {
    let Some(backend) = policy.spec.backend.chosen() else {
        return BTreeSet::new();
    };
    let default = default_port(backend.kind());
    let ports = |addresses: &[&str]| {
        addresses
            .iter()
            .map(|address| port(address, default))
            .collect()
    };
    match backend {
        Chosen::Redis(redis) => match redis.topology() {
            Some(RedisTopology::Standalone(url)) => ports(&[url]),
            Some(RedisTopology::Sentinel(sentinel)) => {
                let mut all: BTreeSet<u16> = ports(&texts(&sentinel.nodes));
                all.insert(default);
                all
            }
            Some(RedisTopology::Cluster(cluster)) => ports(&texts(&cluster.nodes)),
            None => BTreeSet::new(),
        },
        Chosen::Redlock(redlock) => redlock
            .nodes
            .iter()
            .map(|node| port(&node.url, default))
            .collect(),
        Chosen::Postgres(postgres) => ports(&[&postgres.url]),
        Chosen::Etcd(etcd) => ports(&texts(&etcd.endpoints)),
        Chosen::Zookeeper(zookeeper) => ports(&texts(&zookeeper.servers)),
        Chosen::Bucket(bucket) => match bucket.endpoint.as_deref() {
            Some(url) if url.starts_with("http://") => [port(url, 80)].into(),
            url => ports(&[url.unwrap_or_default()]),
        },
        Chosen::Kubernetes(_) => [default].into(),
        Chosen::Memory(_) => BTreeSet::new(),
    }
}

fn texts(list: &[String]) -> Vec<&str> {
    list.iter().map(String::as_str).collect()
}

const fn default_port(backend: BackendKind) -> u16 {
    match backend {
        BackendKind::Redis | BackendKind::Redlock => 6379,
        BackendKind::Postgres => 5432,
        BackendKind::Etcd => 2379,
        BackendKind::Zookeeper => 2181,
        // Pods reach the API server through the Service `kubernetes`.
        BackendKind::Kubernetes | BackendKind::Bucket | BackendKind::Memory => HTTPS,
    }
}

/// The port of `host:port` or `scheme://user@host:port/path`.
fn port(address: &str, default: u16) -> u16 {
    let authority = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = authority.split('/').next().unwrap_or_default();
    let port = authority.rsplit_once(':').map(|(_, port)| port);
    port.and_then(|port| port.parse().ok()).unwrap_or(default)
}

/// Whether the container belongs to a mesh. It uses no locks, so it needs neither variables nor the token.
pub(super) fn is_of_mesh(container: Container<'_>) -> bool {
    is_mesh_container(container.name())
}

/// See [`is_of_mesh`].
pub fn is_mesh_container(name: &str) -> bool {
    let known = [PROXIES, VALIDATORS, INITIALIZERS];
    known.iter().flatten().any(|known| *known == name)
}

/// The sidecar's index among the init containers: directly behind a mesh's proxy that is a native sidecar, because
/// native sidecars end in reverse order and the last releases need the proxy; else before every container that may use
/// locks.
pub(super) fn place(pod: Pod<'_>) -> usize {
    match proxy_behind(pod, 0) {
        Some(proxy) if proxy.between.is_empty() => proxy.index + 1,
        _ => pod
            .init_containers()
            .take_while(|container| VALIDATORS.contains(&container.name()))
            .count(),
    }
}

/// A mesh's proxy that is a native sidecar, and that starts after Pawl's sidecar and therefore ends before it.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct LaterProxy {
    /// Its index.
    pub(super) index: usize,
    /// Containers before the proxy that may use locks. Pawl's sidecar cannot be moved behind the proxy, because they
    /// need it.
    pub(super) between: Vec<String>,
}

impl LaterProxy {
    /// The warning for the user who creates the pod.
    pub(super) fn warning(&self) -> String {
        format!(
            "spec.initContainers[{}]: this proxy starts after {} and ends before the sidecar, so leases that are held when the pod ends remain until they expire; configure the mesh to start its proxy first, or release before the end",
            self.index,
            self.between.join(", ")
        )
    }
}

/// The last native proxy among the init containers from index `from`.
pub(super) fn proxy_behind(pod: Pod<'_>, from: usize) -> Option<LaterProxy> {
    let later: Vec<Container<'_>> = pod.init_containers().skip(from).collect();
    let is_proxy = |one: &Container<'_>| {
        PROXIES.contains(&one.name()) && one.value["restartPolicy"] == "Always"
    };
    let at = later.iter().rposition(is_proxy)?;
    let between = later[..at].iter().filter(|one| !is_of_mesh(**one));
    Some(LaterProxy {
        index: from + at,
        between: between.map(|one| one.name().to_owned()).collect(),
    })
}

#[cfg(test)]
mod tests;
