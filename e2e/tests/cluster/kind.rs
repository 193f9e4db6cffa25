//! Tests that need the programs of a release, or more than one node. `e2e/kind/run` provides both.

use std::{env, process::Command};

use pawl_e2e::cluster::images::{PUBLIC_ALIASES, REDIS};
use serde_json::{Value, json};

use super::{
    holders::allow_lease_access,
    injection::{pod_manifest, policy_manifest, server_manifest},
    install,
    kube::{KubeCluster, TIMEOUT_SECS},
    locks::{acquire, hold_with_stream, wait_for_grant},
};

/// Returns the name of the kind cluster, if the tests run in one that was created for them.
pub(super) fn cluster_name() -> Option<String> {
    env::var("PAWL_KIND_CLUSTER").ok()
}

/// Returns the names of the control plane and of the worker, which are also those of their
/// containers.
fn node_names() -> Option<[String; 2]> {
    let cluster = cluster_name()?;
    Some(["control-plane", "worker"].map(|role| format!("{cluster}-{role}")))
}

fn docker(args: &[&str]) {
    let output = Command::new("docker").args(args).output().unwrap();
    assert!(output.status.success(), "docker {args:?}: {output:?}");
}

/// On kind, lets the test images stand in for the public ones that the documentation uses.
pub(super) fn tag_public_aliases() {
    for node in node_names().into_iter().flatten() {
        for (image, alias) in PUBLIC_ALIASES {
            let tag = ["--namespace=k8s.io", "images", "tag", "--force"];
            docker(&[&["exec", &node, "ctr"], &tag[..], &[image, alias]].concat());
        }
    }
}

/// Returns the manifest of an idle pod, with a further field of its spec as one line of YAML.
fn pod_with_field(name: &str, policy: &str, field: &str) -> String {
    pod_manifest(name, policy, "").replace("\nspec:\n", &format!("\nspec:\n  {field}\n"))
}

/// The application's container has the sidecar's image, in which empty directories hide the C
/// library and its loader.
pub(super) fn pawl_runs_in_an_image_without_glibc(kube: &KubeCluster) {
    let namespace = "no-glibc";
    kube.create_namespace(namespace);
    kube.apply(namespace, &policy_manifest("jobs", "{memory: {}}", ""));

    let image = format!(
        "ghcr.io/pawl-dev/pawl-sidecar:{}",
        env!("CARGO_PKG_VERSION")
    );
    let mounts = ["/lib", "/lib64"].map(|path| json!({ "name": "empty", "mountPath": path }));
    let container = |name: &str, command: Value| {
        json!({
            "name": name, "image": image, "command": command, "volumeMounts": mounts,
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        })
    };
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": "job", "labels": {"pawl.dev/inject": "true"},
            "annotations": {"pawl.dev/policies": "jobs", "pawl.dev/cli": "true"},
        },
        "spec": {
            "restartPolicy": "Never",
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "empty", "emptyDir": {}}],
            "containers": [
                container("app", json!(["pawl", "run", "k", "--", "pawl", "who", "k"])),
                // This proves that a program that needs glibc cannot run here.
                container("control", json!(["/pawl-sidecar", "--version"])),
            ],
        },
    });
    kube.wait_until("the pod is admitted", TIMEOUT_SECS, || {
        let apply = ["apply", "-n", namespace, "-f", "-"];
        kube.try_run(&apply, &pod.to_string()).ok()
    });

    let codes = kube.wait_until("both containers have ended", TIMEOUT_SECS, || {
        let pod = kube.get(&["pod", "-n", namespace, "job"]);
        let statuses = pod["status"]["containerStatuses"].as_array()?.iter();
        let codes = statuses.map(|status| status["state"]["terminated"]["exitCode"].as_i64());
        codes.collect::<Option<Vec<_>>>()
    });
    assert!(codes[0] == 0 && codes[1] != 0, "{codes:?}");
    assert!(kube.log(namespace, "job").contains("@job:"));

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// The server's full name has fewer than five dots, so the resolver tries each search domain first.
/// musl gives up when one of them responds with SERVFAIL.
pub(super) fn a_failing_search_domain_does_not_hide_the_server(kube: &KubeCluster) {
    let namespace = "search";
    kube.create_namespace(namespace);

    let config = kube.get(&["configmap", "-n", "kube-system", "coredns"]);
    let corefile = format!(
        "{}\nbroken.test:53 {{\n  template ANY ANY {{\n    rcode SERVFAIL\n  }}\n}}\n",
        config["data"]["Corefile"].as_str().unwrap()
    );
    let patch = json!({ "data": { "Corefile": corefile } }).to_string();
    for command in [
        &["patch", "configmap/coredns", "--patch", &patch][..],
        &["rollout", "restart", "deployment/coredns"],
        &["rollout", "status", "deployment/coredns"],
    ] {
        kube.run(&[command, &["-n", "kube-system"]].concat());
    }

    let redis = json!({ "args": ["--save", "", "--protected-mode", "no"] });
    kube.apply(
        namespace,
        &server_manifest("redis", REDIS, 6379, &redis, &json!({})),
    );
    let backend = "{redis: {url: 'redis://redis.search.svc.cluster.local:6379'}}";
    kube.apply(namespace, &policy_manifest("jobs", backend, ""));
    let dns_config = "dnsConfig: {searches: [broken.test]}";
    kube.apply(namespace, &pod_with_field("app", "jobs", dns_config));
    kube.wait_for_pod(namespace, "app");

    wait_for_grant(kube, namespace, "app", "jobs/k", &json!({}));
    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// A node whose processes are all frozen. It thaws when this is dropped, even if the test fails.
struct FrozenNode<'a>(&'a str);

