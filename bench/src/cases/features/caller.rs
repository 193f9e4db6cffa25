//! Makes and times one call through an interface.

use std::process::Stdio;

use pawl_fixtures::programs::require_built;
use pawl_kit::clock::Clock;
use tokio::process::Command;

use super::{
    Interface,
    scene::{Call, OCCURRENCE, Operation, Scene},
};
use crate::{Error, bench::Bench, peers::PeerProcess};

/// The exit code of `pawl` for a busy key.
const EXIT_BUSY: i32 = 75;

pub(super) enum Caller {
    /// A program of `bench/peers`, with the kind of its client.
    Peer(Box<PeerProcess>, &'static str),
    /// The `pawl` command, with the sidecar's URL.
    Command(String),
}

impl Caller {
    pub(super) fn start(bench: &Bench, interface: Interface) -> Result<Self, Error> {
        let (peer, kind) = match interface {
            Interface::Pawl => return Ok(Self::Command(String::new())),
            Interface::Http => (PeerProcess::go(bench)?, "lean"),
            Interface::Go => (PeerProcess::go(bench)?, "pawl"),
            Interface::Java => (PeerProcess::java(bench)?, "pawl"),
            Interface::Node => (PeerProcess::node(bench)?, "pawl"),
            Interface::Python => (PeerProcess::python(bench)?, "pawl"),
            Interface::Asyncio => (PeerProcess::python_asyncio(bench)?, "pawl"),
            Interface::Rust => (PeerProcess::rust()?, "pawl"),
        };
        Ok(Self::Peer(Box::new(peer), kind))
    }

    /// Directs the later calls to the scene's sidecar.
    pub(super) async fn connect(&mut self, scene: &Scene) -> Result<(), Error> {
        match self {
            Self::Peer(peer, kind) => {
                let command = format!("connect {kind} {}", scene.sidecar.api);
                let [] = peer.send(&command).await?;
            }
            Self::Command(url) => *url = scene.sidecar.url(),
        }
        Ok(())
    }

    /// Returns the µs of a call. Fails unless it has the expected outcome.
    pub(super) async fn time(&mut self, call: &Call) -> Result<f64, Error> {
        let (micros, is_refused) = match self {
            Self::Peer(peer, _) => time_peer(peer, call).await?,
            Self::Command(url) => time_command(url, call).await?,
        };

        if is_refused != call.is_refused {
            return Err(format!("{call:?} had the other outcome").into());
        }
        Ok(micros)
    }
}

async fn time_peer(peer: &mut PeerProcess, call: &Call) -> Result<(f64, bool), Error> {
    let keys = call.keys.join(" ");
    let command = match call.operation {
        Operation::Lock => format!("time lock {keys}"),
        Operation::Try => format!("time try {keys}"),
        Operation::Shared => format!("time shared {keys}"),
        Operation::Once => format!("time once {keys} {OCCURRENCE}"),
        Operation::Permit(count) => format!("time permit {keys} {count}"),
        Operation::Lead => format!("time lead {keys}"),
        Operation::Inspect => format!("time inspect {keys}"),
        Operation::List => "time list".to_owned(),
        Operation::ListAll | Operation::ListDone | Operation::Status | Operation::Break => {
            return Err(format!("only the `pawl` command has {call:?}").into());
        }
    };

    let [micros, succeeded] = peer.send(&command).await?;
    Ok((micros, succeeded == 0.0))
}

async fn time_command(url: &str, call: &Call) -> Result<(f64, bool), Error> {
    let mut command = Command::new(require_built("pawl"));
    command.env("PAWL_URL", url).stdin(Stdio::null());
    match call.operation {
        Operation::Lock => command.arg("run"),
        Operation::Try => command.args(["run", "--nonblock"]),
        Operation::Shared => command.args(["run", "--shared"]),
        Operation::Once => command.args(["run", "--once-for", OCCURRENCE]),
        Operation::Permit(count) => command.args(["run", "--permits", &count.to_string()]),
        Operation::Lead => command.args(["run", "--standby"]),
        Operation::Inspect => command.arg("who"),
        Operation::List => command.arg("list"),
        Operation::ListAll => command.args(["list", "--all"]),
        Operation::ListDone => command.args(["list", "--done"]),
        Operation::Status => command.arg("status"),
        Operation::Break => command.args(["break", "--yes", "--reason", "benchmark"]),
    };
    command.args(&call.keys);
    if command.as_std().get_args().next() == Some("run".as_ref()) {
        // Only its output shows that a run was not skipped.
        command.args(["--", "echo"]);
    }

    let clock = Clock::system();
    let start = clock.now();
    let output = command.output().await?;
    let micros = clock.now().saturating_since(start).as_secs_f64() * 1e6;

    match output.status.code() {
        Some(0 | EXIT_BUSY) => Ok((micros, output.stdout.is_empty())),
        _ => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)).into()),
    }
}
