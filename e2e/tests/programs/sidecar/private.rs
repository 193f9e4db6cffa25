//! Tests of `--private`, in which the test is the parent process.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError},
};

use pawl_fixtures::sidecar::{
    PASSWORD_START, TEST_TIMEOUT, URL_WITH_PASSWORD,
    raw::{HttpResponse, RawConnection},
    sidecar_command, spawn_line_reader,
};
use serde_json::Value;

use super::protected_redis::ProtectedRedis;

/// A private sidecar that has announced its socket. It is killed when this value is dropped.
struct PrivateSidecar {
    process: Child,
    /// The parent's end of the sidecar's standard input.
    input: Option<ChildStdin>,
    output: Receiver<String>,
    socket: PathBuf,
    location: String,
}

/// Returns the command for a private sidecar whose temporary files go to `temp_dir`.
fn private_command(temp_dir: &Path) -> Command {
    let mut command = sidecar_command();
    command.arg("--private").env("TMPDIR", temp_dir);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

impl PrivateSidecar {
    fn start(redis: &ProtectedRedis, temp_dir: &Path) -> Self {
        Self::start_with(redis, temp_dir, &[])
    }

    fn start_with(redis: &ProtectedRedis, temp_dir: &Path, args: &[&str]) -> Self {
        let mut command = private_command(temp_dir);
        command.args(args);
        command
            .args(redis.flags())
            .args(["--set", "keys.prefix=shop"]);
        command.args(["--set", "lease.ttl=5m", "--set", "lease.maxTtl=5m"]);
        // The parent may pass on variables that are meant for itself or for another sidecar.
        command.env("PAWL_BACKEND", "memory");
        command.env("PAWL_SOCKET", temp_dir.join("other.sock"));

        let mut process = command.spawn().unwrap();
        // The sidecar must survive a parent that was killed while it was reading the log.
        drop(process.stderr.take());
        let mut input = process.stdin.take().unwrap();
        writeln!(input, "{URL_WITH_PASSWORD}").unwrap();

        let output = spawn_line_reader(process.stdout.take().unwrap());
        let line = output.recv_timeout(TEST_TIMEOUT).unwrap();
        let announcement: Value = serde_json::from_str(&line).unwrap();
        let url = announcement["url"].as_str().unwrap();

        Self {
            process,
            input: Some(input),
            output,
            socket: url.strip_prefix("unix:").unwrap().into(),
            location: announcement["location"].as_str().unwrap().to_owned(),
        }
    }

    fn call(&self, method: &str, path: &str) -> HttpResponse {
        RawConnection::connect_unix(&self.socket).call(method, path, "")
    }

    /// Closes the pipe, and asserts that the sidecar exits successfully without further output.
    fn close(mut self) {
        self.input = None;
        let end = self.output.recv_timeout(TEST_TIMEOUT);
        assert_eq!(end, Err(RecvTimeoutError::Disconnected));
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for PrivateSidecar {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn limited_access_refuses_the_requests_that_need_more() {
    let redis = ProtectedRedis::start();
    let temp_dir = tempfile::tempdir().unwrap();
    let requests = [
        ("GET", "/v1/locks/-/job"),
        ("DELETE", "/v1/once/-/job?occurrence=monday"),
        ("POST", "/v1/locks/-/job"),
    ];

    for (access, expected) in [("guest", [200, 200, 405]), ("read-only", [200, 405, 405])] {
        let sidecar = PrivateSidecar::start_with(&redis, temp_dir.path(), &["--access", access]);
        let statuses = requests.map(|(method, path)| sidecar.call(method, path).status);
        assert_eq!(statuses, expected, "{access}");
    }
}

#[test]
fn it_serves_only_a_socket_that_no_other_user_can_reach() {
    let redis = ProtectedRedis::start();
    let temp_dir = tempfile::tempdir().unwrap();
    let sidecar = PrivateSidecar::start(&redis, temp_dir.path());

    assert_eq!(sidecar.call("POST", "/v1/locks/-/job").status, 200);
    assert_eq!(
        sidecar.location,
        format!("redis at {}, keys.prefix shop", redis.url())
    );
    let directory = sidecar.socket.parent().unwrap().metadata().unwrap();
    assert_eq!(directory.permissions().mode() & 0o777, 0o700);

    let proc_dir = PathBuf::from(format!("/proc/{}", sidecar.process.id()));
    let read = |name| fs::read_to_string(proc_dir.join(name)).unwrap_or_default();

    // The tenth column of these tables is the socket's inode.
    let tcp_sockets = read("net/tcp") + &read("net/tcp6");
    assert!(tcp_sockets.contains("local_address"), "{tcp_sockets}");
    let inodes = tcp_sockets
        .lines()
        .filter_map(|line| line.split_whitespace().nth(9));
    let tcp_links: Vec<PathBuf> = inodes
        .map(|inode| format!("socket:[{inode}]").into())
        .collect();
    for descriptor in fs::read_dir(proc_dir.join("fd")).unwrap() {
        let link = fs::read_link(descriptor.unwrap().path()).unwrap_or_default();
        assert!(
            !tcp_links.contains(&link),
            "{} is a TCP socket",
            link.display()
        );
    }
}

#[test]
fn closing_the_pipe_frees_only_keys_that_nobody_relies_on_and_leaves_no_file() {
    let redis = ProtectedRedis::start();
    let temp_dir = tempfile::tempdir().unwrap();
    let first = PrivateSidecar::start(&redis, temp_dir.path());

    assert_eq!(first.call("POST", "/v1/locks/-/kept").status, 200);
    // Repeated use makes the sidecar retain the key at the backend.
    for _ in 0..5 {
        let grant = first.call("POST", "/v1/locks/-/released").json();
        let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
        assert_eq!(first.call("DELETE", &lease).status, 204);
    }

    first.close();
    assert_eq!(fs::read_dir(&temp_dir).unwrap().count(), 0);

    let second = PrivateSidecar::start(&redis, temp_dir.path());
    assert_eq!(second.call("POST", "/v1/locks/-/released").status, 200);
    assert_eq!(second.call("POST", "/v1/locks/-/kept").status, 423);
}

#[test]
fn a_bad_url_is_reported_only_to_the_parent() {
    for (input, expected) in [
        ("memory\n", "cannot use the memory backend"),
        ("mysql://u:hunter2@db\n", "unrecognized backend URL"),
        ("redis://:hunter2@cache:63", "cannot read the URL"),
        ("", "cannot read the URL"),
    ] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut process = private_command(temp_dir.path()).spawn().unwrap();
        process
            .stdin
            .take()
            .unwrap()
            .write_all(input.as_bytes())
            .unwrap();
        let output = process.wait_with_output().unwrap();

        let error = serde_json::from_slice::<Value>(&output.stdout).unwrap()["error"].to_string();
        assert_eq!(
            (output.status.code(), &*output.stderr),
            (Some(64), &[][..]),
            "{error}"
        );
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains(PASSWORD_START), "{error}");
    }
}

#[test]
fn an_invalid_setting_is_reported_only_to_the_parent() {
    for (variable, value, flag) in [
        ("PAWL_MAX_KEYS", "0", "--max-keys"),
        ("PAWL_LOG_LEVEL", "loud", "--log-level"),
        ("PAWL_SECRETS", "secrets\r", "--secrets"),
    ] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut command = private_command(temp_dir.path());
        let output = command.env(variable, value).output().unwrap();

        assert_eq!((output.status.code(), &*output.stderr), (Some(64), &[][..]));
        let error = serde_json::from_slice::<Value>(&output.stdout).unwrap()["error"].to_string();
        assert!(error.contains(&format!("{flag} ({variable}): ")), "{error}");
    }
}
