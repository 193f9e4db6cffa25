//! Tests that roles and admission policies give each account only the permissions that it needs.

use std::time::Duration;

use k8s_openapi::api::{
    admissionregistration::v1::MutatingWebhookConfiguration,
    coordination::v1::Lease,
    core::v1::{ConfigMap, Pod, Secret},
};
use kube::{
    Api, ResourceExt as _,
    api::{
        ApiResource, DeleteParams, DynamicObject, ListParams, ObjectMeta, Patch, PatchParams,
        PostParams,
    },
};
use pawl_operator::check::check;
use serde_json::{Value, json};

use super::{Cluster, NAMESPACE, locks};

/// The service account of the operator.
pub(super) const OPERATOR: &str = "system:serviceaccount:pawl-system:pawl-operator";
/// The service account of the startup check.
const CHECK: &str = "system:serviceaccount:pawl-system:pawl-check";
/// How long to wait for the API server to start enforcing an admission policy.
const PATIENCE: Duration = Duration::from_secs(30);

#[tokio::test]
async fn each_account_has_only_the_permissions_that_it_needs() {
    let cluster = Cluster::installed().await;

    the_operator_may_write_its_own_config_maps(&cluster).await;
    the_operator_may_use_its_own_lease_and_read_no_secret(&cluster).await;
    locks::who_locks_by_leases_may_write_only_those_with_the_prefix(&cluster).await;
    the_check_says_why_the_webhook_is_not_there(&cluster, "failed calling webhook").await;

    // No operator is running, so the webhook would reject every labelled pod. Remove it.
    let hooks: Api<MutatingWebhookConfiguration> = Api::all(cluster.server.client());
    hooks
        .delete("00-pawl-inject", &DeleteParams::default())
        .await
        .expect("allowed for the administrator");

    the_operator_may_touch_labelled_pods_and_nothing_else(&cluster).await;
    the_check_may_only_try(&cluster).await;
    frequent_writes_of_others_match_no_policy(&cluster).await;
    the_check_says_why_the_webhook_is_not_there(&cluster, "no webhook reviews pods").await;
}

fn pod(name: &str, labels: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": labels, "annotations": {"pawl.dev/policies": "p", "keep": "me"}},
        "spec": {"containers": [{"name": "app", "image": "app:1"}]},
    })
}

/// Applies a merge patch. Returns the error message if the API server rejects it.
pub(super) async fn merge<K>(api: &Api<K>, name: &str, patch: Value) -> Result<(), String>
where
    K: Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    let params = PatchParams {
        field_manager: Some("pawl-operator".to_owned()),
        ..PatchParams::default()
    };
    let answer = api.patch(name, &params, &Patch::Merge(patch)).await;
    answer.map(|_| ()).map_err(|error| error.to_string())
}

