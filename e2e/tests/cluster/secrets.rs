//! Tests of passwords and certificates that change while a sidecar uses them, without a restart.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_e2e::{
    cluster::images::REDIS,
    server::certs::{CertificateAuthority, TlsIdentity},
};
use serde_json::{Value, json};

use super::{
    injection::{pod_manifest, policy_manifest, server_manifest},
    kube::{KubeCluster, TIMEOUT_SECS},
    locks::{acquire, hold_with_stream, wait_for_grant},
    monitoring,
};

/// Returns the JSON manifest of a Secret with the given keys and values.
pub(super) fn secret_manifest(name: &str, data: &[(&str, &str)]) -> String {
    let data: serde_json::Map<_, _> = data
        .iter()
        .map(|(key, text)| ((*key).to_owned(), json!(BASE64_STANDARD.encode(text))))
        .collect();
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data})
        .to_string()
}

/// Sends a command to the namespace's Redis server from the pod `app`, and asserts that it
/// succeeds.
fn redis_command(kube: &KubeCluster, namespace: &str, password: &str, command: &str) {
    let script = format!(
        r"exec 3<>/dev/tcp/redis/6379; printf 'AUTH {password}\r\n{command}\r\n' >&3; read -r -t 5 a <&3; read -r -t 5 b <&3; echo $a $b"
    );
    let replies = kube.exec(namespace, "app", &script).unwrap();
    assert!(
        replies.starts_with("+OK") && !replies.contains('-'),
        "{command}: {replies}"
    );
}

fn assert_no_restart(kube: &KubeCluster, namespace: &str) {
    let pod = kube.get(&["pod", "-n", namespace, "app"]);
    assert_eq!(
        pod["status"]["initContainerStatuses"][0]["restartCount"], 0,
        "{pod}"
    );
}

