//! Tests the Service of `docs/leader.md` under a stream of requests, and prints the rows of the
//! table in `docs/development/operator.md`. The HTTP server is the demo's bank.

use std::collections::BTreeSet;

use pawl_e2e::{
    chart::{read_file, repo_root},
    cluster::images::TOOLS,
};
use serde_json::{Value, json};

use super::{
    documents,
    injection::pod_without_injection,
    install,
    kube::{KubeCluster, TIMEOUT_SECS},
};

const NAMESPACE: &str = "leader";
const LEADERS_PATH: &str = "/api/v1/namespaces/leader/pods?labelSelector=pawl.dev/leading%3Dtrue";
/// The client sends at most this many requests per second, each on a new connection.
const RATE: usize = 10;
/// The requests that may fail in one hand-over: two seconds for the label and the routing, and two
/// for the servers to stop and start.
const HAND_OVER: usize = 4 * RATE;
/// The requests that fail while a lease of the default ttl expires.
const EXPIRY: usize = 10 * RATE;

pub(super) fn a_service_follows_the_leader(kube: &KubeCluster) {
    start_servers(kube);
    start_client(kube);
    check_documented_probe(kube);

    // The old standby may lead before a new pod does.
    measure(kube, "a rolling update", 2 * HAND_OVER, |_| {
        restart(kube, NAMESPACE, "deployment/worker");
    });
    measure(kube, "the leader's pod is deleted", HAND_OVER, |leader| {
        kube.run(&["delete", "pod", "-n", NAMESPACE, leader]);
    });
    measure(kube, "`pawl break`", HAND_OVER, |leader| {
        let command = "/usr/local/bin/pawl break --yes --reason test leader";
        kube.exec(NAMESPACE, leader, command).unwrap();
        wait_for_leader(kube, Some(leader));
    });
    measure(kube, "the leader is frozen", EXPIRY + HAND_OVER, |leader| {
        kube.exec(NAMESPACE, leader, "kill -STOP -1").unwrap();
        wait_for_leader(kube, Some(leader));
        kube.exec(NAMESPACE, leader, "kill -CONT -1").unwrap();
    });
    measure(kube, "the leader is killed", EXPIRY + HAND_OVER, |leader| {
        // Stopping them first keeps the sidecar from releasing the key. The command may end
        // together with its container.
        drop(kube.exec(NAMESPACE, leader, "kill -STOP -1; kill -KILL -1"));
        wait_for_leader(kube, Some(leader));
    });
    measure(kube, "the operator is restarted", 0, |_| {
        restart(kube, install::NAMESPACE, "deployment/pawl-operator");
        install::wait_until_old_pods_are_gone(kube);
    });

    kube.run(&["delete", "namespace", NAMESPACE, "--wait=false"]);
}

/// Returns the page's YAML block that contains `text`.
fn documented(text: &str) -> Value {
    let page = read_file(&repo_root().join("docs/leader.md"));
    let mut blocks = page.split("```").filter_map(|it| it.strip_prefix("yaml\n"));
    serde_saphyr::from_str(blocks.find(|block| block.contains(text)).unwrap()).unwrap()
}

/// Applies the page's manifest, which has two replicas behind a Service.
fn start_servers(kube: &KubeCluster) {
    kube.create_namespace(NAMESPACE);
    for mut object in documents::last_manifest("docs/leader.md") {
        if let Some(pod) = object.pointer_mut("/spec/template/spec") {
            add_shell(pod);
        }
        kube.apply(NAMESPACE, &object.to_string());
    }
}

/// Adds the container `app`, which can signal all processes of its pod, because it has the
/// sidecar's user.
fn add_shell(pod: &mut Value) {
    pod["shareProcessNamespace"] = true.into();
    pod["securityContext"] = json!({
        "runAsNonRoot": true, "runAsUser": 65_532, "seccompProfile": {"type": "RuntimeDefault"},
    });

    let containers = pod["containers"].as_array_mut().unwrap();
    containers.push(json!({"name": "app", "image": TOOLS, "command": ["sleep", "infinity"]}));
    for container in containers {
        container["securityContext"] =
            json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    }
}

/// Starts a pod that logs each request's status code and error. A slow request does not delay the
/// next one. It fails after a second, before TCP would send its first packet again.
///
/// No source port is used twice. For two minutes after an unanswered SYN, conntrack sends new
/// connections from that port to the same pod, so a hand-over would fail requests of later events.
fn start_client(kube: &KubeCluster) {
    kube.apply(NAMESPACE, &pod_without_injection("client", "jobs"));
    kube.wait_for_pod(NAMESPACE, "client");

    let script = r"port=10000; while :; do
port=$((port + 1))
curl -s -m 1 --local-port $port -o /dev/null -w '%{http_code} %{errormsg}\n' \
  http://$WORKER_SERVICE_HOST/livez &
sleep 0.1; done >/proc/1/fd/1 2>&1 </dev/null &";
    kube.exec(NAMESPACE, "client", script).unwrap();
    wait_until_settled(kube);
}

