//! The program `pawl` in the application's containers.
//!
//! The sidecar copies the program from its image to a volume before it is ready. The containers mount this one file by
//! `subPath`, so that the rest of `/usr/local/bin` stays visible. The file must exist when such a container starts,
//! because the kubelet would create a directory in its place. So only containers behind the sidecar mount it.

use std::path::Path;

use pawl_crds::names::annotations;
use serde_json::{Value, json};

use super::{
    mesh,
    pod::{Container, LISTS, Pod},
    refusal::{Refusal, shown},
    volumes::CLI,
};

/// The program in the sidecar's mount of the volume.
pub(super) const COPY: &str = "/var/run/pawl/cli/pawl";
/// The program in the application's containers.
const PATH: &str = "/usr/local/bin/pawl";

/// The volume is in memory, because a node's disk may be mounted `noexec`, and because the cluster autoscaler does not
/// evict pods with an `emptyDir` on disk. The program's size counts as memory of the sidecar. The limit reserves nothing,
/// and has room for a debug build.
pub(super) fn volume() -> Value {
    json!({"name": CLI.0, "emptyDir": {"medium": "Memory", "sizeLimit": "32Mi"}})
}

/// The mount that a container lacks; `None` if it has it, or starts before the sidecar.
pub(super) fn lacking_mount(pod: Pod<'_>, container: Container<'_>) -> Option<Value> {
    let has = container.mounts().iter().any(|m| m["mountPath"] == PATH);
    (!has && !starts_before_sidecar(pod, container))
        .then(|| json!({"name": CLI.0, "mountPath": PATH, "subPath": "pawl", "readOnly": true}))
}

/// Whether the mount is the one that the webhook adds.
pub(super) fn is_given(mount: &Value) -> bool {
    mount["name"] == CLI.0
        && mount["mountPath"] == PATH
        && mount["subPath"] == "pawl"
        && mount["readOnly"] == true
}

/// The mounts of a container that would keep it, or the sidecar, from starting.
pub(super) fn conflicts(pod: Pod<'_>, container: Container<'_>) -> Vec<Refusal> {
    let at = format!("{}.volumeMounts", container.path());
    let is_early = starts_before_sidecar(pod, container);
    let gets_mount = !is_early && !mesh::is_of_mesh(container);
    let conflict = |mount: &Value| {
        if is_given(mount) {
            let problem = format!("mounts {PATH} before the sidecar has written it");
            let remedy = "remove the mount, or start the container after the sidecar";
            return is_early.then(|| Refusal::new(&at, problem, remedy));
        }
        // The mount point cannot be created in a read-only volume, and would be left behind in a writable one.
        let path = mount["mountPath"].as_str()?;
        let overlaps = Path::new(PATH).starts_with(path) || Path::new(path).starts_with(PATH);
        (gets_mount && overlaps).then(|| {
            let problem = format!("{} overlaps {PATH}", shown(path));
            let remedy = format!(
                "use a different path, or remove {} and copy the program into your image",
                annotations::CLI
            );
            Refusal::new(&at, problem, remedy)
        })
    };
    container.mounts().iter().filter_map(conflict).collect()
}

/// Only a later webhook can cause this: the first review puts the sidecar before all containers of the application.
fn starts_before_sidecar(pod: Pod<'_>, container: Container<'_>) -> bool {
    container.list == LISTS[0] && pod.sidecar().is_some_and(|it| container.index < it.index)
}
