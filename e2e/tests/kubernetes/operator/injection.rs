//! Tests of the injection webhook, called by a real API server.

use std::{net::Ipv4Addr, time::Duration};

use k8s_openapi::api::{admissionregistration::v1::MutatingWebhookConfiguration, core::v1::Pod};
use kube::{
    Api,
    api::{Patch, PatchParams, PostParams},
};
use pawl_e2e::{harness::wait_for, server::webhook::PodWebhook};
use pawl_operator::check::check;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{
    harness::{OperatorHarness, OperatorProcess, TIMEOUT, wait_for_operator},
    node::SimulatedNode,
};

/// Returns a pod that requests injection and meets the `restricted` Pod Security Standard.
pub(super) fn pod(name: &str, annotations: &Value) -> Pod {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"pawl.dev/inject": "true"}, "annotations": annotations},
        "spec": {
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{
                "name": "app", "image": "app:1",
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            }],
        },
    });
    serde_json::from_value(pod).unwrap()
}

pub(super) fn dry_run() -> PostParams {
    PostParams {
        dry_run: true,
        ..PostParams::default()
    }
}

#[tokio::test]
async fn valid_pods_are_injected_and_invalid_ones_rejected() {
    let harness = OperatorHarness::new().await;
    let operator = harness.start_serving_operator().await;
    harness.server.create_namespace("shop").await;

    // Pods inherit this Linkerd annotation from their namespace unless they set it themselves, so
    // the webhook must keep the namespace's ports.
    let skip_ports_annotation = "config.linkerd.io/skip-inbound-ports";
    let restricted = json!({"metadata": {
        "labels": {"pod-security.kubernetes.io/enforce": "restricted"},
        "annotations": {skip_ports_annotation: "25"},
    }});
    let namespaces: Api<k8s_openapi::api::core::v1::Namespace> = Api::all(harness.client.clone());
    namespaces
        .patch("shop", &PatchParams::default(), &Patch::Merge(restricted))
        .await
        .unwrap();

    let spec = json!({"backend": {"memory": {}}, "sidecar": {"auth": "Token"}});
    // Each policy is applied right before its pod, as users do, so the operator's watch may not
    // have delivered it yet.
    for round in 0..10 {
        let policy = format!("payments-{round}");
        harness.apply_policy("shop", &policy, &spec).await;
        let pod = pod(
            &format!("app-{round}"),
            &json!({"pawl.dev/policies": policy}),
        );
        let created = harness
            .pods("shop")
            .create(&PostParams::default(), &pod)
            .await
            .unwrap();

        let created = serde_json::to_value(&created).unwrap();
        assert_eq!(
            created["spec"]["initContainers"][0]["name"], "pawl-sidecar",
            "{created:#}"
        );
        let app = created["spec"]["containers"][0].to_string();
        assert!(app.contains("PAWL_TOKEN_FILE"), "round {round}: {app}");
        assert_eq!(
            created["metadata"]["annotations"]["pawl.dev/injected"],
            env!("CARGO_PKG_VERSION")
        );
        assert_eq!(
            created["metadata"]["annotations"][skip_ports_annotation],
            "25,4601"
        );
    }

    let rejection_message = async |annotations: Value| {
        let result = harness
            .pods("shop")
            .create(&dry_run(), &pod("bad", &annotations))
            .await;
        result.expect_err("the request is rejected").to_string()
    };
    let message = rejection_message(json!({})).await;
    assert!(
        message.contains("inject.pawl.dev") && message.contains("pawl.dev/policies"),
        "{message}"
    );

    let message =
        rejection_message(json!({"pawl.dev/policies": "payments", "pawl.dev/port": "80"})).await;
    assert!(
        message.contains("pawl.dev/port") && message.contains("1024"),
        "{message}"
    );

    let message =
        rejection_message(json!({"pawl.dev/policies": "payments", "pawl.dev/polices": "x"})).await;
    assert!(message.contains("pawl.dev/polices"), "{message}");

    check(harness.client.clone(), "shop", Duration::from_secs(20))
        .await
        .expect("the check passes");

    labelled_pods_are_rejected_while_the_webhook_is_down(&harness, &operator).await;

    let metrics = operator.metrics().await;
    assert!(
        metrics["pawl_operator_admissions_total{result=\"patched\"}"] >= 10.0,
        "{metrics:?}"
    );
    assert!(
        metrics["pawl_operator_admissions_total{result=\"denied\"}"] >= 3.0,
        "{metrics:?}"
    );
}

