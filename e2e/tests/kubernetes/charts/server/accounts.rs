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
use pawl_e2e::harness::wait_for;
use pawl_operator::check::check;
use serde_json::{Value, json};

use super::{ChartHarness, NAMESPACE, config_maps, locks, secrets};

/// The service account of the operator.
pub(super) const OPERATOR_ACCOUNT: &str = "system:serviceaccount:pawl-system:pawl-operator";
/// The service account of the startup check.
const CHECK_ACCOUNT: &str = "system:serviceaccount:pawl-system:pawl-check";
/// How long to wait for the API server to start enforcing an admission policy.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn each_account_has_only_the_permissions_that_it_needs() {
    let harness = ChartHarness::start_with_chart().await;

    the_operator_may_write_its_own_config_maps(&harness).await;
    config_maps::others_may_only_clean_up_those_of_the_operator(&harness).await;
    the_operator_may_use_its_own_lease_and_read_no_secret(&harness).await;
    locks::lock_accounts_may_write_only_prefixed_leases(&harness).await;
    secrets::editors_may_name_only_secrets_that_they_can_read(&harness).await;
    assert_check_fails_with(&harness, "failed calling webhook").await;

    // No operator is running, so the webhook would reject every labelled pod. Remove it.
    let hooks: Api<MutatingWebhookConfiguration> = Api::all(harness.server.client());
    hooks
        .delete("00-pawl-inject", &DeleteParams::default())
        .await
        .expect("allowed for the administrator");
    wait_until_labelled_pods_are_admitted(&harness).await;

    the_operator_may_change_only_its_own_metadata_of_pods(&harness).await;
    the_check_may_only_create_pods_in_a_dry_run(&harness).await;
    frequent_writes_match_no_admission_policy(&harness).await;
    assert_check_fails_with(&harness, "the webhook was not called").await;
}

fn pod(name: &str, labels: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": labels, "annotations": {"pawl.dev/policies": "p", "keep": "me"}},
        "spec": {"containers": [{"name": "app", "image": "app:1"}]},
    })
}

/// The API server keeps calling a deleted webhook until its own watch reports the deletion.
async fn wait_until_labelled_pods_are_admitted(harness: &ChartHarness) {
    let pods: Api<Pod> = Api::namespaced(harness.server.client(), "shop");
    let labelled = pod("probe", &json!({"pawl.dev/inject": "true"}));
    let labelled: Pod = serde_json::from_value(labelled).expect("a valid pod");
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };

    wait_for("a labelled pod to be admitted")
        .until_ok(async || pods.create(&dry_run, &labelled).await)
        .await;
}

/// Applies a merge patch. Returns the error message if the API server rejects it.
pub(super) async fn merge_patch<K>(api: &Api<K>, name: &str, patch: Value) -> Result<(), String>
where
    K: Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    let params = PatchParams {
        field_manager: Some("pawl-operator".to_owned()),
        ..PatchParams::default()
    };
    let result = api.patch(name, &params, &Patch::Merge(patch)).await;
    result.map(|_| ()).map_err(|error| error.to_string())
}

/// Retries a forbidden request until it is rejected with an error that contains `text`. The API
/// server needs a moment to start enforcing a new admission policy.
pub(super) async fn retry_until_rejected<F>(request: impl Fn() -> F, text: &str)
where
    F: Future<Output = Result<(), String>>,
{
    wait_for(&format!("a rejection with {text:?}"))
        .within(ENFORCEMENT_TIMEOUT)
        .every(Duration::from_millis(50))
        .until_ok(async || match request().await {
            Err(rejection) if rejection.contains(text) => Ok(()),
            other => Err(other),
        })
        .await;
}

