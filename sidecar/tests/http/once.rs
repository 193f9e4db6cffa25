//! Tests of `once` runs, of their marks in an inspection, and of forgetting them.

use pawl_fixtures::{
    sidecar::{
        DEFAULT_POLICY, TestSidecar, policy_dir_argument,
        raw::{HttpResponse, format_request},
    },
    wait::wait_until,
};
use serde_json::{Value, json};

const JOB: &str = "/v1/once/p/job";

fn start_run(sidecar: &TestSidecar, body: &Value) -> HttpResponse {
    sidecar.call("POST", JOB, &body.to_string())
}

/// Releases the lease of a grant with the given query string.
fn release(sidecar: &TestSidecar, grant: &Value, query: &str) -> HttpResponse {
    let id = grant["leaseId"].as_str().unwrap();
    sidecar.call("DELETE", &format!("/v1/leases/{id}?{query}"), "")
}

/// Runs the job successfully, and returns the grant.
fn succeed(sidecar: &TestSidecar, body: &Value) -> Value {
    let grant = start_run(sidecar, body).json();
    assert_eq!(release(sidecar, &grant, "done=true").status, 204);
    grant
}

fn inspect(sidecar: &TestSidecar) -> Value {
    sidecar.call("GET", "/v1/locks/p/job", "").json()
}

#[track_caller]
fn assert_invalid_field(response: &HttpResponse, field: &str, detail: &str) {
    let problem = response.json();
    assert_eq!(
        (response.status, &problem["code"], &problem["field"]),
        (422, &json!("invalid_field"), &json!(field)),
        "{problem}"
    );
    let actual = problem["detail"].as_str().unwrap();
    assert!(actual.contains(detail), "{actual}");
}

