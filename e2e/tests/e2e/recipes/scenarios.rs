//! The test scenario of each recipe, which is the same for every language.

use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::Duration,
};

use pawl_e2e::{
    server::postgres::{PostgresOptions, PostgresServer},
    sidecar::SidecarProcess,
};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use tempfile::TempDir;

use super::program::{Language, Recipe};

/// The timeout for a recipe to print a line or to exit. It is generous, for busy machines.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The exit code with which the fenced-write recipe reports a rejected write.
const EXIT_STALE_WRITE: i32 = 3;

async fn start_sidecar() -> SidecarProcess {
    SidecarProcess::start(&json!({ "backend": { "memory": {} } })).await
}

/// Returns the command that runs a recipe against this sidecar.
pub(super) fn recipe_command(
    language: Language,
    recipe: Recipe,
    sidecar: &SidecarProcess,
    arguments: &[&str],
) -> Command {
    let mut command = language.command(recipe);
    command
        .args(arguments)
        .env("PAWL_URL", sidecar.url())
        // Nothing listens at this proxy address, so a client that sends its lock requests through
        // the proxy fails.
        .envs(["http_proxy", "HTTP_PROXY", "all_proxy"].map(|name| (name, "http://127.0.0.1:1")))
        .stdin(Stdio::null());
    command
}

/// Runs a recipe to completion.
fn run(mut command: Command) -> Output {
    command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

/// Formats a process's exit status, stdout and stderr as one string.
pub(super) fn describe_output(output: &Output) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = output;
    format!(
        "{status}: {} {}",
        String::from_utf8_lossy(stdout),
        String::from_utf8_lossy(stderr)
    )
}

/// A recipe running in the background. Dropping it kills the recipe and its child processes.
pub(super) struct RunningRecipe {
    pub(super) child: Child,
    /// The lines that the recipe writes to stdout.
    lines: Receiver<String>,
}

impl RunningRecipe {
    pub(super) fn start(mut command: Command) -> Self {
        command.stdin(Stdio::null());
        Self::start_with_input(command)
    }

    /// Like [`Self::start`], but keeps the stdin that `command` is configured with.
    pub(super) fn start_with_input(mut command: Command) -> Self {
        // Use a separate process group, so that the recipe's children can be killed with it.
        let mut child = command
            .process_group(0)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));

        let output = child.stdout.take().expect("stdout is piped");
        let (sender, lines) = channel();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });

        Self { child, lines }
    }

    pub(super) fn next_line(&self) -> String {
        self.lines
            .recv_timeout(TIMEOUT)
            .expect("the recipe prints a line within a minute")
    }

    fn is_silent_for(&self, time: Duration) -> bool {
        self.lines.recv_timeout(time).is_err()
    }
}

impl Drop for RunningRecipe {
    fn drop(&mut self) {
        if let Some(group) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = self.child.wait();
    }
}

/// Writes an executable shell script, and returns its path.
fn write_script(directory: &Path, name: &str, text: &str) -> PathBuf {
    let file = directory.join(name);
    fs::write(&file, format!("#!/bin/sh\n{text}\n")).expect("the directory is writable");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o755))
        .expect("the file belongs to this user");
    file
}

/// A run is skipped while another one is in progress, and succeeds after that one has finished.
pub(crate) async fn cron_singleton(language: Language) {
    let sidecar = start_sidecar().await;
    let directory = TempDir::new().expect("the directory can be created");
    let started_marker = directory.path().join("begun");
    let finish_marker = directory.path().join("go-on");
    let job = format!(
        "touch {}; while [ ! -e {} ]; do sleep 0.05; done",
        started_marker.display(),
        finish_marker.display()
    );
    let job = write_script(directory.path(), "job", &job)
        .display()
        .to_string();
    let short_job = write_script(directory.path(), "again", "echo ran")
        .display()
        .to_string();
    let cron_command = |job: &str| {
        recipe_command(
            language,
            Recipe::CronSingleton,
            &sidecar,
            &["nightly-report", job],
        )
    };

    let mut first = RunningRecipe::start(cron_command(&job));
    for _ in 0..1_200 {
        if started_marker.exists() {
            break;
        }
        thread::sleep(Duration::from_millis(50));
    }
    assert!(started_marker.exists(), "the first run starts");

    let second = run(cron_command(&short_job));
    assert!(second.status.success(), "{}", describe_output(&second));
    assert!(
        describe_output(&second).contains("skipped"),
        "{}",
        describe_output(&second)
    );
    assert!(
        !describe_output(&second).contains("ran"),
        "{}",
        describe_output(&second)
    );

    fs::write(finish_marker, "").expect("the directory is writable");
    assert!(
        first.child.wait().expect("the process exits").success(),
        "the first run completes"
    );

    let third = run(cron_command(&short_job));
    assert!(
        third.status.success() && describe_output(&third).contains("ran"),
        "{}",
        describe_output(&third)
    );
}

