//! Who may connect: TLS, passwords, permissions.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pawl_backends::redis::{
    Redis, RedisConfig,
    connection::{Credentials, CredentialsSource, TlsSource},
};
use pawl_e2e::{
    server::{
        certs::{Authority, Identity, trusting},
        redis::{RedisOptions, RedisServer},
    },
    sidecar::{POLICY, Sidecar},
};
use pawl_kit::secrets::Secret;
use pawl_lock::{
    Backend,
    backend::{CallOutcome, ErrorCategory},
};
use rustls::ClientConfig;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::bench::{
    PATIENCE, attempt, backend, configured, documented_rights, fails, lives, release, server, take,
};

fn with_tls(url: String, config: Arc<ClientConfig>) -> Arc<Redis> {
    let mut redis = RedisConfig::new(url);
    redis.tls = Some(TlsSource::new(move || Ok(Arc::clone(&config))));
    configured(redis)
}

fn tls_server(clients: Option<&Authority>, identity: Identity) -> RedisServer {
    RedisServer::start(RedisOptions {
        tls: Some((clients.map(Authority::certificate), identity)),
        ..RedisOptions::default()
    })
}

async fn is_refused_for_tls(backend: &Redis, reason: &str) {
    let error = fails(backend, &attempt()).await;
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

/// N4: there is no way back to plain text.
#[tokio::test]
async fn tls_and_plain_text_are_distinguished() {
    let authority = Authority::new("ours");
    let server = tls_server(None, authority.issue(&["localhost"], false));
    take(
        &with_tls(server.tls_url(), authority.client(None)),
        &attempt(),
    )
    .await;
    let plain = server
        .url()
        .replace("redis:", "rediss:")
        .replace("127.0.0.1", "localhost");
    // Redis answers a TLS hello with an error, by closing, or waits for the end of the line.
    is_refused_for_tls(&with_tls(plain, authority.client(None)), "not_tls").await;
    let encrypted = server.tls_url().replace("rediss:", "redis:");
    is_refused_for_tls(&backend(encrypted), "tls_expected").await;
}

/// As with `redis-cli --tls --cacert server.crt`.
#[tokio::test]
async fn a_self_signed_certificate_can_be_its_own_authority() {
    let own = Authority::self_signed(&["localhost"]);
    let server = tls_server(None, own.clone());
    let a = with_tls(server.tls_url(), trusting(&own.certificate));
    take(&a, &attempt()).await;
    let another = Authority::self_signed(&["localhost"]);
    let b = with_tls(server.tls_url(), trusting(&another.certificate));
    let error = fails(&b, &attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Tls, "{error}");
}

/// Old instructions for `openssl` make certificates of version 1.
#[tokio::test]
async fn a_certificate_of_version_1_is_refused_with_the_remedy() {
    let server = tls_server(None, Identity::of_version_1("localhost"));
    let a = with_tls(server.tls_url(), Authority::new("ours").client(None));
    is_refused_for_tls(&a, "certificate_version").await;
    let error = fails(&a, &attempt()).await.to_string();
    assert!(error.contains("issue one of version 3"), "{error}");
}

#[tokio::test]
async fn a_server_may_ask_for_a_certificate_of_ours() {
    let authority = Authority::new("ours");
    let server = tls_server(Some(&authority), authority.issue(&["localhost"], false));
    let ours = authority.issue(&["sidecar"], false);
    let hold = attempt();
    let a = with_tls(server.tls_url(), authority.client(Some(&ours)));
    let granted = take(&a, &hold).await;
    a.release(&release(&hold, granted)).await.unwrap();
    is_refused_for_tls(
        &with_tls(server.tls_url(), authority.client(None)),
        "client_certificate_required",
    )
    .await;
    let foreign = Authority::new("another").issue(&["sidecar"], false);
    let error = fails(
        &with_tls(server.tls_url(), authority.client(Some(&foreign))),
        &attempt(),
    )
    .await;
    assert_eq!(error.category(), ErrorCategory::Tls, "{error}");
}

/// A server gets a certificate of a new authority, and the policy's `ca.crt` follows.
#[tokio::test]
async fn leases_outlive_a_new_authority() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let server = tls_server(None, old.issue(&["localhost"], false));
    let secrets = TempDir::new().unwrap();
    let trusted = secrets.path().join(POLICY).join("ca.crt");
    std::fs::create_dir(secrets.path().join(POLICY)).unwrap();
    std::fs::write(&trusted, old.certificate()).unwrap();
    let spec = json!({
        "backend": { "redis": { "url": server.tls_url(), "tls": { "caSecretRef": { "name": "ca" } } } },
        "lease": { "ttl": "2400ms" },
    });
    let environment = [("PAWL_SECRETS", secrets.path().into())];
    let sidecar = Sidecar::start_in(&environment, "sidecar", &spec).await;
    let mut owner = sidecar.connect().await.unwrap();
    let lease = owner.acquire(&Sidecar::lock("held"), "").await.unwrap();

    new.issue(&["localhost"], false)
        .write(secrets.path(), "server");
    let path = |name| secrets.path().join(name).display().to_string();
    let (certificate, key) = (path("server.crt"), path("server.key"));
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
    let start = Instant::now();
    while !sidecar.log().contains("unknown_ca") {
        assert!(start.elapsed() < PATIENCE, "{}", sidecar.log());
        sleep(Duration::from_millis(5)).await;
    }
    std::fs::write(&trusted, new.certificate()).unwrap();
    sleep(Duration::from_secs(3)).await;
    assert!(lives(&mut owner, &lease).await, "{}", sidecar.log());
}

