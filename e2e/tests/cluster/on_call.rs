//! Stages two incidents, and handles them with what a person on call has: alerts, events, logs and
//! `kubectl pawl`.

use std::{os::unix::fs::symlink, process::Command};

use pawl_e2e::{cluster::images::workspace_binary, programs::kubernetes_dir};
use serde_json::Value;

use super::{
    holders::allow_lease_access,
    injection::{pod_manifest, pod_with_script, pod_without_injection, policy_manifest},
    jobs::start_postgres,
    kube::{KubeCluster, TIMEOUT_SECS},
    monitoring::{self, wait_for_alert, wait_for_value},
};

/// The namespace of the first incident, in which a key is stuck.
pub(super) const STUCK_NAMESPACE: &str = "on-call";
/// The namespace of the second incident, in which a job loses its lock.
pub(super) const LOSS_NAMESPACE: &str = "night";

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
        .args(["-n", STUCK_NAMESPACE])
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
    kube.exec(STUCK_NAMESPACE, pod, &script).unwrap();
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

/// The pod `one` hangs with `account`, for which `two` and `three` have ten callers each. Those
/// two also wait for each other's keys, while `healthy` keeps locking another one. The policy
/// requires a token, and `two` uses another port.
fn stage_incident(kube: &KubeCluster) {
    kube.create_namespace(STUCK_NAMESPACE);
    allow_lease_access(kube, STUCK_NAMESPACE);
    let spec = "acquire: {maxWait: 5m}\n  sidecar: {auth: Token}";
    kube.apply(
        STUCK_NAMESPACE,
        &policy_manifest("guarded", "{kubernetes: {}}", spec),
    );
    kube.wait_for_policy(STUCK_NAMESPACE, "guarded");

    let pods = [("one", ""), ("two", "pawl.dev/port: '5600'"), ("three", "")];
    for (pod, annotation) in pods {
        kube.apply(STUCK_NAMESPACE, &pod_manifest(pod, "guarded", annotation));
    }
    kube.apply(
        STUCK_NAMESPACE,
        &pod_without_injection("forgotten", "guarded"),
    );

    // This pod can send signals to its own sidecar.
    let work = "while :; do pawl run -q other sleep 0.1; sleep 1; done";
    let healthy = pod_with_script("healthy", "guarded", "pawl.dev/cli: 'true'", work)
        .replace("runAsUser: 1000", "runAsUser: 65532")
        .replace("\nspec:\n", "\nspec:\n  shareProcessNamespace: true\n");
    kube.apply(STUCK_NAMESPACE, &healthy);

    for (pod, key) in [("one", "account"), ("two", "left"), ("three", "right")] {
        kube.wait_for_pod(STUCK_NAMESPACE, pod);
        start_callers(kube, pod, key, 1);
        wait_for_holder(kube, key, pod);
    }
    start_callers(kube, "two", "right", 1);
    start_callers(kube, "three", "left", 1);
    for pod in ["two", "three"] {
        start_callers(kube, pod, "account", 10);
    }

    // This caller has a shorter wait, so that it causes the alert long before the others give up.
    let impatient = format!(
        r#"{CURL} -d '{{"wait":"1m"}}' $PAWL_URL/v1/locks/guarded/left >/dev/null 2>&1 </dev/null &"#
    );
    kube.wait_for_pod(STUCK_NAMESPACE, "healthy");
    kube.exec(STUCK_NAMESPACE, "healthy", &impatient).unwrap();
}

/// Checks the messages for a user without the right to run commands in pods, and for a frozen
/// sidecar.
fn check_unreachable_sidecars(kube: &KubeCluster) {
    for create in [
        "create role viewer --verb=get,list --resource=pods",
        "create rolebinding viewer --role=viewer --user=viewer",
    ] {
        let args: Vec<&str> = create.split(' ').chain(["-n", STUCK_NAMESPACE]).collect();
        kube.run(&args);
    }
    let (code, _, errors) = kubectl_pawl(kube, "locks --as viewer");
    assert!(code == 1 && errors.contains("pods/exec"), "{errors}");

    let freeze = r#"for process in /proc/[0-9]*; do
        if [ "$(cat $process/comm 2>&1)" = pawl-sidecar ]; then kill -STOP "${process#/proc/}"; fi
    done"#;
    kube.exec(STUCK_NAMESPACE, "healthy", freeze).unwrap();
    let (code, output, errors) = kubectl_pawl(kube, "locks --timeout 5s");
    assert!(
        code == 1 && errors.contains("pod on-call/healthy: no response within 5s"),
        "{errors}"
    );
    assert!(output.contains("account"), "{output}");
}