#[tokio::test]
async fn pods_with_pod_level_resources_are_admitted_and_lose_none() {
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    harness.server.create_namespace("shop").await;
    let spec = json!({"backend": {"memory": {}}});
    harness.apply_policy("shop", "jobs", &spec).await;

    let all = json!({"cpu": "1", "memory": "256Mi"});
    let half = json!({"cpu": "500m", "memory": "128Mi"});
    let raised = json!({"cpu": "550m", "memory": "144Mi"});
    for (pod_level, app_requests, expected_requests) in [
        (json!({"limits": all}), &half, &raised),
        (json!({"requests": half}), &half, &raised),
        (json!({"limits": all}), &all, &all),
        (json!({"limits": all}), &json!({}), &all),
        (json!({"limits": all, "requests": all}), &half, &all),
    ] {
        let mut pod = json!(pod("app", &json!({"pawl.dev/policies": "jobs"})));
        pod["spec"]["resources"] = pod_level.clone();
        pod["spec"]["containers"][0]["resources"] = json!({"requests": app_requests});
        let pod = serde_json::from_value(pod).unwrap();
        let created = json!(harness.pods("shop").create(&dry_run(), &pod).await.unwrap());

        // An API server before 1.34 drops the field.
        if let Some(resources) = created["spec"].get("resources") {
            assert_eq!(resources["requests"], *expected_requests, "{pod_level}");
            assert_eq!(resources["limits"], pod_level["limits"]);
        }
        assert_eq!(created["spec"]["initContainers"][0]["name"], "pawl-sidecar");
    }
}

/// While the webhook is unresponsive, labelled pods are rejected. Pods without the label are not
/// affected.
async fn labelled_pods_are_rejected_while_the_webhook_is_down(
    harness: &OperatorHarness,
    operator: &OperatorProcess,
) {
    operator.process.signal(Signal::STOP);

    let labelled = pod("late", &json!({"pawl.dev/policies": "payments-0"}));
    let rejection = harness
        .pods("shop")
        .create(&PostParams::default(), &labelled)
        .await;
    let rejection = rejection.expect_err("the request is rejected").to_string();
    assert!(rejection.contains("failed calling webhook"), "{rejection}");

    let mut unlabelled = labelled.clone();
    unlabelled.metadata.labels = None;
    harness
        .pods("shop")
        .create(&PostParams::default(), &unlabelled)
        .await
        .expect("an unlabelled pod is created");

    operator.process.signal(Signal::CONT);
}

/// A terminating operator reports that it is not ready, but keeps serving reviews for the duration
/// of `--linger`, even on new connections. This gives all nodes time to remove it from the Service.
#[tokio::test]
async fn a_terminating_operator_serves_reviews_while_it_lingers() {
    /// The default of `--linger`.
    const LINGER: Duration = Duration::from_secs(5);
    /// How long the test sends reviews. This is safely within the linger time.
    const REVIEW_PERIOD: Duration = Duration::from_secs(4);

    let harness = OperatorHarness::new().await;
    let operator = harness.start_serving_operator().await;
    harness.server.create_namespace("shop").await;
    let memory = json!({"backend": {"memory": {}}});
    harness.apply_policy("shop", "payments", &memory).await;
    let annotations = json!({"pawl.dev/policies": "payments"});
    let pods = harness.pods("shop");
    let dry_run = dry_run();
    let late = pod("late", &annotations);

    let start = tokio::time::Instant::now();
    operator.process.signal(Signal::TERM);
    let mut reviewed = 0;
    while start.elapsed() < REVIEW_PERIOD {
        let connection = TcpStream::connect(("127.0.0.1", operator.webhook_port)).await;
        connection.expect("the webhook accepts new connections");
        let created = pods.create(&dry_run, &late).await;
        created.expect("the webhook reviews the pod");
        reviewed += 1;
        if start.elapsed() > Duration::from_secs(1) {
            let (status, _) = operator
                .admin_get("/readyz")
                .await
                .expect("the probe responds");
            assert_eq!(status, 503);
        }
    }
    assert!(reviewed > 2, "{reviewed} reviews");

    wait_for_operator("the operator to exit")
        .within(super::harness::TIMEOUT.saturating_sub(start.elapsed()))
        .until(async || operator.process.has_exited())
        .await;
    assert!(
        start.elapsed() > LINGER,
        "the operator exited after {:?}",
        start.elapsed()
    );
}

