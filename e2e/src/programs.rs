//! Finds the programs that tests start.

use std::{
    env::{join_paths, split_paths, var_os},
    ffi::OsString,
    path::PathBuf,
    process::Command,
};

pub use pawl_fixtures::programs::find_built;

use crate::chart::repo_root;

/// The environment variable that overrides [`DEFAULT_KUBERNETES_DIR`].
const KUBERNETES_DIR_ENV: &str = "PAWL_KUBERNETES";

/// Where `make needs` installs the newest version of the Kubernetes binaries and helm.
const DEFAULT_KUBERNETES_DIR: &str = "target/programs/kubernetes/bin";

/// The directory that contains the Kubernetes binaries, helm and coredns.
pub fn kubernetes_dir() -> PathBuf {
    repo_root().join(
        var_os(KUBERNETES_DIR_ENV).map_or_else(|| DEFAULT_KUBERNETES_DIR.into(), PathBuf::from),
    )
}

/// Returns the checkout of another version of Pawl, which `make compatibility` has built. The
/// nemesis and the upgrade test then mix its programs with those of this version.
pub fn other_checkout() -> Option<PathBuf> {
    var_os("PAWL_OTHER_CHECKOUT").map(PathBuf::from)
}

/// Returns the path of a program of the [other version](other_checkout), if there is one.
pub fn find_other(name: &str) -> Option<PathBuf> {
    Some(other_checkout()?.join("target/debug").join(name))
}

/// Returns a `PATH` that starts with the toolchains that `make needs` installs on a machine that
/// lacks them.
pub fn toolchain_path() -> OsString {
    let toolchains = ["go", "java", "node"].map(|name| format!("target/programs/{name}/bin"));
    let search_path = var_os("PATH").unwrap_or_default();
    let installed = toolchains.iter().map(|dir| repo_root().join(dir));
    join_paths(installed.chain(split_paths(&search_path))).expect("no directory has a colon")
}

/// Returns a command that runs a program of [those toolchains](toolchain_path), such as `mvn`.
pub fn toolchain_command(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", toolchain_path());
    command
}

/// Finds a program by name.
///
/// Searches [this workspace's programs](find_built), the Kubernetes binaries, the bucket servers,
/// `PATH`, `/usr/sbin` and `/sbin`, in that order. A second version of a server is named by its
/// path in `target/programs`.
pub fn find(name: &str) -> Option<PathBuf> {
    let bucket_dirs = ["buckets/bin", "azurite/node_modules/.bin", "."]
        .map(|dir| repo_root().join("target/programs").join(dir));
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
