//! The rows of `docs/backends/redis.md` for a single Redis, Sentinel and Cluster.

use std::{
    process::{Command, ExitStatus},
    slice,
    time::Duration,
};

use pawl_e2e::{
    harness::wait_for,
    nemesis::steady::{CONTENDED_KEY, LEADER_KEY},
    server::{
        proxy::{ProxyFault, TcpProxy},
        redis::RedisServer,
        redis_cluster::RedisClusterSet,
        replication::ReplicationPair,
        sentinel::SentinelSet,
    },
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call, retry_until_status},
    },
};
use serde_json::{Value, json};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use super::fixture::{sentinel_spec, start_production_sentinels, start_server};
use crate::scenarios::{
    edits::edit_backend,
    maintenance::{Maintenance, MaintenanceReport},
};

/// How long a server that restarts is down.
const DOWNTIME: Duration = Duration::from_secs(2);
/// The longest time without a grant that counts as no interruption.
const NO_GAP: Duration = Duration::from_secs(1);
/// The longest time that sidecars need to reconnect and retry.
const RETRY_TIME: Duration = Duration::from_secs(3);
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// The recovery pause is as long as the longest ttl in use.
const RECOVERY_PAUSE: Duration = DEFAULT_TTL;

fn single_spec(server: &RedisServer) -> Value {
    json!({"backend": server.backend()})
}

fn cluster_spec(set: &RedisClusterSet) -> Value {
    let ports = set.primaries().iter().map(RedisServer::port);
    json!({"backend": RedisClusterSet::backend_at(ports)})
}

/// Turns off the recovery pause, as for a procedure that loses no write.
fn without_pause(mut spec: Value) -> Value {
    spec["backend"]["redis"]["recoveryPause"] = "Disabled".into();
    spec
}

/// Restarts a server. `persistence` is `SAVE`, as with Redis's default settings, or `NOSAVE`.
pub(crate) async fn restart(server: &RedisServer, persistence: &str) {
    let closed = server
        .try_run::<()>(&["SHUTDOWN", persistence])
        .unwrap_err();
    assert!(closed.is_io_error(), "{closed}");

    sleep(DOWNTIME).await;
    server.kill();
    server.restart();
}

/// Measures the rows that are the same for one server and for Redlock's nodes.
pub(crate) async fn back_up_and_rotate_password(
    backend: &str,
    mut spec: Value,
    servers: &[RedisServer],
) {
    let run_on_all = |command: &[&str]| {
        for server in servers {
            server.run::<()>(command);
        }
    };
    run_on_all(&["ACL", "SETUSER", "pawl", "on", ">old", "~*", "&*", "+@all"]);
    spec["backend"][backend]["credentialsSecretRef"] = json!({"name": "redis", "username": "pawl"});

    let scenario = Maintenance::start_with_password(&spec, "old").await;
    run_on_all(&["BGSAVE"]);
    assert_unnoticed(&scenario.finish(&format!("{backend}: take a backup")).await);

    let scenario = Maintenance::start_with_password(&spec, "old").await;
    run_on_all(&["ACL", "SETUSER", "pawl", ">new"]);
    scenario.rotate_password("new");
    run_on_all(&["ACL", "SETUSER", "pawl", "<old"]);
    run_on_all(&["CLIENT", "KILL", "USER", "pawl"]);
    assert_unnoticed(
        &scenario
            .finish(&format!("{backend}: rotate a password"))
            .await,
    );
}

#[track_caller]
pub(crate) fn assert_unnoticed(report: &MaintenanceReport) {
    report.assert_harmless();
    report.assert_gaps_within(NO_GAP);
}

#[tokio::test]
async fn single_backup_and_password() {
    let server = start_server(&[]);
    back_up_and_rotate_password("redis", single_spec(&server), slice::from_ref(&server)).await;
}

#[tokio::test]
async fn single_restart() {
    let server = start_server(&[]);
    let scenario = Maintenance::start(&single_spec(&server)).await;

    restart(&server, "SAVE").await;

    let report = scenario.finish("redis: restart").await;
    report.assert_harmless();
    report.assert_gaps_within(DOWNTIME + RETRY_TIME + RECOVERY_PAUSE);
}

#[tokio::test]
async fn single_restart_without_the_recovery_pause() {
    let server = start_server(&[]);
    let scenario = Maintenance::start(&without_pause(single_spec(&server))).await;

    restart(&server, "SAVE").await;

    let report = scenario.finish("redis: restart, no recovery pause").await;
    report.assert_harmless();
    report.assert_gaps_within(DOWNTIME + RETRY_TIME);
}

