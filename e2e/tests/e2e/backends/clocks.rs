//! Sidecars whose wall clocks are wrong by weeks, on each store of the lock record.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Scope,
    bucket::{Bucket, BucketConfig},
    etcd::{Etcd, EtcdConfig},
    kubernetes::{Kubernetes, KubernetesConfig},
    zookeeper::{Zookeeper, ZookeeperConfig},
};
use pawl_e2e::server::{
    bucket::{self, BucketServer},
    etcd::EtcdServer,
    zookeeper::ZookeeperServer,
};
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendToken, FencingToken, Key,
    backend::{AcquireResponse, FenceResult, NewMark, ReleaseRequest, RenewResponse},
};
use tokio::time::{Instant, sleep};

use super::{
    etcd::bench::{self, Sidecar, attempt, on_key, release},
    kubernetes, zookeeper,
};

/// Longer than a fence is kept.
const SKEW_DAYS: i64 = 40;
/// Makes the sidecars sweep about once a second.
const UNUSED_AFTER: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_mins(1);

/// A clock that runs at the right rate, and whose wall time is `days` ahead.
fn skewed_clock(days: i64) -> Clock {
    let system = Clock::system();
    let boot_ms = system.boot().unix_millis() + days * 24 * 3_600 * 1_000;
    let offset = Duration::from_millis(boot_ms.try_into().unwrap());
    Clock::simulated(move || system.now().saturating_add(offset))
}

/// Everything that `writer` stores stays valid for `reader`, who also sweeps.
async fn assert_records_survive(name: &str, writer: &Sidecar, reader: &Sidecar) {
    let on_own_key = |kind, ttl| on_key(&format!("{name}/{kind}"), attempt(ttl));

    // The fence is the writer's first call, so it cannot rely on an earlier one for the time.
    let fenced = Key::try_new(&format!("{name}/fenced")).unwrap();
    let highest = FencingToken::try_new(2_048).unwrap();
    writer.backend.fence(&fenced, highest).await.unwrap();

    let job = on_own_key("job", 60);
    let granted = writer.take(&job).await;
    let mark = NewMark {
        hold: job.hold,
        token: highest,
        keep: MINUTE,
    };
    writer.backend.mark(&job.key, Some(mark)).await.unwrap();
    writer.let_go(&job, granted).await;

    let min_hold = on_own_key("min-hold", 60);
    let early_release = ReleaseRequest {
        remaining_min_hold: MINUTE,
        ..release(&min_hold, writer.take(&min_hold).await)
    };
    writer.backend.release(&early_release).await.unwrap();

    // Several sweeps pass while only a heartbeat renews this hold.
    let held = on_own_key("held", 5);
    let granted = writer.take(&held).await;
    let start = Instant::now();
    while start.elapsed() < UNUSED_AFTER * 4 {
        let renewed = writer.renew(&held, granted).await.unwrap();
        assert_ne!(renewed, RenewResponse::NotOwner, "{name}: the lease ended");
        reader.refused(&on_own_key("held", 5)).await;
        sleep(Duration::from_millis(500)).await;
    }

    let stale = reader.backend.fence(&fenced, FencingToken::MIN).await;
    assert_eq!(stale.unwrap(), FenceResult::Stale { highest }, "{name}");
    let mark = reader.backend.mark(&job.key, None).await.unwrap();
    assert!(mark.is_some(), "{name}: the mark is gone");
    let acquired = reader.ask(&on_own_key("min-hold", 60)).await.unwrap();
    assert!(
        matches!(acquired, AcquireResponse::Busy(_)),
        "{name}: minHold"
    );
    assert_token_is_current(granted.token);
}

/// A token that is far from the server's time would fall if the server lost its data.
fn assert_token_is_current(token: BackendToken) {
    let now_ms = Clock::system().wall().unix_millis().unsigned_abs();
    let error = Duration::from_millis(token.get().abs_diff(now_ms));
    assert!(error < MINUTE, "the token is off by {error:?}");
}

async fn wrong_clocks_change_nothing<B: Backend>(open: impl Fn(Clock) -> B) {
    let start = |days| Sidecar::of(Arc::new(open(skewed_clock(days))));
    let right = start(0);
    let behind = start(-SKEW_DAYS);
    let ahead = start(SKEW_DAYS);

    tokio::join!(
        assert_records_survive("behind", &behind, &right),
        assert_records_survive("right", &right, &ahead),
        assert_records_survive("ahead", &ahead, &behind),
    );

    for (sidecar, is_wrong) in [(right, false), (behind, true), (ahead, true)] {
        let findings = sidecar.backend.check().await.unwrap();
        let mut reasons = findings.iter().map(|finding| finding.reason);
        assert_eq!(reasons.any(|reason| reason == "ClockImplausible"), is_wrong);
    }
}

fn scope() -> Scope {
    Scope::with_prefix("clocks").unwrap()
}

#[tokio::test]
async fn on_etcd() {
    let server = EtcdServer::start();
    wrong_clocks_change_nothing(|clock| {
        let config = EtcdConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..bench::config(server.url())
        };
        Etcd::open(config).unwrap()
    })
    .await;
}

#[tokio::test]
async fn on_zookeeper() {
    let server = ZookeeperServer::start(Duration::from_millis(500));
    wrong_clocks_change_nothing(|clock| {
        Zookeeper::open(ZookeeperConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..zookeeper::fixture::config(&[server.port()], &scope())
        })
    })
    .await;
}

#[tokio::test]
async fn on_kubernetes() {
    let namespace = kubernetes::bench::Bench::new(kubernetes::bench::shared()).await;
    wrong_clocks_change_nothing(|clock| {
        Kubernetes::open(KubernetesConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..namespace.config()
        })
    })
    .await;
}

#[tokio::test]
async fn on_a_bucket() {
    // MinIO has no conditional deletes, so nothing would be swept there.
    let server = BucketServer::seaweed();
    wrong_clocks_change_nothing(|clock| {
        Bucket::open(BucketConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..bucket::config(server.port(), &scope())
        })
    })
    .await;
}
