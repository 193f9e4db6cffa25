//! Names that other objects use: labels, annotations, environment variables, files.
//!
//! They are part of the API: renaming one breaks running pods.

/// API version, without the group.
pub const VERSION: &str = "v1alpha1";
/// `apiVersion` of a policy document.
pub const API_VERSION: &str = "pawl.dev/v1alpha1";
/// `kind` of a policy document.
pub const KIND: &str = "LockPolicy";
/// Field manager of the objects that the operator applies.
pub const FIELD_MANAGER: &str = "pawl-operator";
/// Namespace of a document that does not name one, as for `kubectl apply` without a context.
pub const DEFAULT_NAMESPACE: &str = "default";
/// Maximum length of a policy's name, in bytes. The name is used in object, volume and directory names.
pub const MAX_POLICY_NAME: usize = 63;

/// Labels.
pub mod labels {
    /// On a pod: `"true"` requests the sidecar. The webhook ignores all other pods.
    pub const INJECT: &str = "pawl.dev/inject";
    /// On a rendered `ConfigMap`: the policy that it contains. On a Lease of the backend `kubernetes`: the policy of
    /// its key.
    pub const POLICY: &str = "pawl.dev/policy";
    /// On all objects that the operator creates; the value is [`super::FIELD_MANAGER`].
    pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
}

/// Annotations, all on pods.
pub mod annotations {
    /// Set by the user: the policies that the pod may use, separated by commas, at most
    /// [`super::MAX_POLICIES_PER_POD`], all in the pod's namespace.
    pub const POLICIES: &str = "pawl.dev/policies";
    /// Set by the user: port of the lock API on the loopback interface, 1024 to 65535. Default
    /// [`super::DEFAULT_PORT`].
    pub const PORT: &str = "pawl.dev/port";
    /// Set by the user: port of the admin server, 1024 to 65535. Default [`super::DEFAULT_ADMIN_PORT`].
    pub const ADMIN_PORT: &str = "pawl.dev/admin-port";
    /// Set by the user: image of the sidecar, instead of the operator's default.
    pub const IMAGE: &str = "pawl.dev/image";
    /// Set by the user: resources of the sidecar, JSON as in a container (`{"requests":{"cpu":"10m"}}`). Takes
    /// precedence over `spec.sidecar.resources` of the policies.
    pub const RESOURCES: &str = "pawl.dev/resources";
    /// Set by the user: `"true"` mounts a Unix socket of the lock API into the application's containers.
    pub const SOCKET: &str = "pawl.dev/socket";
    /// Set by the user: `"true"` mounts the program `pawl` into the application's containers.
    pub const CLI: &str = "pawl.dev/cli";
    /// Set by the user: `"true"` excludes the ports of the backends from the service mesh. Needed for meshes whose
    /// proxy is an ordinary container, because it runs neither before the sidecar's first request nor until its last.
    pub const BYPASS_MESH: &str = "pawl.dev/bypass-mesh";
    /// Set by the webhook: version of the injected sidecar. Marks the pod as injected.
    pub const INJECTED: &str = "pawl.dev/injected";
    /// Set by the operator on a bound pod when a policy's `ConfigMap` has changed: the checksum of the rendered
    /// policies. The change of the pod makes the kubelet refresh the mount at once instead of within a minute.
    pub const POLICY_SUM: &str = "pawl.dev/policy-sum";
    /// Set by the operator on a bound pod after a container of the application was restarted: since when the oldest of
    /// the application's processes runs, or when the last one ended (RFC 3339). The sidecar reads it in
    /// [`super::RESTARTED_FILE`].
    pub const RESTARTED: &str = "pawl.dev/restarted";
}

/// Environment variables of the sidecar and of the application's containers.
pub mod env {
    /// Sidecar: directory of policies, one file each.
    pub const POLICIES: &str = "PAWL_POLICIES";
    /// Sidecar: directory of secrets, one directory for each policy.
    pub const SECRETS: &str = "PAWL_SECRETS";
    /// Sidecar: address of the lock API.
    pub const LISTEN: &str = "PAWL_LISTEN";
    /// Sidecar: address of the admin server.
    pub const ADMIN: &str = "PAWL_ADMIN";
    /// Sidecar: path of the Unix socket.
    pub const SOCKET: &str = "PAWL_SOCKET";
    /// Sidecar: the file that it copies the program `pawl` to.
    pub const COPY_CLI: &str = "PAWL_COPY_CLI";
    /// Sidecar: whether leases `lapse` or can be released (`release`) after SIGTERM; `release` when injected.
    pub const ON_TERM: &str = "PAWL_ON_TERM";
    /// Sidecar: display name of the holder; the pod's name when injected.
    pub const IDENTITY: &str = "PAWL_IDENTITY";
    /// Application: base URL of the lock API.
    pub const URL: &str = "PAWL_URL";
    /// Application: file with the bearer token, if a policy requires one.
    pub const TOKEN_FILE: &str = "PAWL_TOKEN_FILE";
}

/// Files of one policy in the directory of secrets. The webhook projects the Secrets that the policy names to these
/// files; without a cluster, create them by hand.
pub mod secret_files {
    /// From `credentialsSecretRef`: user name at the backend; if absent, the backend's default user.
    pub const USERNAME: &str = "username";
    /// From `credentialsSecretRef`: password at the backend.
    pub const PASSWORD: &str = "password";
    /// From `sentinel.credentialsSecretRef`: user name at the Sentinels.
    pub const SENTINEL_USERNAME: &str = "sentinel-username";
    /// From `sentinel.credentialsSecretRef`: password at the Sentinels.
    pub const SENTINEL_PASSWORD: &str = "sentinel-password";
    /// From `tls.caSecretRef`: certificates of the trusted authorities, PEM.
    pub const CA_CERTIFICATE: &str = "ca.crt";
    /// From `tls.clientCertSecretRef`: the client certificate chain, PEM.
    pub const CLIENT_CERTIFICATE: &str = "tls.crt";
    /// From `tls.clientCertSecretRef`: the client's private key, PEM.
    pub const CLIENT_KEY: &str = "tls.key";
}

/// File in the directory of policies with the value of [`annotations::RESTARTED`]. Without a cluster, write it after each
/// restart of the application.
pub const RESTARTED_FILE: &str = "restarted";
/// Name of the injected container.
pub const SIDECAR_CONTAINER: &str = "pawl-sidecar";
/// Default port of the lock API.
pub const DEFAULT_PORT: u16 = 4600;
/// Default port of the admin server.
pub const DEFAULT_ADMIN_PORT: u16 = 4601;
/// Maximum number of policies that one pod can be bound to.
pub const MAX_POLICIES_PER_POD: usize = 16;
