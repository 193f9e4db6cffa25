//! Tests which objects an install, an upgrade and an uninstall change or leave behind.

use std::{collections::BTreeSet, time::Duration};

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use kube::{
    Api, Client, ResourceExt as _,
    api::{DynamicObject, ListParams, PostParams},
    discovery::{Discovery, verbs},
};
use pawl_e2e::server::certs::CertificateAuthority;
use pawl_fixtures::wait::wait_for;
use tokio::time::sleep;

use super::{ChartHarness, accounts::OPERATOR_ACCOUNT};

/// Discovers the resources that the API server serves.
///
/// Retries on 404, which happens when a group is removed after it was listed but before its
/// resources were requested.
async fn discover(client: &Client) -> Discovery {
    wait_for("the discovery")
        .within(Duration::from_secs(30))
        .every(Duration::from_millis(100))
        .until_ok(async || match Discovery::new(client.clone()).run().await {
            Ok(discovery) => Ok(discovery),
            Err(kube::Error::Api(status)) if status.code == 404 => Err(status),
            Err(error) => panic!("discovery failed: {error}"),
        })
        .await
}

/// Lists all stored objects except Events and APIServices, as `resource namespace/name`.
async fn list_all_objects(client: &Client) -> BTreeSet<String> {
    let discovery = discover(client).await;
    let mut all = BTreeSet::new();
    for group in discovery.groups() {
        for (resource, capabilities) in group.recommended_resources() {
            // An APIService is created and deleted along with its custom resource definition, but
            // asynchronously.
            if !capabilities.supports_operation(verbs::LIST)
                || ["Event", "APIService"].contains(&resource.kind.as_str())
            {
                continue;
            }

            let api: Api<DynamicObject> = Api::all_with(client.clone(), &resource);
            let Ok(list) = api.list(&ListParams::default()).await else {
                continue;
            };
            for object in list {
                let namespace = object.namespace().unwrap_or_default();
                all.insert(format!(
                    "{} {namespace}/{}",
                    resource.plural,
                    object.name_any()
                ));
            }
        }
    }

    all
}

#[tokio::test]
async fn uninstall_leaves_only_the_kept_definition() {
    let harness = ChartHarness::start().await;
    let client = harness.server.client();
    let mut before = list_all_objects(&client).await;
    // The API server may create its own Service and its address only after this snapshot.
    before.insert("services default/kubernetes".to_owned());
    before.insert("ipaddresses /10.0.0.1".to_owned());

    harness.helm("install", "pawl", &[]);
    harness.helm(
        "install",
        "pawl-demo",
        &["--set", "load.enabled=true,policy.backend=redis"],
    );
    let installed = list_all_objects(&client).await;
    for object in [
        "deployments pawl-system/pawl-operator",
        "leases pawl-system/pawl-operator",
        "mutatingwebhookconfigurations /00-pawl-inject",
        "services pawl-system/pawl-webhook",
        "clusterroles /pawl-kubernetes-locks",
        "lockpolicies bank/pawl-demo-redis",
        "statefulsets bank/pawl-demo-redis",
    ] {
        assert!(
            installed.contains(object),
            "{object} is missing: {installed:#?}"
        );
    }

    harness.uninstall("pawl-demo");
    harness.uninstall("pawl");
    let leftovers = wait_for_leftovers(
        &client,
        &before,
        &["customresourcedefinitions /lockpolicies.pawl.dev"],
    )
    .await;
    assert_eq!(
        leftovers,
        ["customresourcedefinitions /lockpolicies.pawl.dev"]
    );

    // The next install adopts the kept definition. With `crds.keep=false`, the uninstall deletes
    // it.
    harness.helm("install", "pawl", &["--set", "crds.keep=false"]);
    harness.uninstall("pawl");
    assert_eq!(
        wait_for_leftovers(&client, &before, &[]).await,
        Vec::<String>::new()
    );
}

/// Returns the objects that were not in `before`. Deletion is asynchronous, so this polls up to 100
/// times until exactly the `expected` objects remain.
async fn wait_for_leftovers(
    client: &Client,
    before: &BTreeSet<String>,
    expected: &[&str],
) -> Vec<String> {
    let mut leftovers = Vec::new();
    for _ in 0..100 {
        let current = list_all_objects(client).await;
        leftovers = current.difference(before).cloned().collect();
        if leftovers == expected {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    leftovers
}

/// The operator owns the webhook's CA bundle, so an upgrade must keep it, even if values change.
#[tokio::test]
async fn an_upgrade_keeps_the_ca_bundle_that_the_operator_published() {
    let harness = ChartHarness::start_with_chart().await;
    let operator = harness.client_as(OPERATOR_ACCOUNT);
    let hooks: Api<MutatingWebhookConfiguration> = Api::all(operator);
    let mut hook = hooks
        .get("00-pawl-inject")
        .await
        .expect("the operator may read the configuration");

    let authority =
        k8s_openapi::ByteString(CertificateAuthority::new("one").certificate().into_bytes());
    hook.webhooks.as_mut().expect("there is a webhook")[0]
        .client_config
        .ca_bundle = Some(authority.clone());
    hooks
        .replace("00-pawl-inject", &PostParams::default(), &hook)
        .await
        .expect("the operator may write the configuration");

    harness.helm(
        "upgrade",
        "pawl",
        &["--set", "webhook.timeoutSeconds=7,operator.replicas=3"],
    );

    let hook = hooks
        .get("00-pawl-inject")
        .await
        .expect("the operator may read the configuration");
    let hook = &hook.webhooks.expect("there is a webhook")[0];
    assert_eq!(hook.timeout_seconds, Some(7));
    assert_eq!(hook.client_config.ca_bundle.as_ref(), Some(&authority));
}
