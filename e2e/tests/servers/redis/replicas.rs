//! Tests of a failover to a replica.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{assert_extended, key, queue_entry, release_request, renew_request},
    server::{
        proxy::{ProxyFault, TcpProxy},
        redis::RedisServer,
    },
    sidecar::SidecarProcess,
};
use pawl_lock::{
    backend::{AcquireRequest, CallOutcome, ErrorCategory, RenewResponse},
    lease::QueueOrder,
};
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

use super::fixture::{
    KEY, attempt, is_lease_alive, open_backend, open_backend_at, open_without_pause, start_replica,
    start_server,
};

fn promote(replica: &RedisServer) {
    let _: String = replica.run(&["REPLICAOF", "NO", "ONE"]);
}

fn config_waiting_for_one_replica(server: &RedisServer) -> RedisConfig {
    let mut config = RedisConfig::new(server.url());
    config.wait_replicas = 1;
    // Long enough for a busy machine.
    config.replica_timeout = Duration::from_secs(5);
    config
}

/// With `waitReplicas`, a grant or a renewal that no replica confirms has an unknown outcome. The
/// backend does not release such a grant, because a release that arrives late would end the hold of
/// a retry.
#[tokio::test]
async fn an_unconfirmed_grant_stays_until_it_is_repeated_or_abandoned() {
    let primary = start_server(&[]);
    let replica = start_replica(&primary, primary.port()).await;
    let mut config = config_waiting_for_one_replica(&primary);
    config.replica_timeout = Duration::from_millis(500);
    let a = open_backend(config);
    let hold = attempt();
    let granted = a.acquire_until_granted(&hold).await;

    replica.pause();
    let error = a
        .backend
        .renew(&renew_request(&hold, granted.token))
        .await
        .unwrap_err();
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::Unknown)
    );

    let mut handover = release_request(&hold, granted.token);
    let next = attempt();
    handover.next = Some(next.clone());
    let error = a.backend.release(&handover).await.unwrap_err();
    assert_eq!(error.category(), ErrorCategory::Unavailable);
    a.abandon(&next).await;
    assert!(a.inspect(&key(KEY)).await.holders.is_empty());

    let again = attempt();
    let error = a.expect_error(&again).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::Unknown)
    );
    assert_eq!(a.inspect(&key(KEY)).await.holders.len(), 1);

    replica.resume();
    let later = a.acquire_until_granted(&again).await;
    assert!(later.token > granted.token);
}

/// The replica is far away, and hundreds of callers acquire keys faster than sequential round trips
/// to the replica could confirm them. Existing leases are still renewed in time.
#[tokio::test]
async fn held_leases_survive_a_load_of_acquires() {
    const CALLERS: u32 = 200;
    const PAUSE: Duration = Duration::from_secs(2);
    let primary = start_server(&[]);
    let latency_proxy = TcpProxy::start_with_delay(primary.port(), Duration::from_millis(40)).await;
    let _replica = start_replica(&primary, latency_proxy.port()).await;
    let spec = json!({
        "backend": { "redis": { "url": primary.url(), "waitReplicas": 1 } },
        "lease": { "ttl": "4s" },
    });
    let sidecar = SidecarProcess::start(&spec).await;

    let mut owner = sidecar.connect().await.unwrap();
    let mut held = Vec::new();
    for number in 0..6 {
        let path = SidecarProcess::lock_path(&format!("held/{number}"));
        held.push(owner.acquire(&path, "").await.unwrap());
    }

    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        let mut connection = sidecar.connect().await.unwrap();
        callers.spawn(async move {
            sleep(PAUSE * caller / CALLERS).await;
            let mut granted = 0;
            for round in 0..3 {
                let path = SidecarProcess::lock_path(&format!("load/{caller}/{round}"));
                granted += u32::from(connection.acquire_and_release(&path, "").await.is_ok());
                sleep(PAUSE).await;
            }
            granted
        });
    }
    let granted: u32 = callers.join_all().await.into_iter().sum();

    // The sidecar has closed the idle connection by now.
    let mut owner = sidecar.connect().await.unwrap();
    for lease in &held {
        assert!(
            is_lease_alive(&mut owner, lease).await,
            "{granted} acquires, {}",
            sidecar.log()
        );
    }
    assert!(granted > 2 * CALLERS, "{granted} acquires");
}

