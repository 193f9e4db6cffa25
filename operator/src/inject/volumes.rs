//! The volumes of the sidecar and their mount paths.

use std::sync::Arc;

use pawl_crds::{
    Chosen, LockPolicy, SecretRef, Tls,
    names::{
        RESTARTED_FILE, annotations,
        secret_files::{
            CA_CERTIFICATE, CLIENT_CERTIFICATE, CLIENT_KEY, PASSWORD, SENTINEL_PASSWORD,
            SENTINEL_USERNAME, USERNAME,
        },
    },
};
use serde_json::{Value, json};

/// The rendered policies.
pub(super) const POLICIES: Volume = Volume("pawl-policies", "/etc/pawl/policies");
/// The Secrets that the policies refer to; mounted only into the sidecar.
pub(super) const SECRETS: Volume = Volume("pawl-secrets", "/etc/pawl/secrets");
/// The bearer token, in memory.
pub(super) const TOKEN: Volume = Volume("pawl-token", "/var/run/pawl/token");
/// The Unix socket.
pub(super) const SOCKET: Volume = Volume("pawl-socket", "/var/run/pawl/socket");
/// The program `pawl`.
pub(super) const CLI: Volume = Volume("pawl-cli", "/var/run/pawl/cli");
/// The token of the pod's service account; mounted only into the sidecar.
pub(super) const API_ACCESS: Volume = Volume(
    "pawl-api-access",
    "/var/run/secrets/kubernetes.io/serviceaccount",
);
/// All volumes.
pub(super) const ALL: [Volume; 6] = [POLICIES, SECRETS, TOKEN, SOCKET, CLI, API_ACCESS];

/// File of the bearer token.
pub(super) const TOKEN_FILE: &str = "/var/run/pawl/token/token";
/// File of the Unix socket.
pub(super) const SOCKET_FILE: &str = "/var/run/pawl/socket/pawl.sock";

/// Lifetime of the API server's token, in seconds; the kubelet renews it. This is the value of the automount. For
/// exactly this value, API servers extend the token's validity and only warn about clients that are slow to reload it.
const API_TOKEN_SECONDS: u32 = 3607;

/// A volume: its name and its mount path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Volume(pub(super) &'static str, pub(super) &'static str);

impl Volume {
    /// The mount. `readOnly` is set only if it is true.
    pub(super) fn mount(self, read_only: bool) -> Value {
        let mut mount = json!({"name": self.0, "mountPath": self.1});
        if read_only {
            mount["readOnly"] = true.into();
        }
        mount
    }
}

/// The rendered policies, and the annotation about restarts. Each ConfigMap is optional, because it may be created later.
pub(super) fn policies(names: &[String]) -> Value {
    let restarted = format!("metadata.annotations['{}']", annotations::RESTARTED);
    let restarted =
        json!({"path": RESTARTED_FILE, "fieldRef": {"apiVersion": "v1", "fieldPath": restarted}});
    let sources: Vec<Value> = names
        .iter()
        .map(|name| json!({"configMap": {"name": format!("pawl-policy-{name}"), "optional": true}}))
        .chain([json!({"downwardAPI": {"items": [restarted]}})])
        .collect();
    json!({"name": POLICIES.0, "projected": {"sources": sources}})
}

/// The Secrets that the policies refer to; `None` if there are none. Only the keys that a policy needs are projected.
pub(super) fn secrets(policies: &[Arc<LockPolicy>]) -> Option<Value> {
    let sources: Vec<Value> = policies
        .iter()
        .flat_map(|policy| of_policy(policy))
        .collect();
    (!sources.is_empty()).then(|| json!({"name": SECRETS.0, "projected": {"sources": sources}}))
}

fn of_policy(policy: &LockPolicy) -> Vec<Value> {
    let name = policy.metadata.name.as_deref().unwrap_or_default();
    let source = |secret: &SecretRef, files: &[(&str, &str)]| {
        let items: Vec<Value> = files
            .iter()
            .map(|(key, file)| json!({"key": key, "path": format!("{name}/{file}")}))
            .collect();
        json!({"secret": {"name": secret.name, "optional": true, "items": items}})
    };
    let login = [(USERNAME, USERNAME), (PASSWORD, PASSWORD)];
    let (credentials, tls) = named(policy);
    let sentinel = match policy.spec.backend.chosen() {
        Some(Chosen::Redis(redis)) => redis
            .sentinel
            .as_ref()
            .and_then(|sentinel| sentinel.credentials_secret_ref.as_ref()),
        _ => None,
    };
    let authorities = tls.and_then(|tls| tls.ca_secret_ref.as_ref());
    let client = tls.and_then(|tls| tls.client_cert_secret_ref.as_ref());
    [
        credentials.map(|secret| source(secret, &login)),
        sentinel.map(|secret| {
            source(
                secret,
                &[(USERNAME, SENTINEL_USERNAME), (PASSWORD, SENTINEL_PASSWORD)],
            )
        }),
        authorities.map(|secret| source(secret, &[(CA_CERTIFICATE, CA_CERTIFICATE)])),
        client.map(|secret| {
            source(
                secret,
                &[
                    (CLIENT_CERTIFICATE, CLIENT_CERTIFICATE),
                    (CLIENT_KEY, CLIENT_KEY),
                ],
            )
        }),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn named(policy: &LockPolicy) -> (Option<&SecretRef>, Option<&Tls>) {
    match policy.spec.backend.chosen() {
        Some(Chosen::Redis(b)) => (b.credentials_secret_ref.as_ref(), b.tls.as_ref()),
        Some(Chosen::Redlock(b)) => (b.credentials_secret_ref.as_ref(), b.tls.as_ref()),
        Some(Chosen::Postgres(b)) => (b.credentials_secret_ref.as_ref(), b.tls.as_ref()),
        Some(Chosen::Etcd(b)) => (b.credentials_secret_ref.as_ref(), b.tls.as_ref()),
        Some(Chosen::Zookeeper(b)) => (b.credentials_secret_ref.as_ref(), b.tls.as_ref()),
        Some(Chosen::Bucket(b)) => (b.credentials_secret_ref.as_ref(), b.tls.as_ref()),
        Some(Chosen::Kubernetes(_) | Chosen::Memory(_)) | None => (None, None),
    }
}

/// A small volume in memory, so that its content is never written to a disk.
pub(super) fn in_memory(volume: Volume) -> Value {
    json!({"name": volume.0, "emptyDir": {"medium": "Memory", "sizeLimit": "64Ki"}})
}

/// The same files as the automount of the service account, but only for the sidecar.
pub(super) fn api_access() -> Value {
    json!({"name": API_ACCESS.0, "projected": {"sources": [
        {"serviceAccountToken": {"path": "token", "expirationSeconds": API_TOKEN_SECONDS}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}
