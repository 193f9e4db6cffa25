//! The sidecar as a process: startup, logs, signals, command-line modes and exit codes.

use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use pawl_fixtures::{
    demo::{ChildGuard, free_port},
    sidecar::{TEST_TIMEOUT, TestSidecar, raw::RawConnection},
    wait::wait_for,
};
use rustix::process::Signal;

/// Returns a command that starts a sidecar on free ports. It is configured through environment
/// variables, so that a test's flags take precedence.
fn sidecar_command(policies: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"));
    command.env_clear();
    command.env("PAWL_POLICIES", policies);
    command.env("PAWL_ADMIN", "127.0.0.1:0");
    command.env("PAWL_LISTEN", "127.0.0.1:0");
    command
}

/// Sends a `GET` to the admin server, and returns the status and the body.
fn admin_get(sidecar: &TestSidecar, path: &str) -> (u16, String) {
    let response = RawConnection::connect(sidecar.admin).call("GET", path, "");
    (response.status, response.body)
}

/// Creates a temporary directory with the given `(file name, content)` pairs.
fn policy_dir(policies: &[(&str, &str)]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in policies {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

const MEMORY_POLICY: &str = "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {name: p}\nspec: {backend: {memory: {}}}\n";

#[test]
fn sigterm_causes_a_clean_exit() {
    let dir = policy_dir(&[("p.yaml", MEMORY_POLICY)]);
    let sidecar = TestSidecar::start_command(sidecar_command(dir.path()));
    sidecar.wait_for_log("policy loaded");
    assert_eq!(admin_get(&sidecar, "/livez").0, 200);

    sidecar.signal(Signal::TERM);
    assert_eq!(sidecar.wait_for_exit().code(), Some(0));
    sidecar.wait_for_log("draining locks");
}

#[test]
fn a_subdirectory_with_policies_is_reported_and_the_others_are_served() {
    let dir = policy_dir(&[("p.yaml", MEMORY_POLICY)]);
    std::fs::create_dir(dir.path().join("team")).unwrap();
    std::fs::write(dir.path().join("team/q.yaml"), MEMORY_POLICY).unwrap();
    let sidecar = TestSidecar::start_command(sidecar_command(dir.path()));

    sidecar.wait_for_log("policy loaded");
    let line = sidecar.wait_for_log("subdirectories are not read");
    assert!(line.contains("team/"), "{line}");
}

#[test]
fn startup_fails_if_the_cli_cannot_be_copied() {
    let dir = policy_dir(&[("p.yaml", MEMORY_POLICY)]);
    let mut command = sidecar_command(dir.path());
    command.env("PAWL_COPY_CLI", dir.path().join("missing/pawl"));

    let output = command.output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{log}");
    assert!(
        log.contains("requires a sidecar image that contains this binary"),
        "{log}"
    );
    assert!(!log.contains("listening"), "{log}");
}

#[test]
fn invalid_policies_and_unreachable_backends_do_not_prevent_startup() {
    let redis = MEMORY_POLICY.replace("memory: {}", "redis: {url: \"redis://127.0.0.1:1\"}");
    let dir = policy_dir(&[("bad.yaml", "spec: ["), ("p.yaml", &redis)]);
    let sidecar = TestSidecar::start_command(sidecar_command(dir.path()));
    sidecar.wait_for_log("ignoring the policy file");
    sidecar.wait_for_log("the backend is not ready");

    let (status, body) = admin_get(&sidecar, "/readyz");
    assert_eq!(status, 200, "{body}");
    assert!(
        body.contains(r#""name":"policy/p","reason":"Unreachable"#),
        "{body}"
    );

    let (status, body) = admin_get(&sidecar, "/status");
    assert_eq!(status, 200);
    assert!(body.contains(r#""file":"bad.yaml""#), "{body}");

    let (_, metrics) = admin_get(&sidecar, "/metrics");
    let error_metric = r#"pawl_backend_errors_total{backend="redis",operation="check",policy="p",reason="connection"}"#;
    assert!(metrics.contains(error_metric), "{metrics}");
}

#[test]
fn a_missing_directory_is_not_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let sidecar = TestSidecar::start_command(sidecar_command(&dir.path().join("later")));
    sidecar.wait_for_log("cannot read");

    let (status, body) = admin_get(&sidecar, "/readyz");
    assert_eq!(status, 200, "{body}");
    assert!(
        body.contains(r#""name":"policies","reason":"cannot read the policy dir"#),
        "{body}"
    );
    assert!(body.contains("/later: No such file"), "{body}");

    let path = dir.path().join("later");
    std::fs::create_dir(&path).unwrap();
    std::fs::write(path.join("p.yaml"), MEMORY_POLICY).unwrap();
    sidecar.wait_for_log("policy loaded");
    let (_, body) = admin_get(&sidecar, "/readyz");
    assert!(!body.contains("cannot read"), "{body}");
}

/// The policy is a symlink into a directory that is not watched, so only `SIGHUP` makes the sidecar
/// read the change.
#[test]
fn sighup_reloads_the_policies_and_user_signals_are_ignored() {
    let dir = policy_dir(&[]);
    let elsewhere = policy_dir(&[("p.yaml", MEMORY_POLICY)]);
    let file = elsewhere.path().join("p.yaml");
    std::os::unix::fs::symlink(&file, dir.path().join("p.yaml")).unwrap();
    let sidecar = TestSidecar::start_command(sidecar_command(dir.path()));
    sidecar.wait_for_log("policy loaded");

    for signal in [Signal::USR1, Signal::USR2] {
        sidecar.signal(signal);
    }

    std::fs::write(&file, format!("{MEMORY_POLICY}# changed\n")).unwrap();
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("policy loaded");
    sidecar.wait_for_log("reloaded the policies");

    assert_eq!(admin_get(&sidecar, "/livez").0, 200);
    sidecar.signal(Signal::TERM);
    assert_eq!(sidecar.wait_for_exit().code(), Some(0));
}

/// A program that takes a Linux file lease (`F_SETLEASE`). Opening the file then blocks, as it
/// would on a file system that hangs.
const FILE_LEASE_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>

int main(int argc, char **argv) {
    signal(SIGIO, SIG_IGN);
    if (fcntl(open(argv[1], O_RDWR), F_SETLEASE, F_WRLCK) != 0) return 1;
    puts("held");
    fflush(stdout);
    return getchar();
}
"#;

/// Compiles a C program in `dir`, and returns its path.
fn compile(dir: &Path, source: &str) -> PathBuf {
    std::fs::write(dir.join("main.c"), source).unwrap();
    let status = Command::new("cc").arg("main.c").current_dir(dir).status();
    assert!(status.unwrap().success());
    dir.join("a.out")
}

#[test]
fn fifos_and_deeply_nested_files_do_not_block_other_policies() {
    let dir = policy_dir(&[
        ("p.yaml", MEMORY_POLICY),
        ("deep.yaml", &"[".repeat(60_000)),
    ]);
    let fifo = dir.path().join("fifo.yaml");
    assert!(
        Command::new("mkfifo")
            .arg(&fifo)
            .status()
            .unwrap()
            .success()
    );

    let sidecar = TestSidecar::start_command(sidecar_command(dir.path()));
    sidecar.wait_for_log("policy loaded");
    let (_, body) = admin_get(&sidecar, "/status");
    assert!(body.contains("nested too deeply"), "{body}");
    assert!(body.contains("not a regular file"), "{body}");
}

#[test]
fn hanging_file_system_delays_neither_readiness_nor_shutdown() {
    // File leases need a local file system, which `/dev/shm` always is.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let file = dir.path().join("p.yaml");
    std::fs::write(&file, MEMORY_POLICY).unwrap();
    let sidecar = TestSidecar::start_command(sidecar_command(dir.path()));
    sidecar.wait_for_log("policy loaded");

    let build_dir = tempfile::tempdir().unwrap();
    let mut holder = Command::new(compile(build_dir.path(), FILE_LEASE_SOURCE))
        .arg(&file)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    let out = holder.stdout.take().unwrap();
    BufReader::new(out).read_line(&mut line).unwrap();
    assert_eq!(line, "held\n");

    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("keeping the current policies");
    assert_eq!(admin_get(&sidecar, "/readyz").0, 200);

    let clock = pawl_kit::clock::Clock::system();
    let start = clock.now();
    sidecar.signal(Signal::TERM);
    assert_eq!(sidecar.wait_for_exit().code(), Some(0));
    let elapsed = clock.now().saturating_since(start);
    assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");

    holder.kill().unwrap();
    holder.wait().unwrap();
}

/// Runs `pawl-sidecar --check`, and returns its exit code and its standard output.
fn run_check(dir: &Path, args: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"));
    let output = command
        .env_clear()
        .arg("--check")
        .arg(dir)
        .args(args)
        .output()
        .unwrap();

    assert_eq!(String::from_utf8(output.stderr).unwrap(), "");
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
fn check_prints_one_line_per_file_and_sets_the_exit_code() {
    let redis = MEMORY_POLICY.replace(
        "memory: {}",
        "redis: {url: \"redis://127.0.0.1:1\", credentialsSecretRef: {name: r}}",
    );
    let redis = redis.replace("name: p", "name: r");
    let dir = policy_dir(&[("p.yaml", MEMORY_POLICY), ("r.yaml", &redis)]);
    let valid = "p.yaml: the policy p is valid; its backend is memory\nr.yaml: the policy r is valid; its backend is redis\n";
    assert_eq!(run_check(dir.path(), &[]), (Some(0), valid.to_owned()));

    // With `--check-backends`, an unreachable backend fails the check.
    let redis = redis.replace(", credentialsSecretRef: {name: r}", "");
    std::fs::write(dir.path().join("r.yaml"), redis).unwrap();
    let (code, text) = run_check(dir.path(), &["--check-backends"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains("memory, which is ready (Connected)"),
        "{text}"
    );
    assert!(
        text.contains("redis, which is not ready (Unreachable): "),
        "{text}"
    );
    std::fs::remove_file(dir.path().join("r.yaml")).unwrap();
    let (code, text) = run_check(dir.path(), &["--check-backends"]);
    assert_eq!(code, Some(0), "{text}");

    // An invalid policy and a duplicate name both fail the check.
    let nodes =
        "redlock: {nodes: [{url: \"redis://a:1\"}, {url: \"redis://b\"}, {url: \"redis://c:1\"}]}";
    let invalid = MEMORY_POLICY.replace("memory: {}", nodes);
    std::fs::write(dir.path().join("l.yaml"), invalid).unwrap();
    std::fs::write(dir.path().join("q.yaml"), MEMORY_POLICY).unwrap();
    let (code, text) = run_check(dir.path(), &[]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.starts_with("l.yaml: rejected (Invalid): "), "{text}");
    let field_error = "; spec.backend.redlock.nodes[1].url: must be redis://";
    assert!(text.contains(field_error), "{text}");
    assert!(text.contains("\nq.yaml: rejected (Conflict): "), "{text}");

    // So do an empty directory and a missing one.
    let (code, text) = run_check(policy_dir(&[]).path(), &[]);
    assert_eq!(code, Some(1), "{text}");
    let (code, text) = run_check(&dir.path().join("nowhere"), &[]);
    assert_eq!(code, Some(1), "{text}");
}

#[test]
fn invalid_setting_exits_with_64_before_binding_any_address() {
    let dir = policy_dir(&[]);
    for (flag, value) in [
        ("--listen", "0.0.0.0:4600"),
        ("--admin", "nowhere"),
        ("--drain-timeout", "soon"),
        ("--log-format", "xml"),
    ] {
        let output = sidecar_command(dir.path())
            .args([flag, value])
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(64), "{flag}");
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(
            text.starts_with(&format!("pawl-sidecar: {flag} (PAWL_")),
            "{text}"
        );
    }

    // It is also an error to give no settings at all.
    let output = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"))
        .env_clear()
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(64));

    let help = sidecar_command(dir.path()).arg("--help").output().unwrap();
    assert_eq!(help.status.code(), Some(0));
    assert!(
        String::from_utf8(help.stdout)
            .unwrap()
            .contains("Exit codes:")
    );
}

/// Templates often render a missing value as `NAME=`.
#[test]
fn an_empty_variable_counts_as_unset() {
    let dir = policy_dir(&[("p.yaml", MEMORY_POLICY)]);
    let mut command = sidecar_command(dir.path());
    for name in [
        "PAWL_TOKEN_FILE",
        "PAWL_SOCKET",
        "PAWL_SECRETS",
        "PAWL_SHARED_FILES",
        "PAWL_DRAIN_TIMEOUT",
        "PAWL_LOG_LEVEL",
        "PAWL_MAX_KEYS",
        "PAWL_CHECK",
    ] {
        command.env(name, "");
    }

    let sidecar = TestSidecar::start_command(command);
    sidecar.wait_for_log("policy loaded");
    assert_eq!(admin_get(&sidecar, "/readyz").0, 200);
}

/// A misspelled level would otherwise be parsed as a filter for a module of that name, which would
/// hide all logs.
#[test]
fn misspelled_log_level_is_rejected_and_fatal_errors_are_always_logged() {
    let dir = policy_dir(&[]);
    let output = sidecar_command(dir.path())
        .args(["--log-level", "inof"])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(64), "{text}");
    assert!(text.contains("`inof` is not a valid log level"), "{text}");

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = listener.local_addr().unwrap().to_string();
    let arguments = ["--log-level", "off", "--admin", &admin];
    let output = sidecar_command(dir.path())
        .args(arguments)
        .output()
        .unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.contains("cannot listen on"), "{text}");
}

#[test]
fn address_in_use_exits_with_1() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let dir = policy_dir(&[]);
    let admin = listener.local_addr().unwrap().to_string();

    let output = sidecar_command(dir.path())
        .args(["--admin", &admin])
        .output()
        .unwrap();

    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.contains("cannot listen on"), "{text}");
}

#[test]
fn token_file_is_written_before_the_sidecar_listens() {
    let dir = policy_dir(&[("p.yaml", MEMORY_POLICY)]);
    let token = dir.path().join("token");
    let mut command = sidecar_command(dir.path());
    command.arg("--token-file").arg(&token);

    let _sidecar = TestSidecar::start_command(command);
    assert_eq!(std::fs::read_to_string(token).unwrap().len(), 64);
}

/// Starts `pawl-sidecar --probe` against the given admin address.
fn spawn_probe(admin: &str) -> Child {
    Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"))
        .arg("--probe")
        .env_clear()
        .env("PAWL_ADMIN", admin)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

#[test]
fn probe_waits_for_the_sidecar_and_explains_why_it_is_not_ready() {
    let dir = policy_dir(&[("p.yaml", MEMORY_POLICY)]);
    // The admin address is the wildcard `[::]`, as it is in a pod, so the probe has to choose the
    // loopback address itself.
    let admin = format!("[::]:{}", free_port());

    // A probe that starts before the sidecar waits for it.
    let early = spawn_probe(&admin);
    let mut command = sidecar_command(dir.path());
    command.env("PAWL_ADMIN", &admin);
    let sidecar = TestSidecar::start_command(command);
    let early = early.wait_with_output().unwrap();
    assert_eq!(early.status.code(), Some(0), "{early:?}");

    drop(sidecar);
    let late = spawn_probe(&admin).wait_with_output().unwrap();
    assert_eq!(late.status.code(), Some(1));
    let text = String::from_utf8(late.stderr).unwrap();
    assert!(
        text.contains("not ready") && text.contains("refused"),
        "{text}"
    );

    let invalid = spawn_probe("nowhere").wait_with_output().unwrap();
    assert_eq!(invalid.status.code(), Some(64));
}

/// The token file is a FIFO without a writer, so its read hangs like that of a broken file system.
#[test]
#[ignore = "waits 30 s for the watchdog"]
fn blocked_event_loop_exits_with_70() {
    let dir = policy_dir(&[]);
    let token_file = dir.path().join("token");
    let created = Command::new("mkfifo").arg(&token_file).status().unwrap();
    assert!(created.success());

    let mut command = sidecar_command(dir.path());
    command.env("PAWL_TOKEN_FILE", token_file);
    let mut child = ChildGuard(command.stderr(Stdio::piped()).spawn().unwrap());
    let status = wait_for("the watchdog")
        .within(3 * TEST_TIMEOUT)
        .every(Duration::from_millis(100))
        .block_until_ok(|| child.0.try_wait().unwrap().ok_or("running"));

    assert_eq!(status.code(), Some(70));
}

/// The tests link the same build of aws-lc as the programs. With jitter entropy, each process's
/// first TLS handshake would cost about 0.1 s of CPU time.
#[test]
fn tls_is_built_without_jitter_entropy() {
    assert!(
        aws_lc_rs::try_fips_cpu_jitter_entropy().is_err(),
        "build with AWS_LC_SYS_NO_JITTER_ENTROPY=1, which .cargo/config.toml sets"
    );
}

/// Every script runs cargo in the repository, but the `Dockerfile` compiles a filtered copy.
#[test]
fn an_image_is_compiled_with_the_settings_of_cargo() {
    assert!(include_str!("../../../Dockerfile").contains("\nCOPY . .\n"));

    let patterns = include_str!("../../../.dockerignore").lines();
    for pattern in patterns.filter(|line| !line.starts_with('#')) {
        let name = pattern.trim_start_matches("**/");
        let may_hide_settings = name.contains(['*', '?']) || name.contains("cargo");
        assert!(!may_hide_settings, "{pattern} may hide .cargo/config.toml");
    }
}
