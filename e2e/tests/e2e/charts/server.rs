//! Tests of the charts on a real API server.
//!
//! The server must accept every object, roles and admission policies must give each account only
//! the permissions that it needs, and `helm uninstall` must remove everything.

use kube::Client;
use pawl_e2e::{
    chart::{folder, helm::Helm},
    server::kubernetes::KubernetesServer,
};

#[path = "server/accounts.rs"]
mod accounts;
#[path = "server/changes.rs"]
mod changes;
#[path = "server/locks.rs"]
mod locks;
#[path = "server/objects.rs"]
mod objects;
#[path = "server/release.rs"]
mod release;

pub(super) const NAMESPACE: &str = "pawl-system";

/// An API server with the namespaces `pawl-system`, `bank` and `shop`, on which tests install the
/// charts.
pub(super) struct Cluster {
    pub(super) server: KubernetesServer,
    pub(super) helm: Helm,
}

impl Cluster {
    /// Starts an API server without any chart installed.
    pub(super) async fn bare() -> Self {
        let server = KubernetesServer::start();
        for namespace in [NAMESPACE, "bank", "shop"] {
            server.namespace(namespace).await;
        }

        Self {
            server,
            helm: Helm::new(),
        }
    }

    /// Starts an API server and installs the chart `pawl` with its default values.
    pub(super) async fn installed() -> Self {
        let cluster = Self::bare().await;
        cluster.helm("install", "pawl", &[]);
        cluster
    }

    /// Runs `helm install` or `helm upgrade` for a chart. The release is named after the chart.
    ///
    /// Hooks are disabled, because they would never finish on a server without controllers.
    pub(super) fn helm(&self, verb: &str, chart: &str, arguments: &[&str]) {
        let path = folder(chart).display().to_string();
        self.run(
            verb,
            chart,
            &[&[path.as_str(), "--no-hooks"], arguments].concat(),
        );
    }

    pub(super) fn uninstall(&self, chart: &str) {
        self.run("uninstall", chart, &["--no-hooks"]);
    }

    fn run(&self, verb: &str, chart: &str, arguments: &[&str]) {
        let kubeconfig = self.server.kubeconfig(self.server.admin());
        let kubeconfig = kubeconfig.display().to_string();
        let namespace = if chart == "pawl" { NAMESPACE } else { "bank" };
        let fixed = [
            verb,
            chart,
            "--namespace",
            namespace,
            "--kubeconfig",
            &kubeconfig,
        ];

        if let Err(error) = self.helm.run(fixed.iter().chain(arguments)) {
            panic!("helm {verb} {chart}: {error}");
        }
    }

    /// Returns a client that impersonates `user`.
    pub(super) fn client_as(&self, user: &str) -> Client {
        let mut config = self.server.config_of(self.server.admin());
        config.auth_info.impersonate = Some(user.to_owned());
        Client::try_from(config).expect("the configuration is valid")
    }
}
