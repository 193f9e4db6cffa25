//! Finds and kills the processes of a cluster.
//!
//! They are identified by the environment variable [`MARKER_ENV`], which the node's processes
//! inherit from its init process. A process has the marker from the moment it starts, even if its
//! parent is killed. Unlike a stored process id, the marker can never refer to an unrelated
//! process.

use std::{fs, os::unix::ffi::OsStrExt as _, path::Path, time::Duration};

use rustix::process::{Pid, Signal, kill_process};

use super::{error::Result, layout::ClusterLayout, run::wait_until};

/// The environment variable that marks a cluster's processes. Its value is the cluster's directory.
pub const MARKER_ENV: &str = "PAWL_CLUSTER";

/// Lists the ids of a cluster's processes, as seen from this process's PID namespace.
pub fn list(layout: &ClusterLayout) -> Vec<i32> {
    let mut marker = MARKER_ENV.as_bytes().to_vec();
    marker.push(b'=');
    marker.extend(layout.home().as_os_str().as_bytes());

    all_pids()
        .filter(|id| {
            let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
            environment
                .split(|byte| *byte == 0)
                .any(|variable| variable == marker)
        })
        .collect()
}

/// Finds the node's init process, which has the id 1 in its own PID namespace but not in this one.
pub fn init_pid(layout: &ClusterLayout) -> Option<i32> {
    list(layout).into_iter().find(|id| {
        let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
        let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
        let ids: Vec<_> = ids.unwrap_or_default().split_whitespace().collect();
        ids.len() > 1 && ids.last() == Some(&"1")
    })
}

/// Finds the process of a running component, such as `kube-apiserver` or `etcd`.
pub fn component_pid(layout: &ClusterLayout, name: &str) -> Option<i32> {
    let init = init_pid(layout)?;
    list(layout).into_iter().find(|id| {
        let cmdline = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        let mut words = cmdline.split(|byte| *byte == 0).take(2);
        let is_match = words.any(|word| {
            let word = Path::new(std::ffi::OsStr::from_bytes(word));
            word.file_name().is_some_and(|file| file == name)
        });
        is_match && parent_pid(*id) == Some(init)
    })
}

/// Kills all processes of the cluster, and returns once they have exited. Killing the init process
/// also kills everything else on the node.
pub fn kill_all(layout: &ClusterLayout) -> Result<()> {
    wait_until(
        "killing the cluster's processes",
        Duration::from_secs(30),
        || {
            let remaining = list(layout);
            for id in &remaining {
                signal(*id, Signal::KILL);
            }
            remaining.is_empty()
        },
    )
}

/// Sends a signal to a process. Does nothing if it has exited.
pub fn signal(id: i32, signal: Signal) {
    if let Some(id) = Pid::from_raw(id) {
        let _ = kill_process(id, signal);
    }
}

fn all_pids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn parent_pid(id: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    // The name in parentheses is followed by the state and the parent's id.
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(1)?.parse().ok()
}
