//! The expected behaviour of each client file.

use std::{ffi::OsString, io::Write, process::Stdio, time::Duration};

use hyper::Method;
use pawl_e2e::sidecar::Sidecar;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    program::{Language, Recipe},
    stories::{PATIENCE, Running, recipe},
};

/// A client has two thirds of this time to notice the first renewal, and Java starts slowly on a busy machine.
const TTL_MS: u64 = 4_000;

/// The program of the cron job prints a line, and runs until it is ended because its sidecar was ended by `signal`.
pub(crate) async fn reports_a_loss(language: Language, signal: Signal) {
    let lease = json!({ "ttl": format!("{TTL_MS}ms") });
    let spec = json!({ "backend": { "memory": {} }, "lease": lease });
    let sidecar = Sidecar::start(&spec).await;
    let job = ["nightly-report", "sh", "-c", "echo begun; exec sleep 600"];
    let mut program = Running::start(recipe(language, Recipe::CronSingleton, &sidecar, &job));
    assert_eq!(program.next_line(), "begun");
    // The client must notice that the lease was renewed.
    let mut connection = sidecar.connect().await.expect("the sidecar listens");
    loop {
        let path = Sidecar::lock("nightly-report");
        let (_, view) = connection
            .send(Method::GET, &path, "")
            .await
            .expect("it answers");
        let view: Value = serde_json::from_slice(&view).expect("it is JSON");
        assert_eq!(view["held"], true, "{view}");
        if view["heldForMs"].as_u64() > Some(TTL_MS + 100) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(
        program.child.try_wait().expect("it is a child"),
        None,
        "it holds the lock"
    );

    let id = i32::try_from(program.child.id()).expect("a process id");
    let id = Pid::from_raw(id).expect("it is not zero");
    // The program reads the last event only when the sidecar is gone.
    kill_process(id, Signal::STOP).expect("it runs");
    sidecar.signal(signal);
    while !sidecar.has_ended() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    kill_process(id, Signal::CONT).expect("it runs");
    // After SIGKILL the lock is held until the time that the program received. After the event `lost` another owner can
    // have it 100 ms later.
    let within = if signal == Signal::TERM {
        Duration::from_secs(1)
    } else {
        PATIENCE
    };
    let ended = async {
        loop {
            if let Some(status) = program.child.try_wait().expect("it is a child") {
                break status;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let status = tokio::time::timeout(within, ended).await;
    let status = status.expect("the program ends the command when the lock is lost");
    assert_eq!(status.code(), Some(75), "the program reports the loss");
}

/// The sidecar restarts between two rounds, so the client finds only closed connections in the second.
pub(crate) async fn serves_several_callers(language: Language) {
    let folder = TempDir::new().expect("the folder can be created");
    let socket = folder.path().join("pawl.sock");
    let environment = [("PAWL_SOCKET", OsString::from(&socket))];
    let spec = json!({ "backend": { "memory": {} } });
    let mut sidecar = Sidecar::start_in(&environment, "sidecar", &spec).await;
    let start = |is_tcp: bool| {
        let mut command = recipe(language, Recipe::Counter, &sidecar, &[]);
        if !is_tcp {
            // No server listens at this address, so the client must use the socket.
            command
                .env("PAWL_SOCKET", &socket)
                .env("PAWL_URL", "http://127.0.0.1:1");
        }
        command.stdin(Stdio::piped());
        Running::start_with_input(command)
    };
    let mut programs = [start(true), start(false)];
    for count in ["200", "400"] {
        for program in &mut programs {
            let input = program.child.stdin.as_mut().expect("it is piped");
            input.write_all(b"\n").expect("the program runs");
        }
        for program in &programs {
            assert_eq!(program.next_line(), count);
        }
        sidecar.start_again().await;
    }
}
