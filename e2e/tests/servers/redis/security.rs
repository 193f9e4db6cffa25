//! Tests of TLS, passwords and permissions.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pawl_backends::redis::{
    RedisBackend, RedisConfig,
    connection::{CredentialsSource, RedisCredentials, TlsSource},
};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, assert_extended, renew_request, wait_for},
    server::{
        certs::{CertificateAuthority, TlsIdentity, client_config_trusting},
        proxy::{ProxyFault, TcpProxy},
        redis::{RedisOptions, RedisServer},
    },
    sidecar::{POLICY_NAME, SidecarProcess},
    stalls::StallMeter,
};
use pawl_kit::secrets::Secret;
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use rustls::ClientConfig;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::scenarios::{confined_logins::assert_only_the_namespace_shop_can_lock, slow_handshakes};

use super::fixture::{
    attempt, documented_acl_rules, is_lease_alive, open_backend, open_backend_at, start_server,
};

fn open_with_tls(url: String, config: Arc<ClientConfig>) -> BackendHandle {
    let mut redis = RedisConfig::new(url);
    redis.tls = Some(TlsSource::new(move || Ok(Arc::clone(&config))));
    open_backend(redis)
}

fn start_tls_server(
    client_authority: Option<&CertificateAuthority>,
    identity: TlsIdentity,
) -> RedisServer {
    RedisServer::start(RedisOptions {
        tls: Some((
            client_authority.map(CertificateAuthority::certificate),
            identity,
        )),
        ..RedisOptions::default()
    })
}

async fn assert_tls_error(sidecar: &BackendHandle, reason: &str) {
    let error = sidecar.expect_error(&attempt()).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Tls, CallOutcome::NotApplied),
        "{error}"
    );
    assert!(
        error.to_string().ends_with(&format!("({reason})")),
        "{error}"
    );
}

/// The backend never falls back to plain text, and its error says which side expected TLS.
#[tokio::test]
async fn tls_and_plain_text_are_distinguished() {
    let authority = CertificateAuthority::new("ours");
    let server = start_tls_server(None, authority.issue(&["localhost"]));
    open_with_tls(server.tls_url(), authority.client_config(None))
        .expect_granted(&attempt())
        .await;

    let plain = server
        .url()
        .replace("redis:", "rediss:")
        .replace("127.0.0.1", "localhost");
    // Redis responds to a TLS hello with an error, closes the connection, or waits for the end of
    // the line.
    assert_tls_error(
        &open_with_tls(plain, authority.client_config(None)),
        "not_tls",
    )
    .await;

    let encrypted = server.tls_url().replace("rediss:", "redis:");
    assert_tls_error(&open_backend_at(encrypted), "tls_expected").await;
}

#[tokio::test]
async fn a_slow_handshake_gets_more_time() {
    let authority = CertificateAuthority::new("ours");
    let server = start_tls_server(None, authority.issue(&["127.0.0.1"]));
    let open = |port| {
        open_with_tls(
            format!("rediss://127.0.0.1:{port}"),
            authority.client_config(None),
        )
    };

    // A failed handshake is followed by a connection that tests for plain text.
    let delay = Duration::from_millis(1_500);
    let connections = slow_handshakes::count_connections(server.tls_port(), delay, open).await;
    assert!((3..=5).contains(&connections), "{connections} connections");
}

/// All sidecars reconnect at once after a restart, which makes a small server's handshakes slow.
#[tokio::test]
async fn a_lease_survives_a_reconnect_with_a_slow_handshake() {
    let authority = CertificateAuthority::new("ours");
    let server = start_tls_server(None, authority.issue(&["127.0.0.1"]));
    let delay = Duration::from_millis(2_500);
    let slow_server = TcpProxy::start_with_first_delay(server.tls_port(), delay).await;
    let proxy = TcpProxy::start(slow_server.port()).await;
    let url = format!("rediss://127.0.0.1:{}", proxy.port());
    let sidecar = open_with_tls(url, authority.client_config(None));

    let hold = attempt().with_ttl(Duration::from_secs(30));
    let granted = sidecar.acquire_until_granted(&hold).await;
    assert_extended(sidecar.renew_until_response(&hold, granted.token).await);

    let connections = proxy.accepted_count();
    proxy.close_connections();
    wait_for("the connection to close")
        .until(async || proxy.open_count() == 0 || proxy.accepted_count() > connections)
        .await;

    // This gives up after 20 s, which is what a lease has left when its renewal is due.
    assert_extended(sidecar.renew_until_response(&hold, granted.token).await);
}

