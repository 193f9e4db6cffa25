//! Installs the DNS server, which runs in every cluster.

use std::{fs, time::Duration};

use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Node, ServiceAccount},
};
use kube::{
    Api, Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
    runtime::wait::{Condition, await_condition},
};
use tokio::time::timeout;

use super::{
    credentials::NODE_NAME,
    error::{ClusterError, Result, file_error},
    images::DNS_IMAGE,
    layout::ClusterLayout,
    network::ClusterNetwork,
};
use crate::server::kubernetes::objects;

/// How long the cluster may take to become ready on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Creates a client for the cluster's administrator.
pub async fn client(layout: &ClusterLayout) -> Result<Client> {
    let file = layout.kubeconfig();
    let config = Kubeconfig::read_from(&file).map_err(Box::new)?;
    let options = KubeConfigOptions::default();
    let config = Config::from_custom_kubeconfig(config, &options)
        .await
        .map_err(Box::new)?;
    Ok(Client::try_from(config)?)
}

/// Waits until the API server and the controller manager are running.
pub async fn wait_for_api(client: &Client) -> Result<()> {
    let poll = async {
        loop {
            let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "default");
            // The controller manager creates this account, so finding it proves that both are up.
            if accounts.get("default").await.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };

    timeout(READY_TIMEOUT, poll)
        .await
        .map_err(|_| timeout_error("the API server"))
}

/// Installs the DNS server, and waits until the node is ready and names can be resolved.
pub async fn install(client: &Client, network: ClusterNetwork) -> Result<()> {
    let file = ClusterLayout::checkout().join("e2e/cluster/coredns.yaml");
    let text = fs::read_to_string(&file).map_err(file_error(&file))?;
    let text = text
        .replace("$(IMAGE)", DNS_IMAGE)
        .replace("$(ADDRESS)", &network.dns_service_ip().to_string());
    objects::apply(client, &text).await;

    wait_for_object::<Node>(Api::all(client.clone()), NODE_NAME, is_ready).await?;
    let deployments = Api::namespaced(client.clone(), "kube-system");
    wait_for_object::<Deployment>(deployments, "coredns", is_available).await
}

async fn wait_for_object<K>(
    api: Api<K>,
    name: &str,
    predicate: fn(Option<&K>) -> bool,
) -> Result<()>
where
    K: kube::Resource<DynamicType = ()>
        + Clone
        + std::fmt::Debug
        + Send
        + serde::de::DeserializeOwned
        + 'static,
{
    let condition = move |object: Option<&K>| predicate(object);
    let until_met = await_condition(api, name, condition.and(|_: Option<&K>| true));
    match timeout(READY_TIMEOUT, until_met).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(timeout_error(name)),
    }
}

fn timeout_error(description: &str) -> ClusterError {
    ClusterError::Timeout {
        operation: format!("waiting for {description}"),
        seconds: READY_TIMEOUT.as_secs(),
        hint: String::new(),
    }
}

fn is_ready(node: Option<&Node>) -> bool {
    let status = node.and_then(|node| node.status.as_ref());
    let conditions = status.and_then(|status| status.conditions.as_ref());
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn is_available(deployment: Option<&Deployment>) -> bool {
    let status = deployment.and_then(|deployment| deployment.status.as_ref());
    status.and_then(|status| status.available_replicas) > Some(0)
}
