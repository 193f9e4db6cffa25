//! Finds the programs that tests start.

use std::{
    env::{current_exe, split_paths, var_os},
    path::{Path, PathBuf},
};

/// The environment variable that overrides [`DEFAULT_KUBERNETES_DIR`].
const FOLDER: &str = "PAWL_KUBERNETES";

/// Where `make needs` installs the newest version of the Kubernetes binaries and helm.
const KUBERNETES: &str = "target/programs/kubernetes/bin";

/// The directory that contains the Kubernetes binaries, helm and coredns.
pub fn kubernetes() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    root.join(var_os(FOLDER).map_or_else(|| KUBERNETES.into(), PathBuf::from))
}

/// Finds a program by name.
///
/// Searches this workspace's build output, the Kubernetes binaries, the bucket servers, `PATH`,
/// `/usr/sbin` and `/sbin`, in that order.
pub fn find(name: &str) -> Option<PathBuf> {
    let running = current_exe().unwrap_or_default();
    // A test binary is in `deps/`, one level below the workspace's other binaries.
    let built = running.ancestors().skip(1).take(2).map(Path::to_owned);
    let installed = var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);

    built
        .chain([kubernetes(), kubernetes().join("../../buckets/bin")])
        .chain(split_paths(&installed))
        .chain(system)
        .map(|folder| folder.join(name))
        .find(|path| path.is_file())
}
