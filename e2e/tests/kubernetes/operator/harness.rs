//! The harness of the operator tests: an API server with the chart installed, and operator
//! processes that connect to it.

use std::{collections::BTreeMap, ffi::OsString, time::Duration};

use http::{Method, StatusCode};
use hyper::body::Bytes;
use k8s_openapi::api::{
    admissionregistration::v1::MutatingWebhookConfiguration,
    core::v1::{Pod, Service},
};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use pawl_crds::LockPolicy;
use pawl_e2e::{
    chart::{chart_dir, helm::Helm},
    http::HttpConnection,
    server::{
        ChildProcess, ProgramSpec, free_port,
        kubernetes::{ApiAccount, KubernetesOptions, KubernetesServer},
    },
};
use pawl_fixtures::wait::{Poller, wait_for};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::Instant;

pub(super) const NAMESPACE: &str = "pawl-system";
/// The timeout for operations that a test does not measure. It is generous, for busy machines.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls every 20 ms for up to [`TIMEOUT`].
pub(super) fn wait_for_operator(description: &str) -> Poller<'_> {
    wait_for(description)
        .within(TIMEOUT)
        .every(Duration::from_millis(20))
}

/// An API server with the chart `pawl` installed.
pub(super) struct OperatorHarness {
    pub(super) server: KubernetesServer,
    pub(super) client: Client,
    /// The service account that the chart creates for the operator.
    operator_account: ApiAccount,
    /// The chart's `watchNamespaces`.
    watched: &'static [&'static str],
}

impl OperatorHarness {
    pub(super) async fn new() -> Self {
        Self::with_options(KubernetesOptions::default()).await
    }

    pub(super) async fn with_options(options: KubernetesOptions) -> Self {
        Self::install(options, &[]).await
    }

    /// Creates these namespaces, and confines the chart and its operators to them.
    pub(super) async fn watching(namespaces: &'static [&'static str]) -> Self {
        Self::install(KubernetesOptions::default(), namespaces).await
    }

    async fn install(options: KubernetesOptions, watched: &'static [&'static str]) -> Self {
        let server = KubernetesServer::start_with(options);
        for namespace in watched.iter().chain(&[NAMESPACE]) {
            server.create_namespace(namespace).await;
        }

        let kubeconfig = server.kubeconfig(server.admin()).display().to_string();
        let chart = chart_dir("pawl").display().to_string();
        let arguments = [
            "install",
            "pawl",
            &chart,
            "--namespace",
            NAMESPACE,
            "--kubeconfig",
            &kubeconfig,
            "--no-hooks",
            &format!("--set-json=watchNamespaces={}", json!(watched)),
        ];
        if let Err(error) = Helm::new().run(arguments) {
            panic!("helm install: {error}");
        }

        let operator_account = server.request_token(NAMESPACE, "pawl-operator").await;
        let client = server.client();
        Self {
            server,
            client,
            operator_account,
            watched,
        }
    }

    /// Starts an operator with this pod name, using the chart's service account.
    pub(super) fn start_operator(&self, name: &str) -> OperatorProcess {
        spawn_operator(
            name,
            &self.server.kubeconfig(&self.operator_account),
            self.watched,
        )
    }

    /// Like [`Self::start_operator`], but the operator connects to the API server at `url`, such as
    /// that of a proxy.
    pub(super) fn start_operator_at(&self, name: &str, url: &str) -> OperatorProcess {
        spawn_operator(
            name,
            &self.server.kubeconfig_at(&self.operator_account, url),
            self.watched,
        )
    }

    /// Routes webhook calls to a port on localhost, through a Service of type `ExternalName`.
    pub(super) async fn route_webhook_to(&self, port: u16) {
        let services: Api<Service> = Api::namespaced(self.client.clone(), NAMESPACE);
        // Recreate the Service, because not every Kubernetes version allows changing its type.
        let _ = services
            .delete("pawl-webhook", &DeleteParams::default())
            .await;
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "pawl-webhook", "namespace": NAMESPACE},
            "spec": {"type": "ExternalName", "externalName": "localhost"},
        });
        let service = serde_json::from_value(service).expect("a valid Service");
        services
            .create(&PostParams::default(), &service)
            .await
            .expect("the Service can be created");

        self.patch_webhook(json!({"clientConfig": {"service": {
            "name": "pawl-webhook", "namespace": NAMESPACE, "port": port, "path": "/inject",
        }}}))
        .await;
    }

    /// Merges `fields` into the chart's webhook.
    pub(super) async fn patch_webhook(&self, mut fields: Value) {
        let hooks: Api<MutatingWebhookConfiguration> = Api::all(self.client.clone());
        fields["name"] = "inject.pawl.dev".into();
        let patch = json!({"webhooks": [fields]});

        hooks
            .patch(
                "00-pawl-inject",
                &PatchParams::default(),
                &Patch::Strategic(patch),
            )
            .await
            .expect("the configuration can be changed");
    }

    /// Starts an operator, routes webhook calls to it, and waits until it is ready.
    pub(super) async fn start_serving_operator(&self) -> OperatorProcess {
        let operator = self.start_operator("pawl-operator-a");
        self.route_webhook_to(operator.webhook_port).await;
        operator.wait_until_ready().await;
        operator
    }

    /// Returns a client with the operator's account, which alone may write its ConfigMaps.
    pub(super) fn operator_client(&self) -> Client {
        let config = self.server.config_for(&self.operator_account);
        Client::try_from(config).expect("the configuration is valid")
    }

    pub(super) fn policies(&self, namespace: &str) -> Api<LockPolicy> {
        Api::namespaced(self.client.clone(), namespace)
    }

    pub(super) fn pods(&self, namespace: &str) -> Api<Pod> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Creates or updates a policy with this spec.
    pub(super) async fn apply_policy(
        &self,
        namespace: &str,
        name: &str,
        spec: &Value,
    ) -> LockPolicy {
        let policy = json!({
            "apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy",
            "metadata": {"name": name}, "spec": spec,
        });
        self.policies(namespace)
            .patch(
                name,
                &PatchParams::apply("tests").force(),
                &Patch::Apply(policy),
            )
            .await
            .expect("the API server accepts the policy")
    }

    /// Waits until a policy's status satisfies the predicate. Returns the status and the time
    /// waited. `description` names the expected state in the panic message.
    pub(super) async fn wait_for_status(
        &self,
        namespace: &str,
        name: &str,
        description: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> (Value, Duration) {
        let start = Instant::now();
        let check = async || {
            let policy = self
                .policies(namespace)
                .get(name)
                .await
                .expect("the policy exists");
            let status = serde_json::to_value(&policy.status).expect("valid JSON");
            if predicate(&status) {
                Ok(status)
            } else {
                Err(status)
            }
        };
        let status = wait_for_operator(description).until_ok(check).await;
        (status, start.elapsed())
    }
}

