//! Drives the programs in `bench/peers`. Each runs and times several lock clients in one process,
//! so that they share a runtime and a place on the cores. `go/main.go` describes their commands.

use std::{
    fmt::Display,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use pawl_fixtures::programs::require_built;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout},
};

use crate::{Error, bench::Bench};

/// A running peer program. Dropping it kills the process.
pub(crate) struct PeerProcess {
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl PeerProcess {
    /// Builds and starts the Go program.
    pub(crate) fn go(bench: &Bench) -> Result<Self, Error> {
        let program = bench.dir.join("go-peer");
        run_command(
            Command::new("go")
                .args(["build", "-o"])
                .arg(&program)
                .current_dir(source_dir().join("go")),
        )?;
        Self::start(&mut tokio::process::Command::new(program))
    }

    /// Builds and starts the Java program.
    pub(crate) fn java(bench: &Bench) -> Result<Self, Error> {
        let dir = bench.dir.join("java-peer");
        run_command(
            Command::new("mvn")
                .args(["-q", "-B", "dependency:copy-dependencies"])
                .arg(format!("-DoutputDirectory={}", dir.display()))
                .current_dir(source_dir().join("java")),
        )?;

        let mut sources = vec![
            source_dir().join("java/Peer.java"),
            source_dir().join("java/Features.java"),
        ];
        for entry in fs::read_dir(client_dir("java/client/src/main/java/dev/pawl/client"))? {
            sources.push(entry?.path());
        }
        let class_path = format!("{0}:{0}/*", dir.display());
        run_command(
            Command::new("javac")
                .args(["-proc:none", "-cp", &class_path, "-d"])
                .arg(&dir)
                .args(sources),
        )?;

        Self::start(tokio::process::Command::new("java").args(["-cp", &class_path, "Peer"]))
    }

    /// Starts the program for the blocking Python client.
    pub(crate) fn python(bench: &Bench) -> Result<Self, Error> {
        Self::python_program(bench, "peer.py")
    }

    /// Starts the program for Python's asyncio client.
    pub(crate) fn python_asyncio(bench: &Bench) -> Result<Self, Error> {
        Self::python_program(bench, "async_peer.py")
    }

    /// Installs the dependencies of the Python programs, and starts one of them.
    fn python_program(bench: &Bench, program: &str) -> Result<Self, Error> {
        let (dir, source) = (bench.dir.join("python-peer"), source_dir().join("python"));
        run_command(
            Command::new(source_dir().join("../../scripts/need-venv"))
                .arg(&dir)
                .arg("--requirement")
                .arg(source.join("requirements.txt")),
        )?;

        Self::start(
            tokio::process::Command::new(dir.join("bin/python"))
                .arg(source.join(program))
                .env("PYTHONPATH", client_dir("python/src")),
        )
    }

    /// Builds the TypeScript client, and starts the program for Node.js.
    pub(crate) fn node(bench: &Bench) -> Result<Self, Error> {
        let (dir, client) = (bench.dir.join("node-peer"), client_dir("typescript"));
        let with_node = client.join("with-node");
        let npm = |dir: &Path, arguments: &[&str]| {
            let mut command = Command::new(&with_node);
            run_command(command.arg("npm").args(arguments).current_dir(dir))
        };

        // Node.js looks for packages beside the program.
        fs::create_dir_all(&dir)?;
        for name in ["package.json", "peer.mjs"] {
            fs::copy(source_dir().join("node").join(name), dir.join(name))?;
        }
        npm(&dir, &["install", "--no-audit", "--ignore-scripts"])?;
        npm(&client, &["ci", "--no-audit", "--prefer-offline"])?;
        npm(&client, &["run", "build"])?;

        Self::start(
            tokio::process::Command::new(&with_node)
                .arg("node")
                .arg(dir.join("peer.mjs"))
                .arg(client.join("dist/index.js")),
        )
    }

    /// Starts the Rust program, which `make bench` has built.
    pub(crate) fn rust() -> Result<Self, Error> {
        let program = require_built("pawl-bench-peer");
        Self::start(&mut tokio::process::Command::new(program))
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

    /// Creates a client of the given kind, to which later commands refer by `name`.
    pub(crate) async fn open(
        &mut self,
        name: &str,
        kind: &str,
        address: impl Display,
    ) -> Result<(), Error> {
        let [] = self.send(&format!("open {name} {kind} {address}")).await?;
        Ok(())
    }

    /// Sends a command, and returns its results. The program writes its errors to standard error.
    pub(crate) async fn send<const N: usize>(&mut self, command: &str) -> Result<[f64; N], Error> {
        let line = format!("{}\n", command.trim_end());
        self.input.write_all(line.as_bytes()).await?;

        let reply = self.output.next_line().await?;
        let parse = |reply: &str| {
            let words = reply.strip_prefix("done")?.split_whitespace();
            let numbers: Option<Vec<f64>> = words.map(|word| word.parse().ok()).collect();
            numbers?.try_into().ok()
        };
        reply.as_deref().and_then(parse).ok_or_else(|| {
            format!("a peer answered `{command}` with {reply:?}, expected `done` and {N} numbers")
                .into()
        })
    }
}

fn source_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("peers")
}

/// Returns a path below the directory of the client libraries.
fn client_dir(path: &str) -> PathBuf {
    source_dir().join("../../clients").join(path)
}

/// Runs a command to completion. If it fails, the error contains its output.
fn run_command(command: &mut Command) -> Result<(), Error> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }

    let combined = [output.stdout, output.stderr].concat();
    Err(format!("{command:?}: {}", String::from_utf8_lossy(&combined)).into())
}
