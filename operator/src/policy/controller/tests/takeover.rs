//! Tests of a new leader that takes over the policies delivered by its predecessor. They run in
//! real time, because the fake sidecar uses a real socket.

use std::cell::Cell;

use pawl_fixtures::{sidecar::TEST_TIMEOUT, wait::wait_for};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    time::sleep,
};

use super::*;
use crate::fixtures::sidecar_status;

/// Runs a fake sidecar that reports serving the policy, and counts its responses in `responses`. It
/// delays each response, so that the policy is reconciled before the report arrives.
async fn run_fake_sidecar(listener: TcpListener, responses: &Cell<u32>) {
    let condition =
        |name: &str| json!({"type": name, "status": "True", "reason": "Fine", "message": ""});
    let policy = serde_json::from_value(memory_policy()).unwrap();
    let hash = render::file_hash(&render::config_map(&policy, Some("u-1")));
    let entry = json!({
        "generation": 4, "observedGeneration": 4, "hash": hash,
        "conditions": [condition("Accepted"), condition("BackendReady")],
    });
    let body = sidecar_status("app-1", &entry).to_string();
    let length = body.len();
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");

    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.read(&mut [0; 1024]).await;
        sleep(BATCH_PERIOD).await;
        let _ = stream.write_all(response.as_bytes()).await;
        responses.set(responses.get() + 1);
    }
}

#[tokio::test]
async fn a_new_leader_writes_nothing_if_nothing_has_changed() {
    with_harness(|harness| async move {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let mut pod = pod(&json!({"podIP": "127.0.0.1"}));
        pod["metadata"]["annotations"]["pawl.dev/admin-port"] = port.into();
        harness.api.put(POLICY_PATH, memory_policy());
        harness.api.put(POD_PATH, pod);

        let responses = Cell::new(0);
        let leaders = async {
            harness
                .run_as_leader(
                    wait_for("the policy to be ready")
                        .within(TEST_TIMEOUT)
                        .until(async || harness.condition_reason("Ready") == "Ready"),
                )
                .await;

            // Calls from the first leader may still be in flight.
            sleep(3 * BATCH_PERIOD).await;
            harness.take_writes();

            let before = responses.get();
            let sidecar_polled = async {
                wait_for("the next poll")
                    .within(TEST_TIMEOUT)
                    .until(async || responses.get() > before)
                    .await;
                sleep(3 * BATCH_PERIOD).await;
            };
            harness.run_as_leader(sidecar_polled).await;
            assert_eq!(harness.take_writes(), [""; 0]);
        };

        tokio::select! {
            () = run_fake_sidecar(listener, &responses) => {}
            () = leaders => {}
        }
    })
    .await;
}
