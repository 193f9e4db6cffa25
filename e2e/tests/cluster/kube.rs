//! Controls the cluster under test with kubectl and helm.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread::sleep,
    time::Duration,
};

use pawl_e2e::{
    chart::helm::Helm,
    cluster::{Layout, images::Image},
    programs::kubernetes,
};
use pawl_kit::clock::Clock;
use serde_json::Value;

use super::lifecycle;

/// The usual timeout for a condition in the cluster, in seconds. It is long enough for pods to
/// start on a busy machine.
pub(super) const PATIENCE: u64 = 120;

/// The timeout for one kubectl command, in seconds.
const LONGEST: u64 = 150;

/// The cluster under test. If the tests started it, dropping this value stops it.
pub(super) struct Kube {
    kubeconfig: PathBuf,
    /// `None` for an external cluster.
    own: Option<Layout>,
    clock: Clock,
    helm: Helm,
}

impl Kube {
    /// Starts a cluster with the given images. If `PAWL_CLUSTER_KUBECONFIG` is set, uses that
    /// cluster instead, which must already have the images.
    pub(super) fn start(images: &[Image]) -> Self {
        // `KUBECONFIG` is ignored, because a developer who runs the tests may have it set to an
        // unrelated cluster.
        let given = std::env::var_os("PAWL_CLUSTER_KUBECONFIG").filter(|path| !path.is_empty());
        let own = given.is_none().then(lifecycle::layout);
        let kubeconfig = given.map_or_else(|| lifecycle::up(images), PathBuf::from);

        Self::at(kubeconfig, own)
    }

    /// Starts a second cluster that uses only IPv6 addresses.
    pub(super) fn of_ipv6() -> Self {
        let layout = lifecycle::layout_of_ipv6();
        Self::at(lifecycle::up_with_ipv6(&layout), Some(layout))
    }

    fn at(kubeconfig: PathBuf, own: Option<Layout>) -> Self {
        Self {
            kubeconfig,
            own,
            clock: Clock::system(),
            helm: Helm::new(),
        }
    }

