//! The `Idempotency-Key` header: a repeated request gets the result of the first one.

use serde_json::Value;

use crate::{
    raw::{Answer, request},
    sidecar::Sidecar,
};

const PATH: &str = "/v1/locks/p/k";

/// Sends a request with the given idempotency key on a new connection.
fn call(sidecar: &Sidecar, key: &str, method: &str, path: &str, body: &str) -> Answer {
    let line = format!("Idempotency-Key: {key}\r\n");
    sidecar.connect().call_with(method, path, &line, body)
}

fn lease(grant: &Value) -> String {
    format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap())
}

#[test]
fn a_repeated_acquire_is_the_same_grant_with_the_time_that_is_left() {
    let sidecar = Sidecar::start();
    let body = "{\"ttl\":\"30s\",\"renew\":\"manual\"}";

    let first = call(&sidecar, "a", "POST", PATH, body).json();
    std::thread::sleep(std::time::Duration::from_millis(50));
    let again = call(&sidecar, "a", "POST", PATH, body).json();

    assert_eq!(
        (&first["leaseId"], &first["fencingToken"]),
        (&again["leaseId"], &again["fencingToken"])
    );
    assert!(
        again["expiresInMs"].as_u64().unwrap() + 50 <= first["expiresInMs"].as_u64().unwrap(),
        "{first} {again}"
    );
    assert_eq!(
        sidecar.call("GET", "/v1/locks/p", "").json()["leaseCount"],
        1
    );
    assert_eq!(
        call(&sidecar, "b", "POST", PATH, "").status,
        423,
        "a different idempotency key makes it a new request"
    );
}

/// Callers that share a grant each compute its expiry as their own send time plus `waitedMs` plus
/// `expiresInMs`. None of the results may be later than the lease's real expiry.
#[test]
fn each_caller_gets_its_own_waiting_time() {
    let sidecar = Sidecar::start();
    let holder = sidecar.acquire("p/k", "");
    let clock = pawl_kit::clock::Clock::system();
    let body = "{\"wait\":\"1m\",\"ttl\":\"20s\",\"renew\":\"manual\"}";
    let wait = request("POST", PATH, "Idempotency-Key: a\r\n", body);

    // Two callers send the same request, 400 ms apart.
    let mut callers = Vec::new();
    for _ in 0..2 {
        let mut caller = sidecar.connect();
        let sent_at = clock.now();
        let is_waiting = caller
            .send(&wait)
            .is_silent(std::time::Duration::from_millis(400));
        callers.push((sent_at, is_waiting, caller));
    }

    // Both get the grant, and a third caller replays it afterwards.
    assert_eq!(sidecar.call("DELETE", &lease(&holder), "").status, 204);
    let mut answers: Vec<_> = callers
        .into_iter()
        .map(|(sent_at, is_waiting, mut caller)| {
            assert!(is_waiting);
            (sent_at, caller.answer().json())
        })
        .collect();
    answers.push((clock.now(), call(&sidecar, "a", "POST", PATH, body).json()));

    let now = sidecar.call("GET", &lease(&answers[0].1), "").json();
    let millis = |answer: &Value, name: &str| answer[name].as_u64().unwrap();
    let after = |millis| std::time::Duration::from_millis(millis);
    let end = clock
        .now()
        .saturating_add(after(millis(&now, "expiresInMs") + 1));

    for (sent_at, answer) in &answers {
        let waited = millis(answer, "waitedMs");
        let left = millis(answer, "expiresInMs");
        let believed = sent_at.saturating_add(after(waited + left));
        assert!(believed <= end, "{answer}");
    }

    let waited: Vec<u64> = answers
        .iter()
        .map(|(_, answer)| millis(answer, "waitedMs"))
        .collect();
    assert!(waited[0] >= 800 && waited[1] >= 400, "{waited:?}");
    assert!(
        waited[1] + 300 < waited[0] && waited[2] < waited[1],
        "{waited:?}"
    );
}

#[test]
fn another_request_with_the_same_key_is_422() {
    let sidecar = Sidecar::start();
    assert_eq!(call(&sidecar, "a", "POST", PATH, "").status, 200);

    for (method, path, body) in [
        ("POST", PATH, "{}"),
        ("POST", "/v1/locks/p/other", ""),
        ("DELETE", "/v1/leases/00000000000000000000000000000000", ""),
    ] {
        let answer = call(&sidecar, "a", method, path, body);
        assert_eq!(
            (answer.status, &*answer.code()),
            (422, "idempotency_mismatch"),
            "{method} {path} {body}"
        );
    }
}

