//! Independent servers behind one address are refused, and nothing else is taken for them.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::BackendHandle,
    server::{
        proxy::TcpProxy,
        redis::{RedisOptions, RedisServer},
        redis_cluster::RedisClusterSet,
        replication::ReplicationPair,
        sentinel::SentinelSet,
    },
};
use serde_json::json;
use tokio::time::Instant;

use super::fixture::{
    documented_acl_rules, login, open_backend, open_backend_at, open_cluster_backend,
    sentinel_config, start_replica, start_server,
};
use crate::scenarios::independent_servers::{
    CHECK_INTERVAL, SharedAddress, VISIT_INTERVAL, assert_policy_is_not_ready,
    assert_refused_until_clean, check_after, skip_time,
};

fn url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}")
}

fn open(port: u16) -> BackendHandle {
    open_backend_at(url(port))
}

fn nonce_keys(server: &RedisServer) -> Vec<String> {
    server.run(&["KEYS", "pawl:*:n:*"])
}

fn promote(server: &RedisServer) {
    let _: String = server.run(&["REPLICAOF", "NO", "ONE"]);
}

fn demote(server: &RedisServer, primary: &RedisServer) {
    let _: String = server.run(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]);
    ReplicationPair([server, primary]).wait_until_synced();
}

mod essential {
    use super::*;

    /// The login has the documented permissions, confined to one namespace.
    #[tokio::test]
    async fn two_servers_are_refused_until_three_minutes_were_clean() {
        let rules = documented_acl_rules("+eval").replace("~pawl:*", "~pawl:{faults/*");
        let user = format!("user pawl on >hunter2 {rules}");
        let servers = [(); 2].map(|()| start_server(&[&user]));

        assert_refused_until_clean(servers.each_ref().map(RedisServer::port), |port| {
            open_backend(RedisConfig {
                credentials: login(Some("pawl"), "hunter2"),
                ..RedisConfig::new(url(port))
            })
        })
        .await;
    }

    /// Each visit reaches B, and the reconnect after it reaches A.
    #[tokio::test]
    async fn two_servers_behind_a_round_robin_balancer_are_refused() {
        let [a, b] = [(); 2].map(|()| start_server(&[]));
        let address = SharedAddress::start(a.port(), open).await;
        address.proxy.route_to(&[b.port(), a.port()]);

        let mut verdicts = Vec::new();
        for _ in 0..3 {
            verdicts.push(
                check_after(&address.sidecar, VISIT_INTERVAL)
                    .await
                    .is_some(),
            );
            // A sidecar that is in use reconnects long before its next check.
            check_after(&address.sidecar, Duration::ZERO).await;
        }
        assert_eq!(verdicts, [false, false, true]);
    }

    /// Both times, the promoted server lacks the last nonce. A keeps its `run_id` throughout.
    #[tokio::test]
    async fn a_failover_and_a_fail_back_are_no_alarm() {
        let a = start_server(&[]);
        let b = start_replica(&a, a.port()).await;
        let address = SharedAddress::start(a.port(), open).await;
        address.assert_no_alarm(&[a.port()]).await;

        for (former, next) in [(&a, &b), (&b, &a)] {
            promote(next);
            address.assert_no_alarm(&[former.port()]).await;
            demote(former, next);
            address.assert_no_alarm(&[next.port(); 2]).await;
        }
    }
}

#[tokio::test]
#[ignore = "waits for three checks that are up to 90 s apart"]
async fn a_policy_with_two_servers_is_not_ready() {
    let servers = [(); 2].map(|()| start_server(&[]));
    let spec = |port| json!({"backend": RedisServer::backend_at(port)});
    assert_policy_is_not_ready(servers.each_ref().map(RedisServer::port), spec).await;
}

#[tokio::test]
async fn an_idle_sidecar_detects_a_promoted_replica_beside_its_primary() {
    let a = start_server(&[]);
    let b = start_replica(&a, a.port()).await;
    let address = SharedAddress::start(a.port(), open).await;
    address.assert_no_alarm(&[a.port()]).await;
    ReplicationPair([&a, &b]).wait_until_synced();
    promote(&b);

    // Both servers start with the same nonce.
    let mut verdicts = Vec::new();
    for server in [&a, &b, &a] {
        address.sidecar.backend.disconnect();
        address.proxy.route_to(&[server.port()]);
        let finding = check_after(&address.sidecar, Duration::from_mins(10)).await;
        verdicts.push(finding.is_some());
    }
    assert_eq!(verdicts, [false, false, true]);
}

