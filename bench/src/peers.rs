//! Drives the programs in `bench/peers`, which run cycles with other lock clients on request.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout},
};

use crate::{
    Error,
    bench::Bench,
    load::{CONNECTIONS, KeySequence},
};

/// A running peer program. Dropping it kills the process.
pub(crate) struct PeerProcess {
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl PeerProcess {
    /// Starts the Go program with the lock library `client`, for the server at `address`.
    pub(crate) fn go(bench: &Bench, client: &str, address: &str) -> Result<Self, Error> {
        Self::start(build_go_peer(bench)?.args([client, address]))
    }

    /// Starts the Go program with both Pawl's Go client and redsync, for the command `paced`.
    pub(crate) fn go_paced(
        bench: &Bench,
        sidecar_url: &str,
        redis: SocketAddr,
    ) -> Result<Self, Error> {
        Self::start(build_go_peer(bench)?.args(["paced", sidecar_url, &redis.to_string()]))
    }

    /// Starts the Apache Curator program, for the ZooKeeper at `address`. Downloads its
    /// dependencies on first use.
    pub(crate) fn curator(bench: &Bench, address: &str) -> Result<Self, Error> {
        let packages = bench.dir.join("curator");
        if !packages.exists() {
            run_command(
                Command::new("mvn")
                    .args(["-q", "-B", "dependency:copy-dependencies"])
                    .arg(format!("-DoutputDirectory={}", packages.display()))
                    .current_dir(source_dir().join("java")),
            )?;
        }

        let mut java = tokio::process::Command::new("java");
        java.arg("-cp").arg(packages.join("*"));
        Self::start(
            java.arg(source_dir().join("java/Curator.java"))
                .arg(address),
        )
    }

    fn start(command: &mut tokio::process::Command) -> Result<Self, Error> {
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let started = command.kill_on_drop(true).spawn();
        let mut process = started.map_err(|error| format!("{:?}: {error}", command.as_std()))?;

        let input = process.stdin.take().ok_or("the peer has no input")?;
        let output = process.stdout.take().ok_or("the peer has no output")?;
        Ok(Self {
            _process: process,
            input,
            output: BufReader::new(output).lines(),
        })
    }

    /// Locks the keys from many connections for one round, and returns the cycles per second.
    pub(crate) async fn run_load(
        &mut self,
        keys: &KeySequence,
        round: Duration,
    ) -> Result<f64, Error> {
        let command = format!(
            "load {} {CONNECTIONS} {}",
            keys.file.display(),
            round.as_millis()
        );
        let cycles: f64 = self.send(&command).await?.trim().parse()?;
        Ok(cycles / round.as_secs_f64())
    }

    /// Sends a command, and returns the part of the reply that follows `done`. The program writes
    /// its own errors to standard error.
    pub(crate) async fn send(&mut self, command: &str) -> Result<String, Error> {
        self.input
            .write_all(format!("{command}\n").as_bytes())
            .await?;

        let line = self.output.next_line().await?;
        match line.as_deref().and_then(|line| line.strip_prefix("done")) {
            Some(rest) => Ok(rest.to_owned()),
            None => {
                Err(format!("a peer answered `{command}` with {line:?}, expected `done`").into())
            }
        }
    }
}

/// Builds the Go program, and returns the command that starts it.
fn build_go_peer(bench: &Bench) -> Result<tokio::process::Command, Error> {
    let program = bench.dir.join("go-peer");
    run_command(
        Command::new("go")
            .args(["build", "-o"])
            .arg(&program)
            .current_dir(source_dir().join("go")),
    )?;
    Ok(tokio::process::Command::new(program))
}

fn source_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("peers")
}

/// Runs a command to completion. If it fails, the error contains its output.
pub(crate) fn run_command(command: &mut Command) -> Result<(), Error> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }

    let combined = [output.stdout, output.stderr].concat();
    Err(format!("{command:?}: {}", String::from_utf8_lossy(&combined)).into())
}
