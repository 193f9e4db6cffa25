//! Stages an incident, and handles it with `kubectl pawl`.

use std::{os::unix::fs::symlink, process::Command};

use pawl_e2e::{cluster::images::workspace_binary, programs::kubernetes_dir};
use serde_json::Value;

use super::{
    holders::allow_lease_access,
    injection::{pod_manifest, pod_without_injection, policy_manifest},
    kube::{KubeCluster, TIMEOUT_SECS},
};

const NAMESPACE: &str = "on-call";
/// Lets curl send the pod's bearer token, which the policy requires.
const CURL: &str = r#"curl -sS -X POST -H "Authorization: Bearer $(cat $PAWL_TOKEN_FILE)" -H 'Content-Type: application/json'"#;

/// Runs `kubectl pawl` with space-separated arguments. Returns its exit code, its standard output
/// and its standard error.
fn kubectl_pawl(kube: &KubeCluster, args: &str) -> (i32, String, String) {
    let plugins = tempfile::tempdir().unwrap();
    let pawl = workspace_binary("pawl").unwrap();
    symlink(pawl, plugins.path().join("kubectl-pawl")).unwrap();

    let path = std::env::join_paths([plugins.path(), &kubernetes_dir()]).unwrap();
    let output = Command::new(kubernetes_dir().join("kubectl"))
        .arg("pawl")
        .args(args.split(' '))
        .args(["-n", NAMESPACE])
        .env("PATH", path)
        .env("KUBECONFIG", kube.kubeconfig())
        .output()
        .unwrap();

    let text = |bytes| String::from_utf8(bytes).unwrap();
    let code = output.status.code().unwrap();
    (code, text(output.stdout), text(output.stderr))
}

/// Starts callers in a pod that wait for a key in the background, and never release it.
fn start_callers(kube: &KubeCluster, pod: &str, key: &str, count: u32) {
    let script = format!(
        r#"for ((i = 0; i < {count}; i++)); do {CURL} -d '{{"wait":"3m"}}' $PAWL_URL/v1/locks/guarded/{key} >/dev/null 2>&1 </dev/null & done"#
    );
    kube.exec(NAMESPACE, pod, &script).unwrap();
}

/// Returns the plugin's JSON for a key, or null if nobody holds or awaits it.
fn key_report(kube: &KubeCluster, key: &str) -> Value {
    let (code, output, errors) = kubectl_pawl(kube, &format!("locks {key} -o json"));
    assert_eq!(code, 0, "{errors}");
    serde_json::from_str::<Value>(&output).unwrap()["keys"][0].take()
}

fn wait_for_holder(kube: &KubeCluster, key: &str, pod: &str) {
    kube.wait_until(&format!("{pod} holds {key}"), TIMEOUT_SECS, || {
        (key_report(kube, key)["leases"][0]["pod"]["name"] == pod).then_some(())
    });
}

/// The pod `one` hangs with `account`, for which `two` has five callers. `two` and `three` wait for
/// each other's keys. The policy requires a token, and `two` uses another port.
fn stage_incident(kube: &KubeCluster) {
    kube.create_namespace(NAMESPACE);
    allow_lease_access(kube, NAMESPACE);
    let spec = "acquire: {maxWait: 5m}\n  sidecar: {auth: Token}";
    kube.apply(
        NAMESPACE,
        &policy_manifest("guarded", "{kubernetes: {}}", spec),
    );

    let pods = [("one", ""), ("two", "pawl.dev/port: '5600'"), ("three", "")];
    for (pod, annotation) in pods {
        kube.apply(NAMESPACE, &pod_manifest(pod, "guarded", annotation));
    }
    kube.apply(NAMESPACE, &pod_without_injection("forgotten", "guarded"));

    for (pod, key) in [("one", "account"), ("two", "left"), ("three", "right")] {
        kube.wait_for_pod(NAMESPACE, pod);
        start_callers(kube, pod, key, 1);
        wait_for_holder(kube, key, pod);
    }
    start_callers(kube, "two", "right", 1);
    start_callers(kube, "three", "left", 1);
    start_callers(kube, "two", "account", 5);
}

pub(super) fn one_command_finds_a_stuck_key_and_another_frees_it(kube: &KubeCluster) {
    stage_incident(kube);

    let report = kube.wait_until("the deadlock is reported", TIMEOUT_SECS, || {
        let (_, output, _) = kubectl_pawl(kube, "locks");
        output.contains("Possible deadlock").then_some(output)
    });
    println!("{report}");
    let oldest: Vec<&str> = report.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(oldest[..3], ["guarded", "account", "one"]);
    assert_eq!(oldest[oldest.len() - 2], "5");
    for part in [
        "two in two waits for right, held by three in three",
        "three in three waits for left, held by two in two",
        "on-call/forgotten",
    ] {
        assert!(report.contains(part), "{part}");
    }

    // If the holder is not among the selected pods, the backend knows it.
    kube.run(&["label", "pod", "-n", NAMESPACE, "two", "role=waiter"]);
    let (_, output, _) = kubectl_pawl(kube, "locks account -l role=waiter");
    assert!(output.contains("account is held by one"), "{output}");

    for (args, expected_code, text) in [
        ("locks --timeout 1ms", 1, "pod on-call/two: no response"),
        ("break account --reason r", 64, "add --yes"),
        ("break account --reason r -y --token 1", 1, "no lease has"),
        ("break account --reason INC-7 -y", 0, "broke the lease"),
    ] {
        let (code, output, errors) = kubectl_pawl(kube, args);
        let output = errors + &output;
        assert!(code == expected_code && output.contains(text), "{output}");
    }

    wait_for_holder(kube, "account", "two");
    let log = kube.run(&["logs", "-n", NAMESPACE, "one", "-c", "pawl-sidecar"]);
    assert!(
        log.contains("INC-7") && log.contains("lost a lease"),
        "{log}"
    );

    kube.run(&["delete", "namespace", NAMESPACE, "--wait=false"]);
}
