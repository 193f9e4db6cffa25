//! `waitReplicas` where servers are found by others: behind Sentinels and in a Cluster.

use std::{sync::Arc, time::Duration};

use pawl_backends::redis::RedisConfig;
use pawl_e2e::server::{cluster::RedisClusterSet, replication::Pair, sentinel::SentinelSet};
use pawl_lock::{
    Backend,
    backend::{AcquireRequest, AcquireResponse, CallOutcome, ErrorCategory, HoldGrant},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::bench::{
    IgnoreEvents, PATIENCE, abandonment, attempt, behind, configured, configured_cluster, fails,
    key,
};

/// Requires one replica for half a second.
fn confirmed_soon() -> RedisConfig {
    let mut config = RedisConfig::new("");
    config.wait_replicas = 1;
    config.replica_timeout = Duration::from_millis(500);
    config
}

/// The only replica is paused, and runs again.
async fn an_unconfirmed_grant_is_refused(backend: &dyn Backend, servers: Pair<'_>) {
    let (_, replica) = servers.settled();
    try_all_connections(backend).await;
    replica.pause();
    let request = attempt();
    let error = backend.acquire(&request).await.unwrap_err();
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::Unknown),
        "{error}"
    );
    replica.resume();
    take_by(backend, &request).await;
    is_free_after_abandonment(backend, &request).await;
}

/// The first call may take longer, because it opens the connections.
async fn try_all_connections(backend: &dyn Backend) {
    let request = attempt();
    take_by(backend, &request).await;
    is_free_after_abandonment(backend, &request).await;
}

async fn take_by(backend: &dyn Backend, request: &AcquireRequest) -> HoldGrant {
    let start = Instant::now();
    loop {
        match backend.acquire(request).await {
            Ok(AcquireResponse::Granted(granted)) => return granted,
            other => assert!(start.elapsed() < PATIENCE, "{other:?}"),
        }
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn replicas_confirm_grants_behind_sentinels() {
    let set = SentinelSet::start(Duration::from_mins(1), None);
    let mut config = confirmed_soon();
    config.sentinel = Some(behind(&set));
    an_unconfirmed_grant_is_refused(&*configured(config), set.pair()).await;

    // The primary is replaced while a grant waits for more replicas than there are.
    let mut config = RedisConfig::new("");
    config.wait_replicas = 2;
    config.replica_timeout = Duration::from_secs(3);
    config.sentinel = Some(behind(&set));
    let backend = configured(config);
    let mut running = JoinSet::new();
    running.spawn(Arc::clone(&backend).run(Arc::new(IgnoreEvents)));
    let request = attempt();
    let (error, ()) = futures::join!(fails(&backend, &request), async {
        until_held(&*backend, &request).await;
        set.fail_over();
    });
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    is_free_after_abandonment(&*backend, &request).await;
    let new = set.second().url();
    let held = super::bench::backend(new).inspect(&request.key).await;
    assert!(held.unwrap().holders.is_empty(), "after {error}");
}

#[tokio::test]
async fn replicas_confirm_grants_in_a_cluster() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let (owner, slot) = set.owner(&format!("pawl:{{faults/redis|{}}}", key()));
    let backend = configured_cluster(confirmed_soon(), set.nodes());
    an_unconfirmed_grant_is_refused(&*backend, set.pair(owner)).await;

    // The slot moves while a grant waits for its replica, so the hold is no longer where it was granted.
    let mut config = confirmed_soon();
    config.replica_timeout = Duration::from_secs(2);
    let backend = configured_cluster(config, set.nodes());
    let request = attempt();
    try_all_connections(&*backend).await;
    let (_, replica) = set.pair(owner).settled();
    replica.pause();
    let to = (owner + 1) % 3;
    let (acquired, ()) = futures::join!(Backend::acquire(&*backend, &request), async {
        until_held(&*backend, &request).await;
        set.begin_move(slot, owner, to);
        set.end_move(slot, owner, to);
    });
    replica.resume();
    let error = acquired.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    is_free_after_abandonment(&*backend, &request).await;
}

/// Waits until the server has the hold, which was not answered yet.
async fn until_held(backend: &dyn Backend, request: &AcquireRequest) {
    let start = Instant::now();
    while is_free(backend, request).await {
        assert!(start.elapsed() < PATIENCE, "no grant waits");
        sleep(Duration::from_millis(10)).await;
    }
}

async fn is_free_after_abandonment(backend: &dyn Backend, request: &AcquireRequest) {
    let start = Instant::now();
    while let Err(error) = backend.abandon(&abandonment(request)).await {
        assert!(start.elapsed() < PATIENCE, "{error}");
        sleep(Duration::from_millis(10)).await;
    }
    assert!(is_free(backend, request).await);
}

/// Whether the key has no holder. Asks again while the servers change their roles.
async fn is_free(backend: &dyn Backend, request: &AcquireRequest) -> bool {
    let start = Instant::now();
    loop {
        match backend.inspect(&request.key).await {
            Ok(seen) => return seen.holders.is_empty(),
            Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
        }
        sleep(Duration::from_millis(10)).await;
    }
}