/// A server hangs behind a load balancer, which then sends only new connections to its successor.
#[tokio::test]
async fn a_renewal_does_not_wait_long_for_a_handshake_that_hangs() {
    let authority = CertificateAuthority::new("ours");
    let server = start_tls_server(None, authority.issue(&["127.0.0.1"]));
    let proxy = TcpProxy::start(server.tls_port()).await;
    let url = format!("rediss://127.0.0.1:{}", proxy.port());
    let sidecar = open_with_tls(url, authority.client_config(None));
    let hold = attempt();
    let granted = sidecar.acquire_until_granted(&hold).await;

    // A renewal with this ttl limits each dial to 3 s. It does not shorten the hold.
    let hold = hold.with_ttl(Duration::from_secs(12));

    // The outage lasts until the fourth dial, whose handshake would get 10 s without that limit. A
    // failed handshake is followed by a connection that tests for plain text.
    let fourth_dial = proxy.accepted_count() + 7;
    let renewal = renew_request(&hold, granted.token);
    proxy.set_fault(ProxyFault::DelayAll);
    wait_for("the fourth dial")
        .within(Duration::from_mins(1))
        .until(async || {
            drop(timeout(Duration::from_millis(300), sidecar.backend.renew(&renewal)).await);
            proxy.accepted_count() >= fourth_dial
        })
        .await;
    proxy.set_fault(ProxyFault::StallExisting);
    proxy.set_fault(ProxyFault::None);

    let start = Instant::now();
    let stalls = StallMeter::start();
    assert_extended(sidecar.renew_until_response(&hold, granted.token).await);
    let took = start.elapsed();
    assert!(took < Duration::from_secs(6) + stalls.total(), "{took:?}");
}

/// This matches `redis-cli --tls --cacert server.crt`.
#[tokio::test]
async fn a_self_signed_certificate_can_be_its_own_authority() {
    let self_signed = CertificateAuthority::self_signed(&["localhost"]);
    let server = start_tls_server(None, self_signed.clone());
    let a = open_with_tls(
        server.tls_url(),
        client_config_trusting(&self_signed.certificate),
    );
    a.expect_granted(&attempt()).await;

    let another = CertificateAuthority::self_signed(&["localhost"]);
    let b = open_with_tls(
        server.tls_url(),
        client_config_trusting(&another.certificate),
    );
    let error = b.expect_error(&attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Tls, "{error}");
    // A server that makes its own certificate has another one after each restart.
    assert!(error.to_string().contains("a CA of your own"), "{error}");
}

/// Outdated `openssl` instructions produce X.509 version 1 certificates.
#[tokio::test]
async fn a_version_1_certificate_is_refused_with_the_fix() {
    let server = start_tls_server(None, TlsIdentity::self_signed_v1("localhost"));
    let a = open_with_tls(
        server.tls_url(),
        CertificateAuthority::new("ours").client_config(None),
    );
    assert_tls_error(&a, "certificate_version").await;
    let error = a.expect_error(&attempt()).await.to_string();
    assert!(error.contains("issue a version 3"), "{error}");
}

#[tokio::test]
async fn a_server_may_require_a_client_certificate() {
    let authority = CertificateAuthority::new("ours");
    let server = start_tls_server(Some(&authority), authority.issue(&["localhost"]));

    let client_identity = authority.issue(&["sidecar"]);
    let hold = attempt();
    let a = open_with_tls(
        server.tls_url(),
        authority.client_config(Some(&client_identity)),
    );
    let granted = a.expect_granted(&hold).await;
    a.release(&hold, granted.token).await;

    assert_tls_error(
        &open_with_tls(server.tls_url(), authority.client_config(None)),
        "client_certificate_required",
    )
    .await;

    let foreign = CertificateAuthority::new("another").issue(&["sidecar"]);
    let error = open_with_tls(server.tls_url(), authority.client_config(Some(&foreign)))
        .expect_error(&attempt())
        .await;
    assert_eq!(error.category(), ErrorCategory::Tls, "{error}");
}

