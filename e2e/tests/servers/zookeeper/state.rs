//! Tests of the state on the server, with lost responses, unused records, deleted nodes and
//! restored data.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use pawl_backends::zookeeper::Zookeeper;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, TIMEOUT, assert_extended, release_request, wait_for,
    },
    server::{
        distinct_key_count,
        proxy::{ProxyFault, ROUND_TRIP_TIME, TcpProxy, count_round_trips},
        zookeeper::ZookeeperServer,
    },
};
use pawl_lock::{
    Ttl,
    backend::{CallOutcome, RenewResponse},
    profile::BackendProfile,
};
use rand::RngExt as _;
use tempfile::TempDir;
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

use super::fixture::{
    TICK, TTL, attempt, config, shared_server, spawn_backend, spawn_backend_at, unique_scope,
};

/// Connections are cut while calls are in flight. A retried call finds out what its first try did.
#[tokio::test]
async fn an_outcome_that_was_lost_is_read_back() {
    let scope = unique_scope();
    let proxy = TcpProxy::start(shared_server().port()).await;
    let a = spawn_backend_at(proxy.port(), &scope);
    let b = spawn_backend_at(shared_server().port(), &scope);
    a.backend.check().await.unwrap();
    let cut_soon = || async {
        let pause = rand::rng().random_range(0..4_000);
        sleep(Duration::from_micros(pause)).await;
        proxy.close_connections();
    };

    let start = Instant::now();
    let mut retried = 0;
    let mut round = 0;
    while retried < 10 {
        assert!(
            start.elapsed() < TIMEOUT,
            "only {retried} calls were retried"
        );
        round += 1;
        let hold = attempt().with_key(&format!("round/{round}"));

        let before = proxy.accepted_count();
        let (acquired, ()) = tokio::join!(a.backend.acquire(&hold), cut_soon());
        let holders = b.inspect(&hold.key).await.holders;
        if let Err(error) = &acquired {
            assert!(
                holders.is_empty() || error.outcome() == CallOutcome::Unknown,
                "{error}"
            );
        }

        let granted = a.acquire_until_granted(&hold).await;
        if let Some(holder) = holders.first() {
            assert_eq!(holder.token, Some(granted.token));
        }

        let release = release_request(&hold, granted.token);
        let (released, ()) = tokio::join!(a.backend.release(&release), cut_soon());
        if let Ok(released) = released {
            assert!(
                released.was_owner,
                "a retried release should report the result of its first try"
            );
            let inspection = b.inspect(&hold.key).await;
            assert!(inspection.holders.is_empty(), "{inspection:?}");
            retried += usize::from(proxy.accepted_count() > before);
        }
    }
}

/// A heartbeat lives as long as its sidecar. Even so, a hold that the sidecar stops renewing
/// expires, while its other holds survive.
#[tokio::test]
async fn a_hold_that_is_not_renewed_expires_although_its_heartbeat_lives() {
    let scope = unique_scope();
    let a = spawn_backend_at(shared_server().port(), &scope);
    let b = spawn_backend_at(shared_server().port(), &scope);
    let hold = attempt();
    let kept = attempt().with_key("kept");
    let granted = a.expect_granted(&hold).await;
    a.renew_until_response(&hold, granted.token).await;
    let granted = a.expect_granted(&kept).await;

    let takeover = async {
        let start = Instant::now();
        b.acquire_until_granted(&attempt()).await;
        assert!(start.elapsed() < TTL * 2, "{:?}", start.elapsed());
    };
    let renewals = async {
        loop {
            let renewed = a.renew_until_response(&kept, granted.token).await;
            assert_extended(renewed);
            sleep(TTL / 4).await;
        }
    };
    tokio::select! {
        () = takeover => {}
        () = renewals => {}
    }
}

/// The records of many keys that were used only once are deleted. The record of a held key remains,
/// and tokens keep increasing.
#[tokio::test]
async fn many_distinct_keys_leave_nothing_behind() {
    let server = ZookeeperServer::start(TICK);
    let scope = unique_scope();
    let mut sweeper_config = config(&[server.port()], &scope);
    sweeper_config.unused_after = Duration::from_secs(1);
    let other = spawn_backend_at(server.port(), &scope);

    let attempt_for = |number: u32| attempt().with_key(&format!("key/{number}"));
    let held = attempt_for(0).with_ttl(Ttl::MAX.as_duration());
    other.expect_granted(&held).await;

    let use_once = async |number| {
        let hold = attempt_for(number);
        let token = other.expect_granted(&hold).await.token;
        other.expect_released(&hold, token).await;
        token
    };
    let start = Instant::now();
    let last_key = distinct_key_count();
    let tokens = stream::iter(1..=last_key)
        .map(use_once)
        .buffer_unordered(64);
    let last = tokens.collect::<Vec<_>>().await.into_iter().max().unwrap();
    let usage_time = start.elapsed();
    let before = server.znode_count();

    let sweeper = spawn_backend(sweeper_config);
    sweeper.backend.check().await.unwrap();
    let start = Instant::now();
    // The records of all used keys disappear, and the sweep adds one node for the floor.
    let max_nodes = before + 1 - last_key as usize;
    wait_for(&format!("{before} nodes to shrink to {max_nodes}"))
        .within(TIMEOUT + usage_time)
        .every(Duration::from_millis(100))
        .until_ok(async || {
            let nodes = server.znode_count();
            if nodes <= max_nodes {
                Ok(())
            } else {
                Err(nodes)
            }
        })
        .await;

    eprintln!(
        "{last_key} keys were used in {usage_time:?} and deleted {:?} later; {} nodes are left",
        start.elapsed(),
        server.znode_count()
    );

    sweeper.expect_busy(&attempt_for(0)).await;
    let again = attempt_for(last_key);
    assert!(sweeper.expect_granted(&again).await.token > last);
}

