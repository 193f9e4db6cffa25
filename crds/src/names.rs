//! Well-known names and limits: labels, annotations, environment variables and files.
//!
//! These names are part of the API. Renaming one breaks running pods.

/// `apiVersion` of a policy document.
pub const API_VERSION: &str = "pawl.dev/v1alpha1";
/// `kind` of a policy document.
pub const KIND: &str = "LockPolicy";
/// `kind` of the document that sidecars get in place of a policy while the operator moves it.
pub const WITHDRAWAL_KIND: &str = "Withdrawal";
/// Field manager of the objects that the operator applies.
pub const FIELD_MANAGER: &str = "pawl-operator";
/// Namespace of a document that does not specify one, as with `kubectl apply` without a context.
pub const DEFAULT_NAMESPACE: &str = "default";
/// Maximum length of a policy's name, in bytes. The name is used in object, volume and directory
/// names.
pub const MAX_POLICY_NAME_LENGTH: usize = 63;

/// Labels on pods and on the objects that Pawl creates.
pub mod labels {
    /// On a pod: `"true"` requests the sidecar. The webhook ignores all other pods.
    pub const INJECT: &str = "pawl.dev/inject";
    /// On a pod, set by the operator: `"true"` while it holds the key in
    /// [`super::annotations::LEADER`]. It is a hint for routing, and follows the lock with a delay.
    pub const LEADING: &str = "pawl.dev/leading";
    /// On the `ConfigMap` that the operator generates for a policy: that policy's name. On a Lease
    /// of the `kubernetes` backend: the policy that its key belongs to.
    pub const POLICY: &str = "pawl.dev/policy";
    /// On all objects that the operator creates, and in the policy files that it delivers; the
    /// value is [`super::FIELD_MANAGER`].
    pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
}

/// Annotation in the policy files that the operator delivers. Versions of a policy with the same
/// value store their keys in the same location, even if they have no address in common.
pub const LOCATION_ID_ANNOTATION: &str = "pawl.dev/location-id";

/// Annotations on pods.
pub mod annotations {
    /// Set by the user: a comma-separated list of up to [`super::MAX_POLICIES_PER_POD`] policies
    /// that the pod may use, which *binds* the pod to them. They must be in the pod's namespace.
    pub const POLICIES: &str = "pawl.dev/policies";
    /// Set by the user: port of the lock API on the loopback interface, 1024 to 65535. Default
    /// [`super::DEFAULT_PORT`].
    pub const PORT: &str = "pawl.dev/port";
    /// Set by the user: port of the admin server, 1024 to 65535. Default
    /// [`super::DEFAULT_ADMIN_PORT`].
    pub const ADMIN_PORT: &str = "pawl.dev/admin-port";
    /// Set by the user: image of the sidecar, instead of the operator's default. The cluster's
    /// administrator must allow this.
    pub const IMAGE: &str = "pawl.dev/image";
    /// Set by the user: the sidecar's resources, as JSON in the format of a container's resources
    /// (`{"requests":{"cpu":"10m"}}`). Its amounts are merged over the policies'
    /// `spec.sidecar.resources`.
    pub const RESOURCES: &str = "pawl.dev/resources";
    /// Set by the user: `"true"` mounts a Unix socket for the lock API into the application's
    /// containers.
    pub const SOCKET: &str = "pawl.dev/socket";
    /// Set by the user: `"true"` mounts the `pawl` binary into the application's containers.
    pub const CLI: &str = "pawl.dev/cli";
    /// Set by the user: `"true"` excludes the backends' ports from the service mesh. This is needed
    /// if the mesh's proxy is a regular container, because such a proxy starts after the sidecar's
    /// first request and stops before its last.
    pub const BYPASS_MESH: &str = "pawl.dev/bypass-mesh";
    /// Set by the user: a [`crate::LeaderKey`], whose holder gets [`super::labels::LEADING`].
    pub const LEADER: &str = "pawl.dev/leader";
    /// Set by the webhook: version of the injected sidecar. Marks the pod as injected.
    pub const INJECTED: &str = "pawl.dev/injected";
    /// Set by the operator on a bound pod when a policy's `ConfigMap` has changed: the checksum of
    /// the rendered policies. Updating the pod makes the kubelet refresh the mount immediately
    /// instead of within a minute.
    pub const POLICY_CHECKSUM: &str = "pawl.dev/policy-sum";
    /// Set by the operator on a bound pod after an application container has restarted: an RFC 3339
    /// timestamp. It is the start time of the oldest running application container or, if none is
    /// running, the time at which the last one exited. The sidecar reads it from
    /// [`super::RESTARTED_FILE`].
    pub const RESTARTED: &str = "pawl.dev/restarted";
}

