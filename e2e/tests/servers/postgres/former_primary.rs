//! A former primary keeps running after a promotion, and the schema is not declared lossless.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::wait_for,
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
        proxy::TcpProxy,
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::fixture::{spec, wait_for_holds};

const TTL: Duration = Duration::from_secs(10);
/// Each key is named after the mode in which it is held.
const KEYS: [&str; 2] = ["exclusive", "shared"];
const WAIT: &str = r#"{"wait":"20s"}"#;

/// How a holder gets to the new primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Failover {
    /// Its URL lists both servers.
    HostList,
    /// Its URL has one name, or that of a TCP proxy, which is moved.
    OneName,
    /// That name is moved from one server's pooler to the other's.
    TwoPoolers,
    /// That name is moved to another cluster, to which a dump was restored.
    RestoredDump,
}

const CASES: [(Failover, PostgresMode); 5] = [
    (Failover::HostList, PostgresMode::Advisory),
    (Failover::HostList, PostgresMode::Row),
    (Failover::OneName, PostgresMode::Row),
    (Failover::TwoPoolers, PostgresMode::Row),
    (Failover::RestoredDump, PostgresMode::Advisory),
];

/// Two primaries, with one sidecar at each.
struct SplitCluster {
    former: PostgresServer,
    _primary: PostgresServer,
    _poolers: Option<[PgBouncer; 2]>,
    _host: TcpProxy,
    _link: TcpProxy,
    /// Acquired the [`KEYS`] at the former primary, and tries to renew them at the new one.
    moved: SidecarProcess,
    /// Cannot reach the new primary.
    stranded: SidecarProcess,
    /// The path and the token of the lease of each key.
    leases: Vec<(String, u64)>,
    /// When the promotion or the dump was requested.
    promoted_at: Instant,
}

impl SplitCluster {
    async fn start(failover: Failover, mode: PostgresMode) -> Self {
        eprintln!("{failover:?}, {mode:?}");
        let start_sidecar = async |url: String| {
            let ttl = format!("{}s", TTL.as_secs());
            let mut spec = spec(&url, mode);
            spec["lease"] = json!({"ttl": ttl, "maxTtl": ttl});
            SidecarProcess::start(&spec).await
        };

        let former = PostgresServer::start(PostgresOptions::default());
        let primary = if failover == Failover::RestoredDump {
            PostgresServer::start(PostgresOptions {
                is_new_cluster: true,
                ..PostgresOptions::default()
            })
        } else {
            former.start_streaming_standby()
        };

        let poolers = (failover == Failover::TwoPoolers)
            .then(|| [&former, &primary].map(|server| PgBouncer::start(server, "transaction", 4)));
        let [former_port, primary_port] = match &poolers {
            Some(poolers) => poolers.each_ref().map(PgBouncer::port),
            None => [former.port(), primary.port()],
        };

        let host = TcpProxy::start(former_port).await;
        let link = TcpProxy::start(host.port()).await;
        let mut ports = vec![link.port()];
        if failover == Failover::HostList {
            ports.push(primary_port);
        }
        let moved = start_sidecar(multi_host_url(ports)).await;
        let stranded = start_sidecar(multi_host_url([former_port])).await;

        let mut leases = Vec::new();
        for key in KEYS {
            let body = json!({"mode": key, "wait": "20s"});
            leases.push(acquire(&moved, key, &body.to_string()).await);
        }

        let promoted_at;
        if failover == Failover::RestoredDump {
            promoted_at = Instant::now();
            copy_database(&former, &primary);
        } else {
            wait_for_holds(&primary, KEYS.len()).await;
            promoted_at = Instant::now();
            primary.promote();
        }

        if failover != Failover::HostList {
            host.route_to(&[primary_port]);
        }
        // The holder now moves at once, and not only at its next health check.
        link.close_connections();

        Self {
            former,
            _primary: primary,
            _poolers: poolers,
            _host: host,
            _link: link,
            moved,
            stranded,
            leases,
            promoted_at,
        }
    }
}

fn copy_database(from: &PostgresServer, to: &PostgresServer) {
    let dump = tempfile::NamedTempFile::new().unwrap();
    let path = dump.path().to_str().unwrap();
    from.run_client("pg_dump", "postgres", &["--no-sync", "-Fc", "-f", path]);
    to.run_client("pg_restore", "postgres", &["--single-transaction", path]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lease_that_has_moved_expires_before_the_former_primary_grants_its_key() {
    assert_moved_leases_expire(CASES[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "waits for a ttl in each case"]
async fn that_holds_however_the_lease_moves() {
    for &case in &CASES[1..] {
        assert_moved_leases_expire(case).await;
    }
}

async fn assert_moved_leases_expire((failover, mode): (Failover, PostgresMode)) {
    let cluster = SplitCluster::start(failover, mode).await;

    for (key, (lease, first_token)) in KEYS.iter().zip(&cluster.leases) {
        let (_, second_token) = acquire(&cluster.stranded, key, WAIT).await;
        assert!(second_token > *first_token, "{key}");

        let state = call(&cluster.moved, "GET", lease, "").await;
        assert_eq!(state.status, 410, "{key} has two holders");
        assert_eq!(state.body["reason"], "expired", "{state:?}");
    }

    wait_for("the log to name the cause")
        .until(async || cluster.moved.log().contains("before a failover"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "waits for a whole recovery pause"]
async fn the_pause_covers_a_former_primary_that_is_used_for_45_seconds() {
    for (failover, mode) in CASES {
        let cluster = SplitCluster::start(failover, mode).await;
        let (lease, first_token) = acquire(&cluster.stranded, "unreplicated", WAIT).await;
        let status = async || call(&cluster.stranded, "GET", &lease, "").await.status;

        // The rest of the 45 s is for the shutdown.
        sleep_until(cluster.promoted_at + Duration::from_millis(44_500)).await;
        cluster.former.crash();
        assert_eq!(status().await, 200);

        let (_, second_token) = acquire(&cluster.moved, "unreplicated", WAIT).await;
        assert_eq!(status().await, 410);
        assert!(second_token > first_token);
    }
}
