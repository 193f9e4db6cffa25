//! A Redis Cluster: keys on all nodes, slots that move under a hold, nodes that fail.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use pawl_backends::redis::{RedisCluster, RedisConfig};
use pawl_crds::conditions::reasons;
use pawl_e2e::server::{cluster::RedisClusterSet, redis::RedisOptions};
use pawl_lock::{
    Backend, Key,
    backend::{
        AcquireRequest, AcquireResponse, BackendEvent, CallOutcome, ErrorCategory, EventHandler,
        HoldGrant, QueueEntry, RenewResponse,
    },
};
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::bench::{
    PATIENCE, attempt, configured, configured_cluster, documented_rights, fails, login, release,
    renewal, server,
};

const LOCK: &str = "pawl:{faults/redis|key/a}";

fn cluster(nodes: Vec<String>) -> Arc<RedisCluster> {
    configured_cluster(RedisConfig::new(""), nodes)
}

async fn take(backend: &RedisCluster, request: &AcquireRequest) -> HoldGrant {
    let start = Instant::now();
    loop {
        match Backend::acquire(backend, request).await {
            Ok(AcquireResponse::Granted(granted)) => return granted,
            other => assert!(start.elapsed() < PATIENCE, "not granted: {other:?}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn is_free(backend: &RedisCluster) -> bool {
    let tried = Backend::acquire(backend, &attempt()).await.unwrap();
    matches!(tried, AcquireResponse::Granted(_))
}

struct EventSender(UnboundedSender<BackendEvent>);

impl EventHandler for EventSender {
    fn notify(&self, event: BackendEvent) {
        drop(self.0.send(event));
    }
}

async fn turn(events: &mut UnboundedReceiver<BackendEvent>) {
    let turn = async {
        while !matches!(
            events.recv().await,
            Some(BackendEvent::MayBeFree { .. } | BackendEvent::Granted { .. })
        ) {}
    };
    timeout(PATIENCE, turn)
        .await
        .expect("the waiter is notified");
}

/// The address of one node is enough to lock keys on all of them.
#[tokio::test]
async fn keys_lie_on_all_nodes() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let backend = cluster(set.nodes()[..1].to_vec());
    for number in 0..40 {
        let request = AcquireRequest {
            key: Key::try_new(&format!("order/{number}")).unwrap(),
            ..attempt()
        };
        let granted = take(&backend, &request).await;
        backend.release(&release(&request, granted)).await.unwrap();
    }
    for node in set.primaries() {
        assert!(node.calls("evalsha") + node.calls("eval") > 0);
    }
    assert!(
        backend
            .check()
            .await
            .unwrap()
            .iter()
            .all(|finding| !finding.is_fatal)
    );
}

/// Calls wait while their slot is moved. The hold, its waiter and its token arrive at the new node.
#[tokio::test]
async fn a_hold_survives_the_move_of_its_slot() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let (a, b) = (cluster(set.nodes()), cluster(set.nodes()));
    let (sender, mut events) = unbounded_channel();
    let mut running = JoinSet::new();
    running.spawn(Arc::clone(&b).run(Arc::new(EventSender(sender))));
    let hold = attempt();
    let granted = take(&a, &hold).await;
    let (from, slot) = set.owner(LOCK);
    let to = (from + 1) % 3;
    let waiting = AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: Duration::from_mins(1),
            sequence: 0,
        }),
        ..attempt()
    };
    let answer = Backend::acquire(&*b, &waiting).await.unwrap();
    assert!(matches!(answer, AcquireResponse::Busy(_)), "{answer:?}");

    set.begin_move(slot, from, to);
    // The head moves first, so that neither node has both names.
    let port = set.primaries()[to].port().to_string();
    let _: String = set.primaries()[from].run(&["MIGRATE", "127.0.0.1", &port, LOCK, "0", "5000"]);
    let mut renewing = JoinSet::new();
    renewing.spawn({
        let (a, renewal) = (Arc::clone(&a), renewal(&hold, granted));
        async move {
            let start = Instant::now();
            loop {
                match Backend::renew(&*a, &renewal).await {
                    Ok(renewed) => break renewed,
                    Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
                }
            }
        }
    });
    sleep(Duration::from_millis(100)).await;
    assert!(renewing.try_join_next().is_none(), "it waits for the slot");
    set.end_move(slot, from, to);
    let renewed = renewing.join_next().await.unwrap().unwrap();
    assert!(
        matches!(renewed, RenewResponse::Extended { .. }),
        "{renewed:?}"
    );
    assert_eq!(set.owner(LOCK).0, to);

    assert!(!is_free(&b).await);
    a.release(&release(&hold, granted)).await.unwrap();
    turn(&mut events).await;
    assert!(take(&b, &waiting).await.token > granted.token);
}

/// A node that moves a slot refuses commands for names that it does not have, also in the middle of a script.
#[tokio::test]
async fn the_last_waiter_is_served_while_its_slot_moves() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let backend = cluster(set.nodes());
    let hold = attempt();
    let granted = take(&backend, &hold).await;
    let waiting = AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: Duration::from_mins(1),
            sequence: 0,
        }),
        ..attempt()
    };
    Backend::acquire(&*backend, &waiting).await.unwrap();
    let (from, slot) = set.owner(LOCK);
    set.begin_move(slot, from, (from + 1) % 3);
    let released = backend.release(&release(&hold, granted)).await;
    assert!(released.unwrap().was_owner);
    set.end_move(slot, from, (from + 1) % 3);
    assert_eq!(backend.inspect(&hold.key).await.unwrap().holders.len(), 1);
}

