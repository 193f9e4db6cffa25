//! What `pawl break` does if the lease ends before the holder's sidecar sees the request.

use std::{
    io::{self, PipeWriter, Write as _},
    time::Duration,
};

use pawl_e2e::{
    harness::wait_for,
    server::redis::RedisServer,
    sidecar::{
        SidecarProcess,
        requests::{acquire, call, redis_spec, start_redis},
    },
};
use pawl_fixtures::cli::{CliFixture, MEMORY_BACKEND, TestProcess, pawl_binary};

use crate::scenarios::breaks::{queue_successor, start_break};

async fn start_sidecars(server: &RedisServer) -> (SidecarProcess, SidecarProcess) {
    let spec = redis_spec(&server.url());
    tokio::join!(SidecarProcess::start(&spec), SidecarProcess::start(&spec))
}

/// Returns the stored head of the key `k`.
fn head(server: &RedisServer) -> String {
    server.run(&["GET", "pawl:{e2e/test|k}"])
}

/// Starts `pawl break` in a terminal, and waits for its question.
fn start_question(fixture: &CliFixture, at: &SidecarProcess) -> (TestProcess, PipeWriter) {
    let (input, keyboard) = io::pipe().unwrap();
    let line = format!(r#""$PAWL" break --reason r --sidecar {} k"#, at.url());
    let mut script = fixture.command("script");
    script.args(["-qec", &line, "/dev/null"]);

    let command = TestProcess::start(script.env("PAWL", pawl_binary()).stdin(input));
    command.wait_for_output("break this lease?");
    (command, keyboard)
}

/// Without hints, the request is read with the first renewal, after a third of the ttl.
#[tokio::test]
async fn a_lease_that_is_granted_after_the_request_is_not_broken() {
    let server = start_redis(&["user default on nopass ~* resetchannels +@all"]);
    let (holder, on_call) = start_sidecars(&server).await;
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let (first, token) = acquire(&holder, "k", r#"{"ttl":"18s"}"#).await;
    let hand_over = queue_successor(&holder, "k", first).await;

    let mut command = start_break(&fixture, &on_call, "k");
    wait_for("the request")
        .every(Duration::from_millis(5))
        .until(async || head(&server).contains(";break=1,"))
        .await;
    let second = hand_over.await;

    let advice = format!(
        "after the request; to break that lease, add --token {}",
        token + 1
    );
    command.assert_exit_with(1, &advice);
    assert_eq!(call(&holder, "GET", &second, "").await.status, 200);
}

#[tokio::test]
async fn a_lease_that_is_released_before_the_confirmation_counts_as_a_success() {
    let server = start_redis(&[]);
    let (holder, on_call) = start_sidecars(&server).await;
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let (lease, _) = acquire(&holder, "k", "").await;

    let (mut command, mut keyboard) = start_question(&fixture, &on_call);

    assert_eq!(call(&holder, "DELETE", &lease, "").await.status, 204);
    writeln!(keyboard, "y").unwrap();

    command.assert_exit_with(0, "no lease holds the key");
}

/// Both leases have the same owner, the pod.
#[tokio::test]
async fn a_successor_that_was_granted_during_the_question_needs_its_own_confirmation() {
    for (answer, exit_code, status) in [("n", 1, 200), ("y", 0, 410)] {
        let server = start_redis(&[]);
        let (holder, on_call) = start_sidecars(&server).await;
        let fixture = CliFixture::new(MEMORY_BACKEND);
        let (first, token) = acquire(&holder, "k", "").await;
        let hand_over = queue_successor(&holder, "k", first).await;
        let (mut command, mut keyboard) = start_question(&fixture, &on_call);

        let second = hand_over.await;
        // A lease that is about as old as the request is refused without a question.
        wait_for("the successor has aged")
            .until(async || {
                call(&holder, "GET", &second, "").await.body["heldForMs"].as_u64() > Some(1_000)
            })
            .await;
        writeln!(keyboard, "y\n{answer}").unwrap();

        let output = command.assert_exit(exit_code);
        assert_eq!(output.matches("break this lease?").count(), 2, "{output}");
        for text in [
            "whose sidecar took the key",
            &format!("with token {}", token + 1),
        ] {
            assert!(output.contains(text), "{output}");
        }
        assert_eq!(call(&holder, "GET", &second, "").await.status, status);
    }
}

#[tokio::test]
async fn the_lease_that_was_shown_needs_one_confirmation() {
    let server = start_redis(&[]);
    let (holder, on_call) = start_sidecars(&server).await;
    let fixture = CliFixture::new(MEMORY_BACKEND);
    acquire(&holder, "k", "").await;
    let (mut command, mut keyboard) = start_question(&fixture, &on_call);

    writeln!(keyboard, "y").unwrap();

    command.assert_exit_with(0, "broke the lease");
}
