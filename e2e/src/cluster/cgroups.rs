//! The cgroups of a cluster's pods.
//!
//! Each cluster has one parent cgroup in every mounted hierarchy. Both cgroup v1 and v2 work.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    error::{Result, file_error},
    network::ClusterNetwork,
    run::wait_until,
};

const ROOT: &str = "/sys/fs/cgroup";

/// The path of the cluster's parent cgroup, as used for the kubelet's `cgroupRoot`.
pub fn parent_cgroup(network: ClusterNetwork) -> String {
    format!("/pawl-cluster-{}", network.slot())
}

/// Creates the cluster's parent cgroup in every hierarchy.
pub fn create(network: ClusterNetwork) -> Result<()> {
    for hierarchy in hierarchies() {
        let group = group_path(&hierarchy, network);
        fs::create_dir_all(&group).map_err(file_error(&group))?;
        inherit_cpus(&hierarchy, &group)?;
    }

    if is_unified() {
        enable_controllers()?;
    }

    Ok(())
}

/// Enables all controllers of cgroup v2 below the root. The kubelet exits if its parent cgroup
/// lacks one that it knows and that the kernel has, such as `hugetlb`, which systemd leaves
/// disabled.
fn enable_controllers() -> Result<()> {
    let source = Path::new(ROOT).join("cgroup.controllers");
    let available = fs::read_to_string(&source).map_err(file_error(&source))?;
    let changes: Vec<_> = available
        .split_whitespace()
        .map(|controller| format!("+{controller}"))
        .collect();

    let target = Path::new(ROOT).join("cgroup.subtree_control");
    fs::write(&target, changes.join(" ")).map_err(file_error(&target))
}

/// Removes the cluster's parent cgroup and all its descendants. Their processes must have exited.
pub fn remove(network: ClusterNetwork) -> Result<()> {
    for hierarchy in hierarchies() {
        let group = group_path(&hierarchy, network);
        // A process leaves its cgroup shortly after it exits.
        wait_until("removing the cgroups", Duration::from_secs(20), || {
            remove_tree(&group);
            !group.exists()
        })?;
    }
    Ok(())
}

/// Returns whether the cluster's parent cgroup exists in any hierarchy.
pub fn exists(network: ClusterNetwork) -> bool {
    hierarchies()
        .iter()
        .any(|hierarchy| group_path(hierarchy, network).exists())
}

/// A cgroup that limits the memory of one process, as a container's does. Dropping it removes the
/// cgroup, so the process must have exited by then.
#[derive(Debug)]
pub struct MemoryCgroup {
    dir: PathBuf,
}

impl MemoryCgroup {
    /// Moves a process into a new cgroup, where the kernel kills it if it needs more than `bytes`.
    /// Memory that it already has is not counted.
    pub fn confine(pid: i32, bytes: u64) -> Result<Self> {
        let (hierarchy, limit_file) = if is_unified() {
            (PathBuf::from(ROOT), "memory.max")
        } else {
            (Path::new(ROOT).join("memory"), "memory.limit_in_bytes")
        };

        let dir = hierarchy.join(format!("pawl-test-{pid}"));
        fs::create_dir(&dir).map_err(file_error(&dir))?;
        let cgroup = Self { dir };

        for (name, value) in [
            (limit_file, bytes.to_string()),
            ("cgroup.procs", pid.to_string()),
        ] {
            let file = cgroup.dir.join(name);
            fs::write(&file, value).map_err(file_error(&file))?;
        }
        Ok(cgroup)
    }

    /// Returns the most memory that the process has used, including the kernel's memory for it.
    pub fn peak_bytes(&self) -> Option<u64> {
        let files = ["memory.peak", "memory.max_usage_in_bytes"].into_iter();
        let mut texts = files.filter_map(|name| fs::read_to_string(self.dir.join(name)).ok());
        texts.next()?.trim().parse().ok()
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        remove_tree(&self.dir);
    }
}

fn group_path(hierarchy: &Path, network: ClusterNetwork) -> PathBuf {
    hierarchy.join(parent_cgroup(network).trim_start_matches('/'))
}

/// Returns whether the machine uses cgroup v2.
fn is_unified() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

/// The mounted hierarchies: a single one with cgroup v2, or one per controller with v1.
fn hierarchies() -> Vec<PathBuf> {
    if is_unified() {
        return vec![PathBuf::from(ROOT)];
    }

    let entries = fs::read_dir(ROOT).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .filter(|path| path.join("cgroup.procs").exists())
        .collect()
}

/// Copies the root's CPUs and memory nodes to `group`, because a new cgroup v1 cpuset has none.
fn inherit_cpus(hierarchy: &Path, group: &Path) -> Result<()> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        let target = group.join(file);
        if target.exists() && !is_unified() {
            let source = hierarchy.join(file);
            let cpus = fs::read_to_string(&source).map_err(file_error(&source))?;
            fs::write(&target, cpus.trim()).map_err(file_error(&target))?;
        }
    }
    Ok(())
}

fn remove_tree(group: &Path) {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    for entry in entries {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path());
        }
    }

    // Ignore errors: the caller retries for as long as the cgroup exists.
    drop(fs::remove_dir(group));
}
