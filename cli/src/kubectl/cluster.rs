//! Finds the pods with sidecars, and runs `/pawl` in them. Both go through `kubectl`.

use std::{
    fmt,
    io::{self, IsTerminal as _, Write as _},
    process::{Command, Output, Stdio},
    sync::{
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    duration,
    error::{CliError, EXIT_UNAVAILABLE},
    text::printable,
};

const SIDECAR_CONTAINER: &str = "pawl-sidecar";
const POLICIES_ANNOTATION: &str = "pawl.dev/policies";
/// How many pods are asked at the same time.
const CONCURRENCY: usize = 16;
/// The timeout for listing the pods, which may include an interactive login.
const LIST_TIMEOUT: Duration = Duration::from_mins(5);

/// The options that select a cluster and its pods.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Pods")]
pub(super) struct ClusterOptions {
    /// The namespace of the pods. Default: the context's namespace
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// Query pods in all namespaces
    #[arg(short = 'A', long, global = true, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Query only the pods that match this label selector
    #[arg(short = 'l', long, global = true)]
    selector: Option<String>,
    /// The kubeconfig context to use
    #[arg(long, global = true)]
    context: Option<String>,
    /// The kubeconfig file to use
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<String>,
    /// The user to impersonate
    #[arg(long = "as", global = true, value_name = "USER")]
    impersonated_user: Option<String>,
    /// How long to wait for each pod
    #[arg(long, global = true, default_value = "15s", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Duration,
}

/// A pod that has a sidecar.
#[derive(Clone, Debug, Serialize)]
pub(super) struct SidecarPod {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl fmt::Display for SidecarPod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A pod that has not responded.
#[derive(Debug, Serialize)]
pub(super) struct PodFailure {
    pub(super) pod: SidecarPod,
    pub(super) error: String,
}

/// The selected pods that have to do with Pawl.
#[derive(Debug, Default)]
pub(super) struct PodList {
    /// The pods whose sidecar is running. The pod itself may be starting or terminating.
    pub(super) with_sidecar: Vec<SidecarPod>,
    /// The pods whose sidecar is not running, although they have not ended.
    pub(super) with_stopped_sidecar: Vec<SidecarPod>,
    /// The pods that name a policy but have no sidecar, as `NAMESPACE/NAME`.
    pub(super) without_sidecar: Vec<String>,
}

impl ClusterOptions {
    pub(super) fn list_pods(&self) -> Result<PodList, CliError> {
        let mut kubectl = self.kubectl();
        kubectl.args(["get", "pods", "--output=json"]);
        kubectl.args(flag("namespace", self.namespace.as_ref()));
        kubectl.args(flag("selector", self.selector.as_ref()));
        kubectl.args(self.all_namespaces.then_some("--all-namespaces"));

        let pods: Value = run(&mut kubectl, LIST_TIMEOUT)
            .and_then(into_text)
            .and_then(|output| serde_json::from_str(&output).map_err(|error| error.to_string()))
            .map_err(|error| CliError::Unavailable(format!("cannot list the pods: {error}")))?;

        let mut list = PodList::default();
        for pod in array_items(&pods["items"]) {
            list.add(pod);
        }
        Ok(list)
    }

    /// Runs a subcommand of `/pawl` in a pod's sidecar, and returns its text or the error.
    pub(super) fn run_pawl(
        &self,
        pod: &SidecarPod,
        subcommand: &str,
        args: &[&str],
    ) -> Result<String, String> {
        let output = self.exec(pod, subcommand, args)?;
        Ok(output.lines().map(escape).collect::<Vec<_>>().join("\n"))
    }

    /// Like [`Self::run_pawl`], but for a subcommand that prints JSON.
    pub(super) fn query_pawl<T: DeserializeOwned>(
        &self,
        pod: &SidecarPod,
        subcommand: &str,
        args: &[&str],
    ) -> Result<T, String> {
        serde_json::from_str(&self.exec(pod, subcommand, args)?)
            .and_then(|response| serde_json::from_value(escape_json(response)))
            .map_err(|error| format!("cannot parse the sidecar's response: {error}"))
    }

    /// Returns the output as it is, which the caller must escape. The container's environment has
    /// the sidecar's address, and the token file if there is one.
    fn exec(&self, pod: &SidecarPod, subcommand: &str, args: &[&str]) -> Result<String, String> {
        let mut kubectl = self.kubectl();
        kubectl
            .args(["exec", "--namespace", &pod.namespace, &pod.name])
            .args(["--container", SIDECAR_CONTAINER, "--", "/pawl", subcommand])
            .arg("--connect=0s")
            .args(args)
            .stdin(Stdio::null());

        let text = run(&mut kubectl, self.timeout).and_then(|output| {
            // `pawl status` prints its result, and then exits with this code if locks are stopped.
            let is_unavailable = output.status.code() == Some(EXIT_UNAVAILABLE.into());
            if is_unavailable && !output.stdout.is_empty() {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            into_text(output)
        });
        text.map_err(|error| escape(&error))
    }

    fn kubectl(&self) -> Command {
        let mut kubectl = Command::new("kubectl");
        kubectl.args(flag("context", self.context.as_ref()));
        kubectl.args(flag("kubeconfig", self.kubeconfig.as_ref()));
        kubectl.args(flag("as", self.impersonated_user.as_ref()));
        kubectl
    }
}

impl PodList {
    /// Adds a pod, given as its API object, to the list that it belongs to, if any.
    fn add(&mut self, pod: &Value) {
        let [namespace, name] = ["namespace", "name"]
            .map(|field| pod["metadata"][field].as_str().map_or_default(printable));

        let has_ended = matches!(
            pod["status"]["phase"].as_str(),
            Some("Succeeded" | "Failed")
        );

        if find_sidecar(&pod["spec"], ["initContainers", "containers"]).is_none() {
            if pod["metadata"]["annotations"][POLICIES_ANNOTATION].is_string() && !has_ended {
                self.without_sidecar.push(format!("{namespace}/{name}"));
            }
            return;
        }

        // A sidecar that is not running has neither leases nor waiters.
        let status = find_sidecar(
            &pod["status"],
            ["initContainerStatuses", "containerStatuses"],
        );
        if status.is_some_and(|status| status["state"]["running"].is_object()) {
            self.with_sidecar.push(SidecarPod { namespace, name });
        } else if !has_ended {
            self.with_stopped_sidecar
                .push(SidecarPod { namespace, name });
        }
    }
}

/// Escapes the control characters in text from a pod. Whoever created the pod chooses that text,
/// and could otherwise send commands to the user's terminal, or forge lines of the output.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        // These ranges have the line separators and the controls for the direction of text.
        let is_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if character.is_control() || is_layout {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Applies [`escape`] to every string in a JSON document.
fn escape_json(value: Value) -> Value {
    match value {
        Value::String(text) => escape(&text).into(),
        Value::Array(items) => items.into_iter().map(escape_json).collect(),
        Value::Object(fields) => {
            let fields = fields.into_iter();
            fields
                .map(|(name, value)| (escape(&name), escape_json(value)))
                .collect()
        }
        other => other,
    }
}

/// Returns the sidecar's entry from one of two lists of containers.
fn find_sidecar<'a>(parent: &'a Value, lists: [&str; 2]) -> Option<&'a Value> {
    lists
        .into_iter()
        .flat_map(|list| array_items(&parent[list]))
        .find(|container| container["name"] == SIDECAR_CONTAINER)
}

fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn flag(name: &str, value: Option<&String>) -> Option<String> {
    value.map(|value| format!("--{name}={value}"))
}

/// Runs kubectl until it exits, or for at most `timeout`.
fn run(kubectl: &mut Command, timeout: Duration) -> Result<Output, String> {
    let child = kubectl
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let child = child.map_err(|error| format!("cannot run kubectl: {error}"))?;
    let process = Pid::from_child(&child);

    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output()));
    let Ok(output) = receiver.recv_timeout(timeout) else {
        // This fails only if kubectl has just exited.
        let _ = kill_process(process, Signal::KILL);
        return Err(format!(
            "no response within {}; the sidecar may be frozen, or its node unreachable",
            duration::format(timeout)
        ));
    };

    output.map_err(|error| error.to_string())
}