impl<'a> FrozenNode<'a> {
    fn freeze(name: &'a str) -> Self {
        docker(&["pause", name]);
        Self(name)
    }
}

impl Drop for FrozenNode<'_> {
    fn drop(&mut self) {
        docker(&["unpause", self.0]);
    }
}

/// The frozen node has the holder of a key, and one of the operator's two replicas.
pub(super) fn locks_move_and_pods_start_while_a_node_is_frozen(kube: &KubeCluster) {
    let [healthy, doomed] = node_names().unwrap();
    let operator_nodes = || {
        let selector = "--selector=app.kubernetes.io/component=operator";
        let pods = kube.get(&["pods", "-n", install::NAMESPACE, selector]);
        let pods = pods["items"].as_array().unwrap().iter();
        let mut nodes: Vec<String> = pods
            .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .filter_map(|pod| Some(pod["spec"]["nodeName"].as_str()?.to_owned()))
            .collect();
        nodes.sort();
        nodes
    };
    assert_eq!(operator_nodes(), [healthy.as_str(), &doomed]);

    let namespace = "frozen";
    kube.create_namespace(namespace);
    allow_lease_access(kube, namespace);
    kube.apply(namespace, &policy_manifest("jobs", "{kubernetes: {}}", ""));
    let pod_on = |name, node| pod_with_field(name, "jobs", &format!("nodeName: {node}"));
    for (name, node) in [("holder", &doomed), ("standby", &healthy)] {
        kube.apply(namespace, &pod_on(name, node));
        kube.wait_for_pod(namespace, name);
    }
    wait_for_grant(kube, namespace, "standby", "jobs/probe", &json!({}));
    hold_with_stream(kube, namespace, "holder", "jobs/k", &json!({"wait": "30s"}));

    let frozen = FrozenNode::freeze(&doomed);
    let start = kube.now();
    let report = |event: &str| println!("{:.0?}: {event}", kube.now().saturating_since(start));

    let grant = acquire(
        kube,
        namespace,
        "standby",
        "jobs/k",
        &json!({"wait": "30s"}),
    );
    assert!(grant["fencingToken"].is_u64(), "{grant}");
    report("the standby has the key");

    kube.wait_until("a new pod is admitted", TIMEOUT_SECS, || {
        let apply = ["apply", "-n", namespace, "-f", "-"];
        kube.try_run(&apply, &pod_on("new", &healthy)).ok()
    });
    kube.wait_for_pod(namespace, "new");
    report("a new pod runs with its sidecar");

    // Kubernetes needs 50 s to notice the node, and by default would then wait for 300 s.
    kube.wait_until("the operator's replica is replaced", 150, || {
        (operator_nodes() == [healthy.as_str(), &healthy]).then_some(())
    });
    report("the operator has left the node");

    drop(frozen);
    kube.wait_until("the holder learns of its loss", TIMEOUT_SECS, || {
        let log = kube.try_run(&["logs", "-n", namespace, "holder", "-c", "app"], "");
        log.ok()?.contains("jobs/k event: lost").then_some(())
    });
    kube.run(&[
        "wait",
        "--for=condition=Ready",
        "--timeout=2m",
        "node",
        &doomed,
    ]);
    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
