//! The largest lock records, on the servers that keep a key's mark and its queue in one value.

use pawl_backends::RECORD_FULL;
use pawl_e2e::harness::{AcquireRequestExt as _, acquire_request, assert_extended, done_request};
use pawl_lock::{
    Owner,
    mark::{DEFAULT_KEEP, MAX_OCCURRENCES},
    record::MAX_CLAIMS,
};
use serde_json::{Value, json};

use super::recordings::RecordedServer;

/// Where a Lease has its record.
const LEASE_RECORD: &str = "/metadata/annotations/pawl.dev~1record";

/// Asserts that a record takes its last waiter and its last occurrence. The others are copies that
/// are stored directly, because a call for each would take minutes.
pub(crate) async fn assert_full_mark_fits_beside_full_queue(server: &impl RecordedServer) {
    let attempt = || acquire_request("job").with_owner(&"o".repeat(Owner::MAX_LEN));
    let hold = attempt();
    let first = server.open_backend();
    let token = first.acquire_until_granted(&hold).await.token;
    let done = |name| done_request(&hold, token, name, DEFAULT_KEEP);
    first.expect_applied(&done("first")).await;
    first.expect_busy(&attempt().queued()).await;
    drop(first);

    let mut values = server.dump().await;
    values.retain(|_, value| value.to_string().contains("claims"));
    for value in values.values_mut() {
        let path = if value.is_string() { "" } else { LEASE_RECORD };
        let text = value.pointer_mut(path).unwrap();
        *text = almost_fill(text.as_str().unwrap()).into();
    }
    server.load(&values).await;

    let sidecar = server.open_backend();
    sidecar.expect_busy(&attempt().queued()).await;
    sidecar.expect_applied(&done("last")).await;
    assert_extended(sidecar.renew(&hold, token).await);

    let refusal = sidecar.expect_error(&attempt().queued()).await;
    assert_eq!(refusal.reason(), Some(RECORD_FULL), "{refusal}");
    let mark = sidecar.read_mark(&hold.key).await.unwrap();
    assert_eq!(mark.occurrence_count, MAX_OCCURRENCES);
    assert!(sidecar.is_done(&hold.key, "first").await);
    sidecar.expect_released(&hold, token).await;
}

/// Copies the waiter and the occurrence of a record, until there is room for one more of each.
fn almost_fill(text: &str) -> String {
    let mut record: Value = text.parse().unwrap();

    let claims = record["claims"].as_array_mut().unwrap();
    let mut waiter = claims[1].clone();
    claims.truncate(1);
    for number in 1..MAX_CLAIMS - 1 {
        waiter["id"] = format!("{number:032x}").into();
        claims.push(waiter.clone());
    }

    let list = record["mark"]["done"].as_array_mut().unwrap();
    let expiry = list[0][1].clone();
    list.extend((1..MAX_OCCURRENCES - 1).map(|number| json!([format!("{number:032x}"), expiry])));

    record.to_string()
}
