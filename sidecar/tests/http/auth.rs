//! Bearer token authentication, which a policy enables with `sidecar.auth: Token`.

use pawl_fixtures::sidecar::{DEFAULT_POLICY, TestSidecar, policy_dir_argument};

/// Starts a sidecar with the policy `guarded`, which requires a token, and the policy `open`, which
/// does not. Also returns the token.
fn start_with_token() -> (TestSidecar, String) {
    let guarded = format!("{DEFAULT_POLICY}sidecar: {{auth: Token}}\n");
    let sidecar = TestSidecar::start_with(
        &[("guarded", &guarded), ("open", DEFAULT_POLICY)],
        |command| {
            let path = policy_dir_argument(command).with_file_name("token");
            command.arg("--token-file").arg(path);
        },
    );
    let token = std::fs::read_to_string(sidecar.temp_dir.path().join("token")).unwrap();
    (sidecar, token)
}

#[test]
fn lock_calls_require_the_token() {
    let (sidecar, token) = start_with_token();
    for (method, path, body) in [
        ("POST", "/v1/locks/guarded/k", ""),
        ("POST", "/v1/locks/guarded", "{\"keys\":[\"k\"]}"),
        ("GET", "/v1/locks/guarded/k", ""),
        ("GET", "/v1/locks/guarded", ""),
        (
            "POST",
            "/v1/breaks/guarded/k",
            r#"{"fencingToken":1,"reason":"test"}"#,
        ),
    ] {
        for header in [
            "",
            "Authorization: Bearer x\r\n",
            "Authorization: Basic eDp5\r\n",
            "Authorization: Bearer\r\n",
            "Authorization:\r\n",
            &format!("Authorization: {token}\r\n"),
            &format!("Authorization: Bearer {token}x\r\n"),
        ] {
            let response = sidecar
                .connect()
                .call_with_headers(method, path, header, body);
            assert_eq!(
                (response.status, &*response.problem_code()),
                (401, "unauthorized"),
                "{method} {path} {header}"
            );
            assert_eq!(
                response.header("www-authenticate"),
                Some("Bearer realm=\"pawl\"")
            );
            assert!(!response.body.contains(&token));
        }

        // The scheme is case-insensitive. An earlier iteration may already hold the key (423),
        // with another token (409).
        let header = format!("Authorization: bearer {token}\r\n");
        let response = sidecar
            .connect()
            .call_with_headers(method, path, &header, body);
        assert!(
            matches!(response.status, 200 | 409 | 423),
            "{method} {path}: {response:?}"
        );
    }

    assert_eq!(
        sidecar.call("POST", "/v1/locks/open/k", "").status,
        200,
        "other policies need no token"
    );
}

#[test]
fn lease_calls_require_the_token() {
    let (sidecar, token) = start_with_token();
    let header = format!("Authorization: Bearer {token}\r\n");
    let grant = sidecar
        .connect()
        .call_with_headers("POST", "/v1/locks/guarded/k", &header, "")
        .json();
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());

    for (method, suffix) in [
        ("GET", ""),
        ("POST", "/renew"),
        ("GET", "/events"),
        ("DELETE", ""),
    ] {
        let response = sidecar.call(method, &format!("{path}{suffix}"), "");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (401, "unauthorized"),
            "{method} {suffix}"
        );
    }

    assert_eq!(
        sidecar
            .connect()
            .call_with_headers("POST", &format!("{path}/renew"), &header, "")
            .status,
        200
    );
    assert_eq!(
        sidecar
            .connect()
            .call_with_headers("DELETE", &path, &header, "")
            .status,
        204
    );

    let open_grant = sidecar.acquire("open/k", "");
    assert_eq!(
        sidecar
            .call(
                "DELETE",
                &format!("/v1/leases/{}", open_grant["leaseId"].as_str().unwrap()),
                ""
            )
            .status,
        204
    );
}

#[test]
fn without_a_token_file_every_call_is_refused() {
    let guarded = format!("{DEFAULT_POLICY}sidecar: {{auth: Token}}\n");
    let sidecar = TestSidecar::start_with(&[("guarded", &guarded)], |_| ());

    let response = sidecar.connect().call_with_headers(
        "POST",
        "/v1/locks/guarded/k",
        "Authorization: Bearer x\r\n",
        "",
    );

    assert_eq!(
        (response.status, &*response.problem_code()),
        (503, "policy_not_ready")
    );
    assert_eq!(response.json()["reason"], "TokenMissing");
}

#[test]
fn a_guarded_policy_is_listed_and_broken_only_with_the_token() {
    let (sidecar, token) = start_with_token();
    let list = |headers: &str| {
        let mut connection = sidecar.connect();
        let list = connection
            .call_with_headers("GET", "/v1/locks", headers, "")
            .json();
        (
            list["policies"][0]["policy"].clone(),
            list["hiddenPolicies"].clone(),
        )
    };

    assert_eq!(list(""), ("open".into(), 1.into()));
    let header = format!("Authorization: Bearer {}\r\n", token.trim());
    assert_eq!(list(&header), ("guarded".into(), 0.into()));

    let body = r#"{"fencingToken":1,"reason":"r"}"#;
    assert_eq!(
        sidecar.call("POST", "/v1/breaks/guarded/k", body).status,
        401
    );
}