/// Retries a forbidden request until it is rejected with an error that contains `text`. The API
/// server needs a moment to start enforcing a new admission policy.
pub(super) async fn until_refused<F>(what: impl Fn() -> F, text: &str)
where
    F: Future<Output = Result<(), String>>,
{
    let start = tokio::time::Instant::now();
    loop {
        let answer = what().await;
        match &answer {
            Err(refusal) if refusal.contains(text) => return,
            _ => assert!(
                start.elapsed() < PATIENCE,
                "not rejected with {text:?}: {answer:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[expect(clippy::too_many_lines, reason = "a table")]
async fn the_operator_may_touch_labelled_pods_and_nothing_else(cluster: &Cluster) {
    let pods: Api<Pod> = Api::namespaced(cluster.server.client(), "shop");
    for (name, labels) in [
        ("bound", json!({"pawl.dev/inject": "true", "app": "shop"})),
        ("other", json!({"app": "shop"})),
    ] {
        let pod: Pod = serde_json::from_value(pod(name, &labels)).expect("a valid pod");
        pods.create(&PostParams::default(), &pod)
            .await
            .expect("allowed for the administrator");
    }

    let pods: Api<Pod> = Api::namespaced(cluster.client_as(OPERATOR), "shop");
    let annotate = |name: &str, value: Value| json!({"metadata": {"annotations": {name: value}}});
    let only_annotation = "may change no annotation of a pod but pawl.dev/policy-sum";

    // Use a new value for each attempt, in case one is accepted before the policy is enforced.
    let tries = std::cell::Cell::new(0);
    let next = || {
        tries.set(tries.get() + 1);
        let value = json!(tries.get().to_string());
        merge(&pods, "bound", annotate("other", value))
    };
    until_refused(next, only_annotation).await;

    merge(&pods, "bound", annotate("pawl.dev/policy-sum", json!("1")))
        .await
        .expect("allowed for this account");
    merge(&pods, "bound", annotate("pawl.dev/policy-sum", json!("2")))
        .await
        .expect("the annotation can be changed");
    let now = pods.get("bound").await.expect("the operator may read pods");
    assert_eq!(now.annotations()["pawl.dev/policy-sum"], "2");
    merge(&pods, "bound", annotate("pawl.dev/restarted", json!("1")))
        .await
        .expect("the restart annotation can be set");
    merge(&pods, "bound", annotate("pawl.dev/policy-sum", Value::Null))
        .await
        .expect("the annotation can be removed");

    let nothing_else = "may change nothing of a pod but the annotation";
    for (name, patch, said) in [
        ("bound", annotate("keep", json!("changed")), only_annotation),
        ("bound", annotate("keep", Value::Null), only_annotation),
        (
            "bound",
            annotate("pawl.dev/image", json!("evil:1")),
            only_annotation,
        ),
        (
            "bound",
            json!({"metadata": {"labels": {"app": "x"}}}),
            nothing_else,
        ),
        (
            "bound",
            json!({"metadata": {"labels": {"pawl.dev/inject": null}}}),
            nothing_else,
        ),
        (
            "bound",
            json!({"metadata": {"finalizers": ["x.example/y"]}}),
            nothing_else,
        ),
        (
            "bound",
            json!({"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "other", "uid": "1"}]}}),
            nothing_else,
        ),
        (
            "bound",
            json!({"spec": {"activeDeadlineSeconds": 1}}),
            nothing_else,
        ),
        (
            "bound",
            json!({"spec": {"containers": [{"name": "app", "image": "evil:1"}]}}),
            nothing_else,
        ),
        (
            "other",
            annotate("pawl.dev/policy-sum", json!("1")),
            "may only patch pods with the label",
        ),
        (
            "other",
            json!({"metadata": {"labels": {"pawl.dev/inject": "true"}}}),
            "may only patch pods with the label",
        ),
    ] {
        let refusal = merge(&pods, name, patch.clone()).await;
        let refusal = refusal.expect_err(&format!("{name} {patch} is not rejected"));
        assert!(refusal.contains(said), "{name} {patch}: {refusal}");
    }

    let forbidden = pods.delete("bound", &DeleteParams::default()).await;
    assert!(
        forbidden
            .expect_err("forbidden for this account")
            .to_string()
            .contains("forbidden")
    );

    let new: Pod = serde_json::from_value(pod("new", &json!({}))).expect("a valid pod");
    let forbidden = pods.create(&PostParams::default(), &new).await;
    assert!(
        forbidden
            .expect_err("forbidden for this account")
            .to_string()
            .contains("forbidden")
    );
}

/// Frequent writes by other clients, such as status updates of pods, must not match Pawl's
/// admission policies.
///
/// The API server converts every object that a policy matches, even if the policy's match
/// conditions then exclude it. Its metrics count how often these conditions are evaluated.
async fn frequent_writes_of_others_match_no_policy(cluster: &Cluster) {
    let client = cluster.server.client();
    let excluded = async || {
        let request = http::Request::get("/metrics").body(Vec::new()).unwrap();
        let text = client.request_text(request).await.unwrap();
        let lines = text.lines().filter(|line| {
            line.starts_with("apiserver_admission_match_condition_evaluation_seconds_count{")
                && (line.contains("\"pawl-check\"") || line.contains("\"pawl-operator-pods\""))
        });
        lines.map(str::to_owned).collect::<Vec<_>>()
    };

    let pods: Api<Pod> = Api::namespaced(client.clone(), "shop");
    let annotation = json!({"metadata": {"annotations": {"keep": "changed"}}});
    merge(&pods, "bound", annotation)
        .await
        .expect("allowed for the administrator");

    let before = excluded().await;
    assert!(!before.is_empty(), "a pod update matches a policy");

    let status = Patch::Merge(json!({"status": {"phase": "Running"}}));
    pods.patch_status("bound", &PatchParams::default(), &status)
        .await
        .expect("allowed for the administrator");
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "shop");
    merge(&maps, "settings", json!({"data": {"a": "b"}}))
        .await
        .expect("allowed for the administrator");
    assert_eq!(excluded().await, before);
}

async fn the_operator_may_write_its_own_config_maps(cluster: &Cluster) {
    let admin: Api<ConfigMap> = Api::namespaced(cluster.server.client(), "shop");
    let maps: Api<ConfigMap> = Api::namespaced(cluster.client_as(OPERATOR), "shop");
    let map = |name: &str, manager: &str| ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            labels: Some(
                [(
                    "app.kubernetes.io/managed-by".to_owned(),
                    manager.to_owned(),
                )]
                .into(),
            ),
            ..ObjectMeta::default()
        },
        data: Some([("p.yaml".to_owned(), "{}".to_owned())].into()),
        ..ConfigMap::default()
    };
    admin
        .create(
            &PostParams::default(),
            &map("pawl-policy-taken", "somebody"),
        )
        .await
        .expect("allowed for the administrator");
    admin
        .create(&PostParams::default(), &map("settings", "somebody"))
        .await
        .expect("allowed for the administrator");

    let params = PostParams::default();
    let update = async |name: &str| {
        let answer = maps
            .replace(name, &params, &map(name, "pawl-operator"))
            .await;
        answer.map(|_| ()).map_err(|error| error.to_string())
    };
    until_refused(|| update("settings"), "whose name starts with pawl-policy-").await;

    let other = maps.create(&params, &map("other", "pawl-operator")).await;
    let refusal = other.expect_err("the name has no prefix").to_string();
    assert!(refusal.contains("whose name starts with"), "{refusal}");

    maps.create(&params, &map("pawl-policy-p", "pawl-operator"))
        .await
        .expect("allowed for this account");
    update("pawl-policy-p")
        .await
        .expect("the operator owns the object");

    let refusal = update("pawl-policy-taken")
        .await
        .expect_err("the object belongs to another owner");
    assert!(refusal.contains("that it made"), "{refusal}");
    let refusal = maps
        .delete("pawl-policy-taken", &DeleteParams::default())
        .await;
    assert!(
        refusal
            .expect_err("the object belongs to another owner")
            .to_string()
            .contains("that it made")
    );

    maps.delete("pawl-policy-p", &DeleteParams::default())
        .await
        .expect("the operator owns the object");
}

async fn the_operator_may_use_its_own_lease_and_read_no_secret(cluster: &Cluster) {
    let operator = cluster.client_as(OPERATOR);
    let leases: Api<Lease> = Api::namespaced(operator.clone(), NAMESPACE);
    merge(
        &leases,
        "pawl-operator",
        json!({"spec": {"holderIdentity": "a"}}),
    )
    .await
    .expect("the operator owns the Lease");

    let others: Api<Lease> = Api::namespaced(operator.clone(), "shop");
    let refused = others.list(&ListParams::default()).await;
    assert!(
        refused
            .expect_err("the object belongs to another owner")
            .to_string()
            .contains("forbidden")
    );

    // The operator never reads Secrets (invariant: Confined secrets).
    for namespace in [NAMESPACE, "shop"] {
        let secrets: Api<Secret> = Api::namespaced(operator.clone(), namespace);
        let refused = secrets.list(&ListParams::default()).await;
        assert!(
            refused
                .expect_err("the operator may not read Secrets")
                .to_string()
                .contains("forbidden"),
            "{namespace}"
        );
    }

    // The operator has no access to other webhook configurations.
    let hooks: Api<MutatingWebhookConfiguration> = Api::all(operator);
    let refused = hooks.get("somebody-elses").await;
    assert!(
        refused
            .expect_err("the object belongs to another owner")
            .to_string()
            .contains("forbidden")
    );
}

/// Runs `pawl-operator check-webhook` with the check's account, and asserts that its error contains
/// `reason`. The check always fails, because no operator is running.
async fn the_check_says_why_the_webhook_is_not_there(cluster: &Cluster, why: &str) {
    let client = cluster.client_as(CHECK);
    let outcome = check(client, NAMESPACE, Duration::from_secs(6)).await;
    let error = outcome.expect_err("no operator is running").to_string();
    assert!(error.contains(why), "{error}");
}

/// The account of the startup check may create pods only in a dry run, and only in its own
/// namespace.
async fn the_check_may_only_try(cluster: &Cluster) {
    let check = cluster.client_as(CHECK);
    let pods: Api<Pod> = Api::namespaced(check.clone(), NAMESPACE);

    let tries = std::cell::Cell::new(0);
    let create = || {
        tries.set(tries.get() + 1);
        let pod = serde_json::from_value(pod(&format!("try-{}", tries.get()), &json!({})));
        let pod: Pod = pod.expect("a valid pod");
        let pods = pods.clone();
        async move {
            let answer = pods.create(&PostParams::default(), &pod).await;
            answer.map(|_| ()).map_err(|error| error.to_string())
        }
    };
    until_refused(create, "the check of Pawl's webhook may change nothing").await;

    let pod: Pod = serde_json::from_value(pod("tried", &json!({}))).expect("a valid pod");
    let dry = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    pods.create(&dry, &pod)
        .await
        .expect("allowed for this account");

    let elsewhere: Api<Pod> = Api::namespaced(check.clone(), "shop");
    assert!(elsewhere.create(&dry, &pod).await.is_err());
    let resource = ApiResource::erase::<Secret>(&());
    let secrets: Api<DynamicObject> = Api::namespaced_with(check, NAMESPACE, &resource);
    assert!(secrets.list(&ListParams::default()).await.is_err());
}
