//! Tests with a Redis Cluster: keys spread over all nodes, hash slots that migrate while a key is
//! held, and failing nodes. In this file, a slot is always a hash slot.

use std::{pin::pin, process::Command, time::Duration};

use pawl_backends::redis::RedisConfig;
use pawl_crds::conditions::reasons;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, assert_busy, assert_extended, is_wakeup,
        release_request, wait_for,
    },
    server::{
        redis::{RedisOptions, RedisServer},
        redis_cluster::RedisClusterSet,
    },
    stalls::StallMeter,
};
use pawl_lock::backend::{BackendEvent, CallOutcome, ErrorCategory};
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{
    HEAD_KEY, KEY, attempt, documented_acl_rules, login, open_backend, open_cluster_backend,
    start_server,
};
use crate::scenarios::stalls::STALL;

fn open_with_seeds(nodes: Vec<String>) -> BackendHandle {
    open_cluster_backend(RedisConfig::new(""), nodes)
}

/// The address of one node is enough to lock keys on all of them.
#[tokio::test]
async fn keys_are_spread_over_all_nodes() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let sidecar = open_with_seeds(set.addresses()[..1].to_vec());

    for number in 0..40 {
        let request = attempt().with_key(&format!("order/{number}"));
        let granted = sidecar.acquire_until_granted(&request).await;
        sidecar.release(&request, granted.token).await;
    }

    for node in set.primaries() {
        assert!(node.call_count("evalsha") + node.call_count("eval") > 0);
    }
    assert!(
        sidecar
            .backend
            .check()
            .await
            .unwrap()
            .iter()
            .all(|finding| !finding.is_fatal)
    );
}

/// A stranger who overhears a handover on one node can publish a forged copy on another, and the
/// copy may arrive first.
#[tokio::test]
async fn a_handover_is_only_a_hint() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let a = open_with_seeds(set.addresses());
    let mut b = open_with_seeds(set.addresses());
    b.start_background_task();

    let hold = attempt();
    let token = a.acquire_until_granted(&hold).await.token;
    let waiting = attempt().queued();
    b.expect_busy(&waiting).await;
    a.expect_released(&hold, token).await;

    b.expect_event(|event| is_wakeup(event, &hold.key)).await;
    let is_handover = |event: &BackendEvent| matches!(event, BackendEvent::Granted { .. });
    assert!(!b.events().iter().any(is_handover), "{:?}", b.events());
    assert!(b.expect_granted(&waiting).await.token > token);
}

/// Calls wait while their slot migrates. The hold, its waiter and its token all arrive at the new
/// node.
#[tokio::test]
async fn a_hold_survives_the_migration_of_its_slot() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let a = open_with_seeds(set.addresses());
    let mut b = open_with_seeds(set.addresses());
    b.start_background_task();

    let hold = attempt();
    let granted = a.acquire_until_granted(&hold).await;
    let (from, slot) = set.locate_key(HEAD_KEY);
    let to = (from + 1) % 3;

    let waiting = attempt().queued();
    b.expect_busy(&waiting).await;

    set.start_migration(slot, from, to);
    // Migrate only the head at first, so that neither node has both Redis keys of the lock.
    let port = set.primaries()[to].port().to_string();
    let _: String =
        set.primaries()[from].run(&["MIGRATE", "127.0.0.1", &port, HEAD_KEY, "0", "5000"]);
    let mut renewal = pin!(a.renew_until_response(&hold, granted.token));
    let early = timeout(Duration::from_millis(100), &mut renewal).await;
    assert!(early.is_err(), "the renewal did not wait for the migration");

    set.finish_migration(slot, from, to);
    assert_extended(renewal.await);
    let (owner, _) = set.locate_key(HEAD_KEY);
    assert_eq!(owner, to);

    b.expect_busy(&attempt()).await;
    a.release(&hold, granted.token).await;
    b.expect_event(|event| is_wakeup(event, &hold.key)).await;
    assert!(b.acquire_until_granted(&waiting).await.token > granted.token);
}

/// `MOVED` has an IPv6 address without brackets. It has no host if the client is to keep the one
/// that it has used.
#[tokio::test]
async fn a_redirect_is_followed_whatever_its_host() {
    let set = RedisClusterSet::start_with(
        Duration::from_mins(1),
        RedisOptions {
            directives: vec![
                "bind 127.0.0.1 ::1".to_owned(),
                "cluster-announce-ip ::1".to_owned(),
            ],
            ..RedisOptions::default()
        },
    );

    for (endpoint_type, host) in [("ip", "::1"), ("unknown-endpoint", "")] {
        for node in set.primaries() {
            let setting = "cluster-preferred-endpoint-type";
            let _: String = node.run(&["CONFIG", "SET", setting, endpoint_type]);
        }
        let sidecar = open_with_seeds(set.addresses());
        let hold = attempt();
        let granted = sidecar.acquire_until_granted(&hold).await;

        let (from, slot) = set.locate_key(HEAD_KEY);
        let to = (from + 1) % 3;
        set.start_migration(slot, from, to);
        set.finish_migration(slot, from, to);
        let moved = set.primaries()[from].try_run::<i64>(&["EXISTS", HEAD_KEY]);
        let address = format!("{host}:{}", set.primaries()[to].port());
        assert_eq!(moved.unwrap_err().redirect_node(), Some((&*address, slot)));

        assert_extended(sidecar.renew(&hold, granted.token).await);
        sidecar.expect_released(&hold, granted.token).await;
    }
}

