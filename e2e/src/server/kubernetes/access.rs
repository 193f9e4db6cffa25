//! Accounts and their permissions.

use k8s_openapi::api::{
    authentication::v1::{TokenRequest, TokenRequestSpec},
    core::v1::ServiceAccount,
    rbac::v1::PolicyRule,
};
use kube::{Api, api::PostParams};
use serde_json::{Value, json};

use super::KubernetesServer;

/// One rule of an RBAC role.
pub type Rule = PolicyRule;

/// The permissions of an account.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The rules that apply in the account's own namespace.
    pub rules: Vec<Rule>,
    /// The rules that apply cluster-wide.
    pub cluster_rules: Vec<Rule>,
}

/// A service account or the administrator, with a token that authenticates it.
#[derive(Clone)]
pub struct Account {
    namespace: String,
    name: String,
    token: String,
}

impl Access {
    /// Allows `verbs` on `resources` of an API group (such as `leases` or `pods/status`), in the
    /// account's namespace.
    #[must_use]
    pub fn allow(mut self, group: &str, resources: &[&str], verbs: &[&str]) -> Self {
        self.rules.push(rule(group, resources, verbs));
        self
    }

    /// Like [`Self::allow`], but cluster-wide.
    #[must_use]
    pub fn allow_everywhere(mut self, group: &str, resources: &[&str], verbs: &[&str]) -> Self {
        self.cluster_rules.push(rule(group, resources, verbs));
        self
    }
}

fn rule(group: &str, resources: &[&str], verbs: &[&str]) -> Rule {
    let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    Rule {
        api_groups: Some(vec![group.to_owned()]),
        resources: Some(owned(resources)),
        verbs: owned(verbs),
        ..Rule::default()
    }
}

impl Account {
    pub(super) fn administrator() -> Self {
        Self {
            namespace: "default".to_owned(),
            name: "admin".to_owned(),
            token: format!("{:032x}", rand::random::<u128>()),
        }
    }

    /// The account's line in the server's static token file.
    pub(super) fn line(&self) -> String {
        format!(
            "{},{},{},system:masters\n",
            self.token, self.name, self.name
        )
    }

    /// The account's namespace, which is also the default namespace of its clients.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The account's name, without the namespace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The bearer token. A service account's token is valid for one hour.
    pub fn token(&self) -> &str {
        &self.token
    }
}

impl KubernetesServer {
    /// Creates a service account with exactly these permissions, and requests a token for it.
    ///
    /// Also creates the namespace if it is missing. If the account exists, its permissions are
    /// replaced.
    ///
    /// # Panics
    /// If the server rejects the request.
    pub async fn account(&self, namespace: &str, name: &str, access: &Access) -> Account {
        self.namespace(namespace).await;
        self.apply_values(&account_objects(namespace, name, access))
            .await;
        self.token(namespace, name).await
    }

    /// Requests a new token for an existing service account.
    ///
    /// # Panics
    /// If the server rejects the request.
    pub async fn token(&self, namespace: &str, name: &str) -> Account {
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client(), namespace);
        let request = TokenRequest {
            spec: TokenRequestSpec {
                expiration_seconds: Some(3600),
                ..TokenRequestSpec::default()
            },
            ..TokenRequest::default()
        };

        let answer = accounts
            .create_token_request(name, &PostParams::default(), &request)
            .await
            .expect("a token is issued");

        Account {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            token: answer.status.expect("the response has a status").token,
        }
    }
}

/// Builds the service account, its roles and their bindings.
fn account_objects(namespace: &str, name: &str, access: &Access) -> Vec<Value> {
    let subject = json!([{"kind": "ServiceAccount", "name": name, "namespace": namespace}]);
    let rbac = "rbac.authorization.k8s.io";
    let object = |kind: &str, name: &str| {
        json!({
            "apiVersion": format!("{rbac}/v1"), "kind": kind,
            "metadata": {"name": name, "namespace": namespace},
        })
    };
    let with = |mut object: Value, fields: &[(&str, Value)]| {
        for (field, value) in fields {
            object[*field] = value.clone();
        }
        object
    };

    // Cluster-scoped objects have no namespace, so their name includes it instead.
    let wide = format!("{namespace}:{name}");
    let role = |kind: &str, name: &str| json!({"apiGroup": rbac, "kind": kind, "name": name});
    let is_wide = |mut object: Value| {
        object["metadata"] = json!({"name": wide});
        object
    };

    vec![
        json!({
            "apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"name": name, "namespace": namespace},
        }),
        with(object("Role", name), &[("rules", json!(access.rules))]),
        with(
            object("RoleBinding", name),
            &[
                ("roleRef", role("Role", name)),
                ("subjects", subject.clone()),
            ],
        ),
        is_wide(with(
            object("ClusterRole", &wide),
            &[("rules", json!(access.cluster_rules))],
        )),
        is_wide(with(
            object("ClusterRoleBinding", &wide),
            &[
                ("roleRef", role("ClusterRole", &wide)),
                ("subjects", subject),
            ],
        )),
    ]
}