#[expect(clippy::too_many_lines, reason = "a table")]
async fn the_operator_may_change_only_its_own_metadata_of_pods(harness: &ChartHarness) {
    let pods: Api<Pod> = Api::namespaced(harness.server.client(), "shop");
    for (name, labels) in [
        ("bound", json!({"pawl.dev/inject": "true", "app": "shop"})),
        ("other", json!({"app": "shop"})),
    ] {
        let pod: Pod = serde_json::from_value(pod(name, &labels)).expect("a valid pod");
        pods.create(&PostParams::default(), &pod)
            .await
            .expect("allowed for the administrator");
    }

    let pods: Api<Pod> = Api::namespaced(harness.client_as(OPERATOR_ACCOUNT), "shop");
    let annotate = |name: &str, value: Value| json!({"metadata": {"annotations": {name: value}}});
    let other_annotation_error = "may not change pod annotations other than pawl.dev/policy-sum";

    // Use a new value for each attempt, in case one is accepted before the policy is enforced.
    let attempts = std::cell::Cell::new(0);
    let try_forbidden_patch = || {
        attempts.set(attempts.get() + 1);
        let value = json!(attempts.get().to_string());
        merge_patch(&pods, "bound", annotate("other", value))
    };
    retry_until_rejected(try_forbidden_patch, other_annotation_error).await;

    merge_patch(&pods, "bound", annotate("pawl.dev/policy-sum", json!("1")))
        .await
        .expect("allowed for this account");
    merge_patch(&pods, "bound", annotate("pawl.dev/policy-sum", json!("2")))
        .await
        .expect("the annotation can be changed");
    let patched = pods.get("bound").await.expect("the operator may read pods");
    assert_eq!(patched.annotations()["pawl.dev/policy-sum"], "2");
    merge_patch(&pods, "bound", annotate("pawl.dev/restarted", json!("1")))
        .await
        .expect("the restart annotation can be set");
    merge_patch(&pods, "bound", annotate("pawl.dev/policy-sum", Value::Null))
        .await
        .expect("the annotation can be removed");

    // The leader's label can be set only beside its annotation, but can always be removed.
    let admin: Api<Pod> = Api::namespaced(harness.server.client(), "shop");
    let label = |name: &str, value: Value| json!({"metadata": {"labels": {name: value}}});
    let other_label_error = "may not change pod labels other than pawl.dev/leading";
    for (leader, leading) in [(json!("p/k"), json!("true")), (Value::Null, Value::Null)] {
        merge_patch(&admin, "bound", annotate("pawl.dev/leader", leader))
            .await
            .expect("allowed for the administrator");
        merge_patch(&pods, "bound", label("pawl.dev/leading", leading))
            .await
            .expect("allowed for this account");

        let rejection = merge_patch(&pods, "bound", label("new", json!("x"))).await;
        assert!(rejection.unwrap_err().contains(other_label_error));
    }

    let other_field_error = "may only change its own annotations";
    for (name, patch, expected) in [
        (
            "bound",
            annotate("keep", json!("changed")),
            other_annotation_error,
        ),
        (
            "bound",
            annotate("keep", Value::Null),
            other_annotation_error,
        ),
        (
            "bound",
            annotate("pawl.dev/image", json!("evil:1")),
            other_annotation_error,
        ),
        ("bound", label("app", json!("x")), other_label_error),
        (
            "bound",
            label("pawl.dev/leading", json!("true")),
            other_label_error,
        ),
        (
            "bound",
            annotate("pawl.dev/leader", json!("p/k")),
            other_annotation_error,
        ),
        (
            "bound",
            label("pawl.dev/inject", Value::Null),
            other_label_error,
        ),
        (
            "bound",
            json!({"metadata": {"finalizers": ["x.example/y"]}}),
            other_field_error,
        ),
        (
            "bound",
            json!({"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "other", "uid": "1"}]}}),
            other_field_error,
        ),
        (
            "bound",
            json!({"spec": {"activeDeadlineSeconds": 1}}),
            other_field_error,
        ),
        (
            "bound",
            json!({"spec": {"containers": [{"name": "app", "image": "evil:1"}]}}),
            other_field_error,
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
        let rejection = merge_patch(&pods, name, patch.clone()).await;
        let rejection = rejection.expect_err(&format!("{name} {patch} is not rejected"));
        assert!(rejection.contains(expected), "{name} {patch}: {rejection}");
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
async fn frequent_writes_match_no_admission_policy(harness: &ChartHarness) {
    let client = harness.server.client();
    let evaluation_counts = async || {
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
    merge_patch(&pods, "bound", annotation)
        .await
        .expect("allowed for the administrator");

    let before = evaluation_counts().await;
    assert!(!before.is_empty(), "a pod update matches a policy");

    let status = Patch::Merge(json!({"status": {"phase": "Running"}}));
    pods.patch_status("bound", &PatchParams::default(), &status)
        .await
        .expect("allowed for the administrator");
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "shop");
    merge_patch(&maps, "settings", json!({"data": {"a": "b"}}))
        .await
        .expect("allowed for the administrator");
    assert_eq!(evaluation_counts().await, before);
}

async fn the_operator_may_write_its_own_config_maps(harness: &ChartHarness) {
    let admin: Api<ConfigMap> = Api::namespaced(harness.server.client(), "shop");
    let maps: Api<ConfigMap> = Api::namespaced(harness.client_as(OPERATOR_ACCOUNT), "shop");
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
    // This imitates a ConfigMap from before the chart, which the administrator may not create now.
    maps.create(
        &PostParams::default(),
        &map("pawl-policy-taken", "somebody"),
    )
    .await
    .expect("allowed for this account");
    admin
        .create(&PostParams::default(), &map("settings", "somebody"))
        .await
        .expect("allowed for the administrator");

    let params = PostParams::default();
    let update = async |name: &str| {
        let result = maps
            .replace(name, &params, &map(name, "pawl-operator"))
            .await;
        result.map(|_| ()).map_err(|error| error.to_string())
    };
    retry_until_rejected(|| update("settings"), "whose name starts with pawl-policy-").await;

    let other = maps.create(&params, &map("other", "pawl-operator")).await;
    let rejection = other.expect_err("the name has no prefix").to_string();
    assert!(rejection.contains("whose name starts with"), "{rejection}");

    maps.create(&params, &map("pawl-policy-p", "pawl-operator"))
        .await
        .expect("allowed for this account");
    update("pawl-policy-p")
        .await
        .expect("the operator owns the object");

    let rejection = update("pawl-policy-taken")
        .await
        .expect_err("the object belongs to another owner");
    assert!(rejection.contains("that it created"), "{rejection}");
    let rejection = maps
        .delete("pawl-policy-taken", &DeleteParams::default())
        .await;
    assert!(
        rejection
            .expect_err("the object belongs to another owner")
            .to_string()
            .contains("that it created")
    );

    maps.delete("pawl-policy-p", &DeleteParams::default())
        .await
        .expect("the operator owns the object");
}

async fn the_operator_may_use_its_own_lease_and_read_no_secret(harness: &ChartHarness) {
    let operator = harness.client_as(OPERATOR_ACCOUNT);
    let leases: Api<Lease> = Api::namespaced(operator.clone(), NAMESPACE);
    merge_patch(
        &leases,
        "pawl-operator",
        json!({"spec": {"holderIdentity": "a"}}),
    )
    .await
    .expect("the operator owns the Lease");

    let others: Api<Lease> = Api::namespaced(operator.clone(), "shop");
    let result = others.list(&ListParams::default()).await;
    assert!(
        result
            .expect_err("the operator may not list Leases in other namespaces")
            .to_string()
            .contains("forbidden")
    );

    // The operator never reads Secrets (invariant: Confined secrets).
    for namespace in [NAMESPACE, "shop"] {
        let secrets: Api<Secret> = Api::namespaced(operator.clone(), namespace);
        let result = secrets.list(&ListParams::default()).await;
        assert!(
            result
                .expect_err("the operator may not read Secrets")
                .to_string()
                .contains("forbidden"),
            "{namespace}"
        );
    }

    // The operator has no access to other webhook configurations.
    let hooks: Api<MutatingWebhookConfiguration> = Api::all(operator);
    let result = hooks.get("somebody-elses").await;
    assert!(
        result
            .expect_err("the object belongs to another owner")
            .to_string()
            .contains("forbidden")
    );
}

/// Runs `pawl-operator check-webhook` with the check's account, and asserts that its error contains
/// `reason`. The check always fails, because no operator is running.
async fn assert_check_fails_with(harness: &ChartHarness, reason: &str) {
    let client = harness.client_as(CHECK_ACCOUNT);
    let result = check(client, NAMESPACE, Duration::from_secs(6)).await;
    let error = result.expect_err("no operator is running").to_string();
    assert!(error.contains(reason), "{error}");
}

/// The account of the startup check may create pods only in a dry run, and only in its own
/// namespace.
async fn the_check_may_only_create_pods_in_a_dry_run(harness: &ChartHarness) {
    let check = harness.client_as(CHECK_ACCOUNT);
    let pods: Api<Pod> = Api::namespaced(check.clone(), NAMESPACE);

    let attempts = std::cell::Cell::new(0);
    let create = || {
        attempts.set(attempts.get() + 1);
        let pod = serde_json::from_value(pod(&format!("try-{}", attempts.get()), &json!({})));
        let pod: Pod = pod.expect("a valid pod");
        let pods = pods.clone();
        async move {
            let result = pods.create(&PostParams::default(), &pod).await;
            result.map(|_| ()).map_err(|error| error.to_string())
        }
    };
    retry_until_rejected(
        create,
        "the Pawl webhook check may only make dry-run requests",
    )
    .await;

    let pod: Pod = serde_json::from_value(pod("tried", &json!({}))).expect("a valid pod");
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    pods.create(&dry_run, &pod)
        .await
        .expect("allowed for this account");

    let elsewhere: Api<Pod> = Api::namespaced(check.clone(), "shop");
    assert!(elsewhere.create(&dry_run, &pod).await.is_err());
    let resource = ApiResource::erase::<Secret>(&());
    let secrets: Api<DynamicObject> = Api::namespaced_with(check, NAMESPACE, &resource);
    assert!(secrets.list(&ListParams::default()).await.is_err());
}
