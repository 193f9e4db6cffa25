//! The state at the server: lost answers, unused records, deleted nodes and restored data.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use pawl_e2e::server::{
    distance::{Distance, round_trips},
    distinct_keys,
    proxy::Proxy,
    zookeeper::ZookeeperServer,
};
use pawl_lock::{
    Key, Ttl,
    backend::{AcquireRequest, AcquireResponse, CallOutcome, ReleaseRequest, RenewResponse},
    profile::BackendProfile,
};
use rand::RngExt as _;
use tempfile::TempDir;
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

use crate::backends::zookeeper::{
    bench::{PATIENCE, Sidecar, TICK, TTL, attempt, scope, shared},
    fixture::config,
};

/// Connections are cut while calls are in flight. A call that is repeated finds what its first try did.
#[tokio::test]
async fn an_outcome_that_was_lost_is_read_back() {
    let scope = scope();
    let proxy = Proxy::start(shared().port()).await;
    let (a, b) = (
        Sidecar::at(proxy.port(), &scope),
        Sidecar::at(shared().port(), &scope),
    );
    a.backend.check().await.unwrap();
    let cut = || async {
        let pause = rand::rng().random_range(0..4_000);
        sleep(Duration::from_micros(pause)).await;
        proxy.cut();
    };
    let start = Instant::now();
    let (mut repeated, mut round) = (0, 0);
    while repeated < 10 {
        assert!(start.elapsed() < PATIENCE, "{repeated} calls were repeated");
        round += 1;
        let hold = AcquireRequest {
            key: Key::try_new(&format!("round/{round}")).unwrap(),
            ..attempt()
        };
        let before = proxy.accepted();
        let (acquired, ()) = tokio::join!(a.backend.acquire(&hold), cut());
        let holders = b.backend.inspect(&hold.key).await.unwrap().holders;
        if let Err(error) = &acquired {
            assert!(
                holders.is_empty() || error.outcome() == CallOutcome::Unknown,
                "{error}"
            );
        }
        let granted = a.take_in_the_end(&hold).await;
        if let Some(holder) = holders.first() {
            assert_eq!(holder.token, Some(granted.token));
        }
        let release = ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key: hold.key.clone(),
            hold: hold.hold,
            mode: hold.mode,
            token: granted.token,
            next: None,
        };
        let (released, ()) = tokio::join!(a.backend.release(&release), cut());
        if let Ok(released) = released {
            assert!(released.was_owner, "the first try released it");
            let seen = b.backend.inspect(&hold.key).await.unwrap();
            assert!(seen.holders.is_empty(), "{seen:?}");
            repeated += usize::from(proxy.accepted() > before);
        }
    }
}

/// A heartbeat lives as long as its sidecar. A hold that the sidecar does not renew ends nevertheless, and the others last.
#[tokio::test]
async fn a_hold_that_is_not_renewed_ends_although_its_heartbeat_lives() {
    let scope = scope();
    let (a, b) = (
        Sidecar::at(shared().port(), &scope),
        Sidecar::at(shared().port(), &scope),
    );
    let (hold, kept) = (
        attempt(),
        AcquireRequest {
            key: Key::try_new("kept").unwrap(),
            ..attempt()
        },
    );
    a.renewed(&hold, &a.take(&hold).await).await;
    let granted = a.take(&kept).await;
    let taken = async {
        let start = Instant::now();
        b.take_in_the_end(&attempt()).await;
        assert!(start.elapsed() < TTL * 2, "{:?}", start.elapsed());
    };
    let renewals = async {
        loop {
            let renewed = a.renewed(&kept, &granted).await;
            assert!(
                matches!(renewed, RenewResponse::Extended { .. }),
                "{renewed:?}"
            );
            sleep(TTL / 4).await;
        }
    };
    tokio::select! {
        () = taken => {}
        () = renewals => {}
    }
}

/// The records of many keys that were used once are deleted. The record of a held key stays, and tokens climb.
#[tokio::test]
async fn many_distinct_keys_leave_nothing_behind() {
    let server = ZookeeperServer::start(TICK);
    let scope = scope();
    let mut configuration = config(&[server.port()], &scope);
    configuration.unused_after = Duration::from_secs(1);
    let other = Sidecar::at(server.port(), &scope);
    let key = |n: u32| Key::try_new(&format!("key/{n}")).unwrap();
    let held = AcquireRequest {
        key: key(0),
        ttl: Ttl::MAX,
        ..attempt()
    };
    other.take(&held).await;
    let use_once = async |n| {
        let hold = AcquireRequest {
            key: key(n),
            ..attempt()
        };
        let token = other.take(&hold).await.token;
        let release = ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key: hold.key.clone(),
            hold: hold.hold,
            mode: hold.mode,
            token,
            next: None,
        };
        assert!(other.backend.release(&release).await.unwrap().was_owner);
        token
    };
    let start = Instant::now();
    let last_key = distinct_keys();
    let tokens = stream::iter(1..=last_key)
        .map(use_once)
        .buffer_unordered(64);
    let last = tokens.collect::<Vec<_>>().await.into_iter().max().unwrap();
    let used = start.elapsed();
    let before = server.nodes();
    let sweeper = Sidecar::with(configuration);
    sweeper.backend.check().await.unwrap();
    let start = Instant::now();
    // The sweep has a node of its own.
    while server.nodes() > before + 1 - last_key as usize {
        let left = server.nodes();
        assert!(
            start.elapsed() < PATIENCE + used,
            "{left} of {before} nodes are left"
        );
        sleep(Duration::from_millis(100)).await;
    }
    eprintln!(
        "{last_key} keys were used in {used:?} and deleted {:?} later; {} nodes are left",
        start.elapsed(),
        server.nodes()
    );
    assert!(matches!(
        sweeper
            .backend
            .acquire(&AcquireRequest {
                key: key(0),
                ..attempt()
            })
            .await,
        Ok(AcquireResponse::Busy(_))
    ));
    let again = AcquireRequest {
        key: key(last_key),
        ..attempt()
    };
    assert!(sweeper.take(&again).await.token > last);
}