/// Environment variables of the sidecar and of the application's containers.
pub mod env {
    /// Sidecar: the policy directory, which has one file per policy.
    pub const POLICIES: &str = "PAWL_POLICIES";
    /// Sidecar: the secrets directory, which has one subdirectory per policy.
    pub const SECRETS: &str = "PAWL_SECRETS";
    /// Sidecar: `true` if others may edit the policies, who must not get the pod's credentials.
    pub const UNTRUSTED_POLICIES: &str = "PAWL_UNTRUSTED_POLICIES";
    /// Sidecar: address of the lock API.
    pub const LISTEN: &str = "PAWL_LISTEN";
    /// Sidecar: address of the admin server.
    pub const ADMIN: &str = "PAWL_ADMIN";
    /// Sidecar: path of the Unix socket.
    pub const SOCKET: &str = "PAWL_SOCKET";
    /// Sidecar: the path to which it copies the `pawl` binary.
    pub const COPY_CLI: &str = "PAWL_COPY_CLI";
    /// Sidecar: the [`crate::LeaderKey`] whose fencing token its status reports.
    pub const LEADER: &str = "PAWL_LEADER";
    /// Sidecar: how long it still serves its leases after SIGTERM.
    pub const DRAIN_TIMEOUT: &str = "PAWL_DRAIN_TIMEOUT";
    /// Sidecar: the holder's display name. Injected sidecars use the pod's name.
    pub const IDENTITY: &str = "PAWL_IDENTITY";
    /// Application: base URL of the lock API.
    pub const URL: &str = "PAWL_URL";
    /// Application: file with the bearer token, if a policy requires one.
    pub const TOKEN_FILE: &str = "PAWL_TOKEN_FILE";
}

/// The names of a policy's secret files. The webhook projects each Secret that the policy
/// references into `<policy>/<Secret>/<file>`. Outside Kubernetes, create `<policy>/<file>` by hand.
pub mod secret_files {
    /// From `credentialsSecretRef`: the user name for the backend. If the file is missing, the
    /// backend's default user is used.
    pub const USERNAME: &str = "username";
    /// From `credentialsSecretRef`: the password for the backend.
    pub const PASSWORD: &str = "password";
    /// From `sentinel.credentialsSecretRef`: the user name for the Sentinels.
    pub const SENTINEL_USERNAME: &str = "sentinel-username";
    /// From `sentinel.credentialsSecretRef`: the password for the Sentinels.
    pub const SENTINEL_PASSWORD: &str = "sentinel-password";
    /// From `tls.caSecretRef`: the trusted CA certificates, in PEM format.
    pub const CA_CERTIFICATE: &str = "ca.crt";
    /// From `tls.clientCertSecretRef`: the client certificate chain, in PEM format.
    pub const CLIENT_CERTIFICATE: &str = "tls.crt";
    /// From `tls.clientCertSecretRef`: the client's private key, in PEM format.
    pub const CLIENT_KEY: &str = "tls.key";
}

/// The file in the policy directory that contains the value of [`annotations::RESTARTED`]. Outside
/// Kubernetes, write it after each restart of the application.
pub const RESTARTED_FILE: &str = "restarted";
/// Name of the injected container.
pub const SIDECAR_CONTAINER: &str = "pawl-sidecar";
/// Default port of the lock API.
pub const DEFAULT_PORT: u16 = 4600;
/// Default port of the admin server.
pub const DEFAULT_ADMIN_PORT: u16 = 4601;
/// Maximum number of policies that one pod can be bound to.
pub const MAX_POLICIES_PER_POD: usize = 16;
