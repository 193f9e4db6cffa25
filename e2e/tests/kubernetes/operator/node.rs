//! Simulates a node, which runs a sidecar process for each pod and updates its mounted policies.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::Path, time::Duration};

use http::Method;
use hyper::body::Bytes;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{
    Api, Client,
    api::{Patch, PatchParams, PostParams},
};
use pawl_e2e::{http::HttpConnection, sidecar::SidecarProcess};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{sync::watch, task::JoinSet, time::sleep};

use super::harness::{OperatorHarness, wait_for_operator};

/// A simulated node that runs the pods of one namespace.
pub(super) struct SimulatedNode {
    client: Client,
    namespace: String,
    pub(super) pods: Vec<RunningPod>,
    /// The annotation `pawl.dev/leader` of the pods that are created from now on.
    pub(super) leader_key: Option<String>,
    /// Whether the pods that are created from now on have a node, but lack an address until
    /// [`Self::mark_running`]. The operator cannot poll them before that.
    pub(super) delays_status: bool,
    /// Whether the pods that are created from now on run the sidecar of the other version.
    pub(super) runs_other_version: bool,
    /// The first value of [`RunningPod::is_mount_stuck`] in the pods that are created from now on.
    pub(super) starts_with_stuck_mount: bool,
    kubelets: JoinSet<()>,
}

/// A pod and the process of its sidecar.
pub(super) struct RunningPod {
    pub(super) name: String,
    pub(super) sidecar: SidecarProcess,
    /// While this is true, the kubelet does not update the pod's mount.
    pub(super) is_mount_stuck: watch::Sender<bool>,
}

impl SimulatedNode {
    pub(super) async fn new(harness: &OperatorHarness, namespace: &str) -> Self {
        harness.server.create_namespace(namespace).await;
        Self {
            client: harness.client.clone(),
            namespace: namespace.to_owned(),
            pods: Vec::new(),
            leader_key: None,
            delays_status: false,
            runs_other_version: false,
            starts_with_stuck_mount: false,
            kubelets: JoinSet::new(),
        }
    }

    /// Creates a pod that references the comma-separated `policies`, and starts a sidecar process
    /// and a simulated kubelet for it. Asserts that the webhook injected the sidecar container.
    pub(super) async fn run_pod(&mut self, name: &str, policies: &str) {
        let directory = TempDir::with_prefix("pawl-node-").expect("the directory can be created");
        let mount = directory.path().join("policies");
        fs::create_dir(&mount).expect("the directory can be created");
        let leader = self
            .leader_key
            .as_ref()
            .map(|key| ("PAWL_LEADER", key.into()));
        let sidecar = if self.runs_other_version {
            SidecarProcess::start_other_version(leader.as_slice(), name, &mount).await
        } else {
            SidecarProcess::start_with_policy_dir(leader.as_slice(), name, &mount).await
        };

        let pod = self.create_pod(name, policies, Some(sidecar.admin)).await;
        assert_eq!(
            pod.spec
                .and_then(|spec| spec.init_containers)
                .map(|containers| containers[0].name.clone()),
            Some("pawl-sidecar".to_owned()),
            "the webhook injects the sidecar"
        );

        let is_mount_stuck = watch::Sender::new(self.starts_with_stuck_mount);
        self.kubelets.spawn(run_kubelet(
            self.client.clone(),
            self.namespace.clone(),
            name.to_owned(),
            policies.to_owned(),
            directory,
            is_mount_stuck.subscribe(),
        ));
        self.pods.push(RunningPod {
            name: name.to_owned(),
            sidecar,
            is_mount_stuck,
        });
    }