/// The server switches to a certificate of a new authority, and the policy's `ca.crt` is updated
/// afterwards.
#[tokio::test]
async fn leases_survive_a_change_of_authority() {
    let old = CertificateAuthority::new("old");
    let new = CertificateAuthority::new("new");
    let server = start_tls_server(None, old.issue(&["localhost"]));
    let secrets = TempDir::new().unwrap();
    let trusted = secrets.path().join(POLICY_NAME).join("ca.crt");
    std::fs::create_dir(secrets.path().join(POLICY_NAME)).unwrap();
    std::fs::write(&trusted, old.certificate()).unwrap();
    let spec = json!({
        "backend": { "redis": { "url": server.tls_url(), "tls": { "caSecretRef": { "name": "ca" } } } },
        "lease": { "ttl": "2400ms" },
    });

    let environment = [("PAWL_SECRETS", secrets.path().into())];
    let sidecar = SidecarProcess::start_with_env(&environment, "sidecar", &spec).await;
    let mut owner = sidecar.connect().await.unwrap();
    let lease = owner
        .acquire(&SidecarProcess::lock_path("held"), "")
        .await
        .unwrap();

    new.issue(&["localhost"]).write(secrets.path(), "server");
    let path = |name| secrets.path().join(name).display().to_string();
    let certificate = path("server.crt");
    let key = path("server.key");
    let change = [
        "CONFIG",
        "SET",
        "tls-cert-file",
        &certificate,
        "tls-key-file",
        &key,
    ];
    let _: String = server.run(&change);
    server.kill_clients();

    wait_for("the sidecar to reject the new certificate")
        .until_ok(async || {
            let log = sidecar.log();
            if log.contains("unknown_ca") {
                Ok(())
            } else {
                Err(log)
            }
        })
        .await;

    std::fs::write(&trusted, new.certificate()).unwrap();
    sleep(Duration::from_secs(3)).await;
    assert!(
        is_lease_alive(&mut owner, &lease).await,
        "{}",
        sidecar.log()
    );
}

/// Waits until the check succeeds, which may take as long as the backoff after a configuration
/// error.
async fn wait_until_healthy(sidecar: &BackendHandle) {
    wait_for("the backend to recover")
        .until_ok(async || sidecar.backend.check().await)
        .await;
}

fn open_with_password(
    url: String,
    username: Option<&str>,
    password: &Arc<Mutex<String>>,
) -> BackendHandle {
    let mut config = RedisConfig::new(url);
    let username = username.map(str::to_owned);
    let password = Arc::clone(password);
    config.credentials = CredentialsSource::new(move || {
        Ok(RedisCredentials {
            username: username.clone(),
            password: Some(Secret::new(password.lock().unwrap().clone())),
        })
    });
    open_backend(config)
}

/// Asserts that an acquire fails with a configuration error that does not reveal the password, and
/// returns its message.
async fn expect_config_error(sidecar: &BackendHandle) -> String {
    let error = sidecar.expect_error(&attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Config, "{error}");
    assert!(
        !format!("{error} {error:?}").contains("hunter2"),
        "{error:?}"
    );
    error.to_string()
}

/// A wrong password is reported without flooding the server with connections. A corrected or
/// rotated password is picked up.
#[tokio::test]
async fn a_wrong_password_is_refused_and_a_changed_one_is_used() {
    let server = start_server(&[
        "user app on >hunter2 ~pawl:* &pawl:* +@all",
        "user default on nopass ~* &* +@all",
    ]);
    let password = Arc::new(Mutex::new("wrong-hunter2".to_owned()));
    let a = open_with_password(server.url(), Some("app"), &password);

    let before: u64 = count_connections(&server);
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(1) {
        assert!(expect_config_error(&a).await.contains("password"));
        sleep(Duration::from_millis(2)).await;
    }
    // One of these connections is the query for the count itself.
    assert!(
        count_connections(&server) - before <= 3,
        "{} connections",
        count_connections(&server) - before
    );

    *password.lock().unwrap() = "hunter2".to_owned();
    wait_until_healthy(&a).await;
    a.expect_granted(&attempt()).await;

    // Rotate the password and close the connections that used the old one, as an administrator
    // would.
    let _: String = server.run(&["ACL", "SETUSER", "app", ">hunter2-new", "<hunter2"]);
    *password.lock().unwrap() = "hunter2-new".to_owned();
    server.kill_clients();
    wait_until_healthy(&a).await;
}

