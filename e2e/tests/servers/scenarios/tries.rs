//! What a try costs if another sidecar has the key. The engine's tests count the calls exactly.

use pawl_e2e::{
    harness::wait_for,
    sidecar::{
        SidecarProcess,
        requests::{call, send_request},
    },
};
use serde_json::json;

use super::shared_keys::{lock_path, start_two_sidecars};

async fn acquire_calls(sidecar: &SidecarProcess) -> u64 {
    let request = send_request(sidecar.admin, "GET", "/metrics", "");
    let metrics = request.response().await.raw.body;

    let mut counts = metrics
        .lines()
        .filter(|line| line.starts_with("pawl_backend_request_seconds_count"));
    let line = counts.find(|line| line.contains(r#"operation="acquire""#));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

/// After one try, other sidecars know that the key is in use, and wait for no idle hold.
pub(crate) async fn a_holder_that_is_asked_announces_its_use(backend: &str) {
    let [holder, other] = start_two_sidecars(backend).await;
    let path = lock_path(backend, "tries/twice");
    let is_confirmed = async || call(&other, "GET", &path, "").await.body["confirmed"] == true;

    let mut caller = holder.connect().await.unwrap();
    wait_for("a hold that may be retained")
        .until(async || {
            let lease = caller.acquire(&path, r#"{"wait":"5s"}"#).await.unwrap();
            let may_be_idle = !is_confirmed().await;
            if !may_be_idle {
                caller.release(&lease.id).await.unwrap();
            }
            may_be_idle
        })
        .await;

    wait_for("the announcement")
        .until(async || {
            let refusal = call(&other, "POST", &path, r#"{"skipIfHeld":true}"#).await;
            assert_eq!(refusal.body["reason"], "held", "{refusal:?}");
            is_confirmed().await
        })
        .await;
}

pub(crate) async fn only_a_permit_that_may_be_free_is_tried(backend: &str) {
    const COUNT: u8 = 16;

    let [holder, other] = start_two_sidecars(backend).await;
    let path = lock_path(backend, "tries/permits");
    let body = json!({ "permits": COUNT, "skipIfHeld": true }).to_string();
    for _ in 1..COUNT {
        assert_eq!(call(&holder, "POST", &path, &body).await.status, 200);
    }

    // The first takes the last free permit. It usually needs three calls, but each slow response
    // extends the grace period, and so adds one.
    for status in [200, 423] {
        let before = acquire_calls(&other).await;
        let response = call(&other, "POST", &path, &body).await;
        assert_eq!(response.status, status, "{response:?}");

        let calls = acquire_calls(&other).await - before;
        assert!(calls < u64::from(COUNT), "{backend}: {calls} acquires");
    }
}