/// The operator restores its CA bundle after it was removed from the webhook configuration.
#[tokio::test]
async fn a_removed_ca_bundle_is_restored() {
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;

    let hooks: Api<MutatingWebhookConfiguration> = Api::all(harness.client.clone());
    let bundle = async || {
        let hooks = hooks.get("00-pawl-inject").await.unwrap().webhooks.unwrap();
        hooks[0]
            .client_config
            .ca_bundle
            .clone()
            .map_or_default(|bundle| bundle.0)
    };

    let before = bundle().await;
    assert!(String::from_utf8_lossy(&before).contains("BEGIN CERTIFICATE"));

    let reset =
        json!({"webhooks": [{"name": "inject.pawl.dev", "clientConfig": {"caBundle": null}}]});
    let params = PatchParams::default();
    hooks
        .patch("00-pawl-inject", &params, &Patch::Strategic(reset))
        .await
        .unwrap();

    wait_for_operator("the CA bundle to be restored")
        .until(async || bundle().await == before)
        .await;

    check(harness.client.clone(), "default", Duration::from_secs(20))
        .await
        .expect("the webhook works again");
}

#[tokio::test]
#[ignore = "starts another API server"]
async fn a_pod_whose_container_has_restarted_can_be_copied() {
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    let mut node = SimulatedNode::new(&harness, "shop").await;
    harness
        .apply_policy("shop", "jobs", &json!({"backend": {"memory": {}}}))
        .await;
    node.run_pod("app", "jobs").await;

    let pods = harness.pods("shop");
    let restarted = Patch::Merge(json!({"status": {"containerStatuses": [{
        "name": "app", "restartCount": 1, "lastState": {"terminated": {"exitCode": 1}},
        "state": {"running": {"startedAt": "2026-01-01T00:00:00Z"}},
    }]}}));
    pods.patch_status("app", &PatchParams::default(), &restarted)
        .await
        .unwrap();
    let annotations = async || json!(pods.get("app").await.unwrap().metadata.annotations);
    wait_for("the operator to announce the restart")
        .within(TIMEOUT)
        .until(async || annotations().await["pawl.dev/restarted"].is_string())
        .await;

    let mut copy = pod("copy", &annotations().await);
    copy.spec = pods.get("app").await.unwrap().spec;
    pods.create(&dry_run(), &copy).await.unwrap();
}

/// A webhook that was built for an older Kubernetes drops the fields that it does not know.
#[tokio::test]
#[ignore = "starts another API server"]
async fn a_dropped_restart_policy_is_named_in_the_refusal() {
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    harness.server.create_namespace("shop").await;
    harness
        .apply_policy("shop", "jobs", &json!({"backend": {"memory": {}}}))
        .await;

    let drop_field =
        |_: &_| json!([{"op": "remove", "path": "/spec/initContainers/0/restartPolicy"}]);
    let webhook = PodWebhook::start(Ipv4Addr::LOCALHOST.into(), drop_field);
    let configuration = webhook.configuration("outdated", "CREATE", "pawl.dev/inject");
    harness.server.apply(&configuration).await;

    let pod = pod("app", &json!({"pawl.dev/policies": "jobs"}));
    let create = async || harness.pods("shop").create(&dry_run(), &pod).await;
    wait_for("the webhook to be called")
        .until(async || create().await.is_err())
        .await;

    let refusal = create().await.unwrap_err().to_string();
    assert!(
        refusal.contains("spec.initContainers[0].restartPolicy: is no longer Always"),
        "{refusal}"
    );
}