    /// Creates only the pod object, and marks it as running with its admin server at `admin`, by
    /// default `127.0.0.1:4601`.
    pub(super) async fn create_pod(
        &self,
        name: &str,
        policies: &str,
        admin: Option<SocketAddr>,
    ) -> Pod {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &self.namespace);
        let port = admin.map_or(4601, |admin| admin.port()).to_string();
        let mut pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "name": name, "labels": {"pawl.dev/inject": "true"},
                "annotations": {"pawl.dev/policies": policies, "pawl.dev/admin-port": port},
            },
            "spec": {"containers": [{"name": "app", "image": "app:1"}]},
        });
        if let Some(key) = &self.leader_key {
            pod["metadata"]["annotations"]["pawl.dev/leader"] = json!(key);
        }
        if self.delays_status {
            pod["spec"]["nodeName"] = json!("node");
        }

        let pod = serde_json::from_value(pod).expect("a valid pod");
        let created = api
            .create(&PostParams::default(), &pod)
            .await
            .unwrap_or_else(|error| panic!("the pod {name} was rejected: {error}"));

        if !self.delays_status {
            self.mark_running(name, admin).await;
        }
        created
    }

    /// Writes the status of a running pod, with the IP address of `admin`.
    pub(super) async fn mark_running(&self, name: &str, admin: Option<SocketAddr>) {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &self.namespace);
        let address = admin.map_or_else(|| "127.0.0.1".to_owned(), |admin| admin.ip().to_string());
        let status = json!({"status": {
            "phase": "Running", "podIP": address, "podIPs": [{"ip": address}],
        }});
        api.patch_status(name, &PatchParams::default(), &Patch::Merge(status))
            .await
            .expect("a status can be written");
    }
}

impl RunningPod {
    /// Returns the generation of the policy that the sidecar serves. Returns `None` if the sidecar
    /// does not have the policy or cannot be reached.
    pub(super) async fn served_generation(&self, policy: &str) -> Option<i64> {
        let mut admin = HttpConnection::open(self.sidecar.admin).await.ok()?;
        let (_, body) = admin
            .send(Method::GET, "/status", Bytes::new())
            .await
            .ok()?;

        let status: Value = serde_json::from_slice(&body).ok()?;
        let policies = status["policies"].as_array()?;
        let found = policies.iter().find(|row| row["name"] == policy)?;
        found["observedGeneration"].as_i64()
    }

    /// Waits until the sidecar serves this generation of the policy, or, for `None`, until it no
    /// longer serves the policy.
    pub(super) async fn wait_for_generation(&self, policy: &str, generation: Option<i64>) {
        wait_for_operator(&format!("{} to serve generation {generation:?}", self.name))
            .with_log(&|| self.sidecar.log())
            .until(async || self.served_generation(policy).await == generation)
            .await;
    }
}

/// Simulates the kubelet by copying a pod's policy ConfigMaps into its mount.
///
/// The mount is updated only when the pod's `pawl.dev/policy-sum` annotation changes. Without a
/// change to the pod, a real kubelet takes up to a minute.
async fn run_kubelet(
    client: Client,
    namespace: String,
    name: String,
    policies: String,
    directory: TempDir,
    is_stuck: watch::Receiver<bool>,
) {
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let maps: Api<ConfigMap> = Api::namespaced(client, &namespace);

    let mut last_sum = None;
    for version in 0.. {
        let Ok(pod) = pods.get(&name).await else {
            return;
        };
        let annotations = pod.metadata.annotations.unwrap_or_default();
        let sum = annotations.get("pawl.dev/policy-sum").cloned();

        if (version == 0 || last_sum != sum) && !*is_stuck.borrow() {
            let mut files = BTreeMap::new();
            for policy in policies.split(',') {
                let map = maps.get_opt(&format!("pawl-policy-{policy}")).await;
                files.extend(
                    map.ok()
                        .flatten()
                        .and_then(|map| map.data)
                        .unwrap_or_default(),
                );
            }
            update_mount(directory.path(), version, &files);
            last_sum = sum;
        }

        sleep(Duration::from_millis(100)).await;
    }
}

/// Replaces the mounted files atomically, as the kubelet does: writes them to a new directory, and
/// points the `..data` symlink at it.
fn update_mount(directory: &Path, version: u32, files: &BTreeMap<String, String>) {
    let mount = directory.join("policies");
    let data = format!("..{version}");
    fs::create_dir(mount.join(&data)).expect("the directory can be created");
    for (file, text) in files {
        fs::write(mount.join(&data).join(file), text).expect("the directory is writable");
    }

    std::os::unix::fs::symlink(&data, mount.join("..next")).expect("the link can be created");
    fs::rename(mount.join("..next"), mount.join("..data")).expect("a link can be swapped");

    // Each visible file is a symlink into `..data`. Remove the stale links and add the missing
    // ones.
    let entries = fs::read_dir(&mount).expect("the directory is readable");
    let names = entries
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned());
    for stale in names.filter(|name| !name.starts_with("..") && !files.contains_key(name)) {
        fs::remove_file(mount.join(stale)).expect("a link can be removed");
    }
    for file in files.keys() {
        let _ = std::os::unix::fs::symlink(Path::new("..data").join(file), mount.join(file));
    }
}