/// A sidecar has cached a free record. Its node is deleted and recreated, and reaches the cached
/// version again with a holder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_cached_before_a_deletion_is_not_trusted() {
    let server = block_in_place(|| ZookeeperServer::start(TICK));
    let mut config = config(&[server.port()], &unique_scope());

    // This backend has no background task, so no watch corrects its cache.
    let old = BackendHandle::new(Arc::new(Zookeeper::open(config.clone())));
    // This writes version 0 of a record without claims.
    old.abandon(&attempt()).await;

    config.unused_after = Duration::from_secs(1);
    let new = spawn_backend(config);
    wait_for("the record to be swept")
        .every(Duration::from_secs(1))
        .until(async || {
            !block_in_place(|| server.run_cli(&["ls", "-R", "/pawl"])).contains("report-daily")
        })
        .await;

    new.expect_granted(&attempt()).await;
    old.expect_busy(&attempt()).await;
}

/// Tokens keep increasing when all nodes are deleted, and when the server restarts from an old copy
/// of its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_increase_across_a_deletion_and_a_restore() {
    let server = block_in_place(|| ZookeeperServer::start(TICK));
    let scope = unique_scope();
    let a = spawn_backend_at(server.port(), &scope);
    let b = spawn_backend_at(server.port(), &scope);
    let mut last = a.expect_granted(&attempt()).await.token;

    server.run_cli(&["deleteall", "/pawl"]);
    let backup = TempDir::new().unwrap();
    for round in 0..3 {
        let sidecar = if round % 2 == 0 { &b } else { &a };
        let hold = attempt();
        let token = sidecar.acquire_until_granted(&hold).await.token;
        assert!(token > last, "{token} after {last}");
        last = token;

        // The first round backs the data up, and the second restores it.
        if round < 2 {
            let is_restore = round == 1;
            block_in_place(|| {
                server.kill();
                server.copy_data(backup.path(), is_restore);
                server.crash_and_restart();
            });
        }

        let release = release_request(&hold, token);
        wait_for("the release to succeed")
            .until_ok(async || sidecar.backend.release(&release).await)
            .await;
    }
}

/// Locking a key costs what `docs/development/servers.md` states.
#[tokio::test]
async fn a_cycle_costs_a_few_round_trips() {
    let scope = unique_scope();
    let latency_proxy = TcpProxy::start_with_delay(shared_server().port(), ROUND_TRIP_TIME).await;
    let sidecar = spawn_backend_at(latency_proxy.port(), &scope);
    let other = spawn_backend_at(latency_proxy.port(), &scope);
    let cycle = async |sidecar: &BackendHandle, number: u32| {
        let hold = attempt().with_key(&format!("key/{number}"));
        let token = sidecar.expect_granted(&hold).await.token;
        sidecar.expect_released(&hold, token).await;
    };

    // The rounds use new keys, cached keys, and keys that only another sidecar has used.
    for (sidecar, extra_round_trips) in [(&sidecar, 0), (&sidecar, 0), (&other, 1)] {
        let counted = count_round_trips(async |number| cycle(sidecar, number).await).await;
        assert_eq!(
            counted,
            BackendProfile::ZOOKEEPER.round_trips + extra_round_trips
        );
    }
}

/// The holder notices the deletion even if the notification is lost together with its connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_notices_that_its_node_was_deleted() {
    for fault in [ProxyFault::None, ProxyFault::StallExisting] {
        let scope = unique_scope();
        let proxy = TcpProxy::start(shared_server().port()).await;
        let a = spawn_backend_at(proxy.port(), &scope);
        // The ttl is so long that no periodic read is due during the test.
        let hold = attempt().with_ttl(Ttl::MAX.as_duration());
        let granted = a.acquire_until_granted(&hold).await;
        a.renew_until_response(&hold, granted.token).await;

        let root = format!("/pawl/tests/{}", scope.as_str().replace('=', "%3D"));
        let nodes = block_in_place(|| shared_server().run_cli(&["ls", "-R", &root]));
        let node = nodes.lines().find(|path| path.contains("report-daily"));
        proxy.set_fault(fault);
        block_in_place(|| shared_server().run_cli(&["delete", node.expect(&nodes)]));

        // This check stands in for the next beat, which would detect the silent connection.
        drop(a.backend.check().await);
        wait_for(&format!(
            "the holder to notice the deletion, with the fault {fault:?}"
        ))
        .every(Duration::from_millis(50))
        .until(async || {
            a.renew_until_response(&hold, granted.token).await == RenewResponse::NotOwner
        })
        .await;
    }
}
