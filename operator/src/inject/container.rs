//! Builds the sidecar's container.

use k8s_openapi::api::core::v1::EnvVar;
use pawl_crds::{
    SidecarResources,
    names::{SIDECAR_CONTAINER, env},
};
use serde_json::{Value, json};

use super::{
    WebhookConfig,
    annotations::PodSettings,
    cli, leader,
    volumes::{self, API_ACCESS, CLI, POLICIES, SECRETS, SOCKET, SOCKET_FILE, TOKEN, TOKEN_FILE},
};

/// The sidecar's user and group id, which match those in its image.
pub(super) const SIDECAR_USER_ID: u32 = 65_532;
/// The absolute path of the sidecar's binary, whose image has neither a shell nor a search path.
const SIDECAR_BINARY: &str = "/pawl-sidecar";

/// The variable that makes the token and the socket accessible to every user in the pod. It is
/// needed because the webhook does not know the application's user, and safe because the volumes
/// are private to the pod.
const SHARED_FILES_ENV: &str = "PAWL_SHARED_FILES";
const LOG_FORMAT_ENV: &str = "PAWL_LOG_FORMAT";

/// How long the sidecar serves its leases after SIGTERM, so that an application that gets the
/// signal at the same time can still release them. A sidecar without leases exits at once.
const DRAIN_TIMEOUT: &str = "3s";

/// The optional volumes that a pod needs. The volume with the policies is always added.
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a separate volume, in any combination"
)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct RequiredVolumes {
    /// Whether a policy requires the bearer token.
    pub(super) token: bool,
    /// Whether the pod requests the Unix socket.
    pub(super) socket: bool,
    /// Whether the pod requests the `pawl` binary.
    pub(super) cli: bool,
    /// Whether a policy refers to a Secret.
    pub(super) secrets: bool,
    /// Whether a policy uses the Kubernetes API as its backend.
    pub(super) api_access: bool,
}

/// Builds the container as a native sidecar: an init container with `restartPolicy: Always`, which
/// starts before the containers that follow it and stops after the application's containers.
///
/// SIGTERM does not prove that the application has exited, so the sidecar leaves the remaining
/// leases to expire (invariant: Reported expiries are binding). It has no liveness probe, because a
/// sidecar whose event loop hangs terminates itself.
///
/// The startup probe runs a command in the container, because a service mesh may reject the
/// kubelet's connections, either because its proxy is not running yet or because they have no
/// certificate. Each probe starts a process, so the command waits up to 8 s for the sidecar. One
/// probe is usually enough, and the pod proceeds as soon as the sidecar is ready. If the sidecar is
/// not ready after a minute, the kubelet restarts it.
pub(super) fn build_sidecar(
    config: &WebhookConfig,
    settings: &PodSettings,
    required: RequiredVolumes,
    resources: &SidecarResources,
) -> Value {
    let image = settings.image.as_ref().unwrap_or(&config.image);

    let mut security = json!({
        "runAsNonRoot": true,
        "readOnlyRootFilesystem": true,
        "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    if let Some(user) = config.defaults.user {
        security["runAsUser"] = user.into();
        security["runAsGroup"] = user.into();
    }

    json!({
        "name": SIDECAR_CONTAINER,
        "image": image,
        "imagePullPolicy": config.pull_policy.as_str(),
        "restartPolicy": "Always",
        "env": environment(&config.defaults.env, settings, required),
        "ports": [{"name": "pawl-admin", "containerPort": settings.admin_port, "protocol": "TCP"}],
        "startupProbe": {
            "exec": {"command": [SIDECAR_BINARY, "--probe"]},
            "periodSeconds": 1,
            "timeoutSeconds": 10,
            "failureThreshold": 6,
        },
        "resources": resources,
        "securityContext": security,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": mounts(required),
    })
}

/// Builds the sidecar's environment. The variables in `extra` override those of the same name.
fn environment(extra: &[EnvVar], settings: &PodSettings, required: RequiredVolumes) -> Vec<Value> {
    let variable = |name: &str, value: &str| json!({"name": name, "value": value});
    let mut variables = vec![
        variable(env::POLICIES, POLICIES.mount_path),
        variable(env::SECRETS, SECRETS.mount_path),
        variable(env::UNTRUSTED_POLICIES, "true"),
        variable(env::LISTEN, &format!("127.0.0.1:{}", settings.port)),
        // Listens on both address families, or on the one that the pod has.
        variable(env::ADMIN, &format!("[::]:{}", settings.admin_port)),
        json!({"name": "POD_NAME", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}}}),
        variable(env::DRAIN_TIMEOUT, DRAIN_TIMEOUT),
        variable(LOG_FORMAT_ENV, "json"),
    ];

    if required.token {
        variables.push(variable(env::TOKEN_FILE, TOKEN_FILE));
    }
    if required.socket {
        variables.push(variable(env::SOCKET, SOCKET_FILE));
    }
    if required.cli {
        variables.push(variable(env::COPY_CLI, cli::COPY_PATH));
    }
    if let Some(key) = &settings.leader {
        variables.push(variable(env::LEADER, &leader::env_value(key)));
    }
    if required.token || required.socket {
        variables.push(variable(SHARED_FILES_ENV, "true"));
    }

    variables.retain(|builtin| !extra.iter().any(|var| builtin["name"] == var.name));
    variables.extend(extra.iter().map(|var| json!(var)));
    variables
}

fn mounts(required: RequiredVolumes) -> Vec<Value> {
    [
        Some(POLICIES.read_only_mount()),
        required.secrets.then(|| SECRETS.read_only_mount()),
        required.token.then(|| TOKEN.writable_mount()),
        required.socket.then(|| SOCKET.writable_mount()),
        required.cli.then(|| CLI.writable_mount()),
        required.api_access.then(|| API_ACCESS.read_only_mount()),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// The environment variables and read-only mounts that each of the application's containers gets.
pub(super) struct ApplicationAdditions {
    /// The name and value of each variable, in order.
    pub(super) variables: Vec<(&'static str, String)>,
    /// The volumes that hold the token and the socket, if those are enabled.
    pub(super) volumes: Vec<volumes::SidecarVolume>,
    /// Whether the containers also mount the `pawl` binary.
    pub(super) cli: bool,
}

impl ApplicationAdditions {
    /// Returns the base URL of the lock API.
    pub(super) fn url(&self) -> &str {
        let url = self.variables.iter().find(|(name, _)| *name == env::URL);
        url.map_or("", |(_, url)| url)
    }

    /// Creates the additions for a sidecar that listens on `port` and has the given volumes.
    pub(super) fn new(port: u16, required: RequiredVolumes) -> Self {
        let mut additions = Self {
            variables: vec![(env::URL, format!("http://127.0.0.1:{port}"))],
            volumes: Vec::new(),
            cli: required.cli,
        };

        if required.token {
            additions
                .variables
                .push((env::TOKEN_FILE, TOKEN_FILE.to_owned()));
            additions.volumes.push(TOKEN);
        }
        if required.socket {
            additions
                .variables
                .push((env::SOCKET, SOCKET_FILE.to_owned()));
            additions.volumes.push(SOCKET);
        }

        additions
    }
}
