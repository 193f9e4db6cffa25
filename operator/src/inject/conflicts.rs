//! Finds pod settings that are incompatible with the sidecar.

use pawl_crds::names::{
    SIDECAR_CONTAINER,
    annotations::{ADMIN_PORT, INJECTED, PORT},
};
use serde_json::Value;

use super::{
    annotations::Settings,
    cli,
    pod::{Container, Pod},
    refusal::{Refusal, shown},
    volumes::{ALL, SOCKET, TOKEN, Volume},
};

/// The annotation that the kubelet puts on a mirror pod, the API server's copy of a static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";

/// Returns a refusal for each conflict. `is_injected` says that the pod already has Pawl's sidecar
/// and volumes.
pub(super) fn find(pod: Pod<'_>, settings: &Settings, done: bool) -> Vec<Refusal> {
    let mut found = whole(pod, done);

    for container in pod.containers() {
        if !container.is_named_as_ours() {
            found.extend(ports(container, settings));
            found.extend(mounts(container));
            if settings.cli {
                found.extend(cli::conflicts(pod, container));
            }
        } else if !done {
            found.push(Refusal::new(
                container.path(),
                format!("is named {SIDECAR_CONTAINER}, which is the sidecar's name"),
                "rename or remove the container; the webhook adds the sidecar",
            ));
        }
    }

    if !done {
        let is_ours = |name: &&str| ALL.iter().any(|volume| volume.name == *name);
        let names = pod.volumes().iter().filter_map(|v| v["name"].as_str());
        found.extend(names.filter(is_ours).map(|name| {
            let problem = format!(
                "{} is the name of one of the sidecar's volumes",
                shown(name)
            );
            Refusal::new("spec.volumes", problem, "rename or remove the volume")
        }));
    }

    found
}

/// Returns the conflicts that concern the pod as a whole.
fn whole(pod: Pod<'_>, done: bool) -> Vec<Refusal> {
    let spec = pod.spec();
    let annotated = |name| pod.annotations().is_some_and(|all| all.contains_key(name));
    let mut found = Vec::new();

    if spec["hostNetwork"] == true {
        found.push(Refusal::new(
            "spec.hostNetwork",
            "all processes of the node could use the lock API",
            "remove hostNetwork; or remove the label pawl.dev/inject and add a sidecar with a token yourself, see docs/injection.md, \"Pods on the node's network\"",
        ));
    }

    let windows = [
        ("spec.os.name", &spec["os"]["name"]),
        (
            "spec.nodeSelector[kubernetes.io/os]",
            &spec["nodeSelector"]["kubernetes.io/os"],
        ),
    ];
    if let Some((at, _)) = windows.iter().find(|(_, os)| **os == "windows") {
        let problem = "the sidecar does not run on Windows";
        found.push(Refusal::new(
            at,
            problem,
            "remove the label pawl.dev/inject",
        ));
    }

    if annotated(MIRROR) {
        let problem =
            "a static pod is defined by its file on the node, so the webhook cannot change it";
        let remedy = "remove the label pawl.dev/inject, and add the sidecar to the file";
        found.push(Refusal::new(MIRROR, problem, remedy));
    }

    if annotated(INJECTED) && !done {
        found.push(Refusal::new(
            INJECTED,
            "marks the pod as injected, but it has no sidecar",
            "remove the annotation; the webhook sets it",
        ));
    }

    found
}

/// Returns a refusal for each TCP port of the container that the sidecar also uses. All containers
/// of a pod share one network namespace.
fn ports(container: Container<'_>, settings: &Settings) -> Vec<Refusal> {
    let is_tcp = |port: &&Value| port["protocol"].as_str().is_none_or(|name| name == "TCP");

    container
        .ports()
        .iter()
        .filter(is_tcp)
        .filter_map(|port| port["containerPort"].as_u64())
        .filter_map(|port| {
            let annotation = [(settings.port, PORT), (settings.admin_port, ADMIN_PORT)]
                .into_iter()
                .find_map(|(ours, name)| (u64::from(ours) == port).then_some(name))?;
            Some(Refusal::new(
                annotation,
                format!("{}.ports uses {port} too", container.path()),
                format!("set {annotation} to a free port"),
            ))
        })
        .collect()
}

/// Returns a refusal for each mount that interferes with the sidecar's volumes. Applications may
/// mount only the token, the socket and the `pawl` binary, read-only and at their fixed paths.
fn mounts(container: Container<'_>) -> Vec<Refusal> {
    let is_given = |volume: Volume, mount: &Value| {
        mount["name"] == volume.name
            && mount["mountPath"] == volume.mount_path
            && mount["readOnly"] == true
    };

    let at = format!("{}.volumeMounts", container.path());
    let mut found = Vec::new();

    for mount in container.mounts() {
        if is_given(TOKEN, mount) || is_given(SOCKET, mount) || cli::is_given(mount) {
            continue;
        }

        let name = mount["name"].as_str().unwrap_or_default();
        if ALL.iter().any(|volume| volume.name == name) {
            let problem = format!("mounts {}, which is the sidecar's", shown(name));
            found.push(Refusal::new(&at, problem, "remove the mount"));
            continue;
        }

        let path = mount["mountPath"].as_str().unwrap_or_default();
        if [TOKEN, SOCKET]
            .iter()
            .any(|volume| is_in(path, volume.mount_path))
        {
            let problem = format!("{} is the path of the sidecar's files", shown(path));
            found.push(Refusal::new(&at, problem, "use a different path"));
        }
    }

    found
}

fn is_in(path: &str, folder: &str) -> bool {
    std::path::Path::new(path).starts_with(folder)
}