/// The nodes name each other by host name, and one primary has none, so they call it `?`.
#[tokio::test]
async fn only_the_keys_of_a_primary_without_a_host_name_are_refused() {
    const SETTING: &str = "cluster-announce-hostname";
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let nodes = || set.primaries().iter().chain(set.replicas());
    let [named, nameless] = [0, 1].map(|shard| {
        let is_on_shard = |name: &String| {
            let head = HEAD_KEY.replace(KEY, name);
            set.locate_key(&head).0 == shard
        };
        let name = (0..100).map(|it| format!("key/{it}")).find(is_on_shard);
        attempt().with_key(&name.unwrap())
    });
    let assert_refused = async |sidecar: &BackendHandle| {
        let error = sidecar.expect_error(&nameless).await;
        assert_eq!(error.outcome(), CallOutcome::NotApplied);
        assert!(error.to_string().contains(SETTING), "{error}");
    };

    // This one learns of the primary from a redirect.
    let running = open_with_seeds(set.addresses()[..1].to_vec());
    let (_, slot) = set.locate_key(&HEAD_KEY.replace(KEY, nameless.key.as_str()));
    let move_slot = |from, to| {
        set.start_migration(slot, from, to);
        set.finish_migration(slot, from, to);
    };
    move_slot(1, 0);
    let token = running.acquire_until_granted(&named).await.token;

    for node in nodes().filter(|it| it.port() != set.primaries()[1].port()) {
        node.run::<()>(&["CONFIG", "SET", SETTING, "127.0.0.1"]);
    }
    for node in nodes() {
        let endpoint_type = "cluster-preferred-endpoint-type";
        node.run::<()>(&["CONFIG", "SET", endpoint_type, "hostname"]);
    }
    wait_for("the nodes to learn each other's names")
        .until(async || {
            let count = |node: &RedisServer| {
                let listed: String = node.run(&["CLUSTER", "NODES"]);
                listed.matches(",127.0.0.1").count()
            };
            nodes().all(|node| count(node) == 5)
        })
        .await;
    move_slot(0, 1);
    assert_refused(&running).await;
    assert_extended(running.renew(&named, token).await);

    // A seed is not trusted with its own address, because it may be a Service.
    for seed in &set.addresses()[..2] {
        let sidecar = open_with_seeds(vec![seed.clone()]);
        sidecar.acquire_until_response(&named).await;
        assert_refused(&sidecar).await;

        let findings = sidecar.backend.check().await.unwrap();
        let finding = findings.iter().find(|it| it.message.contains(SETTING));
        assert!(finding.is_some_and(|it| it.fails_acquires && !it.is_fatal));
        let error = sidecar.list_page("", None).await.unwrap_err();
        assert!(error.to_string().contains(SETTING), "{error}");
    }

    set.primaries()[1].run::<()>(&["CONFIG", "SET", SETTING, "127.0.0.1"]);
    running.acquire_until_granted(&nameless).await;
}

/// A node that is migrating a slot refuses commands for Redis keys that it does not have, even in
/// the middle of a script.
#[tokio::test]
async fn the_last_waiter_is_served_while_its_slot_migrates() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let sidecar = open_with_seeds(set.addresses());
    let hold = attempt();
    let granted = sidecar.acquire_until_granted(&hold).await;

    let waiting = attempt().queued();
    sidecar.acquire(&waiting).await;

    let (from, slot) = set.locate_key(HEAD_KEY);
    set.start_migration(slot, from, (from + 1) % 3);
    sidecar.expect_released(&hold, granted.token).await;
    set.finish_migration(slot, from, (from + 1) % 3);

    assert_eq!(sidecar.inspect(&hold.key).await.holders.len(), 1);
}

#[tokio::test]
async fn an_interrupted_resharding_is_explained() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let sidecar = open_with_seeds(set.addresses());
    let (from, slot) = set.locate_key(HEAD_KEY);
    set.start_migration(slot, from, (from + 1) % 3);

    let error = sidecar.expect_error(&attempt()).await;
    assert!(
        error.to_string().contains("redis-cli --cluster fix"),
        "{error}"
    );

    let fix = Command::new("redis-cli")
        .args(["--cluster", "fix", &set.addresses()[0]])
        .output()
        .unwrap();
    assert!(fix.status.success(), "{fix:?}");
    sidecar.expect_granted(&attempt()).await;
}

