//! The operator-wide sidecar settings, and the flags that set them.

#![allow(rustdoc::invalid_html_tags, reason = "the comments are the help texts")]

use k8s_openapi::api::core::v1::EnvVar;
use pawl_crds::SidecarResources;

use super::{
    container::SIDECAR_USER_ID,
    mesh::{self, Annotations},
    resources::{self, DEFAULT_RESOURCES},
};

// Without these aliases, clap would expect a repeated flag and an optional one.
type EnvVars = Vec<EnvVar>;
/// `None` lets the platform choose. OpenShift refuses pods that set their own user.
type SidecarUser = Option<u32>;

/// The operator-wide sidecar settings, which apply unless a pod overrides them.
#[derive(clap::Args, Clone, PartialEq, Debug)]
#[command(next_help_heading = "Injection")]
pub struct SidecarDefaults {
    /// Default resources of the sidecar, as JSON in the format of a container's resources. The
    /// amounts of a pod and its policies are merged over them
    #[arg(
        long = "sidecar-resources",
        env = "PAWL_SIDECAR_RESOURCES",
        value_name = "JSON",
        default_value = DEFAULT_RESOURCES,
        value_parser = parse_resources
    )]
    pub resources: SidecarResources,

    /// Additional environment variables for the sidecar, as a JSON list in the format of a
    /// container's env. They override variables of the same name that the webhook sets
    #[arg(
        long = "sidecar-env",
        env = "PAWL_SIDECAR_ENV",
        value_name = "JSON",
        default_value = "[]",
        value_parser = parse_env
    )]
    pub env: EnvVars,

    /// Secret with credentials for pulling the sidecar image, which is added to the
    /// imagePullSecrets of injected pods; can be repeated
    #[arg(
        long = "sidecar-pull-secret",
        env = "PAWL_SIDECAR_PULL_SECRETS",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub pull_secrets: Vec<String>,

    /// User and group ID that the sidecar runs as, or `platform` to leave them unset so that
    /// OpenShift can assign them
    #[arg(
        long = "sidecar-user",
        env = "PAWL_SIDECAR_USER",
        value_name = "UID|platform",
        default_value = "65532",
        value_parser = parse_user
    )]
    pub user: SidecarUser,

    /// Let pods choose the sidecar's image with `pawl.dev/image`. That image gets the Secrets of
    /// the pod's policies
    #[arg(long = "allow-image-annotation", env = "PAWL_ALLOW_IMAGE_ANNOTATION")]
    pub allows_image_annotation: bool,

    /// Exclude connections to the backends' ports from service meshes, unless the pod overrides
    /// this with `pawl.dev/bypass-mesh`
    #[arg(long, env = "PAWL_BYPASS_MESH")]
    pub bypass_mesh: bool,

    /// Ports that the cluster's mesh excludes by default, such as
    /// traffic.sidecar.istio.io/excludeInboundPorts=9000,9001. An annotation replaces the mesh's
    /// default, so these ports are included in the annotations of injected pods; can be repeated
    #[arg(
        long,
        env = "PAWL_MESH_PORTS",
        value_name = "ANNOTATION=PORTS",
        value_delimiter = ';',
        value_parser = parse_mesh_ports
    )]
    pub mesh_ports: Vec<(String, String)>,
}

impl Default for SidecarDefaults {
    fn default() -> Self {
        Self {
            resources: resources::parse(DEFAULT_RESOURCES)
                .expect("the default resources are valid"),
            env: Vec::new(),
            pull_secrets: Vec::new(),
            user: Some(SIDECAR_USER_ID),
            allows_image_annotation: false,
            bypass_mesh: false,
            mesh_ports: Vec::new(),
        }
    }
}

impl SidecarDefaults {
    /// Returns the ports that the cluster's meshes exclude by default, keyed by the name of the
    /// annotation that would override them.
    pub(crate) fn excluded_mesh_ports(&self) -> Annotations {
        let mut ports = mesh::default_excluded_ports();
        ports.extend(self.mesh_ports.iter().cloned());
        ports
    }
}

fn parse_resources(text: &str) -> Result<SidecarResources, String> {
    resources::parse(text).map_err(|error| format!("{error}; use JSON such as {DEFAULT_RESOURCES}"))
}

fn parse_env(text: &str) -> Result<EnvVars, String> {
    let remedy = r#"use a JSON list such as [{"name":"PAWL_LOG_LEVEL","value":"debug"}]"#;
    serde_json::from_str(text).map_err(|error| format!("{error}; {remedy}"))
}

fn parse_user(text: &str) -> Result<SidecarUser, String> {
    match (text, text.parse()) {
        ("platform", _) => Ok(None),
        // The sidecar runs with `runAsNonRoot`, so the kubelet would refuse to start it as user 0.
        (_, Ok(user)) if user != 0 => Ok(Some(user)),
        _ => Err(format!(
            "`{}` is not a valid user ID for the sidecar; use a number greater than 0, or \
             `platform`",
            text.escape_debug()
        )),
    }
}

/// Parses one `ANNOTATION=PORTS` value of `--mesh-ports` into the annotation's name and value.
fn parse_mesh_ports(text: &str) -> Result<(String, String), String> {
    let invalid = |problem: &str| {
        let remedy = "use ANNOTATION=PORTS, such as config.linkerd.io/skip-inbound-ports=4567,4568";
        format!("`{}` {problem}; {remedy}", text.escape_debug())
    };

    let (annotation, ports) = text
        .split_once('=')
        .ok_or_else(|| invalid("is missing an equals sign"))?;
    if !mesh::is_port_list_annotation(annotation) {
        return Err(invalid(
            "does not start with an Istio or Linkerd annotation that excludes ports",
        ));
    }

    let is_allowed = |byte: u8| byte.is_ascii_digit() || b",-* ".contains(&byte);
    if !ports.bytes().all(is_allowed) {
        return Err(invalid("contains an invalid port list"));
    }

    Ok((annotation.to_owned(), ports.to_owned()))
}
