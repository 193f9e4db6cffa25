//! Tests in which members of an ensemble fail.

use std::time::Duration;

use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, TIMEOUT, assert_busy, assert_extended},
    server::{
        proxy::{ProxyFault, TcpProxy},
        zookeeper::ensemble::ZookeeperEnsemble,
    },
};
use pawl_lock::backend::{AcquireRequest, HoldGrant, RenewResponse};
use tokio::{
    task::block_in_place,
    time::{Instant, sleep, timeout},
};

use super::fixture::{TICK, TTL, attempt, config, spawn_backend, unique_scope};

/// A hold survives the death of a follower and of the leader, and stays exclusive throughout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_survives_killed_members() {
    let sync_limit_ticks = 10;
    let ensemble = block_in_place(|| ZookeeperEnsemble::start(TICK, sync_limit_ticks));
    let scope = unique_scope();
    let a = spawn_backend(config(&ensemble.ports(), &scope));
    let b = spawn_backend(config(&ensemble.ports(), &scope));
    let findings = a.backend.check().await.unwrap();
    assert!(findings.is_empty(), "{findings:?}");

    // The ttl is long because a member takes several seconds to start on a busy machine, and the
    // hold is not renewed during that time.
    let hold = attempt().with_ttl(TIMEOUT * 3);
    let granted = a.expect_granted(&hold).await;

    let leader = ensemble.leader();
    for member in [(leader + 1) % 3, leader] {
        ensemble.members()[member].kill();
        let renewed = a.renew_until_response(&hold, granted.token).await;
        assert_extended(renewed);
        assert_busy(b.acquire_until_response(&attempt()).await);
        block_in_place(|| ensemble.crash_and_restart(member));
    }

    let renewed = a.renew_until_response(&hold, granted.token).await;
    assert_extended(renewed);
}

/// Renews a hold until it is lost, and returns the latest deadline that the holder relied on.
async fn renew_until_lost(
    holder: &BackendHandle,
    hold: &AcquireRequest,
    granted: &HoldGrant,
    mut deadline: Instant,
) -> Instant {
    loop {
        let requested_at = Instant::now();
        match timeout(TTL / 6, holder.renew_until_response(hold, granted.token)).await {
            Ok(RenewResponse::Extended { valid_for, .. }) => {
                deadline = deadline.max(requested_at + valid_for.unwrap_or(TTL));
            }
            Ok(RenewResponse::NotOwner) => return deadline,
            Err(_) => {}
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// A member that is partitioned from the others still responds to pings. Its client must either
/// stop relying on its holds before the other members free them, or move to another member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_member_extends_no_hold() {
    // The partitioned member keeps serving its clients for longer than their holds last.
    let sync_limit_ticks = 40;
    let ensemble = block_in_place(|| ZookeeperEnsemble::start(TICK, sync_limit_ticks));
    assert_ne!(
        ensemble.leader(),
        0,
        "the first member starts last, so it should not be the leader"
    );

    let scope = unique_scope();
    let ports = ensemble.ports();

    // `bound` knows only the first member. `mobile` knows all of them, but initially reaches only
    // the first. `other` knows all but the first.
    let mut proxies = Vec::new();
    for port in &ports {
        proxies.push(TcpProxy::start(*port).await);
    }
    proxies[1..]
        .iter()
        .for_each(|proxy| proxy.set_fault(ProxyFault::DelayAll));
    let proxy_ports: Vec<_> = proxies.iter().map(TcpProxy::port).collect();
    let bound = spawn_backend(config(&ports[..1], &scope));
    let mobile = spawn_backend(config(&proxy_ports, &scope));
    let other = spawn_backend(config(&ports[1..], &scope));

    let bound_hold = attempt().with_key("bound");
    let mobile_hold = attempt().with_key("mobile");
    let mobile_grant = mobile.acquire_until_granted(&mobile_hold).await;
    proxies[1..]
        .iter()
        .for_each(|proxy| proxy.set_fault(ProxyFault::None));

    let requested_at = Instant::now();
    let granted = bound.expect_granted(&bound_hold).await;
    let deadline = requested_at + granted.valid_for.unwrap_or(TTL);

    ensemble.set_first_isolated(true);
    let partitioned_at = Instant::now();
    let successor = async {
        let next = other
            .acquire_until_granted(&attempt().with_key("bound"))
            .await;
        let taken_over_at = Instant::now();
        assert!(next.token > granted.token);
        let renewed = mobile
            .renew_until_response(&mobile_hold, mobile_grant.token)
            .await;
        assert_extended(renewed);
        other.expect_busy(&attempt().with_key("mobile")).await;
        ensemble.set_first_isolated(false);
        taken_over_at
    };

    let renewals = async {
        while partitioned_at.elapsed() < TTL {
            let _ = timeout(
                TTL / 6,
                mobile.renew_until_response(&mobile_hold, mobile_grant.token),
            )
            .await;
            sleep(Duration::from_millis(100)).await;
        }
    };

    let all = async {
        tokio::join!(
            successor,
            renew_until_lost(&bound, &bound_hold, &granted, deadline),
            renewals
        )
    };
    let (taken_over_at, deadline, ()) = timeout(2 * TIMEOUT, all)
        .await
        .expect("the hold should be lost");

    assert!(
        taken_over_at > deadline,
        "the key was freed {:?} early",
        deadline - taken_over_at
    );
}
