//! The largest lock records, on the servers that keep a key's mark and its queue in one value.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use pawl_backends::RECORD_FULL;
use pawl_e2e::harness::{
    AcquireRequestExt as _, BackendHandle, acquire_request, assert_extended, done_request, wait_for,
};
use pawl_lock::{
    Owner,
    mark::{DEFAULT_KEEP, MAX_OCCURRENCES},
    record::{MAX_CLAIMS, MAX_RECORD_BYTES},
};
use serde_json::{Value, json};

use super::recordings::RecordedServer;

/// Where a Lease has its record.
const LEASE_RECORD: &str = "/metadata/annotations/pawl.dev~1record";

/// The key of a record that a sweep deletes. It is sorted after the large ones.
const UNUSED_KEY: &str = "unused-key";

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

    edit_records(server, "claims", almost_fill).await;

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

/// Asserts that a list and a sweep get past `count` records of the largest size.
pub(crate) async fn assert_largest_records_are_listed_and_swept(
    server: &impl RecordedServer,
    count: usize,
) {
    let _sweeper = assert_largest_records_are_listed(server, count).await;

    wait_for("the unused record to be deleted")
        .within(Duration::from_mins(2))
        .every(Duration::from_secs(2))
        .until(async || {
            let values = server.dump().await;
            !values.keys().any(|name| name.contains(UNUSED_KEY))
        })
        .await;
}

/// Stores `count` records of the largest size and an unused one, and asserts that a list gets past
/// them. Returns the sidecar that has listed them.
pub(crate) async fn assert_largest_records_are_listed(
    server: &impl RecordedServer,
    count: usize,
) -> BackendHandle {
    let first = server.open_backend();
    stream::iter(0..count)
        .for_each_concurrent(8, async |number| {
            let hold = acquire_request(&format!("job/{number}"));
            let token = first.acquire_until_granted(&hold).await.token;
            let done = done_request(&hold, token, "monday", DEFAULT_KEEP);
            first.expect_applied(&done).await;
            first.expect_released(&hold, token).await;
        })
        .await;
    let unused = acquire_request(UNUSED_KEY);
    let token = first.acquire_until_granted(&unused).await.token;
    first.expect_released(&unused, token).await;
    drop(first);

    // That also makes a sweep due.
    edit_records(server, "writtenMs", |record| {
        record["writtenMs"] = (record["writtenMs"].as_i64().unwrap() - 3_600_000).into();
        if record.get("mark").is_some() {
            record["padding"] = "".into();
            let room = MAX_RECORD_BYTES - record.to_string().len();
            record["padding"] = "x".repeat(room).into();
        }
    })
    .await;

    let sidecar = server.open_backend();
    sidecar.acquire_until_granted(&acquire_request("top")).await;
    assert_eq!(Vec::from_iter(sidecar.list_held("").await.keys()), ["top"]);
    assert_eq!(sidecar.list_marks("").await.len(), count);
    sidecar
}

/// Changes the stored records that have this field.
async fn edit_records(server: &impl RecordedServer, field: &str, edit: impl Fn(&mut Value)) {
    let mut values = server.dump().await;
    values.retain(|_, value| value.to_string().contains(field));
    for value in values.values_mut() {
        let path = if value.is_string() { "" } else { LEASE_RECORD };
        let text = value.pointer_mut(path).unwrap();

        let mut record = text.as_str().unwrap().parse().unwrap();
        edit(&mut record);
        *text = record.to_string().into();
    }
    server.load(&values).await;
}

/// Copies the waiter and the occurrence of a record, until there is room for one more of each.
fn almost_fill(record: &mut Value) {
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
}
