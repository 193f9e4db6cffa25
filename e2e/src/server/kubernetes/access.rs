//! Accounts and their permissions.

use k8s_openapi::api::{
    authentication::v1::{TokenRequest, TokenRequestSpec},
    core::v1::ServiceAccount,
    rbac::v1::PolicyRule,
};
use kube::{Api, api::PostParams};
use serde_json::{Value, json};

use super::KubernetesServer;

/// How long a service account's token is valid, in seconds: one year. No kubelet rotates these
/// tokens, so they must outlast the longest run of the nemesis.
const TOKEN_LIFETIME_SECS: i64 = 365 * 24 * 3_600;

/// One rule of an RBAC role.
pub type RbacRule = PolicyRule;

/// The permissions of an account.
#[derive(Clone, Debug, Default)]
pub struct AccountPermissions {
    /// The rules that apply in the account's own namespace.
    pub rules: Vec<RbacRule>,
}

/// A service account or the administrator, with a token that authenticates it.
#[derive(Clone)]
pub struct ApiAccount {
    namespace: String,
    name: String,
    token: String,
}

impl AccountPermissions {
    /// Allows `verbs` on `resources` of an API group (such as `leases` or `pods/status`), in the
    /// account's namespace.
    #[must_use]
    pub fn allow(mut self, group: &str, resources: &[&str], verbs: &[&str]) -> Self {
        self.rules.push(rule(group, resources, verbs));
        self
    }
}

fn rule(group: &str, resources: &[&str], verbs: &[&str]) -> RbacRule {
    let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    RbacRule {
        api_groups: Some(vec![group.to_owned()]),
        resources: Some(owned(resources)),
        verbs: owned(verbs),
        ..RbacRule::default()
    }
}

impl ApiAccount {
    pub(super) fn administrator() -> Self {
        Self {
            namespace: "default".to_owned(),
            name: "admin".to_owned(),
            token: format!("{:032x}", rand::random::<u128>()),
        }
    }

    /// The account's line in the server's static token file.
    pub(super) fn token_file_line(&self) -> String {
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

    /// The bearer token. A service account's token is valid for one year.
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
    pub async fn create_account(
        &self,
        namespace: &str,
        name: &str,
        permissions: &AccountPermissions,
    ) -> ApiAccount {
        self.create_namespace(namespace).await;
        self.apply_values(&account_objects(namespace, name, permissions))
            .await;
        self.request_token(namespace, name).await
    }

    /// Requests a new token for an existing service account.
    ///
    /// # Panics
    /// If the server rejects the request.
    pub async fn request_token(&self, namespace: &str, name: &str) -> ApiAccount {
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client(), namespace);
        let request = TokenRequest {
            spec: TokenRequestSpec {
                expiration_seconds: Some(TOKEN_LIFETIME_SECS),
                ..TokenRequestSpec::default()
            },
            ..TokenRequest::default()
        };

        let response = accounts
            .create_token_request(name, &PostParams::default(), &request)
            .await
            .expect("a token is issued");

        ApiAccount {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            token: response.status.expect("the response has a status").token,
        }
    }
}

/// Builds the service account, its role and their binding.
fn account_objects(namespace: &str, name: &str, permissions: &AccountPermissions) -> Vec<Value> {
    let subject = json!([{"kind": "ServiceAccount", "name": name, "namespace": namespace}]);
    let rbac = "rbac.authorization.k8s.io";
    let object = |kind: &str, name: &str| {
        json!({
            "apiVersion": format!("{rbac}/v1"), "kind": kind,
            "metadata": {"name": name, "namespace": namespace},
        })
    };
    let with_fields = |mut object: Value, fields: &[(&str, Value)]| {
        for (field, value) in fields {
            object[*field] = value.clone();
        }
        object
    };

    let role_ref = |kind: &str, name: &str| json!({"apiGroup": rbac, "kind": kind, "name": name});

    vec![
        json!({
            "apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"name": name, "namespace": namespace},
        }),
        with_fields(object("Role", name), &[("rules", json!(permissions.rules))]),
        with_fields(
            object("RoleBinding", name),
            &[("roleRef", role_ref("Role", name)), ("subjects", subject)],
        ),
    ]
}
