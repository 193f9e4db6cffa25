//! Tests of locks while the operator is down or paused, and while the API server is down.

use std::{fs, thread::sleep, time::Duration};

use pawl_e2e::cluster::processes::{self, component_pid};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    holders::allow_lease_access,
    injection::{pod_manifest, pod_without_injection, policy_manifest},
    install,
    kube::{KubeCluster, TIMEOUT_SECS},
    locks::{acquire, hold_with_stream, wait_for_grant},
    monitoring,
};

/// While the API server is paused, the owner of a lock that is stored there learns of the loss
/// within the ttl. Locks on another backend are not affected.
pub(super) fn a_lease_is_lost_in_time_while_the_api_server_is_gone(kube: &KubeCluster) {
    let cluster = kube.own_layout().unwrap();

    let namespace = "gone";
    kube.create_namespace(namespace);
    allow_lease_access(kube, namespace);
    let limits = "lease: {ttl: 10s, maxTtl: 20s}";
    kube.apply(
        namespace,
        &policy_manifest("leases", "{kubernetes: {}}", limits),
    );
    kube.apply(namespace, &policy_manifest("local", "{memory: {}}", ""));
    kube.wait_for_policy(namespace, "leases");
    kube.wait_for_policy(namespace, "local");
    kube.apply(namespace, &pod_manifest("app", "'leases,local'", ""));
    kube.wait_for_pod(namespace, "app");

    let first_token = wait_for_grant(kube, namespace, "app", "leases/probe", &json!({}));
    hold_with_stream(
        kube,
        namespace,
        "app",
        "leases/key",
        &json!({"renew": "auto"}),
    );

    // Keep acquiring locks from the memory backend in the background.
    let script = r#"for n in {1..80}; do
code=$(curl -sS -m 3 -o /dev/null -w '%{http_code}' -X POST $PAWL_URL/v1/locks/local/key-$n)
echo "$EPOCHREALTIME local $code"; sleep 0.4; done >/proc/1/fd/1 2>&1 </dev/null &"#;
    kube.exec(namespace, "app", script).unwrap();

    let server = component_pid(&cluster, "kube-apiserver").unwrap();
    processes::signal(server, Signal::STOP);
    sleep(Duration::from_secs(20));
    processes::signal(server, Signal::CONT);

    let log = kube.wait_until("the API server responds", TIMEOUT_SECS, || {
        kube.try_run(&["logs", "-n", namespace, "app", "-c", "app"], "")
            .ok()
    });
    // Returns the Unix times, in seconds, of the log lines that contain `text`.
    let times = |text: &str| -> Vec<f64> {
        log.lines()
            .filter(|line| line.contains(text))
            .map(|line| line.split_once(' ').unwrap().0.parse().unwrap())
            .collect()
    };

    let lost = times("leases/key event: lost");
    assert_eq!(lost.len(), 1, "{log}");
    let renewals = [
        times("leases/key event: granted"),
        times("leases/key event: renewed"),
    ]
    .concat();
    let last_renewal = renewals.into_iter().fold(0.0, f64::max);
    let delay = lost[0] - last_renewal;
    // The deadline counts from before the renewal was sent, and is 1 % short of the 10 s ttl. The
    // bound also allows for the time that the pod takes to read the event.
    let max_delay = 10.5;
    assert!(
        delay < max_delay,
        "the loss was reported {delay:.1} s after the last renewal:\n{log}"
    );
    assert!(times("leases/key event: uncertain").len() == 1, "{log}");

    // Every acquire on the memory backend succeeded, and none was held up by the pause.
    let grant_times = times("local 200");
    assert_eq!(grant_times.len(), times(" local ").len(), "{log}");
    let longest_gap = grant_times
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .fold(0.0, f64::max);
    assert!(
        grant_times.len() > 20 && longest_gap < 3.0,
        "{longest_gap} s:\n{log}"
    );
    println!(
        "the lease was lost {delay:.1} s after its last renewal; the other backend served {} locks meanwhile, {longest_gap:.1} s apart at most",
        grant_times.len()
    );

    let next_token = wait_for_grant(
        kube,
        namespace,
        "app",
        "leases/key",
        &json!({"wait": "10s"}),
    );
    assert!(next_token > first_token, "{next_token} after {first_token}");

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// Returns the holder identity in the leader's Lease, which starts with the name of the leader's
/// pod.
fn leader_identity(kube: &KubeCluster) -> String {
    let lease = kube.get(&["lease", "-n", install::NAMESPACE, "pawl-operator"]);
    lease["spec"]["holderIdentity"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Finds the process id, on this machine, of the operator that runs in a pod.
fn find_operator_pid(pod: &str) -> i32 {
    let name = format!("HOSTNAME={pod}");
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let mut ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let found = ids.find(|id| {
        let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        let program = fs::read_to_string(format!("/proc/{id}/comm")).unwrap_or_default();
        program.starts_with("pawl-operator")
            && environment
                .split(|byte| *byte == 0)
                .any(|variable| variable == name.as_bytes())
    });
    found.unwrap_or_else(|| panic!("no process in {pod}"))
}

/// Another replica takes over when the leader is paused for longer than its Lease lasts. The former
/// leader writes nothing when it resumes.
pub(super) fn a_paused_leader_writes_nothing_when_it_resumes(kube: &KubeCluster) {
    monitoring::install(kube);
    let namespace = "still";
    kube.create_namespace(namespace);
    kube.apply(namespace, &policy_manifest("local", "{memory: {}}", ""));
    let wait_for_generation = |generation: u64| {
        kube.wait_until("the status is up to date", TIMEOUT_SECS, || {
            let policy = kube.get(&["lockpolicy", "-n", namespace, "local"]);
            (policy["status"]["observedGeneration"] == generation).then_some(policy)
        })
    };
    wait_for_generation(1);

    // Pause the leader, so that only its successor can update the status of the changed policy.
    let first_leader = leader_identity(kube);
    let pod = first_leader.split(['_', '/']).next().unwrap();
    let process = find_operator_pid(pod);
    processes::signal(process, Signal::STOP);
    kube.apply(
        namespace,
        &policy_manifest("local", "{memory: {}}", "lease: {ttl: 7s}"),
    );
    let policy = wait_for_generation(2);
    let second_leader = leader_identity(kube);
    assert_ne!(first_leader, second_leader);

    // Resume the former leader, and give it time to write.
    processes::signal(process, Signal::CONT);
    sleep(Duration::from_secs(5));
    assert_eq!(leader_identity(kube), second_leader);
    let current = kube.get(&["lockpolicy", "-n", namespace, "local"]);
    assert_eq!(
        current["metadata"]["resourceVersion"], policy["metadata"]["resourceVersion"],
        "{current}"
    );

    let wait_for_one_leader = || {
        monitoring::wait_for_value(kube, "sum(pawl_operator_leader)", |leaders| {
            (leaders - 1.0).abs() < 0.5
        })
    };
    wait_for_one_leader();
    check_no_leader_alert(kube);
    wait_for_one_leader();

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// Keeps renewing the Lease as a foreign holder, so that no operator leads, until the alert fires.
fn check_no_leader_alert(kube: &KubeCluster) {
    let mut renewals = 0;
    kube.wait_until("the alert fires", TIMEOUT_SECS, || {
        renewals += 1;
        let patch = json!({"spec": {"holderIdentity": format!("stranger-{renewals}")}});
        kube.run(&[
            "patch",
            "lease",
            "-n",
            install::NAMESPACE,
            "pawl-operator",
            "--type=merge",
            "-p",
            &patch.to_string(),
        ]);
        let alert = "alertname=\"PawlOperatorLeaders\"";
        (!monitoring::firing_alerts(kube, alert).is_empty()).then_some(())
    });
}

/// Corrupts the file that the sidecar reads, and checks that the last valid policy remains in use.
fn check_invalid_policy_is_ignored(kube: &KubeCluster, namespace: &str) {
    let name = "pawl-policy-local";
    let mut map = kube.get(&["configmap", "-n", namespace, name]);
    let data = map["data"].as_object_mut().unwrap();
    for text in data.values_mut() {
        *text = Value::from("nonsense: [");
    }

    let as_operator = "--as=system:serviceaccount:pawl-system:pawl-operator";
    kube.try_run(&["replace", as_operator, "-f", "-"], &map.to_string())
        .unwrap();

    monitoring::wait_for_alert(
        kube,
        &format!("alertname=\"PawlPolicyRefused\",namespace=\"{namespace}\""),
    );
    let grant = acquire(kube, namespace, "app", "-/other", &json!({}));
    assert!(grant["fencingToken"].is_u64(), "{grant}");
}

/// Running pods keep acquiring locks while the operator is down (invariant: Independent data path).
/// New pods that need a sidecar are refused until it is back.
pub(super) fn locks_go_on_without_the_operator(kube: &KubeCluster) {
    monitoring::install(kube);
    let namespace = "alone";
    kube.create_namespace(namespace);
    kube.apply(namespace, &policy_manifest("local", "{memory: {}}", ""));
    kube.wait_for_policy(namespace, "local");
    kube.apply(namespace, &pod_manifest("app", "local", ""));
    kube.wait_for_pod(namespace, "app");

    let scale = |replicas: &str| {
        let deployment = "deployment/pawl-operator";
        kube.run(&[
            "scale",
            "-n",
            install::NAMESPACE,
            deployment,
            "--replicas",
            replicas,
        ]);
    };
    scale("0");
    kube.wait_until("the operators are gone", TIMEOUT_SECS, || {
        let pods = ["get", "pods", "-n", install::NAMESPACE, "-o", "name"];
        kube.run(&pods).trim().is_empty().then_some(())
    });

    let grant = acquire(kube, namespace, "app", "-/key", &json!({}));
    assert!(grant["fencingToken"].is_u64(), "{grant}");
    monitoring::wait_for_alert(kube, "alertname=\"PawlOperatorDown\"");
    check_invalid_policy_is_ignored(kube, namespace);

    // Without the webhook, only pods that need no sidecar can be created.
    let refusal = kube
        .try_run(
            &["apply", "-n", namespace, "-f", "-"],
            &pod_manifest("late", "local", ""),
        )
        .expect_err("a pod with the label is refused");
    assert!(refusal.contains("failed calling webhook"), "{refusal}");
    kube.apply(namespace, &pod_without_injection("plain", "local"));
    kube.wait_for_pod(namespace, "plain");

    scale("2");
    kube.wait_until("the broken policy is restored", TIMEOUT_SECS, || {
        let map = kube.get(&["configmap", "-n", namespace, "pawl-policy-local"]);
        (!map.to_string().contains("nonsense")).then_some(())
    });
    kube.run(&[
        "rollout",
        "status",
        "-n",
        install::NAMESPACE,
        "deployment/pawl-operator",
        "--timeout=120s",
    ]);
    kube.wait_until("pods are admitted again", TIMEOUT_SECS, || {
        kube.try_run(
            &["apply", "-n", namespace, "-f", "-"],
            &pod_manifest("late", "local", ""),
        )
        .ok()
    });
    kube.wait_for_pod(namespace, "late");

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
