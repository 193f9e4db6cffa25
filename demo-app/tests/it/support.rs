//! Helpers that start the demo's processes and send requests to them.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, Request, Response};
use hyper_util::client::legacy;
use hyper_util::rt::TokioExecutor;
use pawl_demo::clock;
use pawl_demo::http::HttpClient;
use pawl_demo::supervisor::ports::free_address;
use serde_json::Value;

/// The timeout for a request, or for a condition to become true. It allows for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// Returns a free port on the loopback interface.
pub(crate) fn free_port() -> u16 {
    free_address().unwrap().port()
}

/// Builds a `pawl-demo` command that does not inherit the variables which configure the demo.
pub(crate) fn demo_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pawl-demo"));
    command.args(arguments).stdin(Stdio::null());
    for name in [
        "LOCK_MODE",
        "FENCING",
        "BACKEND",
        "RUST_LOG",
        "BANK_STORE",
        "RACE_STORE",
        "PAWL_URL",
        "REDIS_URL",
        "USE_REDIS_LOCK",
        "USE_FENCED_TOKENS",
    ] {
        command.env_remove(name);
    }
    command
}

/// Kills a child process when dropped, so that it does not outlive a failed test.
pub(crate) struct ChildGuard(pub(crate) Child);

impl ChildGuard {
    /// Waits for the process to exit, and panics after [`TIMEOUT`].
    pub(crate) async fn wait(&mut self) -> std::process::ExitStatus {
        let start = clock::now();
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status;
            }
            assert!(start.elapsed() < TIMEOUT, "the process did not exit");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits for the process to exit, however long that takes.
    pub(crate) async fn wait_without_timeout(&mut self) -> std::process::ExitStatus {
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A policy named `accounts` that uses the `memory` backend.
const MEMORY_POLICY: &str = r#"{"apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy", "metadata": {"name": "accounts"},
    "spec": {"backend": {"memory": {}}, "lease": {"maxTtl": "1m"}, "acquire": {"maxWait": "1m"}}}"#;

/// Returns the path of `pawl-sidecar`, which must have been built next to `pawl-demo`.
pub(crate) fn sidecar_program() -> PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_pawl-demo")).with_file_name("pawl-sidecar");
    assert!(
        program.is_file(),
        "this test needs {}: cargo build -p pawl-sidecar",
        program.display()
    );
    program
}

/// Starts a sidecar with [`MEMORY_POLICY`] and waits until it is ready. Returns its URL and its
/// process.
pub(crate) async fn start_sidecar(dir: &Path) -> (String, ChildGuard) {
    let policies = dir.join("policies");
    std::fs::create_dir(&policies).unwrap();
    std::fs::write(policies.join("accounts.json"), MEMORY_POLICY).unwrap();

    let [listen, admin] = [(); 2].map(|()| free_address().unwrap().to_string());
    let mut command = Command::new(sidecar_program());
    command.args(["--listen", &listen, "--admin", &admin]);
    command.arg("--policies").arg(policies);
    let process = ChildGuard(command.stderr(Stdio::null()).spawn().unwrap());

    let admin = HttpClient::new(&format!("http://{admin}")).unwrap();
    wait_until("the sidecar is ready", async || {
        let response = admin.get("/readyz", TIMEOUT).await;
        response.is_ok_and(|response| response.status().is_success())
    })
    .await;

    (format!("http://{listen}"), process)
}

/// Writes an executable shell script into `dir`, and returns its path.
pub(crate) fn write_script(dir: &Path, text: &str) -> String {
    let path = dir.join("script");
    // A separate process writes the file. If this process did, a child of a concurrent test could
    // inherit the open descriptor, and executing the script would fail with `ETXTBSY`.
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod +x "$0""#;
    let mut command = Command::new("sh");
    command.args(["-c", write]).arg(&path).arg(text);
    assert!(command.status().unwrap().success());

    path.display().to_string()
}

/// A running `pawl-demo bank`, with a client for its API.
pub(crate) struct BankProcess {
    pub(crate) process: ChildGuard,
    pub(crate) client: HttpClient,
    pub(crate) url: String,
}

