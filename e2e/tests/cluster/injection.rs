//! Tests of sidecar injection in namespaces that enforce the Pod Security Standard `restricted`,
//! and builders of the manifests that all cluster tests use.

use pawl_e2e::cluster::images::TOOLS;
use serde_json::{Value, json};

use super::kube::{KubeCluster, TIMEOUT_SECS, has_condition};

/// Returns the manifest of a LockPolicy. `backend` and `extra_spec` are each one line of YAML.
pub(super) fn policy_manifest(name: &str, backend: &str, extra_spec: &str) -> String {
    // `Correctness` requires a backend that cannot lose locks in a failover. Of the backends that
    // these tests pass here, only `kubernetes` qualifies.
    let purpose = if backend.contains("kubernetes") {
        "Correctness"
    } else {
        "Efficiency"
    };
    policy_with_purpose(purpose, name, backend, extra_spec)
}

/// Like [`policy_manifest`], but with an explicit purpose.
pub(super) fn policy_with_purpose(
    purpose: &str,
    name: &str,
    backend: &str,
    extra_spec: &str,
) -> String {
    format!(
        "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {{name: {name}}}\nspec:\n  purpose: {purpose}\n  backend: {backend}\n  {extra_spec}\n"
    )
}

/// Returns the spec of a pod whose `app` container runs a script, as YAML indented by `indentation`
/// spaces.
fn pod_spec(script: &str, indentation: usize) -> String {
    let text = format!(
        "restartPolicy: Never
securityContext: {{runAsNonRoot: true, runAsUser: 1000, seccompProfile: {{type: RuntimeDefault}}}}
terminationGracePeriodSeconds: 10
containers:
- name: app
  image: {TOOLS}
  imagePullPolicy: IfNotPresent
  command: [/bin/bash, -c]
  securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
  args:
  - |
{}",
        indent(script, 4)
    );
    indent(&text, indentation)
}

fn indent(text: &str, width: usize) -> String {
    let lines = text
        .lines()
        .map(|line| format!("{}{line}\n", " ".repeat(width)));
    lines.collect()
}

/// Returns the manifest of a pod that has the injection label and idles until it is terminated.
/// `annotation` is an additional annotation as one line of YAML, or empty.
pub(super) fn pod_manifest(name: &str, policy: &str, annotation: &str) -> String {
    let script = "trap 'exit 0' TERM; while :; do sleep 1 & wait; done";
    pod_with_script(name, policy, annotation, script)
}

/// Like [`pod_manifest`], but the injection label is `false`, so the pod gets no sidecar.
pub(super) fn pod_without_injection(name: &str, policy: &str) -> String {
    pod_manifest(name, policy, "").replace("'true'", "'false'")
}

/// Like [`pod_manifest`], but the application runs the given script.
pub(super) fn pod_with_script(name: &str, policy: &str, annotation: &str, script: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n  labels: {{pawl.dev/inject: 'true'}}\n  annotations:\n    pawl.dev/policies: {policy}\n    {annotation}\nspec:\n{}",
        pod_spec(script, 2)
    )
}

/// Returns the JSON manifest of a pod that runs a server, and of a Service with the same name. The
/// fields of `container` and `spec` are merged into the container and the pod's spec.
pub(super) fn server_manifest(
    name: &str,
    image: &str,
    port: u16,
    container: &Value,
    spec: &Value,
) -> String {
    let mut merged = json!({
        "name": name, "image": image, "imagePullPolicy": "IfNotPresent",
        "ports": [{"name": "main", "containerPort": port}],
        "readinessProbe": {"tcpSocket": {"port": "main"}, "periodSeconds": 1},
        "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
    });
    merge(&mut merged, container);

    let mut pod = json!({
        "enableServiceLinks": false, "terminationGracePeriodSeconds": 2,
        "securityContext": {
            "runAsNonRoot": true, "runAsUser": 999, "fsGroup": 999, "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [merged],
    });
    merge(&mut pod, spec);

    let labels = json!({"server": name});
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": pod},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {
            "selector": labels, "ports": [{"port": port}],
        }},
    ]})
    .to_string()
}

/// Copies the top-level fields of `fields` into `target`, replacing those that exist.
fn merge(target: &mut Value, fields: &Value) {
    for (name, value) in fields.as_object().into_iter().flatten() {
        target[name] = value.clone();
    }
}

pub(super) fn a_pod_without_the_label_gets_no_sidecar(kube: &KubeCluster) {
    let namespace = "plain";
    kube.create_namespace(namespace);

    kube.apply(namespace, &pod_without_injection("plain", "none"));
    kube.wait_for_pod(namespace, "plain");

    let pod = kube.get(&["pod", "-n", namespace, "plain"]);
    assert!(pod["spec"]["initContainers"].is_null(), "{pod}");

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// Covers the auth token, the Unix socket, the `pawl` binary, the confinement of secrets, and the
/// order in which the containers start and stop. The script never retries, so the sidecar must be
/// ready for its first request.
pub(super) fn a_job_locks_with_its_first_request_and_completes(kube: &KubeCluster) {
    let namespace = "jobs";
    kube.create_namespace(namespace);
    kube.apply(
        namespace,
        &policy_manifest("once", "{memory: {}}", "sidecar: {auth: Token}"),
    );
    kube.wait_for_policy(namespace, "once");

    // The second policy only makes the operator mount a Secret, so its Redis server need not exist.
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "login"}, "stringData": {"password": "hunter2"},
    });
    kube.apply(namespace, &secret.to_string());
    let backend = "{redis: {url: 'redis://redis:6379', credentialsSecretRef: {name: login}}}";
    kube.apply(namespace, &policy_manifest("other", backend, ""));

    let script = r#"set -euo pipefail