/// Only one candidate leads at a time, and the other takes over when the leader is killed.
pub(crate) async fn leader_election(language: Language) {
    let sidecar = start_sidecar().await;
    let start = || {
        RunningRecipe::start(recipe_command(
            language,
            Recipe::LeaderElection,
            &sidecar,
            &["scheduler"],
        ))
    };

    let first = start();
    assert_eq!(first.next_line(), "leading");

    let second = start();
    assert!(
        second.is_silent_for(Duration::from_millis(1_500)),
        "one leader at a time"
    );

    drop(first);
    assert_eq!(
        second.next_line(),
        "leading",
        "the second candidate takes over from the killed leader"
    );
}

/// Three replicas start at the same time, and the migration runs exactly once.
pub(crate) async fn migration_lock(language: Language) {
    let sidecar = start_sidecar().await;
    let directory = TempDir::new().expect("the directory can be created");
    let done = directory.path().join("done");
    let log = directory.path().join("log");
    let is_current = write_script(
        directory.path(),
        "is-current",
        &format!("test -e {}", done.display()),
    );
    let migrate = format!(
        "echo migrated >> {}; sleep 0.3; touch {}",
        log.display(),
        done.display()
    );
    let migrate = write_script(directory.path(), "migrate", &migrate);
    let is_current = is_current.display().to_string();
    let migrate = migrate.display().to_string();

    let replicas: Vec<_> = (0..3)
        .map(|_| {
            let arguments = ["schema", is_current.as_str(), migrate.as_str()];
            let mut command = recipe_command(language, Recipe::MigrationLock, &sidecar, &arguments);
            command
                .stdout(Stdio::null())
                .spawn()
                .expect("the recipe starts")
        })
        .collect();
    for mut replica in replicas {
        assert!(replica.wait().expect("the process exits").success());
    }

    assert_eq!(
        fs::read_to_string(log).expect("the migration ran"),
        "migrated\n",
        "the migration runs exactly once"
    );
}

/// The database rejects the write of a holder whose lease has expired and whose key was granted
/// again.
pub(crate) async fn fenced_write(language: Language) {
    let sidecar = start_sidecar().await;
    let database = PostgresServer::start(PostgresOptions::default());
    database.sql(
        "CREATE TABLE account (id bigint PRIMARY KEY, balance bigint NOT NULL, fence bigint NOT NULL DEFAULT 0);
         INSERT INTO account VALUES (42, 1000);",
    );

    // The recipe deducts 100 from account 42, and pauses for `think_seconds` between its read and
    // its write.
    let deduct_command = |think_seconds: &str| {
        let mut command = recipe_command(language, Recipe::FencedWrite, &sidecar, &["42", "-100"]);
        let url = format!("postgres://postgres@127.0.0.1:{}/postgres", database.port());
        let jdbc = format!(
            "jdbc:postgresql://127.0.0.1:{}/postgres?user=postgres",
            database.port()
        );
        command
            .env("DATABASE_URL", url)
            .env("JDBC_URL", jdbc)
            .env("THINK_SECONDS", think_seconds);
        command
    };

    let quick = run(deduct_command("0"));
    assert!(
        quick.status.success() && describe_output(&quick).contains("balance 900"),
        "{}",
        describe_output(&quick)
    );

    // The slow program reads 900 and then sleeps past its ttl. Meanwhile, another one acquires the
    // lock and writes.
    let slow = thread::spawn({
        let command = deduct_command("12");
        move || run(command)
    });
    let mut connection = sidecar.connect().await.expect("the sidecar is listening");
    for _ in 0..1_200 {
        let path = SidecarProcess::lock_path("account/42");
        let (_, view) = connection
            .send(hyper::Method::GET, &path, "")
            .await
            .expect("the sidecar responds");
        if String::from_utf8_lossy(&view).contains("\"held\":true") {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let second = run(deduct_command("0"));
    assert!(
        second.status.success() && describe_output(&second).contains("balance 800"),
        "{}",
        describe_output(&second)
    );

    let slow = slow.join().expect("the thread does not panic");
    assert_eq!(
        slow.status.code(),
        Some(EXIT_STALE_WRITE),
        "the stale write is rejected: {}",
        describe_output(&slow)
    );
    assert_eq!(database.sql("SELECT balance FROM account"), ["800"]);
}
