//! Tests of accounts that are bound to the ClusterRole `pawl-kubernetes-locks`.

use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api,
    api::{DeleteParams, ObjectMeta, PostParams},
};
use serde_json::{Value, json};

use super::{
    ChartHarness,
    accounts::{merge_patch, retry_until_rejected},
};

/// Binds roles to three accounts and a node. `app` takes locks, `leader` takes locks and also runs
/// a leader election, and `other` uses Leases without Pawl.
async fn bind_accounts(harness: &ChartHarness) {
    let role = |kind: &str, name: &str, rules: Value| {
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind, "metadata": {"name": name, "namespace": "shop"}, "rules": rules}).to_string()
    };
    let bind = |name: &str, kind: &str, account: &str| {
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
            "metadata": {"name": format!("{account}-{name}"), "namespace": "shop"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": "shop"}],
        })
        .to_string()
    };

    let leases =
        json!([{"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["*"]}]);
    let exempt = json!([{"apiGroups": ["pawl.dev"], "resources": ["locks"], "resourceNames": ["my-leader"], "verbs": ["exempt"]}]);

    // The node gets the same role as `app`, to show that the admission policy does not apply to
    // nodes.
    let node = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "metadata": {"name": "node", "namespace": "shop"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "pawl-kubernetes-locks"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "system:node:a"}],
    });

    for document in [
        node.to_string(),
        role("Role", "elections", leases),
        role("Role", "my-leader", exempt),
        bind("pawl-kubernetes-locks", "ClusterRole", "leader"),
        bind("my-leader", "Role", "leader"),
        bind("elections", "Role", "other"),
        // Bindings take effect in order, and the test waits only for this one, so it comes last.
        bind("pawl-kubernetes-locks", "ClusterRole", "app"),
    ] {
        harness.server.apply(&document).await;
    }
}

/// An account that uses the `kubernetes` backend may write only Leases whose names have Pawl's
/// prefix.
pub(super) async fn lock_accounts_may_write_only_prefixed_leases(harness: &ChartHarness) {
    bind_accounts(harness).await;

    let leases_of = |account: &str| -> Api<Lease> {
        Api::namespaced(
            harness.client_as(&format!("system:serviceaccount:shop:{account}")),
            "shop",
        )
    };
    let lease = |name: &str| Lease {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        ..Lease::default()
    };
    let create = async |account: &str, name: &str| {
        let result = leases_of(account)
            .create(&PostParams::default(), &lease(name))
            .await;
        result.map(|_| ()).map_err(|error| error.to_string())
    };

    let admin: Api<Lease> = Api::namespaced(harness.server.client(), "shop");
    admin
        .create(&PostParams::default(), &lease("elected"))
        .await
        .expect("allowed for the administrator");

    let expected = "may write only Leases whose name starts with";
    // Use a new name for each attempt, in case one is accepted before the policy is enforced.
    let attempts = std::cell::Cell::new(0);
    let try_forbidden_name = || {
        attempts.set(attempts.get() + 1);
        let name = format!("try-{}", attempts.get());
        async move { create("app", &name).await }
    };
    retry_until_rejected(try_forbidden_name, expected).await;

    create("app", "pawl.jobs.nightly")
        .await
        .expect("allowed for this account");
    let app = leases_of("app");
    merge_patch(
        &app,
        "pawl.jobs.nightly",
        json!({"spec": {"holderIdentity": "a"}}),
    )
    .await
    .expect("the Lease can be renewed");

    for rejection in [
        merge_patch(&app, "elected", json!({"spec": {"holderIdentity": "a"}})).await,
        create("app", "my-leader").await,
        create("app", "pawl-operator").await,
        create("leader", "another").await,
    ] {
        let rejection = rejection.expect_err("the name lacks the prefix");
        assert!(rejection.contains(expected), "{rejection}");
    }
    let rejection = app.delete("elected", &DeleteParams::default()).await;
    assert!(
        rejection
            .expect_err("the name lacks the prefix")
            .to_string()
            .contains(expected)
    );

    app.delete("pawl.jobs.nightly", &DeleteParams::default())
        .await
        .expect("the name has the prefix");

    // The admission policy skips nodes, so that their heartbeats cause no authorizer calls.
    let node: Api<Lease> = Api::namespaced(harness.client_as("system:node:a"), "shop");
    node.create(&PostParams::default(), &lease("a"))
        .await
        .expect("heartbeats of nodes are not checked");

    // The admission policy does not restrict exempt names, accounts that take no locks, or
    // administrators.
    create("leader", "my-leader").await.expect("exempt name");
    create("leader", "pawl.jobs.other")
        .await
        .expect("the name has the prefix");
    create("other", "anything")
        .await
        .expect("unrestricted account");
    admin
        .delete("elected", &DeleteParams::default())
        .await
        .expect("allowed for the administrator");
}
