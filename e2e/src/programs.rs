//! Finds the programs that tests start.

use std::{
    env::{current_exe, split_paths, var_os},
    path::{Path, PathBuf},
};

/// The environment variable with directories that are searched first, such as that of a release
/// build. It has the format of `PATH`.
const PROGRAMS_DIR_ENV: &str = "PAWL_PROGRAMS";

/// The environment variable that overrides [`DEFAULT_KUBERNETES_DIR`].
const KUBERNETES_DIR_ENV: &str = "PAWL_KUBERNETES";

/// Where `make needs` installs the newest version of the Kubernetes binaries and helm.
const DEFAULT_KUBERNETES_DIR: &str = "target/programs/kubernetes/bin";

/// The directory that contains the Kubernetes binaries, helm and coredns.
pub fn kubernetes_dir() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    root.join(
        var_os(KUBERNETES_DIR_ENV).map_or_else(|| DEFAULT_KUBERNETES_DIR.into(), PathBuf::from),
    )
}

/// Finds one of this workspace's programs, in `PAWL_PROGRAMS` or else in the build output.
pub fn find_built(name: &str) -> Option<PathBuf> {
    let first_dirs = var_os(PROGRAMS_DIR_ENV).unwrap_or_default();
    let current_binary = current_exe().unwrap_or_default();
    // A test binary is in `deps/`, one level below the workspace's other binaries.
    let build_dirs = current_binary.ancestors().skip(1).take(2);

    split_paths(&first_dirs)
        .filter(|dir| dir.is_absolute())
        .chain(build_dirs.map(Path::to_owned))
        .map(|dir| dir.join(name))
        .find(|path| path.is_file())
}

/// Finds a program by name.
///
/// Searches [this workspace's programs](find_built), the Kubernetes binaries, the bucket servers,
/// `PATH`, `/usr/sbin` and `/sbin`, in that order.
pub fn find(name: &str) -> Option<PathBuf> {
    let bucket_dirs = ["buckets/bin", "azurite/node_modules/.bin"]
        .map(|dir| kubernetes_dir().join("../..").join(dir));
    let search_path = var_os("PATH").unwrap_or_default();
    let system_dirs = ["/usr/sbin", "/sbin"].map(PathBuf::from);

    find_built(name).or_else(|| {
        std::iter::once(kubernetes_dir())
            .chain(bucket_dirs)
            .chain(split_paths(&search_path))
            .chain(system_dirs)
            .map(|dir| dir.join(name))
            .find(|path| path.is_file())
    })
}