/// The probe fails only in a leader whose server does not respond.
fn check_documented_probe(kube: &KubeCluster) {
    let probe = &documented("livenessProbe")["livenessProbe"];
    let script = probe["exec"]["command"][2].as_str().unwrap();
    let without_server = script.replace(":8080", ":8081");

    let leader = wait_for_leader(kube, None);
    for pod in replicas(kube) {
        kube.exec(NAMESPACE, &pod, script).unwrap();
        let result = kube.exec(NAMESPACE, &pod, &without_server);
        assert_eq!(result.is_err(), pod == leader, "{pod}: {result:?}");
    }
}

/// Calls `disturb` with the leader's name, and counts the requests that fail until all is settled.
fn measure(kube: &KubeCluster, event: &str, max_failed: usize, disturb: impl FnOnce(&str)) {
    let leaders_before = list_leaders(kube);
    let sent_before = outcomes(kube).len();

    disturb(&wait_for_leader(kube, None));
    wait_until_settled(kube);

    let outcomes = outcomes(kube).split_off(sent_before);
    let errors: Vec<_> = outcomes.iter().filter_map(|it| it.as_ref().err()).collect();
    let failed = errors.len();
    println!("| {event} | {failed} | of {} requests", outcomes.len());
    check_one_label_since(kube, &leaders_before);
    assert!(failed <= max_failed, "{event}: {errors:#?}");
}

/// Watches all changes since `list` was read, and checks that two pods never had the label.
fn check_one_label_since(kube: &KubeCluster, list: &Value) {
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{LEADERS_PATH}&watch=true&timeoutSeconds=2&resourceVersion={version}");

    let mut leaders = names(list);
    for line in kube.run(&["get", "--raw", &path]).lines() {
        let event: Value = serde_json::from_str(line).unwrap();
        assert_ne!(event["type"], "ERROR", "{event}");
        if event["type"] == "DELETED" {
            leaders.remove(&name(&event["object"]));
        } else {
            leaders.insert(name(&event["object"]));
        }
        assert!(leaders.len() <= 1, "{leaders:?}");
    }

    assert_eq!(leaders, names(&list_leaders(kube)), "the watch is complete");
}

/// Waits until there are two ready replicas, and then until requests have succeeded for 3 s.
fn wait_until_settled(kube: &KubeCluster) {
    let pods = kube.wait_until("there are two replicas", TIMEOUT_SECS, || {
        Some(replicas(kube)).filter(|pods| pods.len() == 2)
    });
    for pod in pods {
        kube.wait_for_pod(NAMESPACE, &pod);
    }

    let sent_before = outcomes(kube).len();
    kube.wait_until("requests succeed", TIMEOUT_SECS, || {
        let outcomes = outcomes(kube).split_off(sent_before);
        let successes = outcomes.iter().rev().take_while(|it| it.is_ok());
        (successes.count() >= 3 * RATE).then_some(())
    });
}

/// Waits until a pod other than `former` has the label, and returns its name.
fn wait_for_leader(kube: &KubeCluster, former: Option<&str>) -> String {
    kube.wait_until("a pod gets the label", TIMEOUT_SECS, || {
        let leader = names(&list_leaders(kube)).pop_first();
        leader.filter(|leader| Some(leader.as_str()) != former)
    })
}

fn restart(kube: &KubeCluster, namespace: &str, deployment: &str) {
    for verb in ["restart", "status"] {
        kube.run(&["rollout", verb, "-n", namespace, deployment]);
    }
}

/// Returns the outcome of each of the client's requests. An error is its line in the log.
fn outcomes(kube: &KubeCluster) -> Vec<Result<(), String>> {
    let log = kube.log(NAMESPACE, "client");
    let parse = |line: &str| match line.trim_end() {
        "200" => Ok(()),
        error => Err(error.to_owned()),
    };
    log.lines().map(parse).collect()
}

fn list_leaders(kube: &KubeCluster) -> Value {
    serde_json::from_str(&kube.run(&["get", "--raw", LEADERS_PATH])).unwrap()
}

fn replicas(kube: &KubeCluster) -> BTreeSet<String> {
    names(&kube.get(&["pods", "-n", NAMESPACE, "-l", "app=worker"]))
}

fn names(list: &Value) -> BTreeSet<String> {
    let pods = list["items"].as_array().into_iter().flatten();
    pods.map(name).collect()
}

fn name(pod: &Value) -> String {
    pod["metadata"]["name"].as_str().unwrap().to_owned()
}