/// A replay must never report a lease as held after it has ended (invariant: Local deadlines).
#[test]
fn the_grant_of_an_ended_lease_is_not_replayed() {
    let sidecar = Sidecar::start();
    let body = "{\"ttl\":\"200ms\",\"renew\":\"manual\"}";

    let grant = call(&sidecar, "a", "POST", PATH, body).json();
    sidecar.eventually("the lease is lost", |sidecar| {
        sidecar.call("GET", &lease(&grant), "").status == 410
    });
    let again = call(&sidecar, "a", "POST", PATH, body);
    assert_eq!((again.status, &*again.code()), (410, "lease_lost"));
    assert_eq!(again.json()["reason"], "not_renewed");

    let grant = call(&sidecar, "b", "POST", PATH, "").json();
    assert_eq!(sidecar.call("DELETE", &lease(&grant), "").status, 204);
    let again = call(&sidecar, "b", "POST", PATH, "");
    assert_eq!((again.status, &*again.code()), (410, "lease_released"));
}

#[test]
fn renew_and_release_are_replayed() {
    let sidecar = Sidecar::start();
    let grant = sidecar.acquire("p/k", "{\"renew\":\"manual\"}");
    let path = lease(&grant);

    for _ in 0..2 {
        let renewed = call(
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
        assert_eq!(call(&sidecar, "d", "DELETE", &path, "").status, 204);
    }
    assert_eq!(
        call(&sidecar, "e", "DELETE", &path, "").status,
        410,
        "a different idempotency key makes it a new release"
    );

    assert_eq!(
        call(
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
    let sidecar = Sidecar::start();
    let first = sidecar.acquire("p/k", "");
    assert_eq!(call(&sidecar, "a", "POST", PATH, "").status, 423);

    assert_eq!(sidecar.call("DELETE", &lease(&first), "").status, 204);
    assert_eq!(call(&sidecar, "a", "POST", PATH, "").status, 200);
}

#[test]
fn requests_at_the_same_time_are_one_and_outlive_the_first_caller() {
    let sidecar = Sidecar::start();
    let holder = sidecar.acquire("p/k", "");
    let wait = request("POST", PATH, "Idempotency-Key: a\r\n", "{\"wait\":\"1m\"}");
    let mut first = sidecar.connect();
    let mut second = sidecar.connect();
    let mut third = sidecar.connect();

    first.send(&wait);
    sidecar.eventually("the caller is queued", |sidecar| sidecar.waiters("p") == 1);
    second.send(&wait);
    third.send(&wait);

    // Once a later request on another connection has its response, the sidecar has read both
    // duplicates.
    let mismatch = call(&sidecar, "a", "POST", PATH, "");
    assert_eq!(mismatch.status, 422);
    assert_eq!(
        sidecar.waiters("p"),
        1,
        "the three callers share one waiter"
    );

    drop(first);
    std::thread::sleep(std::time::Duration::from_millis(100));
    assert_eq!(
        sidecar.waiters("p"),
        1,
        "the other two callers keep waiting"
    );

    sidecar.call("DELETE", &lease(&holder), "");
    let second = second.answer().json();
    let third = third.answer().json();
    assert_eq!(second["leaseId"], third["leaseId"]);
    assert_eq!(
        sidecar.call("GET", "/v1/locks/p", "").json()["leaseCount"],
        1
    );
}

#[test]
fn when_all_callers_left_the_place_is_given_up() {
    let sidecar = Sidecar::start();
    sidecar.acquire("p/k", "");
    let wait = request("POST", PATH, "Idempotency-Key: a\r\n", "{\"wait\":\"1m\"}");
    let mut only = sidecar.connect();
    only.send(&wait);
    sidecar.eventually("the caller is queued", |sidecar| sidecar.waiters("p") == 1);

    drop(only);
    sidecar.eventually("the queue is empty", |sidecar| sidecar.waiters("p") == 0);
}

#[test]
fn a_key_is_1_to_128_printable_characters() {
    let sidecar = Sidecar::start();
    for key in ["", &"x".repeat(129), "\u{e4}"] {
        let answer = call(&sidecar, key, "POST", PATH, "");
        assert_eq!(
            (answer.status, &*answer.code()),
            (400, "invalid_parameter"),
            "{key}"
        );
    }

    let twice = sidecar.connect().call_with(
        "POST",
        PATH,
        "Idempotency-Key: a\r\nIdempotency-Key: a\r\n",
        "",
    );
    assert_eq!(twice.status, 400);

    assert_eq!(
        call(&sidecar, &"x".repeat(128), "POST", PATH, "").status,
        200
    );
}
