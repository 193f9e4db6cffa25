//! R6: failover to a replica.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    server::{
        distance::Distance,
        proxy::{Fault, Proxy},
        redis::{RedisOptions, RedisServer},
    },
    sidecar::Sidecar,
};
use pawl_lock::{
    Backend,
    backend::{AcquireResponse, CallOutcome, ErrorCategory, RenewResponse},
};
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::bench::{
    abandonment, attempt, backend, configured, fails, key, lives, release, renew, renewal, server,
    take, take_in_the_end,
};

/// Starts a replica that reaches the primary through `port`, and waits until it is in sync.
pub(super) async fn replica_of(primary: &RedisServer, port: u16) -> RedisServer {
    let replica = RedisServer::start(RedisOptions {
        replica_of: Some(port),
        ..RedisOptions::default()
    });
    let start = Instant::now();
    let says = |server: &RedisServer, words| {
        server
            .run::<String>(&["INFO", "replication"])
            .contains(words)
    };
    while !(says(&replica, "master_link_status:up") && says(primary, "state=online")) {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "the replica does not follow"
        );
        sleep(Duration::from_millis(20)).await;
    }
    replica
}

fn promote(replica: &RedisServer) {
    let _: String = replica.run(&["REPLICAOF", "NO", "ONE"]);
}

fn waiting_for_one(server: &RedisServer) -> RedisConfig {
    let mut config = RedisConfig::new(server.url());
    config.wait_replicas = 1;
    // Long enough for a busy machine.
    config.replica_timeout = Duration::from_secs(5);
    config
}

/// Without `waitReplicas`, a promoted replica may have missed the grant. The holder's renewal is refused, and tokens
/// still increase.
#[tokio::test]
async fn a_promoted_replica_reports_a_grant_that_it_missed() {
    let primary = server(&[]);
    let link = Proxy::start(primary.port()).await;
    let replica = replica_of(&primary, link.port()).await;
    let a = backend(primary.url());
    let findings = a.check().await.unwrap();
    assert!(
        matches!(&*findings, [finding] if finding.reason == "ReplicasUnconfirmed" && !finding.is_fatal),
        "{findings:?}"
    );
    // A primary that needs a replica for its writes stops soon after it was cut off.
    let need = |count| primary.run::<String>(&["CONFIG", "SET", "min-replicas-to-write", count]);
    need("1");
    assert_eq!(a.check().await.unwrap(), []);
    need("0");
    link.set(Fault::Stall);
    let hold = attempt();
    let granted = take(&a, &hold).await;
    primary.kill();
    promote(&replica);
    let promoted = backend(replica.url());
    assert_eq!(
        renew(&promoted, &hold, granted).await,
        RenewResponse::NotOwner
    );
    assert!(take(&promoted, &attempt()).await.token > granted.token);
}

/// With `waitReplicas`, a confirmed grant is on the replica.
#[tokio::test]
async fn a_confirmed_grant_survives_a_failover() {
    let primary = server(&[]);
    let replica = replica_of(&primary, primary.port()).await;
    let a = configured(waiting_for_one(&primary));
    assert_eq!(a.check().await.unwrap(), []);
    let hold = attempt();
    let granted = take(&a, &hold).await;
    assert!(matches!(
        renew(&a, &hold, granted).await,
        RenewResponse::Extended { .. }
    ));
    primary.kill();
    promote(&replica);
    let promoted = backend(replica.url());
    assert!(matches!(
        renew(&promoted, &hold, granted).await,
        RenewResponse::Extended { .. }
    ));
}

/// With `waitReplicas`, a grant or a renewal that no replica confirms is unknown. No release is sent for the grant,
/// because one that arrives late would end the hold of a retry.
#[tokio::test]
async fn an_unconfirmed_grant_stays_until_it_is_repeated_or_abandoned() {
    let primary = server(&[]);
    let replica = replica_of(&primary, primary.port()).await;
    let mut config = waiting_for_one(&primary);
    config.replica_timeout = Duration::from_millis(500);
    let a = configured(config);
    let hold = attempt();
    let granted = take_in_the_end(&a, &hold).await;
    replica.pause();
    let error = Backend::renew(&*a, &renewal(&hold, granted))
        .await
        .unwrap_err();
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::Unknown)
    );
    let mut hand_on = release(&hold, granted);
    let next = attempt();
    hand_on.next = Some(next.clone());
    let error = a.release(&hand_on).await.unwrap_err();
    assert_eq!(error.category(), ErrorCategory::Unavailable);
    a.abandon(&abandonment(&next)).await.unwrap();
    assert!(a.inspect(&key()).await.unwrap().holders.is_empty());
    let again = attempt();
    let error = fails(&a, &again).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::Unknown)
    );
    assert_eq!(a.inspect(&key()).await.unwrap().holders.len(), 1);
    replica.resume();
    let start = Instant::now();
    loop {
        match Backend::acquire(&*a, &again).await {
            Ok(AcquireResponse::Granted(later)) => {
                assert!(later.token > granted.token);
                break;
            }
            other => assert!(start.elapsed() < Duration::from_secs(10), "{other:?}"),
        }
    }
}

/// The replica is far away, and hundreds of callers acquire more keys in a second than there are round trips to it.
#[tokio::test]
async fn a_load_of_acquires_costs_no_held_lease() {
    const CALLERS: u32 = 200;
    const PAUSE: Duration = Duration::from_secs(2);
    let primary = server(&[]);
    let distance = Distance::with_delay(primary.port(), Duration::from_millis(40)).await;
    let _replica = replica_of(&primary, distance.port()).await;
    let spec = json!({
        "backend": { "redis": { "url": primary.url(), "waitReplicas": 1 } },
        "lease": { "ttl": "4s" },
    });
    let sidecar = Sidecar::start(&spec).await;
    let mut owner = sidecar.connect().await.unwrap();
    let mut held = Vec::new();
    for number in 0..6 {
        let path = Sidecar::lock(&format!("held/{number}"));
        held.push(owner.acquire(&path, "").await.unwrap());
    }
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        let mut connection = sidecar.connect().await.unwrap();
        callers.spawn(async move {
            sleep(PAUSE * caller / CALLERS).await;
            let mut granted = 0;
            for round in 0..3 {
                let path = Sidecar::lock(&format!("load/{caller}/{round}"));
                granted += u32::from(connection.cycle(&path, "").await.is_ok());
                sleep(PAUSE).await;
            }
            granted
        });
    }
    let granted: u32 = callers.join_all().await.into_iter().sum();
    // The sidecar has closed the idle connection.
    let mut owner = sidecar.connect().await.unwrap();
    for lease in &held {
        assert!(
            lives(&mut owner, lease).await,
            "{granted} acquires, {}",
            sidecar.log()
        );
    }
    assert!(granted > 2 * CALLERS, "{granted} acquires");
}
