//! Tests of a new leader that finds what its predecessor has delivered. They run in real time, because the sidecar has a
//! real socket.

use std::cell::Cell;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    time::{sleep, timeout},
};

use super::*;

/// A sidecar that serves the policy. It answers late, so that the policy is reconciled before its report is known.
async fn sidecar(listener: TcpListener, answers: &Cell<u32>) {
    let condition = |name: &str| json!({"type": name, "status": "True", "reason": "Fine"});
    let body = json!({"identity": "app-1", "policies": [{
        "name": "payments", "namespace": "shop", "state": "Serving", "generation": 4, "observedGeneration": 4,
        "conditions": [condition("Accepted"), condition("BackendReady")],
    }]});
    let body = body.to_string();
    let length = body.len();
    let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.read(&mut [0; 1024]).await;
        sleep(BATCH_PERIOD).await;
        let _ = stream.write_all(answer.as_bytes()).await;
        answers.set(answers.get() + 1);
    }
}

async fn until(is_so: impl Fn() -> bool) {
    let waiting = async {
        while !is_so() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(30), waiting).await.unwrap();
}

#[tokio::test]
async fn a_new_leader_writes_nothing_if_nothing_has_changed() {
    run_scene(|scene| async move {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let mut pod = pod(&json!({"podIP": "127.0.0.1"}));
        pod["metadata"]["annotations"]["pawl.dev/admin-port"] = port.into();
        scene.api.put(POLICY, in_memory());
        scene.api.put(POD, pod);
        let answers = Cell::new(0);
        let leaders = async {
            scene.led(until(|| scene.reason(3) == "Ready")).await;
            // Calls of the first leader may still be on their way.
            sleep(3 * BATCH_PERIOD).await;
            scene.writes();
            let before = answers.get();
            let asked = async {
                until(|| answers.get() > before).await;
                sleep(3 * BATCH_PERIOD).await;
            };
            scene.led(asked).await;
            assert_eq!(scene.writes(), [""; 0]);
        };
        tokio::select! {
            () = sidecar(listener, &answers) => {}
            () = leaders => {}
        }
    })
    .await;
}