/// As in a normal rotation, both passwords are valid for a while. A lock that is held during the
/// rotation is not lost.
pub(super) fn a_rotated_password_is_used_without_a_restart(kube: &KubeCluster) {
    let namespace = "rotation";
    kube.create_namespace(namespace);
    let container = json!({"args": ["--save", "", "--requirepass", "one"]});
    kube.apply(
        namespace,
        &server_manifest("redis", REDIS, 6379, &container, &json!({})),
    );
    kube.apply(namespace, &secret_manifest("redis", &[("password", "one")]));
    let backend = "{redis: {url: 'redis://redis:6379/0', credentialsSecretRef: {name: redis}, \
                   recoveryPause: Disabled}}";
    kube.apply(
        namespace,
        &policy_manifest("jobs", backend, "lease: {ttl: 20s, maxTtl: 60s}"),
    );

    kube.wait_for_pod(namespace, "redis");
    kube.wait_for_policy(namespace, "jobs");
    kube.apply(namespace, &pod_manifest("app", "jobs", ""));
    kube.wait_for_pod(namespace, "app");
    hold_with_stream(kube, namespace, "app", "-/held", &json!({"renew": "auto"}));

    // In an ACL rule, `>` adds a password and `<` removes one.
    redis_command(kube, namespace, "one", "ACL SETUSER default >two");
    kube.apply(namespace, &secret_manifest("redis", &[("password", "two")]));
    let mut attempts = 0;
    kube.wait_until("the new password is used", TIMEOUT_SECS, || {
        attempts += 1;
        // Removing the old password affects only new connections, so force the sidecar to
        // reconnect. This shows which password it uses.
        redis_command(kube, namespace, "two", "ACL SETUSER default <one");
        redis_command(kube, namespace, "two", "CLIENT KILL TYPE normal SKIPME yes");

        let start = kube.now();
        let is_granted = loop {
            let grant = acquire(
                kube,
                namespace,
                "app",
                "-/new",
                &json!({"renew": "manual", "ttl": "1s"}),
            );
            if grant["fencingToken"].is_u64() {
                break true;
            }
            assert!(grant["status"] == 503 || grant["status"] == 423, "{grant}");
            if kube.now().saturating_since(start).as_secs() >= 3 {
                break false;
            }
        };

        // If the kubelet has not mounted the new password yet, allow the old one again.
        if !is_granted {
            redis_command(kube, namespace, "two", "ACL SETUSER default >one");
        }
        is_granted.then_some(())
    });
    println!("the new password was used on attempt {attempts}");

    let log = kube.log(namespace, "app");
    assert!(!log.contains("event: lost"), "{log}");
    assert_no_restart(kube, namespace);

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// Starts a TLS-only Redis server with the given identity, in place of any previous one.
fn start_tls_redis(kube: &KubeCluster, namespace: &str, identity: &TlsIdentity) {
    kube.run(&[
        "delete",
        "pod",
        "-n",
        namespace,
        "redis",
        "--grace-period=0",
        "--force",
        "--ignore-not-found",
    ]);

    let data = [
        ("tls.crt", identity.certificate.as_str()),
        ("tls.key", identity.key.as_str()),
    ];
    kube.apply(namespace, &secret_manifest("redis-tls", &data));
    let container = json!({
        "args": [
            "--save", "", "--protected-mode", "no", "--port", "0", "--tls-port", "6379", "--tls-cert-file", "/tls/tls.crt",
            "--tls-key-file", "/tls/tls.key", "--tls-auth-clients", "no", "--tls-ca-cert-file", "/tls/tls.crt",
        ],
        "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
    });
    let spec = json!({"volumes": [{"name": "tls", "secret": {"secretName": "redis-tls"}}]});

    kube.wait_until("the old pod is gone", TIMEOUT_SECS, || {
        kube.get(&["pod", "-n", namespace, "redis"])
            .is_null()
            .then_some(())
    });
    kube.apply(
        namespace,
        &server_manifest("redis", REDIS, 6379, &container, &spec),
    );
    kube.wait_for_pod(namespace, "redis");
}

/// A certificate that has expired, is for another name, or was issued by an unknown authority is
/// refused with the reason, and there is no fallback to plaintext. A new authority works as soon as
/// it is trusted.
pub(super) fn a_bad_certificate_is_refused_and_a_new_authority_trusted_without_a_restart(
    kube: &KubeCluster,
) {
    let namespace = "tls";
    let name = "redis";
    kube.create_namespace(namespace);
    let first_ca = CertificateAuthority::new("first");
    let second_ca = CertificateAuthority::new("second");
    kube.apply(
        namespace,
        &secret_manifest("authority", &[("ca.crt", &first_ca.certificate())]),
    );
    start_tls_redis(kube, namespace, &first_ca.issue(&[name]));

    let backend = "{redis: {url: 'rediss://redis:6379/0', tls: {caSecretRef: {name: authority}}}}";
    kube.apply(
        namespace,
        &policy_manifest("jobs", backend, "lease: {ttl: 10s}"),
    );
    kube.apply(namespace, &pod_manifest("app", "jobs", ""));
    kube.wait_for_pod(namespace, "app");
    let short_lease = json!({"renew": "manual", "ttl": "1s"});
    wait_for_grant(kube, namespace, "app", "-/key", &short_lease);

    let expect_refusal = |what: &str, reason: &str| {
        let response: Value = kube.wait_until(what, TIMEOUT_SECS, || {
            let response = acquire(kube, namespace, "app", "-/key", &short_lease);
            assert!(response["fencingToken"].is_null(), "{what}: {response}");
            let has_reason = response["detail"]
                .as_str()
                .is_some_and(|detail| detail.ends_with(&format!("({reason})")));
            (response["status"] == 503 && response["code"] == "backend_tls" && has_reason)
                .then_some(response)
        });
        println!("{what}: {}", response["detail"]);
    };

    start_tls_redis(kube, namespace, &first_ca.issue_expired(&[name]));
    expect_refusal("an expired certificate is refused", "certificate_expired");
    start_tls_redis(kube, namespace, &first_ca.issue(&["another.example"]));
    expect_refusal("a certificate for another name is refused", "name_mismatch");
    start_tls_redis(kube, namespace, &second_ca.issue(&[name]));
    expect_refusal(
        "a certificate of another authority is refused",
        "unknown_ca",
    );

    monitoring::install(kube);
    kube.wait_until("the alert fires", TIMEOUT_SECS, || {
        acquire(kube, namespace, "app", "-/key", &short_lease);
        let alert = format!("namespace=\"{namespace}\",alertname=\"PawlBackendMisconfigured\"");
        (!monitoring::firing_alerts(kube, &alert).is_empty()).then_some(())
    });

    kube.apply(
        namespace,
        &secret_manifest("authority", &[("ca.crt", &second_ca.certificate())]),
    );
    wait_for_grant(kube, namespace, "app", "-/key", &short_lease);
    assert_no_restart(kube, namespace);

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
