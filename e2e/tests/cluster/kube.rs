//! Controls the cluster under test with kubectl and helm.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use pawl_e2e::{
    chart::helm::Helm,
    cluster::{ClusterLayout, images::TestImage},
    programs::kubernetes_dir,
};
use pawl_fixtures::wait::wait_for;
use pawl_kit::clock::Clock;
use serde_json::Value;

use super::lifecycle;

/// The usual timeout for a condition in the cluster, in seconds. It is long enough for pods to
/// start on a busy machine.
pub(super) const TIMEOUT_SECS: u64 = 120;

/// The timeout for one kubectl command, in seconds.
const KUBECTL_TIMEOUT_SECS: u64 = 150;

/// The cluster under test. If the tests started it, dropping this value stops it.
pub(super) struct KubeCluster {
    kubeconfig: PathBuf,
    /// `None` for an external cluster.
    own_layout: Option<ClusterLayout>,
    _reaper: Option<lifecycle::Reaper>,
    clock: Clock,
    helm: Helm,
    /// The namespaces that existed before the tests, as `namespace/NAME`.
    initial_namespaces: Vec<String>,
}

impl KubeCluster {
    /// Starts a cluster with the given images. If `PAWL_CLUSTER_KUBECONFIG` is set, uses that
    /// cluster instead, which must already have the images.
    pub(super) fn start(images: &[TestImage]) -> Self {
        // `KUBECONFIG` is ignored, because a developer who runs the tests may have it set to an
        // unrelated cluster.
        let external = std::env::var_os("PAWL_CLUSTER_KUBECONFIG").filter(|path| !path.is_empty());
        let own_layout = external.is_none().then(lifecycle::layout);

        Self::new(own_layout, || {
            external.map_or_else(|| lifecycle::start_cluster(images), PathBuf::from)
        })
    }

    /// Starts a second cluster that uses only IPv6 addresses.
    pub(super) fn start_ipv6() -> Self {
        let layout = lifecycle::ipv6_layout();
        Self::new(Some(layout.clone()), || {
            lifecycle::start_ipv6_cluster(&layout)
        })
    }

    /// `start` starts the cluster if necessary, and returns the path of its kubeconfig.
    fn new(own_layout: Option<ClusterLayout>, start: impl FnOnce() -> PathBuf) -> Self {
        let reaper = own_layout.as_ref().map(lifecycle::Reaper::start);
        let mut kube = Self {
            kubeconfig: start(),
            own_layout,
            _reaper: reaper,
            clock: Clock::system(),
            helm: Helm::new(),
            initial_namespaces: Vec::new(),
        };
        kube.initial_namespaces = kube.namespaces();
        kube
    }