#[tokio::test]
async fn the_replica_of_a_dead_node_serves_its_keys() {
    let set = RedisClusterSet::start(Duration::from_millis(1000));
    let backend = cluster(set.nodes());
    let hold = attempt();
    let granted = take(&backend, &hold).await;
    let (owner, _) = set.owner(LOCK);
    set.primaries()[owner].kill();
    let start = Instant::now();
    let next = loop {
        let released = backend.release(&release(&hold, granted)).await;
        if released.is_ok() {
            break take(&backend, &attempt()).await;
        }
        assert!(start.elapsed() < PATIENCE * 2, "{released:?}");
        sleep(Duration::from_millis(50)).await;
    };
    assert!(next.token > granted.token);
    let replica = &set.replicas()[owner];
    assert!(replica.calls("evalsha") + replica.calls("eval") > 0);
}

#[tokio::test]
async fn a_server_of_the_other_kind_is_named() {
    let alone = server(&[]);
    let backend = cluster(vec![format!("127.0.0.1:{}", alone.port())]);
    let error = Backend::acquire(&*backend, &attempt()).await.unwrap_err();
    assert_eq!(error.category(), ErrorCategory::Config, "{error}");
    assert!(error.to_string().contains("redis.url"), "{error}");

    let set = RedisClusterSet::start(Duration::from_mins(1));
    // The node that serves the key is refused too, because it does not serve most other keys.
    for node in set.primaries() {
        let backend = configured(RedisConfig::new(node.url()));
        let called = fails(&backend, &attempt()).await;
        let checked = backend.check().await.unwrap_err();
        for error in [called, checked] {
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

/// The state that the users of some keys share.
struct Load {
    is_over: AtomicBool,
    granted: AtomicU64,
    /// Whether a key is held, and its last token.
    keys: [Mutex<(bool, u64)>; 24],
}

impl Load {
    /// Waits for `more` grants.
    async fn until_granted(&self, more: u64) {
        let enough = self.granted.load(Ordering::Relaxed) + more;
        for _ in 0..3000 {
            if self.granted.load(Ordering::Relaxed) >= enough {
                return;
            }
            sleep(Duration::from_millis(10)).await;
        }
        panic!("the users get no locks");
    }

    /// Locks one key after another until the end. Each call must succeed, and each hold must be the only one.
    async fn run(self: Arc<Self>, backend: Arc<RedisCluster>) {
        let mut running = JoinSet::new();
        let (sender, _events) = unbounded_channel();
        running.spawn(Arc::clone(&backend).run(Arc::new(EventSender(sender))));
        while !self.is_over.load(Ordering::Relaxed) {
            let number = rand::random_range(0..self.keys.len());
            let request = AcquireRequest {
                key: Key::try_new(&format!("load/{number}")).unwrap(),
                ..attempt()
            };
            let acquired = Backend::acquire(&*backend, &request).await;
            let AcquireResponse::Granted(granted) = acquired.expect("a lock can be asked for")
            else {
                continue;
            };
            let token = granted.token.get();
            let (was_held, last) =
                std::mem::replace(&mut *self.keys[number].lock().unwrap(), (true, token));
            assert!(!was_held && token > last, "{token} after {last}");
            sleep(Duration::from_millis(1)).await;
            self.keys[number].lock().unwrap().0 = false;
            let released = backend.release(&release(&request, granted)).await;
            assert!(released.expect("a lock can be released").was_owner);
            self.granted.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A new node takes over the locks of another, and leaves again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_while_a_node_is_added_and_another_removed() {
    let mut set = RedisClusterSet::start(Duration::from_mins(1));
    let load = Arc::new(Load {
        is_over: AtomicBool::new(false),
        granted: AtomicU64::new(0),
        keys: std::array::from_fn(|_| Mutex::default()),
    });
    let mut users = JoinSet::new();
    for _ in 0..3 {
        users.spawn(Arc::clone(&load).run(cluster(set.nodes())));
    }
    let new = set.add();
    set.move_used_slots(0, new);
    sleep(Duration::from_millis(300)).await;
    let used = &set.primaries()[new];
    assert!(used.calls("evalsha") + used.calls("eval") > 10);
    let removed = set.remove(new, 1);
    // Each user has to learn of the move before the node ends.
    load.until_granted(600).await;
    drop(removed);
    load.until_granted(100).await;
    load.is_over.store(true, Ordering::Relaxed);
    users.join_all().await;
}

/// The documented rights suffice, and a missing one is named.
#[tokio::test]
async fn the_user_of_a_cluster_needs_one_more_right() {
    let rights = documented_rights("+eval");
    let user = |more: &str| format!("user {more} on >hunter2 {rights}");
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
        configured_cluster(config, set.nodes())
    };
    let backend = as_user("pawl");
    assert_eq!(backend.check().await.unwrap(), []);
    let hold = attempt();
    let granted = take(&backend, &hold).await;
    backend.release(&release(&hold, granted)).await.unwrap();
    let error = as_user("other").check().await.unwrap_err();
    assert_eq!(
        (error.category(), error.reason()),
        (ErrorCategory::Config, Some(reasons::AUTH_FAILED))
    );
    assert!(error.to_string().contains("+cluster|slots"), "{error}");
}
