//! The paths of a cluster.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{
    error::{ClusterError, Result, file_error},
    network::{ClusterNetwork, IpFamily},
};

/// Where the state directory is mounted inside the node. The path is short, because the paths of
/// the Unix sockets below it have a length limit.
pub const NODE_STATE_DIR: &str = "/run/pawl";

/// Where the Kubernetes binaries are mounted inside the node.
pub const NODE_BIN_DIR: &str = "/run/programs";

/// The directories and files of one cluster.
#[derive(Clone, Debug)]
pub struct ClusterLayout {
    home: PathBuf,
}

impl ClusterLayout {
    /// The layout of this checkout's default cluster, in `target/cluster`.
    pub fn for_checkout() -> Self {
        Self::new(&Self::checkout().join("target/cluster"))
    }

    /// The layout of a cluster in `home`. Clusters in different directories can run side by side.
    pub fn new(home: &Path) -> Self {
        Self {
            // The node's first process is recognized by this path among its arguments.
            home: std::path::absolute(home).unwrap_or_else(|_| home.to_owned()),
        }
    }

    /// The root of the source checkout that this program was built from.
    pub fn checkout() -> PathBuf {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
        manifest.parent().unwrap_or(manifest).to_owned()
    }

    /// The cluster's directory, which also identifies the cluster.
    pub fn home(&self) -> &Path {
        &self.home
    }

    /// The directory with the state of the current run. It is deleted when the cluster stops.
    pub fn state_dir(&self) -> PathBuf {
        self.home.join("run")
    }

    /// The path of the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.home.join("kubeconfig")
    }

    /// The path of a component's log.
    pub fn log(&self, component: &str) -> PathBuf {
        self.state_dir().join(format!("log/{component}.log"))
    }

    /// The directory with the archives of built images, which is kept between runs.
    pub fn image_dir(&self) -> PathBuf {
        Self::checkout().join("target/cluster/images")
    }

    /// Saves the network of the current run in the state directory.
    pub fn save_network(&self, network: ClusterNetwork) -> Result<()> {
        let file = self.state_dir().join("slot");
        let family = if network.family() == IpFamily::V6 {
            "ipv6"
        } else {
            "ipv4"
        };
        fs::write(&file, format!("{} {family}", network.slot())).map_err(file_error(&file))
    }

    /// Reads the network that [`Self::save_network`] saved.
    pub fn network(&self) -> Result<ClusterNetwork> {
        let file = self.state_dir().join("slot");
        let text =
            fs::read_to_string(&file).map_err(|_| ClusterError::NotRunning(self.home.clone()))?;

        let (slot, family) = text.trim().split_once(' ').unwrap_or((&text, "ipv4"));
        let family = if family == "ipv6" {
            IpFamily::V6
        } else {
            IpFamily::V4
        };
        let slot = slot.parse().ok();
        slot.and_then(|slot| ClusterNetwork::new(slot, family))
            .ok_or_else(|| ClusterError::NotRunning(self.home.clone()))
    }
}
