//! Finds the programs that tests start.

use std::{
    env::{current_exe, split_paths, var_os},
    path::{Path, PathBuf},
};

/// The variable with the folder of Kubernetes' programs and helm, if it is not [`KUBERNETES`].
const FOLDER: &str = "PAWL_KUBERNETES";
/// Where `make needs` installs the newest version of them.
const KUBERNETES: &str = "target/programs/kubernetes/bin";

/// The folder of Kubernetes' programs, helm and coredns.
pub fn kubernetes() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    root.join(var_os(FOLDER).map_or_else(|| KUBERNETES.into(), PathBuf::from))
}

/// The path of a program: of this workspace, built with the running one; of Kubernetes; a server of buckets; or installed on the machine.
pub fn find(name: &str) -> Option<PathBuf> {
    let running = current_exe().unwrap_or_default();
    // A test runs in a folder below that of the programs.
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