/// Returns the state of a run. `query` selects it.
fn inspect_run(sidecar: &TestSidecar, query: &str) -> Value {
    let response = sidecar.call("GET", &format!("{JOB}{query}"), "");
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

fn numbered_run(number: usize) -> Value {
    json!({"occurrence": number.to_string()})
}

#[test]
fn a_repeated_loop_over_256_occurrences_runs_none_again() {
    let sidecar = TestSidecar::start();
    for number in 0..256 {
        succeed(&sidecar, &numbered_run(number));
    }

    let refusal = start_run(&sidecar, &numbered_run(256));
    assert_eq!(refusal.status, 422);
    let problem = refusal.json();
    assert_eq!(problem["code"], "too_many_occurrences");
    let retry_after_ms = problem["retryAfterMs"].as_u64().unwrap();
    assert!(
        (86_000_000..=86_400_000).contains(&retry_after_ms),
        "{problem}"
    );
    for remedy in ["a key of its own", "set keep"] {
        assert!(problem["detail"].as_str().unwrap().contains(remedy));
    }
    sidecar.wait_for_log(r#"reason="too_many_occurrences""#);

    for number in 0..256 {
        assert_eq!(start_run(&sidecar, &numbered_run(number)).status, 409);
    }

    // A run with `keep` takes the place of the oldest one, and ends the burst.
    succeed(&sidecar, &json!({"occurrence": "kept", "keep": "9600h"}));
    succeed(&sidecar, &numbered_run(0));
}

#[test]
fn a_waiter_is_refused_if_the_mark_has_filled_meanwhile_and_leaves_the_key_free() {
    let sidecar = TestSidecar::start();
    for number in 1..256 {
        succeed(&sidecar, &numbered_run(number));
    }
    let last = start_run(&sidecar, &numbered_run(256)).json();

    let mut waiter = sidecar.connect();
    let accept = "Accept: text/event-stream\r\n";
    let body = r#"{"occurrence":"next","wait":"30s","minHold":"1s","maxHold":"2s"}"#;
    waiter.send(format_request("POST", JOB, accept, body));
    waiter.read_until(b"event: queued");
    assert_eq!(release(&sidecar, &last, "done=true").status, 204);

    waiter.read_until(b"event: failed");
    let problem = waiter.read_until(b"\n\n");
    for field in [r#""code":"too_many_occurrences""#, "retryAfterMs"] {
        assert!(problem.contains(field), "{problem}");
    }
    sidecar.acquire("p/job", "");
}

#[test]
fn a_run_is_looked_up_without_starting_it() {
    let sidecar = TestSidecar::start();
    let unknown = json!({"policy": "p", "key": "job", "occurrence": "a&b", "done": false});
    assert_eq!(inspect_run(&sidecar, "?occurrence=a%26b"), unknown);

    // Neither the look-up nor the run in progress keeps the other out.
    let grant = start_run(&sidecar, &json!({"occurrence": "a&b"})).json();
    assert_eq!(inspect_run(&sidecar, "?occurrence=a%26b"), unknown);
    assert_eq!(release(&sidecar, &grant, "done=true").status, 204);
    succeed(&sidecar, &json!({"keep": "1h"}));

    for (query, is_done) in [
        ("?occurrence=a%26b", true),
        ("?occurrence=a", false),
        ("", true),
    ] {
        let run = inspect_run(&sidecar, query);
        assert_eq!(run["done"], is_done, "{query}");
        assert_eq!(run["lastSuccess"]["occurrence"], "");
    }
    for query in ["?occurrence=", "?wait=1s"] {
        let response = sidecar.call("GET", &format!("{JOB}{query}"), "");
        assert_eq!(response.problem_code(), "invalid_parameter");
    }
}

#[test]
fn the_newest_run_is_described_in_the_refusal_and_in_an_inspection() {
    let sidecar = TestSidecar::start();
    let name = "\u{e9}".repeat(64);
    succeed(&sidecar, &json!({"occurrence": "older"}));
    let grant = succeed(&sidecar, &json!({"occurrence": name, "owner": "me"}));
    // An inspection shows the mark even if a local lease holds the key.
    sidecar.acquire("p/job", "");

    let refusal = start_run(&sidecar, &json!({"occurrence": name}));
    assert_eq!(refusal.problem_code(), "already_done");
    let done = &refusal.json()["done"];
    for run in [done, &inspect(&sidecar)["lastSuccess"]] {
        let expected = json!({
            "occurrence": name, "owner": "me", "fencingToken": grant["fencingToken"],
            "at": done["at"].as_str().unwrap(), "agoMs": run["agoMs"].as_u64().unwrap(),
        });
        assert_eq!(*run, expected);
    }

    let older = start_run(&sidecar, &json!({"occurrence": "older"})).json();
    assert_eq!(older["done"], json!({"occurrence": "older"}));
}

#[test]
fn a_run_without_an_occurrence_has_the_empty_name() {
    let sidecar = TestSidecar::start();
    let body = json!({"keep": "720h"});
    succeed(&sidecar, &body);

    assert_eq!(start_run(&sidecar, &body).json()["done"]["occurrence"], "");
    let named = json!({"occurrence": "named", "keep": "9600h"});
    assert_eq!(start_run(&sidecar, &named).status, 200);
}

#[test]
fn invalid_occurrences_and_keep_times_are_refused() {
    let sidecar = TestSidecar::start();
    let required = "is required if no occurrence is given, and must then be at most 30 days";

    for (body, field, detail) in [
        (json!({}), "keep", required),
        (json!({"occurrence": null}), "keep", required),
        (json!({"keep": "720h1ms"}), "keep", required),
        (json!({"keep": "0s"}), "keep", "is shorter than 1ms"),
        (
            json!({"occurrence": "a", "keep": "9600h1ms"}),
            "keep",
            "is longer than",
        ),
        (json!({"occurrence": ""}), "occurrence", "is empty"),
        (json!({"occurrence": 7}), "occurrence", "expected a string"),
        (
            json!({"occurrence": "a\nb"}),
            "occurrence",
            "control character",
        ),
        (
            json!({"occurrence": "\u{e9}".repeat(64) + "a"}),
            "occurrence",
            "129 bytes",
        ),
    ] {
        assert_invalid_field(&start_run(&sidecar, &body), field, detail);
    }

    for path in ["/v1/locks/p/job", "/v1/locks/p"] {
        let response = sidecar.call("POST", path, r#"{"occurrence":"a"}"#);
        assert_eq!(response.problem_code(), "unknown_field");
    }
}

#[test]
fn a_release_overrides_keep_within_the_same_limits() {
    let sidecar = TestSidecar::start();
    let body = json!({"keep": "720h"});
    let grant = start_run(&sidecar, &body).json();

    for (keep, detail) in [("0s", "is shorter than 1ms"), ("721h", "at most 30 days")] {
        let response = release(&sidecar, &grant, &format!("done=true&keep={keep}"));
        assert_invalid_field(&response, "keep", detail);
    }

    // The refusals have left the lease held.
    assert_eq!(release(&sidecar, &grant, "keep=1ms&done=true").status, 204);
    wait_until("the mark expires", || {
        start_run(&sidecar, &body).status == 200
    });
}

#[test]
fn forgetting_takes_the_lock_and_lets_the_occurrence_run_again() {
    let sidecar = TestSidecar::start();
    let body = json!({"occurrence": "v42"});
    assert_eq!(sidecar.call("DELETE", JOB, "").json()["forgotten"], 0);
    succeed(&sidecar, &body);

    let holder = sidecar.acquire("p/job", "");
    let busy = sidecar.call("DELETE", &format!("{JOB}?wait=10ms"), "");
    assert_eq!((busy.status, &*busy.problem_code()), (423, "held"));
    assert_eq!(start_run(&sidecar, &body).status, 409);

    let mut waiting = sidecar.connect();
    waiting.send(format_request("DELETE", &format!("{JOB}?wait=30s"), "", ""));
    wait_until("the request waits", || sidecar.waiter_count("p") == 1);
    release(&sidecar, &holder, "done=false");
    assert_eq!(waiting.read_response().json()["forgotten"], 1);

    assert_eq!(inspect(&sidecar).get("lastSuccess"), None);
    assert_eq!(start_run(&sidecar, &body).status, 200);
}

#[test]
fn forgetting_and_looking_up_are_subject_to_the_policy() {
    let narrow = DEFAULT_POLICY.replace("'**'", "'a/*'");
    let guarded = format!("{DEFAULT_POLICY}sidecar: {{auth: Token}}\n");
    let sidecar = TestSidecar::start_with(&[("p", &narrow), ("guarded", &guarded)], |command| {
        let path = policy_dir_argument(command).with_file_name("token");
        command.arg("--token-file").arg(path);
    });

    for (path, body, code) in [
        ("p/job", "", "key_not_allowed"),
        ("guarded/job", "", "unauthorized"),
        ("p/a/b?wait=2m", "", "invalid_field"),
        ("p/a/b", r#"{"occurrence":"v42"}"#, "malformed_request"),
    ] {
        let response = sidecar.call("DELETE", &format!("/v1/once/{path}"), body);
        assert_eq!(response.problem_code(), code, "{path}");
    }
    for (path, code) in [
        ("p/job", "key_not_allowed"),
        ("guarded/job", "unauthorized"),
    ] {
        let response = sidecar.call("GET", &format!("/v1/once/{path}?occurrence=v42"), "");
        assert_eq!(response.problem_code(), code, "{path}");
    }
}
