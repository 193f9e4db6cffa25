//! Tests of pods whose connections are intercepted by a service mesh. The mesh is a fake that
//! behaves like Istio with its CNI plugin: a webhook adds a proxy and a validation container to
//! pods, and iptables rules redirect all TCP connections to the proxy.
//!
//! Inbound connections are redirected to a port without a listener. This has the same effect as
//! `STRICT` mTLS has on callers without a certificate.

use std::{fs, process::Command};

use pawl_e2e::{cluster::images::REDIS, server::webhook::PodWebhook};
use serde_json::{Value, json};

use super::{
    holders,
    injection::{pod_manifest, policy_manifest, server_manifest},
    kube::{KubeCluster, TIMEOUT_SECS},
};

mod injector;

use injector::{CONFIGURATION_NAME, MESH_LABEL, PROXY_PORT, PROXY_USER, mesh_patch};

const EXCLUDE_INBOUND_PORTS: &str = "traffic.sidecar.istio.io/excludeInboundPorts";
const EXCLUDE_OUTBOUND_PORTS: &str = "traffic.sidecar.istio.io/excludeOutboundPorts";

/// The sidecar connects through a proxy that is a native sidecar, and bypasses one that is an
/// ordinary container. In both cases an init container can acquire a lock, the operator can read
/// the sidecar's status, and the release at shutdown succeeds.
pub(super) fn locks_work_in_a_mesh_from_pod_startup_to_shutdown(kube: &KubeCluster) {
    let cluster = kube.own_layout().unwrap();

    let injector = PodWebhook::start(cluster.network().unwrap().host_ip(), mesh_patch);
    kube.apply(
        "default",
        &injector.configuration(CONFIGURATION_NAME, "CREATE", MESH_LABEL),
    );

    for (namespace, is_native, init_order) in [
        (
            "mesh-native",
            true,
            &["istio-validation", "istio-proxy", "pawl-sidecar", "early"][..],
        ),
        (
            "mesh-ordinary",
            false,
            &["istio-validation", "pawl-sidecar", "early"],
        ),
    ] {
        kube.create_namespace(namespace);
        let container = json!({"args": ["--save", "", "--protected-mode", "no"]});
        let redis = server_manifest("redis", REDIS, 6379, &container, &json!({}));
        kube.apply(namespace, &redis);
        kube.wait_for_pod(namespace, "redis");
        let backend = "{redis: {url: 'redis://redis:6379', recoveryPause: Disabled}}";
        kube.apply(
            namespace,
            &policy_manifest("locks", backend, "lease: {ttl: 1m, maxTtl: 2m}"),
        );

        kube.apply(namespace, &pod_manifest("two", "locks", ""));
        kube.apply(namespace, &mesh_pod_manifest(is_native));
        intercept_traffic(kube, namespace, "one");
        for name in ["one", "two"] {
            kube.wait_for_pod(namespace, name);
        }

        let pod = kube.get(&["pod", "-n", namespace, "one"]);
        let init = pod["spec"]["initContainers"].as_array().unwrap();
        let names: Vec<_> = init
            .iter()
            .filter_map(|entry| entry["name"].as_str())
            .collect();
        assert_eq!(names, init_order, "{namespace}");
        kube.wait_until("the status counts both pods", TIMEOUT_SECS, || {
            let policy = kube.get(&["lockpolicy", "-n", namespace, "locks"]);
            (policy["status"]["pods"]["current"] == 2).then_some(())
        });

        holders::assert_handover(kube, namespace, |kube, namespace| {
            kube.run(&["delete", "pod", "-n", namespace, "one", "--wait=false"]);
        });
        kube.run(&["delete", "namespace", namespace, "--wait=false"]);
    }

    kube.run(&["delete", "mutatingwebhookconfiguration", CONFIGURATION_NAME]);
}

/// Returns the manifest of a pod in the mesh that acquires a lock in an init container.
fn mesh_pod_manifest(is_native: bool) -> String {
    let annotation = if is_native {
        ""
    } else {
        "pawl.dev/bypass-mesh: 'true'"
    };
    let mut pod: Value = serde_saphyr::from_str(&pod_manifest("one", "locks", annotation)).unwrap();
    pod["metadata"]["labels"][MESH_LABEL] = is_native.to_string().into();

    let mut early = pod["spec"]["containers"][0].clone();
    early["name"] = "early".into();
    let script = r#"for n in {1..50}; do
code=$(curl -sS -o /dev/null -w '%{http_code}' -X POST $PAWL_URL/v1/locks/locks/early-$n); echo "$n: $code"
[ "$code" = 200 ] && exit 0; sleep 0.1; done; exit 3"#;
    early["args"] = json!([script]);
    pod["spec"]["initContainers"] = json!([early]);
    pod.to_string()
}

/// Installs the iptables rules that Istio's CNI plugin would install when it sets up the pod's
/// network. The pod's annotations list the ports to exclude.
fn intercept_traffic(kube: &KubeCluster, namespace: &str, name: &str) {
    let network = kube.wait_until("the pod has a process", TIMEOUT_SECS, || {
        let pod = kube.get(&["pod", "-n", namespace, name]);
        open_network_namespace(pod["metadata"]["uid"].as_str()?)
    });

    let pod = kube.get(&["pod", "-n", namespace, name]);
    let excluded = |annotation: &str| pod["metadata"]["annotations"][annotation].as_str();
    let inbound = excluded(EXCLUDE_INBOUND_PORTS).unwrap();
    let outbound = excluded(EXCLUDE_OUTBOUND_PORTS);
    let exclusion_rules = |chain: &str, ports: &str| {
        let ports = ports.split(',').filter(|port| !port.is_empty());
        let rules = ports.map(|port| format!("-A {chain} -p tcp --dport {port} -j RETURN\n"));
        rules.collect::<String>()
    };
    let rules = format!(
        "*nat
:MESH_IN - [0:0]
:MESH_OUT - [0:0]
-A PREROUTING -p tcp -j MESH_IN
-A OUTPUT -p tcp -j MESH_OUT
{}-A MESH_IN -p tcp -j REDIRECT --to-ports 15006
-A MESH_OUT -o lo -j RETURN
-A MESH_OUT -m owner --uid-owner {PROXY_USER} -j RETURN
-A MESH_OUT -d 127.0.0.1/32 -j RETURN
{}-A MESH_OUT -p tcp -j REDIRECT --to-ports {PROXY_PORT}
COMMIT
",
        exclusion_rules("MESH_IN", inbound),
        exclusion_rules("MESH_OUT", outbound.unwrap_or_default()),
    );

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), &rules).unwrap();
    let output = Command::new("nsenter")
        .arg("--net=/proc/self/fd/0")
        .stdin(network)
        .args(["iptables-restore", "--noflush"])
        .arg(file.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}\n{rules}");
}

/// Opens the network namespace of a pod through its sandbox process. The pod's other processes,
/// such as those of the container runtime, may exit at any moment.
fn open_network_namespace(pod_uid: &str) -> Option<fs::File> {
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let read = |file: &str| fs::read_to_string(process.path().join(file)).ok();
        let is_sandbox = read("cgroup")?.contains(pod_uid) && read("comm")? == "sleep\n";
        is_sandbox.then(|| fs::File::open(process.path().join("ns/net")).ok())?
    })
}