/// Returns the standard output of kubectl. The error is the last message that it printed.
fn into_text(output: Output) -> Result<String, String> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let errors = String::from_utf8_lossy(&output.stderr);
    let mut lines = errors.lines();
    let message = lines.rfind(|line| !line.is_empty() && !line.starts_with("command terminated"));
    Err(message.map_or_else(|| format!("kubectl failed: {}", output.status), Into::into))
}

/// Calls `ask` for each item, [`CONCURRENCY`] at a time, and returns the results in order. Shows
/// the progress on a terminal.
pub(super) fn ask_each<T: Sync, R: Send>(items: &[T], ask: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let (sender, receiver) = mpsc::channel();
    let mut results = Vec::new();

    thread::scope(|scope| {
        for _ in 0..CONCURRENCY.min(items.len()) {
            let (sender, next, ask) = (sender.clone(), &next, &ask);
            scope.spawn(move || {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(index) else {
                        return;
                    };
                    // The receiver outlives all threads.
                    let _ = sender.send((index, ask(item)));
                }
            });
        }
        drop(sender);

        for result in receiver {
            results.push(result);
            show_progress(&format!("{} of {} pods", results.len(), items.len()));
        }
    });
    show_progress("");

    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Replaces the terminal's current line. Does nothing if standard error is not a terminal.
fn show_progress(text: &str) {
    if io::stderr().is_terminal() {
        let _ = write!(io::stderr(), "\r\x1b[K{text}");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_is_asked_whenever_its_sidecar_runs() {
        let mut list = PodList::default();
        for (name, phase, state) in [
            ("starting", "Pending", "running"),
            ("pulling", "Pending", "waiting"),
            ("terminating", "Running", "running"),
            ("done", "Succeeded", "terminated"),
        ] {
            let status = json!({ "name": SIDECAR_CONTAINER, "state": { state: {} } });
            list.add(&json!({
                "metadata": { "namespace": "shop", "name": name },
                "spec": { "initContainers": [{ "name": SIDECAR_CONTAINER }] },
                "status": { "phase": phase, "initContainerStatuses": [status] },
            }));
        }

        let names: Vec<_> = list.with_sidecar.iter().map(|pod| &pod.name).collect();
        assert_eq!(names, ["starting", "terminating"]);
    }

    #[test]
    fn many_pods_are_asked_in_parallel_but_not_all_at_once() {
        let (running, peak) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let pods: Vec<usize> = (0..4 * CONCURRENCY).collect();

        let results = ask_each(&pods, |pod| {
            let count = running.fetch_add(1, Ordering::SeqCst) + 1;
            peak.fetch_max(count, Ordering::SeqCst);
            thread::sleep(Duration::from_millis(50));
            running.fetch_sub(1, Ordering::SeqCst);
            *pod
        });

        assert_eq!(results, pods);
        assert!((2..=CONCURRENCY).contains(&peak.into_inner()));
    }
}