#[tokio::test]
async fn restarts_and_flushes_are_no_alarm() {
    for appendonly in [false, true] {
        let server = RedisServer::start(RedisOptions {
            appendonly,
            ..RedisOptions::default()
        });
        let address = SharedAddress::start(server.port(), open).await;

        // Without an append-only file, the server first starts empty, and then twice from the same
        // outdated snapshot.
        for round in 0..3 {
            if round == 1 {
                let _: String = server.run(&["SAVE"]);
            }
            address.assert_no_alarm(&[server.port()]).await;
            server.kill();
            server.restart();
            address.assert_no_alarm(&[server.port()]).await;
        }

        let _: String = server.run(&["FLUSHALL"]);
        address.assert_no_alarm(&[server.port(); 2]).await;
        address.assert_no_alarm_while_idle(server.port()).await;
    }
}

#[tokio::test]
async fn servers_that_cannot_grant_are_no_alarm() {
    let primary = start_server(&[]);
    let replica = start_replica(&primary, primary.port()).await;
    let full = start_server(&["maxmemory 1"]);
    let read_only = start_server(&["min-replicas-to-write 1"]);
    let hung = start_server(&[]);
    hung.pause();
    let address = SharedAddress::start(primary.port(), open).await;

    for other in [&replica, &full, &read_only, &hung] {
        let ports = [primary.port(), other.port(), primary.port()];
        address.assert_no_alarm(&ports).await;
    }
}

#[tokio::test]
async fn proxies_that_report_their_own_ids_are_no_alarm() {
    let server = start_server(&[]);
    let info: String = server.run(&["INFO", "server"]);
    let run_id = info
        .lines()
        .find_map(|it| it.strip_prefix("run_id:"))
        .unwrap();

    let proxies = [
        TcpProxy::start(server.port()).await,
        TcpProxy::start(server.port()).await,
    ];
    for (proxy, digit) in proxies.iter().zip(["a", "b"]) {
        proxy.rewrite_word(run_id, &digit.repeat(run_id.len()));
    }

    let [a, b] = proxies.each_ref().map(TcpProxy::port);
    let address = SharedAddress::start(a, open).await;
    address.assert_no_alarm(&[a, b, a, b]).await;
}

#[tokio::test]
async fn sentinels_and_clusters_are_not_visited() {
    let sentinels = SentinelSet::start(Duration::from_mins(1), None);
    let cluster = RedisClusterSet::start(Duration::from_mins(1));
    let via_sentinels = open_backend(RedisConfig {
        sentinel: Some(sentinel_config(&sentinels)),
        ..RedisConfig::new("")
    });
    let via_cluster = open_cluster_backend(RedisConfig::new(""), cluster.addresses());

    for _ in 0..10 {
        assert_eq!(check_after(&via_sentinels, CHECK_INTERVAL).await, None);
        assert_eq!(check_after(&via_cluster, Duration::ZERO).await, None);
    }
    for server in cluster
        .primaries()
        .iter()
        .chain([sentinels.initial_primary()])
    {
        assert_eq!(nonce_keys(server), [""; 0]);
    }
}

/// All sidecars start together, and run their checks at the same instants.
#[tokio::test]
async fn extra_logins_are_rare_and_spread_out() {
    const SIDECARS: usize = 100;
    let server = start_server(&[]);
    let proxy = TcpProxy::start(server.port()).await;
    let sidecars: Vec<_> = (0..SIDECARS).map(|_| open(proxy.port())).collect();
    let count_logins_after = async |delay| {
        skip_time(delay).await;
        let before = proxy.accepted_count();
        for sidecar in &sidecars {
            assert_eq!(check_after(sidecar, Duration::ZERO).await, None);
        }
        proxy.accepted_count() - before
    };

    assert_eq!(count_logins_after(Duration::ZERO).await, SIDECARS);
    assert_eq!(nonce_keys(&server), [""; 0]);

    // Each sidecar logs in about once a minute, and never all at the same check. A busy machine
    // adds real time to the skipped time.
    let start = Instant::now();
    let mut logins = Vec::new();
    for _ in 0..10 {
        logins.push(count_logins_after(CHECK_INTERVAL).await);
    }
    let max_total = SIDECARS * usize::try_from(start.elapsed().as_secs()).unwrap() / 50;
    assert!(
        (3 * SIDECARS..max_total).contains(&logins.iter().sum()),
        "{logins:?}"
    );
    assert!(logins.iter().all(|count| *count < SIDECARS), "{logins:?}");
    eprintln!("logins at each check: {logins:?}");

    let keys = nonce_keys(&server);
    assert_eq!(keys.len(), SIDECARS);
    assert!((1..=1800).contains(&server.run::<i64>(&["TTL", &keys[0]])));

    // A visit is overdue everywhere, but a sidecar that has to reconnect logs in only once.
    server.kill();
    server.restart();
    assert_eq!(count_logins_after(Duration::from_mins(2)).await, SIDECARS);
    assert_eq!(nonce_keys(&server).len(), SIDECARS);
}
