//! Helpers of these tests: servers, backends, requests and calls.

use std::{sync::Arc, time::Duration};

use hyper::{Method, StatusCode};
use pawl_backends::{
    Scope,
    redis::{
        Redis, RedisCluster, RedisConfig, SentinelConfig,
        connection::{Credentials, CredentialsSource},
    },
};
use pawl_e2e::{
    http::{Connection, Lease},
    server::{
        redis::{RedisOptions, RedisServer},
        sentinel::{PRIMARY, SentinelSet},
    },
};
use pawl_kit::secrets::Secret;
use pawl_lock::{
    Backend, BackendError, HoldId, Key, Namespace, Owner, PolicyName, Ttl,
    backend::{
        AbandonRequest, AcquireRequest, AcquireResponse, BackendEvent, EventHandler, HoldGrant,
        ReleaseRequest, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};
use tokio::time::Instant;

pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

pub(crate) fn server(directives: &[&str]) -> RedisServer {
    RedisServer::start(RedisOptions {
        directives: directives.iter().map(|line| (*line).to_owned()).collect(),
        ..RedisOptions::default()
    })
}

pub(crate) fn backend(url: impl Into<String>) -> Arc<Redis> {
    configured(RedisConfig::new(url))
}

pub(crate) fn configured(config: RedisConfig) -> Arc<Redis> {
    Arc::new(Redis::new(config, scope(), rand::random()).unwrap())
}

pub(crate) fn configured_cluster(config: RedisConfig, nodes: Vec<String>) -> Arc<RedisCluster> {
    Arc::new(RedisCluster::new(config, nodes, scope(), rand::random()).unwrap())
}

fn scope() -> Scope {
    let namespace = Namespace::try_new("faults").unwrap();
    Scope::of(&namespace, &PolicyName::try_new("redis").unwrap())
}

/// The primary that the Sentinels of `set` name.
pub(crate) fn behind(set: &SentinelSet) -> SentinelConfig {
    SentinelConfig {
        primary: PRIMARY.to_owned(),
        nodes: set.nodes(),
        database: 0,
        credentials: CredentialsSource::none(),
    }
}

/// Credentials that do not change.
pub(crate) fn login(username: Option<&'static str>, password: &'static str) -> CredentialsSource {
    CredentialsSource::new(move || {
        Ok(Credentials {
            username: username.map(str::to_owned),
            password: Some(Secret::new(password.to_owned())),
        })
    })
}

/// The rights of the user that `docs/backends/redis.md` shows with this one among them.
pub(crate) fn documented_rights(with: &str) -> &'static str {
    let mut rules = include_str!("../../../../../docs/backends/redis.md")
        .lines()
        .filter_map(|line| line.trim().strip_prefix("ACL SETUSER pawl on >PASSWORD "));
    rules
        .find(|rules| rules.contains(with))
        .expect("docs/backends/redis.md shows the user that Pawl needs")
}

pub(crate) fn key() -> Key {
    Key::try_new("key/a").unwrap()
}

pub(crate) fn attempt() -> AcquireRequest {
    AcquireRequest {
        key: key(),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(Duration::from_secs(60)).unwrap(),
        order: QueueOrder::Fifo,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        owner: Owner::try_new("somebody").unwrap(),
    }
}

pub(crate) fn attempt_for(ttl: Duration) -> AcquireRequest {
    AcquireRequest {
        ttl: Ttl::try_new(ttl).unwrap(),
        ..attempt()
    }
}

pub(crate) fn renewal(of: &AcquireRequest, granted: HoldGrant) -> RenewRequest {
    RenewRequest {
        needs_new_token: false,
        is_confirming: false,
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        token: granted.token,
        ttl: of.ttl,
        owner: of.owner.clone(),
    }
}

pub(crate) fn release(of: &AcquireRequest, granted: HoldGrant) -> ReleaseRequest {
    ReleaseRequest {
        remaining_min_hold: Duration::ZERO,
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        token: granted.token,
        next: None,
    }
}

pub(crate) fn abandonment(of: &AcquireRequest) -> AbandonRequest {
    AbandonRequest {
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        ttl: of.ttl,
    }
}

pub(crate) async fn take(backend: &Redis, request: &AcquireRequest) -> HoldGrant {
    match Backend::acquire(backend, request).await {
        Ok(AcquireResponse::Granted(granted)) => granted,
        other => panic!("not granted: {other:?}"),
    }
}

pub(crate) async fn refused(backend: &Redis, request: &AcquireRequest) {
    match Backend::acquire(backend, request).await {
        Ok(AcquireResponse::Busy(_)) => {}
        other => panic!("not refused: {other:?}"),
    }
}

pub(crate) async fn fails(backend: &Redis, request: &AcquireRequest) -> BackendError {
    match Backend::acquire(backend, request).await {
        Err(error) => error,
        Ok(acquired) => panic!("it does not fail: {acquired:?}"),
    }
}

pub(crate) async fn renew(
    backend: &Redis,
    of: &AcquireRequest,
    granted: HoldGrant,
) -> RenewResponse {
    Backend::renew(backend, &renewal(of, granted))
        .await
        .unwrap()
}

/// Repeats the attempt until it is granted, and ignores errors meanwhile.
pub(crate) async fn take_in_the_end(backend: &Redis, request: &AcquireRequest) -> HoldGrant {
    let start = Instant::now();
    loop {
        let answer =
            tokio::time::timeout(Duration::from_secs(1), Backend::acquire(backend, request)).await;
        if let Ok(Ok(AcquireResponse::Granted(granted))) = answer {
            return granted;
        }
        assert!(start.elapsed() < PATIENCE, "still: {answer:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// For backends that run without anybody who waits.
pub(crate) struct IgnoreEvents;

impl EventHandler for IgnoreEvents {
    fn notify(&self, _: BackendEvent) {}
}

/// Whether a sidecar still has the lease.
pub(crate) async fn lives(connection: &mut Connection, lease: &Lease) -> bool {
    let path = format!("/v1/leases/{}", lease.id);
    let (status, _) = connection.send(Method::GET, &path, "").await.unwrap();
    status == StatusCode::OK
}
