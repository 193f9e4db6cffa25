//! Tests of the recovery pause behind Sentinels and in a Cluster.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, LONG_TTL, assert_extended, ttl, wait_for},
    server::{redis::RedisServer, redis_cluster::RedisClusterSet, sentinel::SentinelSet},
};
use pawl_lock::backend::{AcquireRequest, AcquireResponse};
use tokio::time::{Instant, sleep};

use super::{SHORT_TTL, crash, expect_long_pause, flush, pause_in};
use crate::redis::fixture::{
    HEAD_KEY, attempt, open_backend, open_cluster_backend, sentinel_config,
};

/// A failure detection timeout that no test reaches, so that only a forced failover happens.
pub(super) const NO_FAILOVER: Duration = Duration::from_mins(5);

fn open_cluster(set: &RedisClusterSet) -> BackendHandle {
    open_cluster_backend(RedisConfig::new(""), set.addresses())
}

/// Builds an attempt for a new key on this shard.
fn attempt_on(set: &RedisClusterSet, shard: usize) -> AcquireRequest {
    let name = std::iter::repeat_with(|| format!("key/{}", rand::random::<u32>()))
        .find(|name| set.locate_key(&format!("pawl:{{faults/redis|{name}}}")).0 == shard);
    attempt().with_key(&name.unwrap())
}

async fn expect_no_pause(sidecar: &BackendHandle, request: &AcquireRequest) {
    let response = sidecar.acquire_until_response(request).await;
    assert!(
        matches!(response, AcquireResponse::Granted(_)),
        "{response:?}"
    );
}

async fn promote(replica: &RedisServer) {
    replica.run::<()>(&["CLUSTER", "FAILOVER"]);
    let info = || replica.run::<String>(&["INFO", "replication"]);
    wait_for("the replica's promotion")
        .until(async || info().contains("role:master"))
        .await;
}

/// The former primary goes on granting until the sidecar has followed the Sentinels.
#[tokio::test]
async fn a_sentinel_failover_pauses_until_the_former_primarys_last_grant_has_expired() {
    let set = SentinelSet::start(NO_FAILOVER, None);
    let open = || {
        let mut config = RedisConfig::new("");
        config.sentinel = Some(sentinel_config(&set));
        open_backend(config)
    };
    let holder = open();
    holder.backend.check().await.unwrap();
    let (former_primary, _) = set.pair().wait_until_synced();

    // Without these commands, the Sentinels cannot demote it.
    let deny = ["-replicaof", "-slaveof", "-client|kill"];
    former_primary.run::<()>(&[&["ACL", "SETUSER", "default"], &deny[..]].concat());
    set.fail_over();
    set.wait_for_agreement();
    super::expect_pause(&open()).await;

    let requested_at = Instant::now();
    holder.expect_granted(&attempt()).await;
    former_primary.kill();
    super::expect_pause(&holder).await;
    expect_long_pause(&open(), requested_at).await;
}

#[tokio::test]
async fn a_cluster_pauses_only_the_shard_that_may_have_lost_holds() {
    let set = RedisClusterSet::start(NO_FAILOVER);
    let running = open_cluster(&set);
    let (shard, _) = set.locate_key(HEAD_KEY);
    let [flushed, restarted] = [(shard + 1) % 3, (shard + 2) % 3];
    let hold = attempt();
    let token = running.acquire_until_granted(&hold).await.token;
    for other in [flushed, restarted] {
        expect_no_pause(&running, &attempt_on(&set, other)).await;
    }

    let (_, replica) = set.pair(shard).wait_until_synced();
    let on_shard = attempt_on(&set, shard);
    promote(replica).await;
    for sidecar in [&open_cluster(&set), &running] {
        let pause = pause_in(sidecar.acquire_until_response(&on_shard).await);
        assert!(pause > LONG_TTL / 2, "{pause:?}");
        expect_no_pause(sidecar, &attempt_on(&set, flushed)).await;
    }
    assert_extended(running.renew_until_response(&hold, token).await);

    flush(&set.primaries()[flushed]);
    pause_in(running.acquire(&attempt_on(&set, flushed)).await);

    let on_restarted = attempt_on(&set, restarted);
    crash(&set.primaries()[restarted]);
    let newcomer = open_cluster(&set);
    pause_in(newcomer.acquire_until_response(&on_restarted).await);
}

/// The record with the lowest number moves, so it replaces the record of each node that it reaches.
#[tokio::test]
async fn a_resharding_that_moves_a_record_causes_no_pause() {
    let set = RedisClusterSet::start(NO_FAILOVER);
    let running = open_cluster(&set);
    for shard in 0..3 {
        expect_no_pause(&running, &attempt_on(&set, shard)).await;
    }

    let (home, slot) = set.locate_key(super::RECOVERY_KEY);
    let away = (home + 1) % 3;
    for (from, to) in [(home, away), (away, home)] {
        set.start_migration(slot, from, to);
        expect_no_pause(&open_cluster(&set), &attempt_on(&set, from)).await;
        set.finish_migration(slot, from, to);

        for sidecar in [&open_cluster(&set), &running] {
            for shard in [from, to] {
                expect_no_pause(sidecar, &attempt_on(&set, shard)).await;
            }
        }
        let findings = running.backend.check().await.unwrap();
        assert!(findings.iter().all(|it| !it.is_fatal), "{findings:?}");
    }
}

/// On a node that was flushed, a missing record looks like another flush.
#[tokio::test]
async fn a_flushed_cluster_pauses_a_new_sidecar_once_and_not_for_a_resharding() {
    let set = RedisClusterSet::start(NO_FAILOVER);
    let new_sidecar = || {
        let config = RedisConfig {
            ttl: ttl(SHORT_TTL),
            ..RedisConfig::new("")
        };
        open_cluster_backend(config, set.addresses())
    };
    let short_attempt_on = |shard| attempt_on(&set, shard).with_ttl(SHORT_TTL);

    set.primaries().iter().for_each(flush);
    for shard in 0..3 {
        pause_in(new_sidecar().acquire(&short_attempt_on(shard)).await);
    }
    sleep(SHORT_TTL).await;

    for number in (0..6).rev().chain(0..6) {
        let (from, slot) = set.locate_key(&format!("pawl:{{faults/redis|{number}}}:r"));
        let to = (from + 1) % 3;
        set.start_migration(slot, from, to);
        set.finish_migration(slot, from, to);

        for shard in [from, to] {
            expect_no_pause(&new_sidecar(), &short_attempt_on(shard)).await;
        }
    }

    flush(&set.primaries()[0]);
    pause_in(new_sidecar().acquire(&short_attempt_on(0)).await);
    expect_no_pause(&new_sidecar(), &short_attempt_on(1)).await;
}
