//! The exact content of the API's responses. Clients parse them, so they must not change by
//! accident.

use std::path::PathBuf;

use pawl_fixtures::{
    sidecar::{
        DEFAULT_POLICY, TestSidecar, normalize_json, policy_dir_argument,
        raw::{HttpResponse, format_request},
    },
    wait::wait_until,
};

/// Formats a response as one section of the golden file.
fn format_response(name: &str, response: &HttpResponse) -> String {
    let mut text = format!("## {name}\n{}\n", response.status);

    for header in ["content-type", "allow", "www-authenticate", "connection"] {
        if let Some(value) = response.header(header) {
            text.extend([header, ": ", value, "\n"]);
        }
    }
    if response.header("retry-after").is_some() {
        text += "retry-after: N\n";
    }

    if !response.body.is_empty() {
        let mut body = response.json();
        normalize_json(&mut body);
        text += &serde_json::to_string_pretty(&body).unwrap();
        text += "\n";
    }

    text + "\n"
}

#[test]
fn responses_match_the_golden_file() {
    let guarded = format!("{DEFAULT_POLICY}sidecar: {{auth: Token}}\n");
    let narrow = DEFAULT_POLICY
        .replace("'**'", "'a/*'")
        .replace("keys: {", "keys: {maxHeld: 1, ");
    let sidecar = TestSidecar::start_with(
        &[
            ("p", DEFAULT_POLICY),
            ("guarded", &guarded),
            ("narrow", &narrow),
        ],
        |command| {
            let path = policy_dir_argument(command).with_file_name("token");
            command.arg("--token-file").arg(path);
        },
    );

    let mut text = String::new();
    let mut record = |name: &str, response: HttpResponse| {
        text += &format_response(name, &response);
        response
    };
    record_lease_lifecycle(&sidecar, &mut record);
    record_runs(&sidecar, &mut record);
    record_api_errors(&sidecar, &mut record);
    record_protocol_errors(&sidecar, &mut record);

    assert_golden("answers.md", &text);
}

