//! The `Idempotency-Key` header: a repeated request gets the result of the first one.

use pawl_fixtures::{
    sidecar::{
        TestSidecar,
        raw::{HttpResponse, format_request},
    },
    wait::wait_until,
};
use serde_json::Value;

const PATH: &str = "/v1/locks/p/k";
const MAX_IDEMPOTENCY_KEY_LENGTH: usize = 128;

/// Sends a request with the given idempotency key on a new connection.
fn call_with_key(
    sidecar: &TestSidecar,
    key: &str,
    method: &str,
    path: &str,
    body: &str,
) -> HttpResponse {
    let line = format!("Idempotency-Key: {key}\r\n");
    sidecar
        .connect()
        .call_with_headers(method, path, &line, body)
}

fn lease_path(grant: &Value) -> String {
    format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap())
}

#[test]
fn repeated_acquire_returns_the_same_grant_with_the_remaining_time() {
    let sidecar = TestSidecar::start();
    let body = "{\"ttl\":\"30s\",\"renew\":\"manual\"}";

    let first = call_with_key(&sidecar, "a", "POST", PATH, body).json();
    std::thread::sleep(std::time::Duration::from_millis(50));
    let replay = call_with_key(&sidecar, "a", "POST", PATH, body).json();

    assert_eq!(
        (&first["leaseId"], &first["fencingToken"]),
        (&replay["leaseId"], &replay["fencingToken"])
    );
    assert!(
        replay["expiresInMs"].as_u64().unwrap() + 50 <= first["expiresInMs"].as_u64().unwrap(),
        "{first} {replay}"
    );
    assert_eq!(
        sidecar.call("GET", "/v1/locks/p", "").json()["leaseCount"],
        1
    );
    assert_eq!(
        call_with_key(&sidecar, "b", "POST", PATH, "").status,
        423,
        "a different idempotency key makes it a new request"
    );
}

/// Callers that share a grant each compute its expiry as their own send time plus `waitedMs` plus
/// `expiresInMs`. None of the results may be later than the lease's real expiry.
#[test]
fn each_caller_gets_its_own_waiting_time() {
    let sidecar = TestSidecar::start();
    let holder = sidecar.acquire("p/k", "");
    let clock = pawl_kit::clock::Clock::system();
    let body = "{\"wait\":\"1m\",\"ttl\":\"20s\",\"renew\":\"manual\"}";
    let wait_request = format_request("POST", PATH, "Idempotency-Key: a\r\n", body);

    // Two callers send the same request, 400 ms apart.
    let mut callers = Vec::new();
    for _ in 0..2 {
        let mut caller = sidecar.connect();
        let sent_at = clock.now();
        caller.send(&wait_request);

        // `waitedMs` counts from when the sidecar reads the request. It has done so once a later
        // request on another connection has its response.
        wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);
        let is_waiting = caller.is_silent_for(std::time::Duration::from_millis(400));
        callers.push((sent_at, is_waiting, caller));
    }

    // Both get the grant, and a third caller replays it afterwards.
    assert_eq!(sidecar.call("DELETE", &lease_path(&holder), "").status, 204);
    let mut responses: Vec<_> = callers
        .into_iter()
        .map(|(sent_at, is_waiting, mut caller)| {
            assert!(is_waiting);
            (sent_at, caller.read_response().json())
        })
        .collect();
    responses.push((
        clock.now(),
        call_with_key(&sidecar, "a", "POST", PATH, body).json(),
    ));

    let (_, grant) = &responses[0];
    let current = sidecar.call("GET", &lease_path(grant), "").json();
    let millis = |response: &Value, name: &str| response[name].as_u64().unwrap();
    let to_duration = |millis| std::time::Duration::from_millis(millis);
    let real_expiry = clock
        .now()
        .saturating_add(to_duration(millis(&current, "expiresInMs") + 1));

    for (sent_at, response) in &responses {
        let waited = millis(response, "waitedMs");
        let expires_in = millis(response, "expiresInMs");
        let computed_expiry = sent_at.saturating_add(to_duration(waited + expires_in));
        assert!(computed_expiry <= real_expiry, "{response}");
    }

    let waited: Vec<u64> = responses
        .iter()
        .map(|(_, response)| millis(response, "waitedMs"))
        .collect();
    assert!(waited[0] >= 800 && waited[1] >= 400, "{waited:?}");
    assert!(
        waited[1] + 300 < waited[0] && waited[2] < waited[1],
        "{waited:?}"
    );
}

#[test]
fn different_request_with_the_same_key_is_422() {
    let sidecar = TestSidecar::start();
    assert_eq!(call_with_key(&sidecar, "a", "POST", PATH, "").status, 200);

    for (method, path, body) in [
        ("POST", PATH, "{}"),
        ("POST", "/v1/locks/p/other", ""),
        ("DELETE", "/v1/leases/00000000000000000000000000000000", ""),
    ] {
        let response = call_with_key(&sidecar, "a", method, path, body);
        assert_eq!(
            (response.status, &*response.problem_code()),
            (422, "idempotency_mismatch"),
            "{method} {path} {body}"
        );
    }
}