impl BankProcess {
    /// Starts a bank that uses the given store, and waits until it is ready.
    pub(crate) async fn start(store: &str, options: &[&str]) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        Self::start_with_log(store, options, log.path()).await
    }

    /// Starts a bank that takes its locks from `sidecar`, and opens the account `ann` with a
    /// balance of 100.
    pub(crate) async fn start_with_sidecar(dir: &Path, sidecar: &str) -> Self {
        let options = [
            "--sidecar",
            sidecar,
            "--policy",
            "accounts",
            "--think",
            "0s",
        ];
        let bank = Self::start(&sqlite_store(dir), &options).await;

        let account = serde_json::json!({"userId": "ann", "balance": 100});
        bank.post("/api/balance/init", account).await;
        bank
    }

    /// Like [`Self::start`], but writes the bank's log to the file `log`.
    pub(crate) async fn start_with_log(store: &str, options: &[&str], log: &Path) -> Self {
        Self::launch(store, options, &[], log).await
    }

    /// Starts a bank that is configured by environment variables instead of flags.
    pub(crate) async fn start_with_env(store: &str, variables: &[(&str, &str)]) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        Self::launch(store, &[], variables, log.path()).await
    }

    async fn launch(store: &str, options: &[&str], variables: &[(&str, &str)], log: &Path) -> Self {
        let port = free_port().to_string();
        let url = format!("http://127.0.0.1:{port}");
        let mut command = demo_command(&["bank", "--port", &port, "--store", store]);
        command
            .args(options)
            .envs(variables.iter().copied())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(log).unwrap());
        let mut process = ChildGuard(command.spawn().unwrap());

        let client = HttpClient::new(&url).unwrap();
        let start = clock::now();
        while client
            .get("/readyz", TIMEOUT)
            .await
            .map(|response| response.status().as_u16())
            .ok()
            != Some(200)
        {
            if let Some(status) = process.0.try_wait().unwrap() {
                let logged = std::fs::read_to_string(log).unwrap();
                panic!("the bank exited with {status}: {logged}");
            }
            assert!(start.elapsed() < TIMEOUT, "the bank was not ready");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        Self {
            process,
            client,
            url,
        }
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, Value) {
        parse_response(&self.client.get(path, TIMEOUT).await.unwrap())
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        self.send(Method::POST, path, &body.to_string(), &[]).await
    }

    /// Sends a request, and returns the status and the JSON body of the response.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: &str,
        headers: &[(&'static str, &str)],
    ) -> (u16, Value) {
        parse_response(&self.send_raw(method, path, body, headers).await)
    }

    /// Sends a request, and returns the unparsed response.
    pub(crate) async fn send_raw(
        &self,
        method: Method,
        path: &str,
        body: &str,
        headers: &[(&'static str, &str)],
    ) -> Response<Bytes> {
        // Bypass the demo's client, which can only send valid JSON.
        let uri = format!("{}{path}", self.url);
        let mut builder = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }

        let client = legacy::Client::builder(TokioExecutor::new()).build_http();
        let response = client.request(builder.body(body.to_owned()).unwrap());
        let response = tokio::time::timeout(TIMEOUT, response)
            .await
            .unwrap()
            .unwrap();
        self.client.read_body(response).await.unwrap()
    }

    pub(crate) async fn get_text(&self, path: &str) -> String {
        let response = self.client.get(path, TIMEOUT).await.unwrap();
        String::from_utf8(response.body().to_vec()).unwrap()
    }
}

/// Returns a response's status and JSON body. A body that is not JSON becomes `null`.
fn parse_response(response: &Response<Bytes>) -> (u16, Value) {
    (
        response.status().as_u16(),
        serde_json::from_slice(response.body()).unwrap_or_default(),
    )
}

/// Polls `condition` until it is true. Panics with `description` after [`TIMEOUT`].
pub(crate) async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = clock::now();
    while !condition().await {
        assert!(
            start.elapsed() < TIMEOUT,
            "timed out waiting until: {description}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs a command to completion and captures its output. Panics after five times [`TIMEOUT`].
pub(crate) async fn run_to_completion(command: Command) -> Output {
    let mut command = tokio::process::Command::from(command);
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let child = command.spawn().unwrap();

    tokio::time::timeout(TIMEOUT * 5, child.wait_with_output())
        .await
        .expect("the command exits in time")
        .unwrap()
}

/// Returns the path of the SQLite database in `dir`, for use as `--store`.
pub(crate) fn sqlite_store(dir: &Path) -> String {
    dir.join("bank.db").display().to_string()
}
