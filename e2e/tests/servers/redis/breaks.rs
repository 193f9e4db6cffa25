//! What `pawl break` does if the lease ends before the holder's sidecar sees the request.

use std::{
    io::{self, Write as _},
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

    // `script` provides the terminal that a confirmation needs.
    let (input, mut keyboard) = io::pipe().unwrap();
    let line = format!(r#""$PAWL" break --reason r --sidecar {} k"#, on_call.url());
    let mut script = fixture.command("script");
    script.args(["-qec", &line, "/dev/null"]);
    let mut command = TestProcess::start(script.env("PAWL", pawl_binary()).stdin(input));
    command.wait_for_output("break this lease?");

    assert_eq!(call(&holder, "DELETE", &lease, "").await.status, 204);
    writeln!(keyboard, "y").unwrap();

    command.assert_exit_with(0, "no lease holds the key");
}