/// A replay must never report a lease as held after it has ended (invariant: Local deadlines).
#[test]
fn the_grant_of_an_ended_lease_is_not_replayed() {
    let sidecar = TestSidecar::start();
    let body = "{\"ttl\":\"200ms\",\"renew\":\"manual\"}";

    let grant = call_with_key(&sidecar, "a", "POST", PATH, body).json();
    wait_until("the lease is lost", || {
        sidecar.call("GET", &lease_path(&grant), "").status == 410
    });
    let replay = call_with_key(&sidecar, "a", "POST", PATH, body);
    assert_eq!(
        (replay.status, &*replay.problem_code()),
        (410, "lease_lost")
    );
    assert_eq!(replay.json()["reason"], "not_renewed");

    let grant = call_with_key(&sidecar, "b", "POST", PATH, "").json();
    assert_eq!(sidecar.call("DELETE", &lease_path(&grant), "").status, 204);
    let replay = call_with_key(&sidecar, "b", "POST", PATH, "");
    assert_eq!(
        (replay.status, &*replay.problem_code()),
        (410, "lease_released")
    );
}

#[test]
fn renew_and_release_are_replayed() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "{\"renew\":\"manual\"}");
    let path = lease_path(&grant);

    for _ in 0..2 {
        let renewed = call_with_key(
            &sidecar,
            "r",
            "POST",
            &format!("{path}/renew"),
            "{\"ttl\":\"1m\"}",
        );
        assert_eq!(
            (renewed.status, renewed.json()["ttlMs"].as_u64()),
            (200, Some(60_000))
        );
    }

    for _ in 0..3 {
        assert_eq!(
            call_with_key(&sidecar, "d", "DELETE", &path, "").status,
            204
        );
    }
    assert_eq!(
        call_with_key(&sidecar, "e", "DELETE", &path, "").status,
        410,
        "a different idempotency key makes it a new release"
    );

    // Now that the lease is released, the renewal is no longer replayed.
    assert_eq!(
        call_with_key(
            &sidecar,
            "r",
            "POST",
            &format!("{path}/renew"),
            "{\"ttl\":\"1m\"}"
        )
        .status,
        410
    );
}

#[test]
fn a_failure_is_not_replayed() {
    let sidecar = TestSidecar::start();
    let first = sidecar.acquire("p/k", "");
    assert_eq!(call_with_key(&sidecar, "a", "POST", PATH, "").status, 423);

    assert_eq!(sidecar.call("DELETE", &lease_path(&first), "").status, 204);
    assert_eq!(call_with_key(&sidecar, "a", "POST", PATH, "").status, 200);
}

#[test]
fn concurrent_duplicates_share_a_waiter_that_outlives_the_first_caller() {
    let sidecar = TestSidecar::start();
    let holder = sidecar.acquire("p/k", "");
    let wait_request = format_request("POST", PATH, "Idempotency-Key: a\r\n", "{\"wait\":\"1m\"}");
    let mut first = sidecar.connect();
    let mut second = sidecar.connect();
    let mut third = sidecar.connect();

    first.send(&wait_request);
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);
    second.send(&wait_request);
    third.send(&wait_request);

    // Once a later request on another connection has its response, the sidecar has read both
    // duplicates.
    let mismatch = call_with_key(&sidecar, "a", "POST", PATH, "");
    assert_eq!(mismatch.status, 422);
    assert_eq!(
        sidecar.waiter_count("p"),
        1,
        "the three callers share one waiter"
    );

    drop(first);
    std::thread::sleep(std::time::Duration::from_millis(100));
    assert_eq!(
        sidecar.waiter_count("p"),
        1,
        "the other two callers keep waiting"
    );

    sidecar.call("DELETE", &lease_path(&holder), "");
    let second = second.read_response().json();
    let third = third.read_response().json();
    assert_eq!(second["leaseId"], third["leaseId"]);
    assert_eq!(
        sidecar.call("GET", "/v1/locks/p", "").json()["leaseCount"],
        1
    );
}

#[test]
fn waiter_is_removed_when_all_its_callers_disconnect() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", "");
    let wait_request = format_request("POST", PATH, "Idempotency-Key: a\r\n", "{\"wait\":\"1m\"}");
    let mut caller = sidecar.connect();
    caller.send(&wait_request);
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);

    drop(caller);
    wait_until("the queue is empty", || sidecar.waiter_count("p") == 0);
}

#[test]
fn idempotency_key_must_be_1_to_128_printable_ascii_characters() {
    let sidecar = TestSidecar::start();
    for key in ["", &"x".repeat(MAX_IDEMPOTENCY_KEY_LENGTH + 1), "\u{e4}"] {
        let response = call_with_key(&sidecar, key, "POST", PATH, "");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (400, "invalid_parameter"),
            "{key}"
        );
    }

    let duplicate_header = sidecar.connect().call_with_headers(
        "POST",
        PATH,
        "Idempotency-Key: a\r\nIdempotency-Key: a\r\n",
        "",
    );
    assert_eq!(duplicate_header.status, 400);

    assert_eq!(
        call_with_key(
            &sidecar,
            &"x".repeat(MAX_IDEMPOTENCY_KEY_LENGTH),
            "POST",
            PATH,
            ""
        )
        .status,
        200
    );
}
