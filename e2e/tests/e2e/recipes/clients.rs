//! Test scenarios for the client file of each language, which the recipes use to call the sidecar.

use std::{ffi::OsString, io::Write, process::Stdio, time::Duration};

use hyper::Method;
use pawl_e2e::sidecar::SidecarProcess;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    program::{Language, Recipe},
    scenarios::{RunningRecipe, TIMEOUT, recipe_command},
};

/// The ttl of the job's lease. A client has two thirds of it to notice the first renewal, so it is
/// long enough for Java to start on a busy machine.
const TTL_MS: u64 = 4_000;

/// The exit code with which the cron recipe reports a lost lock.
const EXIT_LOCK_LOST: i32 = 75;

/// Runs a long job with the cron recipe, and stops the sidecar with `signal`. The recipe must
/// terminate the job and report the lost lock through its exit code.
pub(crate) async fn reports_a_loss(language: Language, signal: Signal) {
    let lease = json!({ "ttl": format!("{TTL_MS}ms") });
    let spec = json!({ "backend": { "memory": {} }, "lease": lease });
    let sidecar = SidecarProcess::start(&spec).await;
    let job = ["nightly-report", "sh", "-c", "echo begun; exec sleep 600"];
    let mut program = RunningRecipe::start(recipe_command(
        language,
        Recipe::CronSingleton,
        &sidecar,
        &job,
    ));
    assert_eq!(program.next_line(), "begun");

    // Wait until the first ttl has passed. The job survives only if the client noticed that the
    // lease was renewed.
    let mut connection = sidecar.connect().await.expect("the sidecar is listening");
    loop {
        let path = SidecarProcess::lock_path("nightly-report");
        let (_, view) = connection
            .send(Method::GET, &path, "")
            .await
            .expect("the sidecar responds");
        let view: Value = serde_json::from_slice(&view).expect("valid JSON");
        assert_eq!(view["held"], true, "{view}");
        if view["heldForMs"].as_u64() > Some(TTL_MS + 100) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(
        program.child.try_wait().expect("the child can be polled"),
        None,
        "the program is still running"
    );

    let pid = i32::try_from(program.child.id()).expect("a process id");
    let pid = Pid::from_raw(pid).expect("the process id is not zero");
    // Pause the program, so that it reads the last event only after the sidecar has exited.
    kill_process(pid, Signal::STOP).expect("the program is running");
    sidecar.signal(signal);
    while !sidecar.has_exited() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    kill_process(pid, Signal::CONT).expect("the program is running");

    // After SIGKILL, the lock stays held until the last reported expiry. After SIGTERM, the sidecar
    // sends `lost`, and another owner can get the lock 100 ms later, so the client must react
    // quickly.
    let time_limit = if signal == Signal::TERM {
        Duration::from_secs(1)
    } else {
        TIMEOUT
    };
    let exit = async {
        loop {
            if let Some(status) = program.child.try_wait().expect("the child can be polled") {
                break status;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let status = tokio::time::timeout(time_limit, exit).await;
    let status = status.expect("the program stops the job when the lock is lost");
    assert_eq!(
        status.code(),
        Some(EXIT_LOCK_LOST),
        "the program reports the loss"
    );
}

/// Runs two rounds of a multi-threaded counter, over TCP and over a Unix socket. The sidecar
/// restarts after the first round, so the client finds all its connections closed in the second.
pub(crate) async fn serves_several_callers(language: Language) {
    let directory = TempDir::new().expect("the directory can be created");
    let socket = directory.path().join("pawl.sock");
    let environment = [("PAWL_SOCKET", OsString::from(&socket))];
    let spec = json!({ "backend": { "memory": {} } });
    let mut sidecar = SidecarProcess::start_with_env(&environment, "sidecar", &spec).await;

    let over_tcp = recipe_command(language, Recipe::Counter, &sidecar, &[]);
    let mut over_socket = recipe_command(language, Recipe::Counter, &sidecar, &[]);
    // Nothing listens at this URL, so the client must use the socket.
    over_socket
        .env("PAWL_SOCKET", &socket)
        .env("PAWL_URL", "http://127.0.0.1:1");
    let mut programs = [over_tcp, over_socket].map(|mut command| {
        command.stdin(Stdio::piped());
        RunningRecipe::start_with_input(command)
    });

    // Each line on stdin starts a round of 200 increments, after which the program prints its
    // total.
    for count in ["200", "400"] {
        for program in &mut programs {
            let input = program.child.stdin.as_mut().expect("stdin is piped");
            input.write_all(b"\n").expect("the program is running");
        }
        for program in &programs {
            assert_eq!(program.next_line(), count);
        }

        sidecar.restart().await;
    }
}