/// Asks until it works, at most for the backoff of wrong configurations.
async fn heals(backend: &Redis) {
    let start = Instant::now();
    while let Err(error) = backend.check().await {
        assert!(start.elapsed() < PATIENCE, "it does not heal: {error}");
        sleep(Duration::from_millis(20)).await;
    }
}

fn with_password(url: String, username: Option<&str>, password: &Arc<Mutex<String>>) -> Arc<Redis> {
    let mut config = RedisConfig::new(url);
    let (username, password) = (username.map(str::to_owned), Arc::clone(password));
    config.credentials = CredentialsSource::new(move || {
        Ok(Credentials {
            username: username.clone(),
            password: Some(Secret::new(password.lock().unwrap().clone())),
        })
    });
    configured(config)
}

async fn is_misconfigured(backend: &Redis) -> String {
    let error = fails(backend, &attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Config, "{error}");
    assert!(
        !format!("{error} {error:?}").contains("hunter2"),
        "{error:?}"
    );
    error.to_string()
}

/// R14: no password, a wrong one, a changed one; no storm of tries.
#[tokio::test]
async fn a_password_must_be_right_and_may_change() {
    let server = server(&[
        "user app on >hunter2 ~pawl:* &pawl:* +@all",
        "user default on nopass ~* &* +@all",
    ]);
    let password = Arc::new(Mutex::new("wrong-hunter2".to_owned()));
    let a = with_password(server.url(), Some("app"), &password);
    let before: u64 = received(&server);
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(1) {
        assert!(is_misconfigured(&a).await.contains("password"));
        sleep(Duration::from_millis(2)).await;
    }
    // One is the question itself.
    assert!(
        received(&server) - before <= 3,
        "{} tries",
        received(&server) - before
    );
    *password.lock().unwrap() = "hunter2".to_owned();
    heals(&a).await;
    take(&a, &attempt()).await;

    // The password is changed and the connections of the old one are ended, as an administrator does.
    let _: String = server.run(&["ACL", "SETUSER", "app", ">hunter2-new", "<hunter2"]);
    *password.lock().unwrap() = "hunter2-new".to_owned();
    server.kill_clients();
    heals(&a).await;
}

fn received(server: &RedisServer) -> u64 {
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
async fn a_server_with_a_password_wants_one() {
    let server = server(&["requirepass hunter2"]);
    assert!(
        is_misconfigured(&backend(server.url()))
            .await
            .contains("password")
    );
    let right = Arc::new(Mutex::new("hunter2".to_owned()));
    take(&with_password(server.url(), None, &right), &attempt()).await;
}

/// A user that may do what `docs/backends/redis.md` says and nothing else can lock; one that may not is told so by `check`,
/// before a lock is tried.
#[tokio::test]
async fn permissions_are_looked_at_before_a_lock_is_tried() {
    let rules = documented_rights("+eval");
    let server = server(&[&format!("user pawl on >hunter2 {rules}")]);
    let password = Arc::new(Mutex::new("hunter2".to_owned()));
    let a = with_password(server.url(), Some("pawl"), &password);
    assert_eq!(a.check().await.unwrap(), []);
    let hold = attempt();
    let granted = take(&a, &hold).await;
    a.release(&release(&hold, granted)).await.unwrap();

    for missing in ["-pexpireat", "-zadd", "-evalsha", "resetkeys"] {
        let _: String = server.run(&["ACL", "SETUSER", "pawl", missing]);
        let error = a.check().await.unwrap_err();
        assert_eq!(
            error.category(),
            ErrorCategory::Config,
            "{missing}: {error}"
        );
        let back = if missing == "resetkeys" {
            "~pawl:*".to_owned()
        } else {
            missing.replace('-', "+")
        };
        let _: String = server.run(&["ACL", "SETUSER", "pawl", &back]);
        assert_eq!(a.check().await.unwrap(), [], "{missing}");
    }

    // Without the channels locks work, and the check says what is missing.
    let _: String = server.run(&["ACL", "SETUSER", "pawl", "resetchannels"]);
    let b = with_password(server.url(), Some("pawl"), &password);
    let findings = b.check().await.unwrap();
    assert!(
        matches!(&*findings, [finding] if finding.reason == "HintsForbidden" && !finding.is_fatal),
        "{findings:?}"
    );
    take(&b, &hold).await;
}
