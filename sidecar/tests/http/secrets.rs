//! Tests of the errors for secret files that are missing or unusable.

use std::{fs, net::TcpListener, process::Command};

use pawl_fixtures::{
    secrets::{
        SECRET, assert_not_quoted, kubeconfig_that_fails_later, malformed_kubeconfigs,
        malformed_pem_files,
    },
    sidecar::{TestSidecar, raw::RawConnection},
    wait::wait_until,
};

/// Runs `--check --check-backends` on the policy `p` with this `backend`, and returns the report.
/// `files` are the policy's secret files. `ADDRESS` in the backend stands for a port that accepts
/// connections.
fn check(backend: &str, files: &[(&str, &str)], is_in_pod: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let backend = backend.replace("ADDRESS", &listener.local_addr().unwrap().to_string());

    let dir = tempfile::tempdir().unwrap();
    let policy = format!(
        "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {{name: p}}\nspec:\n  backend:\n    {backend}"
    );
    fs::write(dir.path().join("p.yaml"), policy).unwrap();
    fs::create_dir_all(dir.path().join("mount/p")).unwrap();
    for (name, content) in files {
        fs::write(dir.path().join("mount/p").join(name), content).unwrap();
    }

    let output = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"))
        .args(["--check", ".", "--check-backends", "--secrets", "mount"])
        .current_dir(dir.path())
        .env_clear()
        .envs(is_in_pod.then_some(("KUBERNETES_SERVICE_HOST", "10.0.0.1")))
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn every_backend_names_the_secret_and_the_key_of_a_missing_password() {
    let login = "credentialsSecretRef: {name: db, passwordKey: db-password}";
    for backend in [
        format!("redis: {{url: 'redis://ADDRESS', {login}}}"),
        format!("redis: {{sentinel: {{masterName: m, nodes: ['ADDRESS'], {login}}}}}"),
        format!("postgres: {{url: 'postgres://ADDRESS/app', {login}}}"),
        format!("zookeeper: {{servers: ['ADDRESS'], {login}}}"),
        format!("bucket: {{url: 's3://locks', {login}}}"),
    ] {
        let report = check(&backend, &[], true);
        let expected = "key db-password in Secret db is missing or empty, or the Secret \
                        does not exist";
        assert!(report.contains(expected), "{report}");
        assert!(report.contains("(SecretMissing)"), "{report}");
        assert!(!report.contains("mount/"), "{report}");
    }
}

#[test]
fn a_named_key_for_the_user_must_exist() {
    let backend =
        "redis: {url: 'redis://app@ADDRESS', credentialsSecretRef: {name: db, usernameKey: user}}";
    let report = check(backend, &[("password", "secret")], true);
    assert!(
        report.contains("key user in Secret db is missing"),
        "{report}"
    );
}

#[test]
fn an_unusable_authority_is_named_and_has_its_path_only_outside_a_pod() {
    let backend = "redis: {url: 'rediss://ADDRESS', tls: {caSecretRef: {name: ca, key: root.pem}}}";
    for (is_in_pod, expected) in [
        (true, "key root.pem in Secret ca contains no certificate"),
        (
            false,
            "key root.pem in Secret ca (the file mount/p/ca.crt) contains no certificate",
        ),
    ] {
        let report = check(backend, &[("ca.crt", "text")], is_in_pod);
        assert!(report.contains(expected), "{report}");
    }
}

/// Starts a sidecar that cannot use its backend, and returns [`everything_said_by`] it.
fn everything_said(backend: &str, variables: &[(&str, &str)]) -> String {
    let sidecar = TestSidecar::start_without_files(|command| {
        command
            .env("PAWL_BACKEND", backend)
            .args(["--log-level", "debug"]);
        command.envs(variables.iter().copied());
    });
    everything_said_by(sidecar)
}

/// Returns the refusal of an acquire, the unauthenticated pages, and the log.
fn everything_said_by(mut sidecar: TestSidecar) -> String {
    let refusal = sidecar.call("POST", "/v1/locks/default/a", "");
    assert_eq!(refusal.status, 503, "{refusal:?}");
    wait_until("the status has the error", || {
        let status = RawConnection::connect(sidecar.admin).call("GET", "/status", "");
        status.body.contains("\"message\"")
    });

    let mut said = vec![refusal.body];
    for path in ["/status", "/readyz"] {
        let page = RawConnection::connect(sidecar.admin).call("GET", path, "");
        said.push(page.body);
    }
    said.extend(sidecar.stop_and_read_log());
    said.join("\n")
}

#[test]
fn a_malformed_pem_file_is_named_and_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let pair = "redis: {url: 'rediss://ADDRESS', tls: {clientCertSecretRef: {name: pair}}}";
    let certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    for pem in malformed_pem_files() {
        let report = check(pair, &[("tls.crt", certificate), ("tls.key", &pem)], true);
        assert!(report.contains("tls.key in Secret pair"), "{report}");
        assert_not_quoted(SECRET, &report);

        // One file can have both the certificate and its key.
        fs::write(&file, format!("{certificate}{pem}")).unwrap();
        for backend in [
            format!("rediss://{address}?ssl_certfile={path}&ssl_keyfile={path}"),
            format!("postgres://app@{address}/app?sslmode=verify-full&sslrootcert={path}"),
        ] {
            let said = everything_said(&backend, &[]);
            assert!(said.contains("is not valid PEM"), "{said}");
            assert_not_quoted(SECRET, &said);
        }

        fs::write(&file, pem).unwrap();
        let system = [("SSL_CERT_FILE", file.path().to_str().unwrap())];
        let said = everything_said(&format!("rediss://{address}"), &system);
        assert!(said.contains("BEGIN and END"), "{said}");
        assert_not_quoted(SECRET, &said);
    }
}