    /// Returns the path of the cluster's kubeconfig file.
    pub(super) fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// Runs kubectl with `input` on its stdin. Returns its stdout, or on failure its stderr
    /// followed by its stdout.
    pub(super) fn try_run(&self, args: &[&str], input: &str) -> Result<String, String> {
        let mut child = self.kubectl_command(args).spawn().unwrap();
        // The write fails if kubectl does not read its input, which is harmless.
        drop(child.stdin.take().unwrap().write_all(input.as_bytes()));
        let output = child.wait_with_output().unwrap();

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr) + &text(&output.stdout))
        }
    }

    fn kubectl_command(&self, args: &[&str]) -> Command {
        // With `timeout`, a command that hangs fails the test with a message that shows its
        // arguments.
        let mut kubectl = Command::new("timeout");
        kubectl
            .arg(KUBECTL_TIMEOUT_SECS.to_string())
            .arg(kubernetes_dir().join("kubectl"))
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        kubectl
    }

    /// Runs kubectl and returns its stdout. Panics if it fails.
    pub(super) fn run(&self, args: &[&str]) -> String {
        self.try_run(args, "")
            .unwrap_or_else(|error| panic!("kubectl {}: {error}", args.join(" ")))
    }

    /// Returns an object or a list as JSON, or null if it does not exist.
    pub(super) fn get(&self, args: &[&str]) -> Value {
        let args = [&["get", "-o", "json", "--ignore-not-found"], args].concat();
        serde_json::from_str(&self.run(&args)).unwrap_or(Value::Null)
    }

    /// Applies YAML or JSON documents with `kubectl apply`.
    pub(super) fn apply(&self, namespace: &str, documents: &str) {
        self.try_run(&["apply", "-n", namespace, "-f", "-"], documents)
            .unwrap_or_else(|error| panic!("apply: {error}\n{documents}"));
    }

    /// Runs a script in a pod's `app` container. The call returns only when no process has the
    /// script's output open any more, so background processes must redirect theirs.
    pub(super) fn exec(&self, namespace: &str, pod: &str, script: &str) -> Result<String, String> {
        self.try_run(
            &[
                "exec",
                "-n",
                namespace,
                pod,
                "-c",
                "app",
                "--",
                "/bin/bash",
                "-c",
                script,
            ],
            "",
        )
    }

    /// Returns the log of a pod's `app` container.
    pub(super) fn log(&self, namespace: &str, pod: &str) -> String {
        self.run(&["logs", "-n", namespace, pod, "-c", "app"])
    }

    /// Follows a container's log until the container exits. Each line starts with the kubelet's
    /// timestamp.
    pub(super) fn follow_log(&self, namespace: &str, pod: &str, container: &str) -> Child {
        let args = [
            "logs",
            "-f",
            "--timestamps",
            "-n",
            namespace,
            pod,
            "-c",
            container,
        ];
        self.kubectl_command(&args).spawn().unwrap()
    }

    /// Sends a `GET` request to a Service through the API server's proxy, and returns the response
    /// body. `target` has the form `SERVICE:PORT/path`.
    pub(super) fn proxy_get(&self, namespace: &str, target: &str) -> Option<String> {
        let (service, path) = target.split_once('/').unwrap();
        let path = format!("/api/v1/namespaces/{namespace}/services/{service}/proxy/{path}");
        self.try_run(&["get", "--raw", &path], "").ok()
    }

    /// Returns the layout of the cluster if the tests started it. Returns `None` for an external
    /// cluster, whose processes the tests must not stop.
    pub(super) fn own_layout(&self) -> Option<ClusterLayout> {
        self.own_layout.clone()
    }

    /// Creates a namespace that enforces the Pod Security Standard `restricted`.
    pub(super) fn create_namespace(&self, name: &str) {
        self.apply(
            "default",
            &format!(
                "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {name}\n  labels:\n    pod-security.kubernetes.io/enforce: restricted\n"
            ),
        );
    }

    /// Deletes all namespaces that the tests have created, and waits until they are gone.
    pub(super) fn delete_test_namespaces(&self) {
        let mut created = self.namespaces();
        created.retain(|namespace| !self.initial_namespaces.contains(namespace));

        if !created.is_empty() {
            let mut args = vec!["delete", "--ignore-not-found"];
            args.extend(created.iter().map(String::as_str));
            self.run(&args);
        }
    }

    fn namespaces(&self) -> Vec<String> {
        let names = self.run(&["get", "namespaces", "-o", "name"]);
        names.lines().map(str::to_owned).collect()
    }

    /// Calls `check` four times a second until it returns a value, and returns that value. Panics
    /// after the timeout.
    #[expect(
        clippy::unused_self,
        reason = "it reads like the cluster's other waits"
    )]
    pub(super) fn wait_until<T>(
        &self,
        description: &str,
        timeout_secs: u64,
        mut check: impl FnMut() -> Option<T>,
    ) -> T {
        wait_for(description)
            .within(Duration::from_secs(timeout_secs))
            .every(Duration::from_millis(250))
            .block_until_ok(|| check().ok_or(false))
    }

    /// Returns the current time on the boot clock, for measuring durations.
    pub(super) fn now(&self) -> pawl_lock::Instant {
        self.clock.now()
    }

    /// Waits until the operator has rendered a policy into its ConfigMap, which it creates empty.
    /// A pod that starts earlier can become ready without the policy.
    pub(super) fn wait_for_policy(&self, namespace: &str, policy: &str) {
        let name = format!("pawl-policy-{policy}");
        self.wait_until(&format!("{policy} is rendered"), TIMEOUT_SECS, || {
            let map = self.get(&["configmap", "-n", namespace, &name]);
            map["data"].is_object().then_some(())
        });
    }

    /// Waits until a pod is ready.
    pub(super) fn wait_for_pod(&self, namespace: &str, pod: &str) {
        self.wait_until(&format!("{pod} is ready"), TIMEOUT_SECS, || {
            has_condition(&self.get(&["pod", "-n", namespace, pod]), "Ready").then_some(())
        });
    }

    /// Runs `helm` against this cluster.
    pub(super) fn helm(&self, args: &[&str]) -> Result<String, String> {
        let kubeconfig = self.kubeconfig.display().to_string();
        self.helm
            .run(args.iter().copied().chain(["--kubeconfig", &kubeconfig]))
    }

    /// Runs `helm upgrade --install` for a chart and waits until the release is ready.
    /// `string_values` is passed with `--set-string`, for strings that look like numbers.
    pub(super) fn install_chart(
        &self,
        name: &str,
        chart: &Path,
        namespace: &str,
        values: &str,
        string_values: &str,
    ) {
        let path = chart.display().to_string();
        self.helm(&[
            "upgrade",
            "--install",
            name,
            &path,
            "--namespace",
            namespace,
            "--create-namespace",
            "--wait",
            "--timeout",
            "3m",
            "--set",
            values,
            "--set-string",
            string_values,
        ])
        .unwrap_or_else(|error| panic!("helm upgrade --install {name}: {error}"));
    }

    /// Prints the state of the cluster after a failure.
    pub(super) fn dump_state(&self) {
        for args in [
            &[
                "get",
                "pods,lockpolicies,deployments,jobs",
                "-A",
                "-o",
                "wide",
            ][..],
            &["get", "events", "-A", "--sort-by=.lastTimestamp"],
            &[
                "logs",
                "-n",
                "pawl-system",
                "-l",
                "app.kubernetes.io/name=pawl",
                "--tail=30",
            ],
        ] {
            let output = self.try_run(args, "").unwrap_or_else(|error| error);
            println!("--- kubectl {}\n{output}", args.join(" "));
        }

        // kubectl cannot print logs across namespaces, so fetch them pod by pod.
        let pods = self.try_run(
            &[
                "get",
                "pods",
                "-A",
                "--no-headers",
                "-o",
                "custom-columns=:.metadata.namespace,:.metadata.name",
            ],
            "",
        );
        for line in pods.unwrap_or_default().lines() {
            let Some((namespace, pod)) = line.split_once(char::is_whitespace) else {
                continue;
            };

            let args = [
                "logs",
                "-n",
                namespace,
                pod.trim(),
                "--all-containers",
                "--tail=15",
                "--prefix",
            ];
            let output = self.try_run(&args, "").unwrap_or_else(|error| error);
            println!("--- logs of {namespace}/{}\n{output}", pod.trim());
        }
    }
}

impl Drop for KubeCluster {
    fn drop(&mut self) {
        if let Some(layout) = &self.own_layout {
            lifecycle::stop_cluster(layout);
        }
    }
}

/// Returns whether an object has the given condition with the status `True`.
pub(super) fn has_condition(object: &Value, condition: &str) -> bool {
    object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|entry| entry["type"] == condition && entry["status"] == "True")
}