/// `redis-cli --cluster del-node` resets the node, and leaves it running. One sidecar still has it
/// in its map, and another has it as the first node of its policy.
#[tokio::test]
async fn a_node_without_slots_is_skipped() {
    let mut set = RedisClusterSet::start(Duration::from_mins(1));
    let (home, slot) = set.locate_key(HEAD_KEY);
    let added = set.add_shard();
    set.start_migration(slot, home, added);
    set.finish_migration(slot, home, added);

    let mut seeds = set.addresses();
    seeds.swap(0, added);
    let holder = open_with_seeds(seeds.clone());
    let hold = attempt();
    let granted = holder.expect_granted(&hold).await;

    let removed = set.remove_shard(added, home);
    for node in &removed {
        wait_for("the node to accept the reset")
            .until_ok(async || node.try_run::<String>(&["CLUSTER", "RESET"]))
            .await;
    }

    open_with_seeds(seeds).expect_busy(&attempt()).await;
    assert_extended(holder.renew_until_response(&hold, granted.token).await);
}

#[tokio::test]
async fn the_replica_of_a_dead_node_serves_its_keys() {
    let set = RedisClusterSet::start(Duration::from_millis(1000));
    let mut config = RedisConfig::new("");
    config.recovery_pause = false;
    let sidecar = open_cluster_backend(config, set.addresses());
    let hold = attempt();
    let granted = sidecar.acquire_until_granted(&hold).await;

    let (owner, _) = set.locate_key(HEAD_KEY);
    set.primaries()[owner].kill();
    let release = release_request(&hold, granted.token);
    wait_for("the replica to take over")
        .every(Duration::from_millis(50))
        .until_ok(async || sidecar.backend.release(&release).await)
        .await;
    let next = sidecar.acquire_until_granted(&attempt()).await;

    assert!(next.token > granted.token);
    let replica = &set.replicas()[owner];
    assert!(replica.call_count("evalsha") + replica.call_count("eval") > 0);
}

/// A sidecar that still waits for a frozen primary can get a second grant from it when it thaws.
#[tokio::test]
async fn a_primary_that_stalls_and_then_freezes_is_left_promptly() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let (owner, _) = set.locate_key(HEAD_KEY);
    let primary = &set.primaries()[owner];
    let replica = &set.replicas()[owner];

    let sidecar = open_with_seeds(set.addresses()).resending_after(Duration::from_secs(4));
    let hold = attempt();
    sidecar.acquire_until_granted(&hold).await;

    primary.pause();
    let end_stall = async {
        sleep(STALL).await;
        primary.resume();
    };
    let rival = attempt();
    tokio::join!(sidecar.acquire_until_response(&rival), end_stall);
    wait_for("the replica to have the hold")
        .until(async || !replica.run::<Vec<String>>(&["KEYS", HEAD_KEY]).is_empty())
        .await;

    primary.pause();
    let _: String = replica.run(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let start = Instant::now();
    let stalls = StallMeter::start();
    assert_busy(sidecar.acquire_until_response(&attempt()).await);

    let took = start.elapsed();
    assert!(
        took < hold.ttl.as_duration() / 4 + stalls.total(),
        "{took:?}"
    );
}

#[tokio::test]
async fn confusing_a_standalone_server_with_a_cluster_is_reported() {
    let standalone = start_server(&[]);
    let sidecar = open_with_seeds(vec![format!("127.0.0.1:{}", standalone.port())]);
    let error = sidecar.expect_error(&attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Config, "{error}");
    assert!(error.to_string().contains("redis.url"), "{error}");

    let set = RedisClusterSet::start(Duration::from_mins(1));
    // Even the node that serves this key is refused, because it does not serve most other keys.
    for node in set.primaries() {
        let sidecar = open_backend(RedisConfig::new(node.url()));
        let acquire_error = sidecar.expect_error(&attempt()).await;
        let check_error = sidecar.backend.check().await.unwrap_err();
        for error in [acquire_error, check_error] {
            assert_eq!(
                (error.category(), error.outcome(), error.reason()),
                (
                    ErrorCategory::Config,
                    CallOutcome::NotApplied,
                    Some(reasons::UNREACHABLE)
                ),
                "{error}"
            );
            assert!(error.to_string().contains("redis.cluster"), "{error}");
        }
    }
}

/// The documented permissions plus `+cluster|slots` are sufficient. Without that permission, the
/// error names it.
#[tokio::test]
async fn a_cluster_user_needs_one_more_permission() {
    let rules = documented_acl_rules("+eval");
    let user = |name: &str| format!("user {name} on >hunter2 {rules}");
    let set = RedisClusterSet::start_with(
        Duration::from_mins(1),
        RedisOptions {
            directives: vec![user("other"), user("pawl") + " +cluster|slots"],
            ..RedisOptions::default()
        },
    );
    let as_user = |name| {
        let mut config = RedisConfig::new("");
        config.credentials = login(Some(name), "hunter2");
        config.wait_replicas = 1;
        open_cluster_backend(config, set.addresses())
    };

    let sidecar = as_user("pawl");
    assert_eq!(sidecar.backend.check().await.unwrap(), []);
    let hold = attempt();
    let granted = sidecar.acquire_until_granted(&hold).await;
    sidecar.release(&hold, granted.token).await;

    let error = as_user("other").backend.check().await.unwrap_err();
    assert_eq!(
        (error.category(), error.reason()),
        (ErrorCategory::Config, Some(reasons::AUTH_FAILED))
    );
    assert!(error.to_string().contains("+cluster|slots"), "{error}");
}