#[tokio::test]
async fn single_restart_without_data() {
    let server = start_server(&[]);
    let scenario = Maintenance::start(&single_spec(&server)).await;

    restart(&server, "NOSAVE").await;

    let report = scenario.finish("redis: restart without data").await;
    assert!(!report.lost_leases.is_empty(), "{report:#?}");
    assert_eq!(report.violations, []);
    report.assert_gaps_within(DOWNTIME + RETRY_TIME + RECOVERY_PAUSE);
}

/// Fails over without pausing the writes. Returns the result of [`try_late_key`].
async fn fail_over(set: &SentinelSet, scenario: &Maintenance) -> Duration {
    set.promote_replica();
    try_late_key(set, scenario).await
}

/// Tries a key right after a promotion, when the Sentinels still name the old primary. Returns for
/// how long that key had two holders.
async fn try_late_key(set: &SentinelSet, scenario: &Maintenance) -> Duration {
    let first = &scenario.sidecars[0];
    let second = &scenario.sidecars[1];
    let path = SidecarProcess::lock_path("late");

    let grant = call(first, "POST", &path, "").await;
    set.wait_for_agreement();
    let Some(id) = grant.body["leaseId"].as_str() else {
        return Duration::ZERO;
    };
    if call(second, "POST", &path, r#"{"wait":"2s"}"#).await.status != 200 {
        return Duration::ZERO;
    }

    let granted_at = Instant::now();
    retry_until_status(first, ("GET", &format!("/v1/leases/{id}"), ""), 410).await;
    granted_at.elapsed()
}

/// Runs the script of `docs/backends/redis.md`, with ports instead of host names, as the hook of
/// `server`.
async fn run_failover_script(set: &SentinelSet, server: &RedisServer) -> ExitStatus {
    let page = include_str!("../../../../docs/backends/redis.md");
    let mut blocks = page.split("```").filter_map(|it| it.strip_prefix("sh\n"));
    let port = |server: &RedisServer| server.port().to_string();
    let script = blocks
        .find(|block| block.contains("SENTINEL FAILOVER"))
        .unwrap()
        .replace("SENTINEL -p 26379", &set.ports()[0].to_string())
        .replace("PRIMARY", &port(server))
        .replace("REPLICA_1", &port(set.second_replica().unwrap()))
        .replace("REPLICA_2", &port(set.initial_replica()))
        .replace(" -h ", " -p ");

    let run = move || {
        Command::new("timeout")
            .args(["60", "sh", "-c", &script])
            .status()
    };
    spawn_blocking(run).await.unwrap().unwrap()
}

async fn pause_and_fail_over(set: &SentinelSet, scenario: &Maintenance) {
    let late_key = async {
        wait_for_info(set.initial_replica(), "role:master").await;
        try_late_key(set, scenario).await
    };

    let script = run_failover_script(set, set.initial_primary());
    let (status, overlap) = tokio::join!(script, late_key);
    assert!(status.success());
    assert_eq!(overlap, Duration::ZERO);
}

async fn wait_for_info(server: &RedisServer, line: &str) {
    let info = || server.try_run::<String>(&["INFO", "replication"]);
    wait_for(line)
        .until(async || info().is_ok_and(|info| info.contains(line)))
        .await;
}

/// Keeps all further writes from both replicas, until the fault of the returned proxy is cleared.
async fn delay_replication(set: &SentinelSet) -> TcpProxy {
    let link = TcpProxy::start(set.initial_primary().port()).await;
    for replica in [set.initial_replica(), set.second_replica().unwrap()] {
        replica.run::<()>(&["REPLICAOF", "127.0.0.1", &link.port().to_string()]);
        wait_for_info(replica, "master_link_status:up").await;
    }

    link.set_fault(ProxyFault::DelayResponses);
    link
}

#[tokio::test]
async fn sentinel_failover() {
    let set = start_production_sentinels();
    let scenario = Maintenance::start(&sentinel_spec(&set)).await;

    assert_eq!(fail_over(&set, &scenario).await, Duration::ZERO);

    // Whether a short lease is lost depends on when its sidecar moves.
    let report = scenario.finish("sentinel: planned failover").await;
    assert_eq!(report.violations, []);
    report.assert_gaps_within(RECOVERY_PAUSE + RETRY_TIME);
}

#[tokio::test]
async fn sentinel_failover_with_paused_writes() {
    let set = start_production_sentinels();
    let scenario = Maintenance::start(&sentinel_spec(&set)).await;

    pause_and_fail_over(&set, &scenario).await;

    let report = scenario.finish("sentinel: planned failover, paused").await;
    report.assert_harmless();
    report.assert_gaps_within(Duration::from_secs(5) + RECOVERY_PAUSE);
}

