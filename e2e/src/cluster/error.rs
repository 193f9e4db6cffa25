//! Errors of the test cluster.

use std::{io, path::PathBuf, process::ExitStatus};

/// The reason why an operation on the cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The process is not root, so it cannot create namespaces, mounts and interfaces.
    #[error(
        "the test cluster makes namespaces, mounts and network interfaces, which only root may: run it as root, or run the \
         tests on another cluster with `make cluster-test KUBECONFIG=FILE` (`make kind-test` makes one with Docker)"
    )]
    NotRoot,
    /// A program is missing.
    #[error("{program} is not installed: {install}")]
    MissingProgram {
        /// The name of the program.
        program: String,
        /// The command that installs it.
        install: String,
    },
    /// A program could not be started.
    #[error("{program} cannot be run")]
    Spawn {
        /// The name of the program.
        program: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A program exited with a failure status.
    #[error("`{command}` failed ({status}): {stderr}")]
    CommandFailed {
        /// The command line.
        command: String,
        /// The program's exit status.
        status: ExitStatus,
        /// What the program wrote to stderr.
        stderr: String,
    },
    /// A file could not be read or written.
    #[error("{path}")]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// An operation timed out.
    #[error("{operation} took longer than {seconds} s{hint}")]
    Timeout {
        /// A description of the operation.
        operation: String,
        /// The timeout, in seconds.
        seconds: u64,
        /// A suffix for the message that says where to look for the cause. May be empty.
        hint: String,
    },
    /// All network slots on this machine are used by other clusters.
    #[error(
        "sixteen clusters run on this machine already: end one with `make cluster-down` in its checkout"
    )]
    NoFreeNetwork,
    /// The cluster is not running.
    #[error("no cluster runs in {0}: start it with `make cluster-up`")]
    NotRunning(PathBuf),
    /// A request to the API server failed.
    #[error("the API server refused")]
    Api(#[from] Box<kube::Error>),
    /// The kubeconfig is invalid.
    #[error("the kubeconfig cannot be used")]
    Kubeconfig(#[from] Box<kube::config::KubeconfigError>),
}

/// The result of an operation on the cluster.
pub type Result<T> = std::result::Result<T, ClusterError>;

impl From<kube::Error> for ClusterError {
    fn from(error: kube::Error) -> Self {
        Self::Api(Box::new(error))
    }
}

impl ClusterError {
    /// Formats the error and all its causes on one line.
    pub fn display_chain(&self) -> String {
        let mut text = self.to_string();
        let mut cause = std::error::Error::source(self);
        while let Some(error) = cause {
            text.push_str(": ");
            text.push_str(&error.to_string());
            cause = error.source();
        }
        text
    }
}

/// Returns a closure for `map_err` that adds `path` to an I/O error.
pub(crate) fn file_error(path: &std::path::Path) -> impl FnOnce(io::Error) -> ClusterError {
    let path = path.to_owned();
    move |source| ClusterError::File { path, source }
}