fn count_connections(server: &RedisServer) -> u64 {
    let stats: String = server.run(&["INFO", "stats"]);
    stats
        .lines()
        .find_map(|line| {
            line.strip_prefix("total_connections_received:")?
                .trim()
                .parse()
                .ok()
        })
        .unwrap()
}

#[tokio::test]
async fn a_missing_password_is_reported() {
    let server = start_server(&["requirepass hunter2"]);
    assert!(
        expect_config_error(&open_backend_at(server.url()))
            .await
            .contains("password")
    );

    let password = Arc::new(Mutex::new("hunter2".to_owned()));
    open_with_password(server.url(), None, &password)
        .expect_granted(&attempt())
        .await;
}

#[tokio::test]
async fn a_login_can_be_confined_to_the_keys_of_one_namespace() {
    let confined = "~pawl:{NAMESPACE/*";
    assert!(include_str!("../../../../docs/backends/redis.md").contains(confined));
    let rules =
        documented_acl_rules("+eval").replace("~pawl:*", &confined.replace("NAMESPACE", "shop"));
    let server = start_server(&[]);
    let arguments = ["ACL", "SETUSER", "default", "resetkeys", "resetchannels"]
        .into_iter()
        .chain(rules.split(' '));
    let _: String = server.run(&arguments.collect::<Vec<_>>());

    assert_only_the_namespace_shop_can_lock(|scope| {
        let backend = RedisBackend::new(RedisConfig::new(server.url()), scope, rand::random());
        BackendHandle::spawn(Arc::new(backend.unwrap()))
    })
    .await;
}

/// A user with exactly the permissions in `docs/backends/redis.md` can lock. If one is missing,
/// `check` reports it before a lock is attempted.
#[tokio::test]
async fn permissions_are_checked_before_a_lock_is_attempted() {
    let rules = documented_acl_rules("+eval");
    let server = start_server(&[&format!("user pawl on >hunter2 {rules}")]);
    let password = Arc::new(Mutex::new("hunter2".to_owned()));
    let a = open_with_password(server.url(), Some("pawl"), &password);

    assert_eq!(a.backend.check().await.unwrap(), []);
    let hold = attempt();
    let granted = a.expect_granted(&hold).await;
    a.release(&hold, granted.token).await;

    for missing in ["-pexpireat", "-zadd", "-evalsha", "resetkeys"] {
        let _: String = server.run(&["ACL", "SETUSER", "pawl", missing]);
        let error = a.backend.check().await.unwrap_err();
        assert_eq!(
            error.category(),
            ErrorCategory::Config,
            "{missing}: {error}"
        );
        // `+@all` would also allow a flush.
        let advice = error.to_string();
        assert!(
            advice.contains("+zadd") && !advice.contains("@all"),
            "{advice}"
        );
        let restored = if missing == "resetkeys" {
            "~pawl:*".to_owned()
        } else {
            missing.replace('-', "+")
        };
        let _: String = server.run(&["ACL", "SETUSER", "pawl", &restored]);
        assert_eq!(a.backend.check().await.unwrap(), [], "{missing}");
    }

    // Without access to the channels, locks still work, and the check reports what is missing.
    let _: String = server.run(&["ACL", "SETUSER", "pawl", "resetchannels"]);
    let b = open_with_password(server.url(), Some("pawl"), &password);
    let findings = b.backend.check().await.unwrap();
    assert!(
        matches!(&*findings, [finding] if finding.reason == "HintsForbidden" && !finding.is_fatal),
        "{findings:?}"
    );
    b.expect_granted(&hold).await;
}

#[tokio::test]
async fn the_permission_to_wait_is_checked_if_grants_wait_for_replicas() {
    let server = start_server(&[]);
    let open = |wait_replicas| {
        let mut config = RedisConfig::new(server.url());
        config.wait_replicas = wait_replicas;
        open_backend(config)
    };
    open(1).backend.check().await.unwrap();

    let _: String = server.run(&["ACL", "SETUSER", "default", "-wait"]);
    open(0).backend.check().await.unwrap();
    let error = open(1).backend.check().await.unwrap_err();
    assert!(error.to_string().contains("+wait"), "{error}");
}
