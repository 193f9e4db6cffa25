//! Tests of `waitReplicas` with servers that are discovered, through Sentinels or in a Cluster.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{BackendHandle, abandon_request, wait_for},
    server::{redis_cluster::RedisClusterSet, replication::ReplicationPair, sentinel::SentinelSet},
};
use pawl_lock::backend::{AcquireRequest, CallOutcome, ErrorCategory};

use super::fixture::{
    HEAD_KEY, attempt, open_backend, open_backend_at, open_cluster_backend, sentinel_config,
};

/// Returns a configuration that waits up to half a second for one replica to confirm a write.
fn config_with_short_wait() -> RedisConfig {
    let mut config = RedisConfig::new("");
    config.wait_replicas = 1;
    config.replica_timeout = Duration::from_millis(500);
    config
}

/// Asserts that a grant fails with an unknown outcome while the only replica is paused, and
/// succeeds once it resumes.
async fn assert_unconfirmed_grant_fails(sidecar: &BackendHandle, servers: ReplicationPair<'_>) {
    let (_, replica) = servers.wait_until_synced();
    warm_up_connections(sidecar).await;

    replica.pause();
    let request = attempt();
    let error = sidecar.expect_error(&request).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::Unknown),
        "{error}"
    );

    replica.resume();
    sidecar.acquire_until_granted(&request).await;
    assert_abandon_frees_key(sidecar, &request).await;
}

/// Acquires and abandons the key once, because the first call opens the connections and may take
/// longer.
async fn warm_up_connections(sidecar: &BackendHandle) {
    let request = attempt();
    sidecar.acquire_until_granted(&request).await;
    assert_abandon_frees_key(sidecar, &request).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn replicas_confirm_grants_behind_sentinels() {
    let set = SentinelSet::start(Duration::from_mins(1), None);
    let mut config = config_with_short_wait();
    config.sentinel = Some(sentinel_config(&set));
    assert_unconfirmed_grant_fails(&open_backend(config), set.pair()).await;

    // The primary is replaced while a grant waits for more replicas than exist.
    let mut config = RedisConfig::new("");
    config.wait_replicas = 2;
    config.replica_timeout = Duration::from_secs(3);
    config.recovery_pause = false;
    config.sentinel = Some(sentinel_config(&set));
    let mut sidecar = open_backend(config);
    sidecar.start_background_task();

    let request = attempt();
    let (error, ()) = futures::join!(sidecar.expect_error(&request), async {
        wait_until_held(&sidecar, &request).await;
        set.fail_over();
    });
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");

    assert_abandon_frees_key(&sidecar, &request).await;
    let new_primary = open_backend_at(set.initial_replica().url());
    let inspection = new_primary.inspect(&request.key).await;
    assert!(inspection.holders.is_empty(), "after {error}");
}

#[tokio::test]
async fn replicas_confirm_grants_in_a_cluster() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let (owner, slot) = set.locate_key(HEAD_KEY);
    let sidecar = open_cluster_backend(config_with_short_wait(), set.addresses());
    assert_unconfirmed_grant_fails(&sidecar, set.pair(owner)).await;

    // The slot migrates while a grant waits for its replica, so the hold is no longer on the node
    // that granted it.
    let mut config = config_with_short_wait();
    config.replica_timeout = Duration::from_secs(2);
    let sidecar = open_cluster_backend(config, set.addresses());
    let request = attempt();
    warm_up_connections(&sidecar).await;

    let (_, replica) = set.pair(owner).wait_until_synced();
    replica.pause();
    let to = (owner + 1) % 3;
    let (acquired, ()) = futures::join!(sidecar.backend.acquire(&request), async {
        wait_until_held(&sidecar, &request).await;
        set.start_migration(slot, owner, to);
        set.finish_migration(slot, owner, to);
    });
    replica.resume();

    let error = acquired.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    assert_abandon_frees_key(&sidecar, &request).await;
}

/// Waits until the server has stored the hold, while the acquire is still waiting for replicas.
async fn wait_until_held(sidecar: &BackendHandle, request: &AcquireRequest) {
    wait_for("the hold to be stored")
        .until(async || !is_free(sidecar, request).await)
        .await;
}

async fn assert_abandon_frees_key(sidecar: &BackendHandle, request: &AcquireRequest) {
    let abandon = abandon_request(request);
    wait_for("the abandon to succeed")
        .until_ok(async || sidecar.backend.abandon(&abandon).await)
        .await;
    assert!(is_free(sidecar, request).await);
}

/// Returns whether the key has no holder. Retries errors, which occur while the servers change
/// roles.
async fn is_free(sidecar: &BackendHandle, request: &AcquireRequest) -> bool {
    let inspection = wait_for("an inspection to succeed")
        .until_ok(async || sidecar.backend.inspect(&request.key).await)
        .await;
    inspection.holders.is_empty()
}
