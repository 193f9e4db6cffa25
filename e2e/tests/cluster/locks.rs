//! Uses locks as a pod's application would, by running curl in its `app` container.

use serde_json::Value;

use super::kube::KubeCluster;

/// Sends an acquire request and returns the sidecar's response. `lock` has the form `POLICY/KEY`,
/// where `-` stands for the pod's only policy.
pub(super) fn acquire(
    kube: &KubeCluster,
    namespace: &str,
    pod: &str,
    lock: &str,
    body: &Value,
) -> Value {
    let script = format!(
        "curl -sS -X POST -H 'Content-Type: application/json' -d '{body}' $PAWL_URL/v1/locks/{lock}"
    );
    run_json(kube, namespace, pod, &script)
}

/// Retries an acquire request until it is granted, and returns the fencing token.
pub(super) fn wait_for_grant(
    kube: &KubeCluster,
    namespace: &str,
    pod: &str,
    lock: &str,
    body: &Value,
) -> u64 {
    let what = format!("{pod} holds {lock}");
    kube.wait_until(&what, super::kube::TIMEOUT_SECS, || {
        acquire(kube, namespace, pod, lock, body)["fencingToken"].as_u64()
    })
}

/// Holds a lock with an event stream in a background process, and waits for the grant. The events
/// are written to the pod's log, each with its Unix time in seconds. Returns the process id of
/// curl.
pub(super) fn hold_with_stream(
    kube: &KubeCluster,
    namespace: &str,
    pod: &str,
    lock: &str,
    body: &Value,
) -> u32 {
    let script = format!(
        r#"exec 3> >(exec >/proc/1/fd/1 2>&1; while read -r line; do echo "$EPOCHREALTIME {lock} $line"; done)
curl -sS -N -X POST -H 'Accept: text/event-stream' -H 'Content-Type: application/json' -d '{body}' $PAWL_URL/v1/locks/{lock} >&3 2>&1 </dev/null &
echo $!"#
    );
    let output = run(kube, namespace, pod, &script);
    let pid = output.trim().parse();
    let pid = pid.unwrap_or_else(|_| panic!("no process id: {output}"));

    kube.wait_until(
        &format!("{pod} holds {lock}"),
        super::kube::TIMEOUT_SECS,
        || {
            let line = format!("{lock} event: granted");
            kube.log(namespace, pod).contains(&line).then_some(())
        },
    );
    pid
}

/// Sends a signal to a process in the pod's `app` container.
pub(super) fn send_signal(kube: &KubeCluster, namespace: &str, pod: &str, signal: &str, pid: u32) {
    run(kube, namespace, pod, &format!("kill -{signal} {pid}"));
}

/// Runs a script in the pod's `app` container and parses its output as JSON.
pub(super) fn run_json(kube: &KubeCluster, namespace: &str, pod: &str, script: &str) -> Value {
    let output = run(kube, namespace, pod, script);
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("{error}: {output}"))
}

fn run(kube: &KubeCluster, namespace: &str, pod: &str, script: &str) -> String {
    kube.exec(namespace, pod, script)
        .unwrap_or_else(|error| panic!("in {pod}: {error}"))
}