/// A node that was deleted and created anew reaches the version that a sidecar remembers of the old one, with a free key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_that_returns_after_a_deletion_is_not_written_on() {
    let server = block_in_place(|| ZookeeperServer::start(TICK));
    let mut configuration = config(&[server.port()], &scope());
    // It does not run, so no watch corrects what it remembers.
    let old: &dyn pawl_lock::Backend =
        &pawl_backends::zookeeper::Zookeeper::open(configuration.clone());
    let AcquireRequest {
        key,
        hold,
        mode,
        ttl,
        ..
    } = attempt();
    // This writes version 0 of a record without claims.
    old.abandon(&pawl_lock::backend::AbandonRequest {
        key,
        hold,
        mode,
        ttl,
    })
    .await
    .unwrap();
    configuration.unused_after = Duration::from_secs(1);
    let new = Sidecar::with(configuration);
    let start = Instant::now();
    while block_in_place(|| server.run(&["ls", "-R", "/pawl"])).contains("report-daily") {
        assert!(start.elapsed() < PATIENCE, "the record stays");
        sleep(Duration::from_secs(1)).await;
    }
    new.take(&attempt()).await;
    let acquired = old.acquire(&attempt()).await.unwrap();
    assert!(matches!(acquired, AcquireResponse::Busy(_)), "{acquired:?}");
}

/// Tokens climb when all nodes are deleted, and when the server goes on with an old copy of its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_climb_across_a_deletion_and_a_restore() {
    let server = block_in_place(|| ZookeeperServer::start(TICK));
    let scope = scope();
    let (a, b) = (
        Sidecar::at(server.port(), &scope),
        Sidecar::at(server.port(), &scope),
    );
    let mut last = a.take(&attempt()).await.token;
    server.run(&["deleteall", "/pawl"]);
    let backup = TempDir::new().unwrap();
    for round in 0..3 {
        let sidecar = if round % 2 == 0 { &b } else { &a };
        let hold = attempt();
        let token = sidecar.take_in_the_end(&hold).await.token;
        assert!(token > last, "{token} after {last}");
        last = token;
        if round < 2 {
            block_in_place(|| {
                server.kill();
                server.copy_data(backup.path(), round == 1);
                server.crash_and_restart();
            });
        }
        let release = ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key: hold.key.clone(),
            hold: hold.hold,
            mode: hold.mode,
            token,
            next: None,
        };
        let start = Instant::now();
        while sidecar.backend.release(&release).await.is_err() {
            assert!(start.elapsed() < PATIENCE, "it is not released");
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The cost of a lock is that of `docs/development/servers.md`.
#[tokio::test]
async fn a_cycle_costs_a_few_round_trips() {
    let scope = scope();
    let server = Distance::to(shared().port()).await;
    let sidecar = Sidecar::at(server.port(), &scope);
    let other = Sidecar::at(server.port(), &scope);
    let cycle = async |sidecar: &Sidecar, number: u32| {
        let hold = AcquireRequest {
            key: Key::try_new(&format!("key/{number}")).unwrap(),
            ..attempt()
        };
        let token = sidecar.take(&hold).await.token;
        let release = ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key: hold.key.clone(),
            hold: hold.hold,
            mode: hold.mode,
            token,
            next: None,
        };
        assert!(sidecar.backend.release(&release).await.unwrap().was_owner);
    };
    // New keys, known ones, and those that only another sidecar has used.
    for (sidecar, more) in [(&sidecar, 0), (&sidecar, 0), (&other, 1)] {
        let counted = round_trips(async |number| cycle(sidecar, number).await).await;
        assert_eq!(counted, BackendProfile::ZOOKEEPER.round_trips + more);
    }
}

/// Also if the notification is lost with its connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_notices_that_its_node_was_deleted() {
    use pawl_e2e::server::proxy::Fault;

    for fault in [Fault::None, Fault::Stall] {
        let (scope, proxy) = (scope(), Proxy::start(shared().port()).await);
        let a = Sidecar::at(proxy.port(), &scope);
        // So long that no read is due.
        let hold = AcquireRequest {
            ttl: Ttl::MAX,
            ..attempt()
        };
        let granted = a.take_in_the_end(&hold).await;
        a.renewed(&hold, &granted).await;
        let root = format!("/pawl/tests/{}", scope.as_str().replace('=', "%3D"));
        let nodes = block_in_place(|| shared().run(&["ls", "-R", &root]));
        let node = nodes.lines().find(|path| path.contains("report-daily"));
        proxy.set(fault);
        block_in_place(|| shared().run(&["delete", node.expect(&nodes)]));
        // In place of the next beat, which would find the connection silent.
        drop(a.backend.check().await);
        let start = Instant::now();
        while a.renewed(&hold, &granted).await != RenewResponse::NotOwner {
            assert!(start.elapsed() < PATIENCE, "{fault:?}: it is still held");
            sleep(Duration::from_millis(50)).await;
        }
    }
}