url=$PAWL_URL/v1/locks/once
status() { curl -sS -o /dev/null -w '%{http_code}' "$@"; }
token="Authorization: Bearer $(cat $PAWL_TOKEN_FILE)"
[ "$(status -X POST -H "$token" $url/first)" = 200 ] || { echo "the first request has no lock"; exit 3; }
[ "$(status -X POST $url/second)" = 401 ] || { echo "no token is needed"; exit 4; }
[ "$(status -X POST -H "$token" --unix-socket $PAWL_SOCKET http://localhost/v1/locks/once/third)" = 200 ] || { echo "no socket"; exit 5; }
[ "$(status -X POST -H "$token" $url/first)" = 423 ] || { echo "two holders"; exit 6; }
[ ! -e /etc/pawl/secrets ] || { echo "secrets are mounted"; exit 7; }
[ "$(pawl run -n --policy once fourth -c 'echo $PAWL_KEY')" = fourth ] || { echo "pawl does not run"; exit 8; }
[[ $(cat /proc/mounts) = *"/usr/local/bin/pawl tmpfs ro,"* ]] || { echo "pawl is not read-only"; exit 9; }
echo "the application ends""#;
    kube.apply(
        namespace,
        &format!(
            "apiVersion: batch/v1\nkind: Job\nmetadata: {{name: once}}\nspec:\n  backoffLimit: 0\n  template:\n    metadata:\n      labels: {{pawl.dev/inject: 'true'}}\n      annotations: {{pawl.dev/policies: 'once,other', pawl.dev/socket: 'true', pawl.dev/cli: 'true'}}\n    spec:\n{}",
            pod_spec(script, 6)
        ),
    );

    kube.wait_until("the job completes", TIMEOUT_SECS, || {
        let job = kube.get(&["job", "-n", namespace, "once"]);
        if has_condition(&job, "Failed") {
            let log = kube.run(&["logs", "-n", namespace, "job/once", "-c", "app"]);
            panic!("the job failed: {log}");
        }
        has_condition(&job, "Complete").then_some(())
    });

    let pods = kube.get(&[
        "pods",
        "-n",
        namespace,
        "-l",
        "batch.kubernetes.io/job-name=once",
    ]);
    let pod = &pods["items"][0];
    let sidecar = &pod["spec"]["initContainers"][0];
    assert_eq!(sidecar["name"], "pawl-sidecar");
    assert_eq!(sidecar["restartPolicy"], "Always");
    // The sidecar must have the secrets mounted, or the script's check for them would prove
    // nothing.
    assert!(
        sidecar["volumeMounts"]
            .to_string()
            .contains("/etc/pawl/secrets"),
        "{sidecar}"
    );

    let exit_code = |status: &Value| status["state"]["terminated"]["exitCode"].clone();
    let app_code = exit_code(&pod["status"]["containerStatuses"][0]);
    let sidecar_code = exit_code(&pod["status"]["initContainerStatuses"][0]);
    assert_eq!((app_code, sidecar_code), (0.into(), 0.into()), "{pod}");

    let name = pod["metadata"]["name"].as_str().unwrap();
    let app_exited_at = first_log_time(kube, (namespace, name, "app"), "the application ends");
    let draining_at = first_log_time(kube, (namespace, name, "pawl-sidecar"), "draining");
    assert!(
        draining_at > app_exited_at,
        "the sidecar started draining at {draining_at}, the application exited at {app_exited_at}"
    );

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// Returns the time at which a container first logged a line that contains `text`. `source` is the
/// namespace, the pod and the container. The timestamps in a pod's status are too coarse, because
/// their resolution is one second.
fn first_log_time(
    kube: &KubeCluster,
    source: (&str, &str, &str),
    text: &str,
) -> k8s_openapi::jiff::Timestamp {
    let (namespace, pod, container) = source;
    let log = kube.run(&[
        "logs",
        "--timestamps",
        "-n",
        namespace,
        pod,
        "-c",
        container,
    ]);
    let line = log.lines().find(|line| line.contains(text));
    let line = line.unwrap_or_else(|| panic!("{container} never logged {text:?}: {log}"));
    line.split(' ').next().unwrap().parse().unwrap()
}

pub(super) fn a_pod_with_a_bad_annotation_is_refused_with_the_reason(kube: &KubeCluster) {
    let namespace = "bad";
    kube.create_namespace(namespace);

    for (annotation, expected) in [
        ("pawl.dev/port: '80'", "pawl.dev/port"),
        ("pawl.dev/polices: a", "pawl.dev/policies"),
        ("pawl.dev/socket: maybe", "pawl.dev/socket"),
        ("pawl.dev/cli: maybe", "pawl.dev/cli: `maybe`"),
        ("pawl.dev/resources: lots", "pawl.dev/resources"),
    ] {
        let refusal = kube
            .try_run(
                &["apply", "-n", namespace, "-f", "-"],
                &pod_manifest("bad", "a", annotation),
            )
            .expect_err(annotation);
        assert!(
            refusal.contains("denied the request") && refusal.contains(expected),
            "{annotation}: {refusal}"
        );
    }

    assert_eq!(
        kube.run(&["get", "pods", "-n", namespace, "-o", "name"]),
        ""
    );

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