/// Records the responses for `once` runs and their mark.
fn record_runs(sidecar: &TestSidecar, record: &mut impl FnMut(&str, HttpResponse) -> HttpResponse) {
    let job = "/v1/once/p/job";
    let [older, newest] =
        ["monday", "tuesday"].map(|name| format!(r#"{{"occurrence":"{name}","owner":"me"}}"#));
    let succeed = |body: &str| {
        let run = sidecar.call("POST", job, body).json();
        let done = format!("/v1/leases/{}?done=true", run["leaseId"].as_str().unwrap());
        sidecar.call("DELETE", &done, "")
    };

    succeed(&older);
    record("done", succeed(&newest));
    record("already_done", sidecar.call("POST", job, &newest));
    record("already_done before", sidecar.call("POST", job, &older));
    record(
        "key with a mark",
        sidecar.call("GET", "/v1/locks/p/job", ""),
    );
    let lookup = format!("{job}?occurrence=monday");
    record("run", sidecar.call("GET", &lookup, ""));
    record("once without keep", sidecar.call("POST", job, ""));
    record("forget", sidecar.call("DELETE", job, ""));

    for number in 0..256 {
        succeed(&format!(r#"{{"occurrence":"{number}"}}"#));
    }
    record("too_many_occurrences", sidecar.call("POST", job, &newest));
}

/// Records the responses of the successful calls, and of the conflicts that they cause.
fn record_lease_lifecycle(
    sidecar: &TestSidecar,
    record: &mut impl FnMut(&str, HttpResponse) -> HttpResponse,
) {
    let grant = record(
        "acquire",
        sidecar.call("POST", "/v1/locks/p/k", "{\"owner\":\"me\"}"),
    )
    .json();
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    let multi_key_grant = record(
        "acquire several",
        sidecar.call("POST", "/v1/locks/p", "{\"keys\":[\"b\",\"a\"]}"),
    )
    .json();
    let multi_key_lease = format!(
        "/v1/leases/{}",
        multi_key_grant["leaseId"].as_str().unwrap()
    );

    record("lease", sidecar.call("GET", &lease, ""));
    record(
        "lease of several",
        sidecar.call("GET", &multi_key_lease, ""),
    );
    record("renew", sidecar.call("POST", &format!("{lease}/renew"), ""));
    record("key", sidecar.call("GET", "/v1/locks/p/k", ""));
    record("list", sidecar.call("GET", "/v1/locks/p", ""));

    record(
        "done without once",
        sidecar.call("DELETE", &format!("{lease}?done=true"), ""),
    );

    record("held", sidecar.call("POST", "/v1/locks/p/k", ""));
    record(
        "idempotent",
        sidecar
            .connect()
            .call_with_headers("POST", "/v1/locks/p/i", "Idempotency-Key: i\r\n", ""),
    );
    record(
        "idempotency_mismatch",
        sidecar
            .connect()
            .call_with_headers("POST", "/v1/locks/p/j", "Idempotency-Key: i\r\n", ""),
    );

    record("release", sidecar.call("DELETE", &multi_key_lease, ""));
    record(
        "lease_released",
        sidecar.call("DELETE", &multi_key_lease, ""),
    );

    let short_grant = sidecar.acquire("p/s", "{\"ttl\":\"200ms\",\"renew\":\"manual\"}");
    let short_lease = format!("/v1/leases/{}", short_grant["leaseId"].as_str().unwrap());
    wait_until("the lease is lost", || {
        sidecar.call("GET", &short_lease, "").status == 410
    });
    record("lease_lost", sidecar.call("GET", &short_lease, ""));
}

/// Records the errors for well-formed HTTP requests that the API rejects.
fn record_api_errors(
    sidecar: &TestSidecar,
    record: &mut impl FnMut(&str, HttpResponse) -> HttpResponse,
) {
    record("unknown_lease", sidecar.call("GET", "/v1/leases/x", ""));
    record("unknown_policy", sidecar.call("GET", "/v1/locks/x", ""));
    record("ambiguous_policy", sidecar.call("GET", "/v1/locks/-", ""));
    record("unauthorized", sidecar.call("GET", "/v1/locks/guarded", ""));
    record(
        "key_not_allowed",
        sidecar.call("POST", "/v1/locks/narrow/b", ""),
    );

    sidecar.acquire("narrow/a/1", "");
    record(
        "limit_reached",
        sidecar.call("POST", "/v1/locks/narrow/a/2", ""),
    );

    record("unknown_path", sidecar.call("GET", "/", ""));
    record("method_not_allowed", sidecar.call("PUT", "/v1/locks/p", ""));
    record("invalid_key", sidecar.call("GET", "/v1/locks/p/..", ""));
    record(
        "invalid_parameter",
        sidecar.call("GET", "/v1/locks/p?x", ""),
    );
    record(
        "invalid_parameter of an acquire",
        sidecar.call("POST", "/v1/locks/p/x?wait=5s", ""),
    );

    record("invalid_json", sidecar.call("POST", "/v1/locks/p/x", "{"));
    record(
        "invalid_field",
        sidecar.call("POST", "/v1/locks/p/x", "{\"ttl\":\"1x\"}"),
    );
    record(
        "invalid_field of the policy",
        sidecar.call("POST", "/v1/locks/p/x", "{\"ttl\":\"1h\"}"),
    );
    record(
        "unknown_field",
        sidecar.call("POST", "/v1/locks/p/x", "{\"x\":1}"),
    );
    record(
        "duplicate_field",
        sidecar.call("POST", "/v1/locks/p/x", "{\"ttl\":\"1s\",\"ttl\":\"1s\"}"),
    );
}

/// Records the errors for requests that are rejected because of their HTTP syntax, headers or size.
fn record_protocol_errors(
    sidecar: &TestSidecar,
    record: &mut impl FnMut(&str, HttpResponse) -> HttpResponse,
) {
    let send_raw = |bytes: &str| sidecar.connect().send(bytes).read_response();

    record(
        "unsupported_media_type",
        send_raw("POST /v1/locks/p/x HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}"),
    );
    record("malformed_request", send_raw("GET / HTTP/1.1\r\n\r\n"));
    record(
        "browser_refused",
        send_raw(&format_request("GET", "/", "Origin: x\r\n", "")),
    );
    record(
        "misdirected_request",
        send_raw("GET / HTTP/1.1\r\nHost: example.com\r\n\r\n"),
    );
    record(
        "body_too_large",
        send_raw("GET / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 50000\r\n\r\n"),
    );
    record("uri_too_long", sidecar.call("GET", &"/x".repeat(4_500), ""));
    record(
        "expectation_failed",
        send_raw(&format_request("GET", "/", "Expect: x\r\n", "")),
    );
}

/// Asserts that `text` matches the file `name` in `tests/golden`.
pub(crate) fn assert_golden(name: &str, text: &str) {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    expect_test::expect_file![directory.join(name)].assert_eq(text);
}