    /// Returns the path of the cluster's kubeconfig file.
    pub(super) fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// Runs kubectl with `input` on its stdin. Returns its stdout, or on failure its stderr
    /// followed by its stdout.
    pub(super) fn ask(&self, words: &[&str], input: &str) -> Result<String, String> {
        let mut child = self.kubectl(words).spawn().unwrap();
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

    fn kubectl(&self, words: &[&str]) -> Command {
        // With `timeout`, a command that hangs fails the test with a message that shows its
        // arguments.
        let mut kubectl = Command::new("timeout");
        kubectl
            .arg(LONGEST.to_string())
            .arg(kubernetes().join("kubectl"))
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        kubectl
    }

    /// Runs kubectl and returns its stdout. Panics if it fails.
    pub(super) fn run(&self, words: &[&str]) -> String {
        self.ask(words, "")
            .unwrap_or_else(|error| panic!("kubectl {}: {error}", words.join(" ")))
    }

    /// Returns an object or a list as JSON, or null if it does not exist.
    pub(super) fn get(&self, words: &[&str]) -> Value {
        let words = [&["get", "-o", "json", "--ignore-not-found"], words].concat();
        serde_json::from_str(&self.run(&words)).unwrap_or(Value::Null)
    }

    /// Applies YAML or JSON documents with `kubectl apply`.
    pub(super) fn apply(&self, namespace: &str, documents: &str) {
        self.ask(&["apply", "-n", namespace, "-f", "-"], documents)
            .unwrap_or_else(|error| panic!("apply: {error}\n{documents}"));
    }

    /// Runs a script in a pod's `app` container. The call returns only when no process has the
    /// script's output open any more, so background processes must redirect theirs.
    pub(super) fn exec(&self, namespace: &str, pod: &str, script: &str) -> Result<String, String> {
        self.ask(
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
    pub(super) fn follow(&self, namespace: &str, pod: &str, container: &str) -> Child {
        let words = [
            "logs",
            "-f",
            "--timestamps",
            "-n",
            namespace,
            pod,
            "-c",
            container,
        ];
        self.kubectl(&words).spawn().unwrap()
    }

    /// Sends a `GET` request to a Service through the API server's proxy, and returns the response
    /// body. `target` has the form `SERVICE:PORT/path`.
    pub(super) fn proxy(&self, namespace: &str, target: &str) -> Option<String> {
        let (service, path) = target.split_once('/').unwrap();
        let path = format!("/api/v1/namespaces/{namespace}/services/{service}/proxy/{path}");
        self.ask(&["get", "--raw", &path], "").ok()
    }

    /// Returns the layout of the cluster if the tests started it. Returns `None` for an external
    /// cluster, whose processes the tests must not stop.
    pub(super) fn own(&self) -> Option<Layout> {
        self.own.clone()
    }

    /// Creates a namespace that enforces the Pod Security Standard `restricted`.
    pub(super) fn namespace(&self, name: &str) {
        self.apply(
            "default",
            &format!(
                "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {name}\n  labels:\n    pod-security.kubernetes.io/enforce: restricted\n"
            ),
        );
    }

    /// Calls `check` four times a second until it returns a value, and returns that value. Panics
    /// after the timeout.
    pub(super) fn until<T>(
        &self,
        what: &str,
        seconds: u64,
        mut look: impl FnMut() -> Option<T>,
    ) -> T {
        let start = self.clock.now();
        loop {
            if let Some(found) = look() {
                return found;
            }

            let waited = self.clock.now().saturating_since(start);
            assert!(
                waited < Duration::from_secs(seconds),
                "timed out after {seconds} s waiting until {what}"
            );
            sleep(Duration::from_millis(250));
        }
    }

    /// Returns the current time on the boot clock, for measuring durations.
    pub(super) fn now(&self) -> pawl_lock::Instant {
        self.clock.now()
    }

    /// Waits until a pod is ready.
    pub(super) fn ready(&self, namespace: &str, pod: &str) {
        self.until(&format!("{pod} is ready"), PATIENCE, || {
            is_true(&self.get(&["pod", "-n", namespace, pod]), "Ready").then_some(())
        });
    }

    /// Runs `helm` against this cluster.
    pub(super) fn helm(&self, words: &[&str]) -> Result<String, String> {
        let kubeconfig = self.kubeconfig.display().to_string();
        self.helm
            .run(words.iter().copied().chain(["--kubeconfig", &kubeconfig]))
    }

    /// Runs `helm upgrade --install` for a chart and waits until the release is ready.
    /// `string_values` is passed with `--set-string`, for strings that look like numbers.
    pub(super) fn release(
        &self,
        name: &str,
        chart: &Path,
        namespace: &str,
        values: &str,
        texts: &str,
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
            texts,
        ])
        .unwrap_or_else(|error| panic!("helm upgrade --install {name}: {error}"));
    }

    /// Prints the state of the cluster after a failure.
    pub(super) fn dump(&self) {
        for words in [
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
            let said = self.ask(words, "").unwrap_or_else(|error| error);
            println!("--- kubectl {}\n{said}", words.join(" "));
        }

        // kubectl cannot print logs across namespaces, so fetch them pod by pod.
        let pods = self.ask(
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

            let words = [
                "logs",
                "-n",
                namespace,
                pod.trim(),
                "--all-containers",
                "--tail=15",
                "--prefix",
            ];
            let said = self.ask(&words, "").unwrap_or_else(|error| error);
            println!("--- logs of {namespace}/{}\n{said}", pod.trim());
        }
    }
}

impl Drop for Kube {
    fn drop(&mut self) {
        if let Some(layout) = &self.own {
            lifecycle::down(layout);
        }
    }
}

/// Returns whether an object has the given condition with the status `True`.
pub(super) fn is_true(object: &Value, condition: &str) -> bool {
    object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|one| one["type"] == condition && one["status"] == "True")
}