#[test]
fn a_malformed_key_of_a_bucket_is_not_quoted() {
    let one_line = &malformed_pem_files()[0];
    let google = |key: &str| serde_json::json!({"private_key": key, "private_key_id": "1", "client_email": "a@b"});

    for (url, password) in [
        ("gs://locks", google(one_line).to_string()),
        ("gs://locks", format!("\"{SECRET}\"")),
        ("az://locks", format!("{SECRET}*")),
        ("s3://locks", format!("{SECRET}\n{SECRET}")),
    ] {
        let login = "credentialsSecretRef: {name: cloud}";
        let backend = format!("bucket: {{url: '{url}', endpoint: 'http://127.0.0.1:1', {login}}}");
        let report = check(
            &backend,
            &[("username", "a"), ("password", &password)],
            true,
        );
        assert!(report.contains("bucket"), "{report}");
        assert_not_quoted(SECRET, &report);
    }
}

#[test]
fn an_unusable_kubeconfig_is_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let variables = [
        ("KUBECONFIG", file.path().to_str().unwrap()),
        ("PAWL_NAMESPACE", "shop"),
    ];

    for (kubeconfig, cause) in malformed_kubeconfigs() {
        fs::write(&file, kubeconfig).unwrap();
        let said = everything_said("kubernetes", &variables);
        assert!(said.contains(cause), "{said}");
        assert_not_quoted(SECRET, &said);
    }
}

#[test]
fn a_credential_plugin_that_fails_later_is_not_quoted() {
    let dir = tempfile::tempdir().unwrap();
    let [file, trigger] = ["kubeconfig", "trigger"].map(|name| dir.path().join(name));
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", server.local_addr().unwrap());
    fs::write(&file, kubeconfig_that_fails_later(&url, &trigger)).unwrap();

    let sidecar = TestSidecar::start_without_files(|command| {
        command.args(["--backend", "kubernetes", "--log-level", "debug"]);
        command
            .env("KUBECONFIG", &file)
            .env("PAWL_NAMESPACE", "shop");
    });
    // A connection shows that the client has been created.
    let _connection = server.accept().unwrap();
    fs::write(trigger, "").unwrap();

    let said = everything_said_by(sidecar);
    assert_not_quoted(SECRET, &said);
    assert!(said.contains("plugin has failed"), "{said}");
}

#[test]
fn a_malformed_setting_is_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{SECRET} {SECRET}")).unwrap();
    let url = format!("http://user:{SECRET}@127.0.0.1:1 /");
    let exported = |name: &'static str| ([name, url.as_str()], "traces will not be exported");

    for ([name, value], expected) in [
        exported("OTEL_EXPORTER_OTLP_ENDPOINT"),
        exported("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"),
        (["PAWL_TOKEN_FILE", file.path().to_str().unwrap()], "token"),
        (["PAWL_BACKEND", &url], "unrecognized backend URL"),
    ] {
        // This port is taken, so the sidecar ends by itself.
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command = pawl_fixtures::sidecar::sidecar_command();
        command.env("PAWL_BACKEND", "memory");
        command.args(["--admin", "127.0.0.1:0", "--listen"]);
        command.arg(taken.local_addr().unwrap().to_string());

        let output = command.env(name, value).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(said.contains(expected), "{name}: {said}");
        assert_not_quoted(SECRET, &said);
    }
}

#[test]
fn a_malformed_proxy_is_not_quoted() {
    let proxy = format!("http://user:{SECRET}@127.0.0.1:1 /");
    let bucket = "s3://id:key@locks?endpoint=https://127.0.0.1:1";

    let said = everything_said(bucket, &[("HTTPS_PROXY", &proxy)]);

    assert!(said.contains("ignoring HTTPS_PROXY"), "{said}");
    assert_not_quoted(SECRET, &said);
}

#[test]
fn a_url_without_its_flag_is_not_quoted() {
    let mut command = pawl_fixtures::sidecar::sidecar_command();
    let output = command.arg(format!("redis://:{SECRET}@cache")).output();

    let said = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(said.contains("unexpected argument"), "{said}");
    assert_not_quoted(SECRET, &said);
}