pub(super) fn one_command_finds_a_stuck_key_and_another_frees_it(kube: &KubeCluster) {
    monitoring::install(kube);
    stage_incident(kube);

    let grants = format!(
        r#"sum(increase(pawl_lock_acquires_total{{namespace="{STUCK_NAMESPACE}",result="granted"}}[15s]))"#
    );
    let alert = format!(
        r#"ALERTS{{namespace="{STUCK_NAMESPACE}",alertname="PawlWaitersStuck",alertstate="firing"}}"#
    );
    wait_for_value(kube, &format!("{grants} and on() {alert}"), |count| {
        count > 2.0
    });

    let report = kube.wait_until("the deadlock is reported", TIMEOUT_SECS, || {
        let (_, output, _) = kubectl_pawl(kube, "locks");
        output.contains("Possible deadlock").then_some(output)
    });
    println!("{report}");
    let oldest: Vec<&str> = report.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(oldest[..3], ["guarded", "account", "one"]);
    assert_eq!(oldest[oldest.len() - 2], "20");
    for part in [
        "two in two waits for right, held by three in three",
        "three in three waits for left, held by two in two",
        "on-call/forgotten",
    ] {
        assert!(report.contains(part), "{part}");
    }

    // If the holder is not among the selected pods, the backend knows it.
    kube.run(&["label", "pod", "-n", STUCK_NAMESPACE, "two", "role=waiter"]);
    let (_, output, _) = kubectl_pawl(kube, "locks account -l role=waiter");
    assert!(output.contains("account is held by one"), "{output}");

    for (args, expected_code, text) in [
        ("break account --reason r", 64, "add --yes"),
        ("break account --reason r -y --token 1", 1, "no lease has"),
        ("break account --reason INC-7 -y", 0, "broke the lease"),
    ] {
        let (code, output, errors) = kubectl_pawl(kube, args);
        let output = errors + &output;
        assert!(code == expected_code && output.contains(text), "{output}");
    }

    wait_for_holder(kube, "account", "two");
    kube.wait_for_pod(STUCK_NAMESPACE, "one");
    let log = kube.run(&["logs", "-n", STUCK_NAMESPACE, "one", "-c", "pawl-sidecar"]);
    assert!(
        log.contains("INC-7") && log.contains("lost a lease"),
        "{log}"
    );

    check_unreachable_sidecars(kube);
    kube.run(&["delete", "namespace", STUCK_NAMESPACE, "--wait=false"]);
}

/// Postgres is frozen while a job runs under `pawl run`.
pub(super) fn a_lost_lock_leaves_a_log_line_a_count_an_event_and_an_alert(kube: &KubeCluster) {
    const NAMESPACE: &str = LOSS_NAMESPACE;

    monitoring::install(kube);
    start_postgres(kube, NAMESPACE);
    let backend = "{postgres: {url: 'postgres://db:5432/app?sslmode=disable', credentialsSecretRef: {name: db}}}";
    kube.apply(NAMESPACE, &policy_manifest("jobs", backend, ""));
    kube.wait_for_pod(NAMESPACE, "db");

    let script = "pawl run nightly -c 'echo started; sleep 600'; echo exit $?; sleep 600";
    let job = pod_with_script("job", "jobs", "pawl.dev/cli: 'true'", script);
    kube.apply(NAMESPACE, &job);
    kube.wait_for_pod(NAMESPACE, "job");
    let held = format!(r#"sum(pawl_locks_held{{namespace="{NAMESPACE}"}})"#);
    wait_for_value(kube, &held, |count| count > 0.5);

    let signal_postgres = |signal: &str| {
        let script = format!("kill -{signal} -1");
        kube.run(&["exec", "-n", NAMESPACE, "db", "--", "bash", "-c", &script]);
    };
    signal_postgres("STOP");
    let output = kube.wait_until("the job has ended", TIMEOUT_SECS, || {
        Some(kube.log(NAMESPACE, "job")).filter(|log| log.contains("exit 76"))
    });
    signal_postgres("CONT");
    assert!(output.contains("lost the lock on nightly"), "{output}");

    let log = kube.run(&["logs", "-n", NAMESPACE, "job", "-c", "pawl-sidecar"]);
    let lines: Vec<&str> = log
        .lines()
        .filter(|it| it.contains("lost a lease"))
        .collect();
    println!("{output}{}", lines.join("\n"));
    assert_eq!(lines.len(), 1, "{log}");
    for part in [r#""key":"nightly""#, r#""reason":"expired""#, "db:5432"] {
        assert!(lines[0].contains(part), "{part}");
    }

    let labels = format!(r#"namespace="{NAMESPACE}",reason="expired""#);
    let losses = format!("sum(pawl_leases_lost_total{{{labels}}})");
    wait_for_value(kube, &losses, |count| (count - 1.0).abs() < 0.5);
    wait_for_alert(kube, &format!(r#"{labels},alertname="PawlLeasesLost""#));

    let events = kube.wait_until("the pod has an event", TIMEOUT_SECS, || {
        let events = kube.run(&[
            "events",
            "-n",
            NAMESPACE,
            "--for=pod/job",
            "--types=Warning",
        ]);
        events.contains("LeasesLost").then_some(events)
    });
    println!("{events}");
    assert!(events.contains("(reason: expired)") && !events.contains("nightly"));

    kube.run(&["delete", "namespace", NAMESPACE, "--wait=false"]);
}