mod essential {
    use super::*;

    /// Without `waitReplicas`, a promoted replica may have missed the grant. The holder's renewal
    /// then fails, and tokens still increase.
    #[tokio::test]
    async fn a_grant_that_the_promoted_replica_missed_is_lost() {
        let primary = start_server(&[]);
        let replication_proxy = TcpProxy::start(primary.port()).await;
        let replica = start_replica(&primary, replication_proxy.port()).await;
        let a = open_backend_at(primary.url());

        let findings = a.backend.check().await.unwrap();
        assert!(
            matches!(&*findings, [finding] if finding.reason == "ReplicasUnconfirmed" && !finding.is_fatal),
            "{findings:?}"
        );

        // A primary that requires a replica stops accepting writes soon after it is cut off, so the
        // check reports nothing.
        let require_replicas =
            |count| primary.run::<String>(&["CONFIG", "SET", "min-replicas-to-write", count]);
        require_replicas("1");
        assert_eq!(a.backend.check().await.unwrap(), []);
        require_replicas("0");

        replication_proxy.set_fault(ProxyFault::StallExisting);
        let hold = attempt();
        let granted = a.expect_granted(&hold).await;

        primary.kill();
        promote(&replica);
        let promoted = open_without_pause(RedisConfig::new(replica.url()));
        assert_eq!(
            promoted.renew(&hold, granted.token).await,
            RenewResponse::NotOwner
        );
        assert!(promoted.expect_granted(&attempt()).await.token > granted.token);
    }

    /// With `waitReplicas`, a grant is confirmed only once it is on the replica.
    #[tokio::test]
    async fn a_confirmed_grant_survives_a_failover() {
        let primary = start_server(&[]);
        let replica = start_replica(&primary, primary.port()).await;
        let a = open_backend(config_waiting_for_one_replica(&primary));
        assert_eq!(a.backend.check().await.unwrap(), []);

        let hold = attempt();
        let granted = a.expect_granted(&hold).await;
        assert_extended(a.renew(&hold, granted.token).await);

        primary.kill();
        promote(&replica);
        let promoted = open_without_pause(RedisConfig::new(replica.url()));
        promoted.expect_busy(&attempt()).await;
        assert_extended(promoted.renew(&hold, granted.token).await);
    }
}

/// The promoted replica has B's queue entry, but not the handover to B. It hands the key over to
/// the same id again, after C has held it.
#[tokio::test]
async fn a_second_handover_does_not_revive_a_lost_hold() {
    let server = start_server(&[]);
    let [a, b, c] = [(); 3].map(|()| open_backend_at(server.url()));
    let any_order = || AcquireRequest {
        order: QueueOrder::Any,
        ..attempt()
    };
    let (first, third) = (any_order(), any_order());
    let second = AcquireRequest {
        queue_entry: Some(queue_entry(Duration::ZERO)),
        ..any_order()
    };
    let first_token = a.expect_granted(&first).await.token;
    b.expect_busy(&second).await;
    let entries: Vec<String> = server.run(&["KEYS", "pawl:*:e"]);
    let (entries, head) = (&entries[0], entries[0].trim_end_matches(":e"));
    let _: bool = server.run(&["COPY", entries, "replica"]);

    a.expect_released(&first, first_token).await;
    let lost_token = b.expect_granted(&second).await.token;
    let _: bool = server.run(&["COPY", "replica", entries, "REPLACE"]);
    let _: String = server.run(&["SET", head, &format!("pawl1 {lost_token} +")]);

    let third_token = c.expect_granted(&third).await.token;
    c.expect_released(&third, third_token).await;
    assert_eq!(c.inspect(&key(KEY)).await.holders[0].id, Some(second.hold));
    assert_eq!(b.renew(&second, lost_token).await, RenewResponse::NotOwner);
}
