//! Members of an ensemble fail.

use std::time::Duration;

use pawl_e2e::server::{
    proxy::{Fault, Proxy},
    zookeeper::ensemble::ZookeeperEnsemble,
};
use pawl_lock::{
    Ttl,
    backend::{AcquireRequest, HoldGrant, RenewResponse},
};
use tokio::{
    task::block_in_place,
    time::{Instant, timeout},
};

use crate::backends::zookeeper::bench::{PATIENCE, Sidecar, TICK, TTL, attempt, scope};

/// A hold survives each member, the leader too, and is exclusive throughout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_survives_members_that_are_killed() {
    let ensemble = block_in_place(|| ZookeeperEnsemble::start(TICK, 10));
    let scope = scope();
    let (a, b) = (
        Sidecar::among(&ensemble.ports(), &scope),
        Sidecar::among(&ensemble.ports(), &scope),
    );
    let findings = a.backend.check().await.unwrap();
    assert!(findings.is_empty(), "{findings:?}");
    // Members take some seconds to start on a busy machine, during which the hold is not renewed.
    let hold = AcquireRequest {
        ttl: Ttl::try_new(PATIENCE * 3).unwrap(),
        ..attempt()
    };
    let granted = a.take(&hold).await;
    let leader = ensemble.leader();
    for member in [(leader + 1) % 3, leader] {
        ensemble.members()[member].kill();
        let renewed = a.renewed(&hold, &granted).await;
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
        b.refused_in_the_end(&attempt()).await;
        block_in_place(|| ensemble.crash_and_restart(member));
    }
    let renewed = a.renewed(&hold, &granted).await;
    assert!(
        matches!(renewed, RenewResponse::Extended { .. }),
        "{renewed:?}"
    );
}

/// Renews until the hold is lost. Returns the latest instant until which the holder believed in it.
async fn believe(
    holder: &Sidecar,
    hold: &AcquireRequest,
    granted: &HoldGrant,
    mut believed: Instant,
) -> Instant {
    loop {
        let called = Instant::now();
        match timeout(TTL / 6, holder.renewed(hold, granted)).await {
            Ok(RenewResponse::Extended { valid_for, .. }) => {
                believed = believed.max(called + valid_for.unwrap_or(TTL));
            }
            Ok(RenewResponse::NotOwner) => return believed,
            Err(_) => {}
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A member that is cut off still answers pings. Its client must stop to rely on its holds before the others free them, or
/// go on at one of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_cut_off_extends_no_hold() {
    // It serves its clients for longer than their holds last.
    let patience = 40;
    let ensemble = block_in_place(|| ZookeeperEnsemble::start(TICK, patience));
    assert_ne!(ensemble.leader(), 0, "the first member starts last");
    let scope = scope();
    let ports = ensemble.ports();
    // The mobile sidecar reaches only the first member at first.
    let mut links = Vec::new();
    for port in &ports {
        links.push(Proxy::start(*port).await);
    }
    links[1..].iter().for_each(|link| link.set(Fault::HoldAll));
    let reachable: Vec<_> = links.iter().map(Proxy::port).collect();
    let (bound, mobile, other) = (
        Sidecar::among(&ports[..1], &scope),
        Sidecar::among(&reachable, &scope),
        Sidecar::among(&ports[1..], &scope),
    );
    let key = |name| AcquireRequest {
        key: pawl_lock::Key::try_new(name).unwrap(),
        ..attempt()
    };
    let (first, second) = (key("bound"), key("mobile"));
    let kept = mobile.take_in_the_end(&second).await;
    links[1..].iter().for_each(|link| link.set(Fault::None));
    let asked = Instant::now();
    let granted = bound.take(&first).await;
    let believed = asked + granted.valid_for.unwrap_or(TTL);
    ensemble.isolate_first(true);
    let cut = Instant::now();
    let successor = async {
        let next = other.take_in_the_end(&key("bound")).await;
        let taken = Instant::now();
        assert!(next.token > granted.token);
        let renewed = mobile.renewed(&second, &kept).await;
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
        other.refused(&key("mobile")).await;
        ensemble.isolate_first(false);
        taken
    };
    let renewals = async {
        while cut.elapsed() < TTL {
            let _ = timeout(TTL / 6, mobile.renewed(&second, &kept)).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let all = async {
        tokio::join!(
            successor,
            believe(&bound, &first, &granted, believed),
            renewals
        )
    };
    let (taken, believed, ()) = timeout(2 * PATIENCE, all).await.expect("the hold ends");
    assert!(
        taken > believed,
        "it was freed {:?} early",
        believed - taken
    );
}
