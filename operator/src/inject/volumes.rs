//! The volumes of the sidecar and their mount paths.

use std::sync::Arc;

use pawl_crds::{
    LockPolicy, SecretMount,
    names::{RESTARTED_FILE, annotations},
};
use serde_json::{Value, json};

/// Holds the rendered policies.
pub(super) const POLICIES: SidecarVolume = SidecarVolume {
    name: "pawl-policies",
    mount_path: "/etc/pawl/policies",
};
/// Holds the Secrets that the policies refer to. Only the sidecar mounts it.
pub(super) const SECRETS: SidecarVolume = SidecarVolume {
    name: "pawl-secrets",
    mount_path: "/etc/pawl/secrets",
};
/// Holds the bearer token, in memory.
pub(super) const TOKEN: SidecarVolume = SidecarVolume {
    name: "pawl-token",
    mount_path: "/var/run/pawl/token",
};
/// Holds the Unix socket.
pub(super) const SOCKET: SidecarVolume = SidecarVolume {
    name: "pawl-socket",
    mount_path: "/var/run/pawl/socket",
};
/// Holds the `pawl` binary.
pub(super) const CLI: SidecarVolume = SidecarVolume {
    name: "pawl-cli",
    mount_path: "/var/run/pawl/cli",
};
/// Holds the token of the pod's service account. Only the sidecar mounts it.
pub(super) const API_ACCESS: SidecarVolume = SidecarVolume {
    name: "pawl-api-access",
    mount_path: "/var/run/secrets/kubernetes.io/serviceaccount",
};
/// Every volume that the webhook may add to a pod.
pub(super) const ALL_VOLUMES: [SidecarVolume; 6] =
    [POLICIES, SECRETS, TOKEN, SOCKET, CLI, API_ACCESS];

/// The path of the bearer token, inside [`TOKEN`].
pub(super) const TOKEN_FILE: &str = "/var/run/pawl/token/token";
/// The path of the Unix socket, inside [`SOCKET`].
pub(super) const SOCKET_FILE: &str = "/var/run/pawl/socket/pawl.sock";

/// The lifetime of the service account token, which the kubelet refreshes.
///
/// The automounted token uses the same value. For exactly this value, API servers extend the
/// token's validity, and only warn about clients that are slow to reload it.
const API_TOKEN_LIFETIME_SECONDS: u32 = 3607;

/// A volume that the webhook adds to pods.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SidecarVolume {
    pub(super) name: &'static str,
    pub(super) mount_path: &'static str,
}

impl SidecarVolume {
    /// Builds an entry for a container's `volumeMounts` through which the container can write.
    pub(super) fn writable_mount(self) -> Value {
        json!({"name": self.name, "mountPath": self.mount_path})
    }

    /// Builds a read-only entry for a container's `volumeMounts`.
    pub(super) fn read_only_mount(self) -> Value {
        json!({"name": self.name, "mountPath": self.mount_path, "readOnly": true})
    }
}

/// Builds the volume that projects the rendered policies, and the annotation with which the
/// operator tells the sidecar that the application has restarted. Each ConfigMap is optional,
/// because the operator may create it after the pod.
pub(super) fn policies(names: &[String]) -> Value {
    let field_path = format!("metadata.annotations['{}']", annotations::RESTARTED);
    let restarted =
        json!({"path": RESTARTED_FILE, "fieldRef": {"apiVersion": "v1", "fieldPath": field_path}});

    let sources: Vec<Value> = names
        .iter()
        .map(|name| json!({"configMap": {"name": format!("pawl-policy-{name}"), "optional": true}}))
        .chain([json!({"downwardAPI": {"items": [restarted]}})])
        .collect();

    json!({"name": POLICIES.name, "projected": {"sources": sources}})
}

/// Builds the volume with the Secrets that the policies refer to, or returns `None` if there are
/// none. Only the keys that a policy needs are projected.
pub(super) fn secrets(policies: &[Arc<LockPolicy>]) -> Option<Value> {
    let sources: Vec<Value> = policies
        .iter()
        .flat_map(|policy| secret_sources(policy))
        .collect();
    (!sources.is_empty()).then(|| json!({"name": SECRETS.name, "projected": {"sources": sources}}))
}

/// Returns a projected source for each Secret of the policy. The files go into a directory that is
/// named after the policy and the Secret, so that a policy which names another Secret later does
/// not find them (invariant: Confined secrets).
fn secret_sources(policy: &LockPolicy) -> Vec<Value> {
    let name = policy.metadata.name.as_deref().unwrap_or_default();
    let source = |mount: &SecretMount<'_>| {
        let items: Vec<Value> = mount
            .items
            .iter()
            .map(|(key, file)| json!({"key": key, "path": format!("{name}/{}/{file}", mount.name)}))
            .collect();
        json!({"secret": {"name": mount.name, "optional": true, "items": items}})
    };

    let mounts = policy.spec.backend.secret_mounts();
    mounts.iter().map(source).collect()
}

/// Builds a small memory-backed volume, whose content is never written to disk.
pub(super) fn in_memory(volume: SidecarVolume) -> Value {
    json!({"name": volume.name, "emptyDir": {"medium": "Memory", "sizeLimit": "64Ki"}})
}

/// Builds a volume with the same files as the automounted service account volume, for the sidecar's
/// use only.
pub(super) fn api_access() -> Value {
    json!({"name": API_ACCESS.name, "projected": {"sources": [
        {"serviceAccountToken": {"path": "token", "expirationSeconds": API_TOKEN_LIFETIME_SECONDS}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_keys_are_mounted_and_their_files_have_fixed_names() {
        let policy = json!({
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": {"name": "jobs"},
            "spec": {"backend": {"redis": {
                "url": "rediss://cache",
                "credentialsSecretRef": {"name": "redis", "usernameKey": "user", "passwordKey": "redis-password"},
                "tls": {"caSecretRef": {"name": "redis", "key": "root.pem"}},
            }}},
        });

        let source = |items| json!({"secret": {"name": "redis", "optional": true, "items": items}});
        assert_eq!(
            secret_sources(&serde_json::from_value(policy).unwrap()),
            [
                source(json!([
                    {"key": "user", "path": "jobs/redis/username"},
                    {"key": "redis-password", "path": "jobs/redis/password"},
                ])),
                source(json!([{"key": "root.pem", "path": "jobs/redis/ca.crt"}])),
            ]
        );
    }
}
