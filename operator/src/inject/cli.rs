//! Makes the `pawl` binary available in the application's containers.
//!
//! Before it becomes ready, the sidecar copies the binary from its image to a volume. The
//! containers mount that single file with `subPath`, so that the rest of `/usr/local/bin` stays
//! visible. The file must exist when such a container starts, or else the kubelet creates a
//! directory in its place. Therefore only containers that start after the sidecar mount it.

use std::path::Path;

use pawl_crds::names::annotations;
use serde_json::{Value, json};

use super::{
    mesh,
    pod::{INIT_CONTAINERS, RawContainer, RawPod},
    refusal::{PodRefusal, quote},
    volumes::CLI,
};

/// The path to which the sidecar copies the binary, inside its own mount of the volume.
pub(super) const COPY_PATH: &str = "/var/run/pawl/cli/pawl";
/// The path of the binary in the application's containers.
const MOUNT_PATH: &str = "/usr/local/bin/pawl";

/// Builds the volume for the binary.
///
/// It is memory-backed because a node's disk may be mounted `noexec`, and because the cluster
/// autoscaler does not evict pods with a disk-backed `emptyDir`. The binary counts towards the
/// sidecar's memory usage. The size limit reserves nothing, and is large enough for a debug build.
pub(super) fn volume() -> Value {
    json!({"name": CLI.name, "emptyDir": {"medium": "Memory", "sizeLimit": "32Mi"}})
}

/// Returns the mount to add to a container, or `None` if the container already has it or starts
/// before the sidecar.
pub(super) fn missing_mount(pod: RawPod<'_>, container: RawContainer<'_>) -> Option<Value> {
    let has_mount = container
        .mounts()
        .iter()
        .any(|m| m["mountPath"] == MOUNT_PATH);
    (!has_mount && !starts_before_sidecar(pod, container)).then(
        || json!({"name": CLI.name, "mountPath": MOUNT_PATH, "subPath": "pawl", "readOnly": true}),
    )
}

/// Returns whether the mount is exactly the one that the webhook adds.
pub(super) fn is_injected_mount(mount: &Value) -> bool {
    mount["name"] == CLI.name
        && mount["mountPath"] == MOUNT_PATH
        && mount["subPath"] == "pawl"
        && mount["readOnly"] == true
}

/// Returns a refusal for each mount that would prevent the container or the sidecar from starting.
pub(super) fn conflicts(pod: RawPod<'_>, container: RawContainer<'_>) -> Vec<PodRefusal> {
    let location = format!("{}.volumeMounts", container.field_path());
    let starts_early = starts_before_sidecar(pod, container);
    let gets_mount = !starts_early && !mesh::belongs_to_mesh(container);

    let conflict = |mount: &Value| {
        if is_injected_mount(mount) {
            let problem = format!("mounts {MOUNT_PATH} before the sidecar has populated it");
            let remedy = "remove the mount, or start the container after the sidecar";
            return starts_early.then(|| PodRefusal::new(&location, problem, remedy));
        }

        // The binary's mount point cannot be created inside the user's volume if that is read-only,
        // and would be left behind in it otherwise.
        let path = mount["mountPath"].as_str()?;
        let overlaps =
            Path::new(MOUNT_PATH).starts_with(path) || Path::new(path).starts_with(MOUNT_PATH);
        (gets_mount && overlaps).then(|| {
            let problem = format!("{} overlaps {MOUNT_PATH}", quote(path));
            let remedy = format!(
                "use a different path, or remove {} and copy the `pawl` binary into your image",
                annotations::CLI
            );
            PodRefusal::new(&location, problem, remedy)
        })
    };

    container.mounts().iter().filter_map(conflict).collect()
}

/// Returns whether the container starts before the sidecar. Only a later webhook can cause that,
/// because the first review puts the sidecar before all of the application's containers.
fn starts_before_sidecar(pod: RawPod<'_>, container: RawContainer<'_>) -> bool {
    container.list == INIT_CONTAINERS
        && pod
            .sidecar()
            .is_some_and(|sidecar| container.index < sidecar.index)
}