#[tokio::test]
async fn sentinel_failover_with_paused_writes_and_no_recovery_pause() {
    let set = start_production_sentinels();
    let scenario = Maintenance::start(&without_pause(sentinel_spec(&set))).await;

    pause_and_fail_over(&set, &scenario).await;

    let report = scenario.finish("sentinel: paused, no recovery pause").await;
    report.assert_harmless();
    report.assert_gaps_within(Duration::from_secs(5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sentinel_failover_waits_for_lagging_replicas() {
    let set = start_production_sentinels();
    let scenario = Maintenance::start(&without_pause(sentinel_spec(&set))).await;
    let sidecar = &scenario.sidecars[0];
    let job = format!("/v1/once/{POLICY_NAME}/job");
    let start_job = async || call(sidecar, "POST", &job, r#"{"occurrence":"1"}"#).await;

    let link = delay_replication(&set).await;
    let (lease, _) = acquire(sidecar, "recent", "").await;
    let run = start_job().await.body;
    let done = format!("/v1/leases/{}?done=true", run["leaseId"].as_str().unwrap());
    call(sidecar, "DELETE", &done, "").await;
    let skipped = start_job().await.status;
    assert_ne!(skipped, 200);

    // The rest of the script's 2 s is for its last polls.
    let catch_up = async {
        sleep(Duration::from_millis(1_200)).await;
        link.set_fault(ProxyFault::None);
    };
    tokio::join!(pause_and_fail_over(&set, &scenario), catch_up);

    scenario.settle().await;
    assert_eq!(call(sidecar, "GET", &lease, "").await.status, 200);
    assert_eq!(start_job().await.status, skipped);
    scenario
        .finish("sentinel: lagging replicas")
        .await
        .assert_harmless();
}

#[tokio::test]
async fn sentinel_failover_gives_up_on_stalled_replicas() {
    let set = start_production_sentinels();
    let scenario = Maintenance::start(&sentinel_spec(&set)).await;
    let _link = delay_replication(&set).await;
    acquire(&scenario.sidecars[0], "recent", "").await;

    let status = run_failover_script(&set, set.initial_primary()).await;
    assert_eq!(status.code(), Some(1));

    let report = scenario.finish("sentinel: stalled replicas").await;
    report.assert_harmless();
    report.assert_gaps_within(Duration::from_secs(5));
    wait_for_info(set.initial_replica(), "role:slave").await;
}

/// All pods of a StatefulSet have the same hook.
#[tokio::test]
async fn sentinel_failover_script_does_nothing_on_a_replica() {
    let set = start_production_sentinels();

    let status = run_failover_script(&set, set.second_replica().unwrap()).await;

    assert_eq!(status.code(), Some(0));
    assert_no_promotion(&set);
}

#[tokio::test]
async fn sentinel_failover_script_fails_if_its_login_is_refused() {
    let set = start_production_sentinels();
    let primary = set.initial_primary();
    primary.run::<()>(&["CONFIG", "SET", "requirepass", "secret"]);

    let status = run_failover_script(&set, primary).await;

    assert_eq!(status.code(), Some(1));
    assert_no_promotion(&set);
}

#[track_caller]
fn assert_no_promotion(set: &SentinelSet) {
    for replica in [set.initial_replica(), set.second_replica().unwrap()] {
        let info: String = replica.run(&["INFO", "replication"]);
        assert!(info.contains("role:slave"), "{info}");
    }
}

#[tokio::test]
async fn sentinel_failover_with_wait_replicas() {
    let set = start_production_sentinels();
    let mut spec = sentinel_spec(&set);
    spec["backend"]["redis"]["waitReplicas"] = 2.into();
    let scenario = Maintenance::start(&spec).await;

    assert_eq!(fail_over(&set, &scenario).await, Duration::ZERO);

    let report = scenario
        .finish("sentinel: planned failover, waitReplicas")
        .await;
    assert_eq!(report.violations, []);
    // Nothing is renewed until the former primary is a replica, which takes longer than the ttl.
    // An unconfirmed grant can then block its key for another ttl.
    assert!(!report.lost_leases.is_empty(), "{report:#?}");
    report.assert_gaps_within(2 * DEFAULT_TTL + RETRY_TIME);
}

#[tokio::test]
async fn sentinel_rolling_restart() {
    let set = start_production_sentinels();
    let scenario = Maintenance::start(&sentinel_spec(&set)).await;

    restart(set.initial_replica(), "SAVE").await;
    restart(set.second_replica().unwrap(), "SAVE").await;
    set.pair().wait_until_synced();
    pause_and_fail_over(&set, &scenario).await;
    restart(set.initial_primary(), "SAVE").await;

    let report = scenario.finish("sentinel: rolling restart, paused").await;
    report.assert_harmless();
    report.assert_gaps_within(Duration::from_secs(5) + RECOVERY_PAUSE);
}

/// Each Sentinel is down for long enough to count as silent, and the next one stops as soon as it
/// is back.
#[tokio::test]
async fn sentinel_rolling_restart_of_the_sentinels() {
    let mut set = start_production_sentinels();
    let scenario = Maintenance::start(&sentinel_spec(&set)).await;

    for index in 0..3 {
        set.sentinel(index).kill();
        sleep(Duration::from_secs(6)).await;
        set.restart_sentinel(index);
    }

    let report = scenario.finish("sentinel: restart the Sentinels").await;
    assert_unnoticed(&report);
    report.assert_no_refusals();
}

#[tokio::test]
async fn sentinel_lost_replica() {
    let set = start_production_sentinels();
    let scenario = Maintenance::start(&sentinel_spec(&set)).await;

    set.initial_replica().kill();
    set.sentinel(1).kill();

    assert_unnoticed(&scenario.finish("sentinel: lose a replica").await);
}

/// Swaps the roles in a shard, and returns the former primary.
async fn fail_over_shard(shard: ReplicationPair<'_>) -> &RedisServer {
    let (primary, replica) = shard.wait_until_synced();
    let _: String = replica.run(&["CLUSTER", "FAILOVER"]);

    wait_for_info(primary, "role:slave").await;
    primary
}

#[tokio::test]
async fn cluster_failover() {
    let set = RedisClusterSet::start(Duration::from_secs(15));
    let scenario = Maintenance::start(&cluster_spec(&set)).await;

    for shard in 0..3 {
        fail_over_shard(set.pair(shard)).await;
    }

    let report = scenario.finish("cluster: planned failover").await;
    report.assert_harmless();
    report.assert_gaps_within(RECOVERY_PAUSE + RETRY_TIME);
}

#[tokio::test]
async fn cluster_failover_and_rolling_restart_without_the_recovery_pause() {
    let set = RedisClusterSet::start(Duration::from_secs(15));
    let spec = without_pause(cluster_spec(&set));

    let scenario = Maintenance::start(&spec).await;
    for shard in 0..3 {
        fail_over_shard(set.pair(shard)).await;
    }
    assert_unnoticed(
        &scenario
            .finish("cluster: failover, no recovery pause")
            .await,
    );

    let scenario = Maintenance::start(&spec).await;
    for shard in 0..3 {
        let (_, replica) = set.pair(shard).wait_until_synced();
        restart(replica, "SAVE").await;
    }
    scenario.settle().await;
    for shard in 0..3 {
        restart(fail_over_shard(set.pair(shard)).await, "SAVE").await;
    }
    assert_unnoticed(
        &scenario
            .finish("cluster: rolling restart, no recovery pause")
            .await,
    );
}

/// A new shard takes over locks, hands them on, and is shut down.
#[tokio::test]
async fn cluster_resharding() {
    let mut set = RedisClusterSet::start(Duration::from_secs(15));
    let added = set.add_shard();
    let scenario = Maintenance::start(&cluster_spec(&set)).await;

    for key in [LEADER_KEY, CONTENDED_KEY] {
        let head = format!("pawl:{{e2e/{POLICY_NAME}|{key}}}");
        let (shard, slot) = set.locate_key(&head);
        set.start_migration(slot, shard, added);
        set.finish_migration(slot, shard, added);
        assert!(set.primaries()[added].run::<bool>(&["EXISTS", &head]));
    }
    set.migrate_used_slots("*", 0, added);
    scenario.settle().await;
    drop(set.remove_shard(added, 1));

    let report = scenario.finish("cluster: reshard and remove a node").await;
    assert_unnoticed(&report);
    assert_eq!(report.refusals, 0);
}

/// Starts the workload, and leaves the leader's lease on the connection of an earlier version.
async fn start_and_edit(mut spec: Value) -> Maintenance {
    let scenario = Maintenance::start(&spec).await;
    spec["backend"]["redis"]["keepTokens"] = "3h".into();
    edit_backend(&scenario, &spec).await;
    scenario
}

#[tokio::test]
async fn sentinel_failover_after_an_edit() {
    let set = start_production_sentinels();
    let scenario = start_and_edit(sentinel_spec(&set)).await;

    pause_and_fail_over(&set, &scenario).await;

    let report = scenario.finish("sentinel: edit, and fail over").await;
    report.assert_harmless();
}

#[tokio::test]
async fn cluster_failover_after_an_edit() {
    let set = RedisClusterSet::start(Duration::from_secs(15));
    let scenario = start_and_edit(cluster_spec(&set)).await;

    for shard in 0..3 {
        fail_over_shard(set.pair(shard)).await;
    }

    let report = scenario.finish("cluster: edit, and fail over").await;
    report.assert_harmless();
}