fn spawn_operator(name: &str, kubeconfig: &std::path::Path, watched: &[&str]) -> OperatorProcess {
    let directory = TempDir::with_prefix("pawl-operator-").expect("the directory can be created");
    let admin_port = free_port();
    let webhook_port = free_port();
    let watch_flags = watched.iter().map(|it| format!("--watch-namespace={it}"));

    let process = ChildProcess::start(
        ProgramSpec {
            name: "pawl-operator",
            install_command: "cargo build --workspace --bins",
        },
        [
            format!("--namespace={NAMESPACE}"),
            format!("--pod-name={name}"),
            "--sidecar-image=pawl-sidecar:test".to_owned(),
            format!("--webhook-listen=127.0.0.1:{webhook_port}"),
            format!("--admin=127.0.0.1:{admin_port}"),
        ]
        .into_iter()
        .chain(watch_flags),
        &[("KUBECONFIG", OsString::from(kubeconfig))],
        None,
        &directory.path().join("log"),
    );

    OperatorProcess {
        process,
        admin_port,
        webhook_port,
        _directory: directory,
    }
}

/// Formats a condition of a status as `"<status>/<reason>"`, such as `"True/Valid"`.
pub(super) fn condition(status: &Value, r#type: &str) -> String {
    let conditions = status["conditions"].as_array();

    let found = conditions
        .into_iter()
        .flatten()
        .find(|condition| condition["type"] == r#type);
    let text = |field: &str| found.map_or("", |found| found[field].as_str().unwrap_or_default());
    format!("{}/{}", text("status"), text("reason"))
}

/// A running operator process, which is killed on drop.
pub(super) struct OperatorProcess {
    pub(super) process: ChildProcess,
    pub(super) admin_port: u16,
    pub(super) webhook_port: u16,
    _directory: TempDir,
}

impl OperatorProcess {
    /// Waits until the readiness probe succeeds.
    pub(super) async fn wait_until_ready(&self) {
        let log = || self.process.log();
        let check = async || {
            assert!(!self.process.has_exited(), "the operator exited: {}", log());
            match self.admin_get("/readyz").await {
                Some((StatusCode::OK, _)) => Ok(()),
                other => Err(other),
            }
        };
        wait_for_operator("readiness")
            .with_log(&log)
            .until_ok(check)
            .await;
    }

    /// Sends a `GET` to the admin server. Returns `None` if the request fails or takes more than 5
    /// s.
    pub(super) async fn admin_get(&self, path: &str) -> Option<(StatusCode, Bytes)> {
        let address = ([127, 0, 0, 1], self.admin_port).into();
        let request = async {
            let mut admin = HttpConnection::open(address).await.ok()?;
            admin.send(Method::GET, path, Bytes::new()).await.ok()
        };

        tokio::time::timeout(Duration::from_secs(5), request)
            .await
            .ok()?
    }

    /// Scrapes the metrics. Each key is a metric's name with its labels.
    pub(super) async fn metrics(&self) -> BTreeMap<String, f64> {
        let (_, text) = self
            .admin_get("/metrics")
            .await
            .expect("the admin server responds");

        let text = String::from_utf8(text.to_vec()).expect("valid UTF-8");
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        lines
            .filter_map(|line| line.rsplit_once(' '))
            .filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?)))
            .collect()
    }

    pub(super) async fn is_leader(&self) -> bool {
        self.metrics().await.get("pawl_operator_leader") == Some(&1.0)
    }

    pub(super) async fn wait_until_leader(&self) {
        wait_for_operator("the leadership")
            .with_log(&|| self.process.log())
            .until(async || self.is_leader().await)
            .await;
    }

    /// Sends SIGTERM and waits for the process to exit. Returns how long the shutdown took.
    pub(super) async fn terminate(&self) -> Duration {
        let start = Instant::now();
        self.process.signal(Signal::TERM);

        wait_for("the operator to exit")
            .within(TIMEOUT)
            .with_log(&|| self.process.log())
            .until(async || self.process.has_exited())
            .await;

        start.elapsed()
    }

    /// Returns the resident memory of the process.
    pub(super) async fn resident_bytes(&self) -> f64 {
        self.metrics().await["process_resident_memory_bytes"]
    }
}
