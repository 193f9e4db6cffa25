//! A former primary keeps running after a promotion, and the schema is not declared lossless. This
//! is why `docs/postgres-failover.md` requires that it is shut off first, or a lock delay.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    server::postgres::{PostgresOptions, PostgresServer, multi_host_url},
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use super::fixture::{MODES, spec, wait_for_holds};

const TTL: Duration = Duration::from_secs(6);
/// Each key is named after the mode in which it is held.
const KEYS: [&str; 2] = ["exclusive", "shared"];
const WAIT: &str = r#"{"wait":"20s"}"#;

/// Two primaries, with one sidecar at each.
struct SplitCluster {
    former: PostgresServer,
    _primary: PostgresServer,
    /// Acquired the [`KEYS`] at the former primary, and renews them at the new one.
    moved: SidecarProcess,
    /// Cannot reach the new primary.
    stranded: SidecarProcess,
    /// The path and the token of the lease of each key.
    leases: Vec<(String, u64)>,
    /// When the promotion was requested.
    promoted_at: Instant,
}

impl SplitCluster {
    async fn start(mode: PostgresMode, lock_delay: &str) -> Self {
        let start_sidecar = async |url: String| {
            let ttl = format!("{}s", TTL.as_secs());
            let mut spec = spec(&url, mode);
            spec["lease"] = json!({"ttl": ttl, "maxTtl": ttl, "lockDelay": lock_delay});
            SidecarProcess::start(&spec).await
        };

        let former = PostgresServer::start(PostgresOptions::default());
        let primary = former.start_streaming_standby();
        let moved = start_sidecar(multi_host_url([former.port(), primary.port()])).await;
        let stranded = start_sidecar(former.url()).await;

        let mut leases = Vec::new();
        for key in KEYS {
            let body = json!({"mode": key, "wait": "20s"});
            leases.push(acquire(&moved, key, &body.to_string()).await);
        }
        wait_for_holds(&primary, KEYS.len()).await;

        let promoted_at = Instant::now();
        primary.promote();
        // The holder now moves at once, and not only at its next health check.
        former.terminate_sessions();

        Self {
            former,
            _primary: primary,
            moved,
            stranded,
            leases,
            promoted_at,
        }
    }

    async fn assert_leases_are_held(&self) {
        for (lease, _) in &self.leases {
            let state = call(&self.moved, "GET", lease, "").await;
            assert_eq!(state.status, 200, "{state:?}");
        }
    }
}

#[tokio::test]
async fn without_a_lock_delay_only_the_tokens_order_two_holders() {
    let cluster = SplitCluster::start(PostgresMode::Advisory, "0s").await;

    for (key, (_, first_token)) in KEYS.iter().zip(&cluster.leases) {
        let (_, second_token) = acquire(&cluster.stranded, key, WAIT).await;
        assert!(second_token > *first_token, "{key}");
    }

    sleep(TTL).await;
    cluster.assert_leases_are_held().await;
}

#[tokio::test]
#[ignore = "waits for a whole recovery pause"]
async fn a_lock_delay_covers_45_seconds() {
    for mode in MODES {
        assert_lock_delay_covers_45_seconds(mode).await;
    }
}

async fn assert_lock_delay_covers_45_seconds(mode: PostgresMode) {
    let cluster = SplitCluster::start(mode, "45s").await;
    let (unreplicated, first_token) = acquire(&cluster.stranded, "unreplicated", WAIT).await;

    // The lock delay protects the leases that have moved.
    let mut reasons = KEYS.map(|_| json!(null));
    let contend = async {
        loop {
            for (key, reason) in KEYS.iter().zip(&mut reasons) {
                let path = SidecarProcess::lock_path(key);
                let response = call(&cluster.stranded, "POST", &path, r#"{"wait":"200ms"}"#).await;
                assert_ne!(response.status, 200, "{key} has two holders");
                *reason = response.body["reason"].clone();
            }
        }
    };
    // The rest of the 45 s is for the shutdown.
    let shut_off_at = cluster.promoted_at + Duration::from_millis(44_500);
    let _elapsed = timeout_at(shut_off_at, contend).await;
    cluster.former.crash();

    assert_eq!(reasons, ["lock_delay"; 2]);
    cluster.assert_leases_are_held().await;

    // The pause protects the lease that the former primary has renewed until now.
    let status = async || {
        call(&cluster.stranded, "GET", &unreplicated, "")
            .await
            .status
    };
    assert_eq!(status().await, 200);
    let (_, second_token) = acquire(&cluster.moved, "unreplicated", WAIT).await;
    assert_eq!(status().await, 410);
    assert!(second_token > first_token);
}
