//! A policy with the default purpose is edited to use another Redis, while real sidecars have
//! leases (invariant: One backend for each key).

use std::time::Duration;

use pawl_e2e::{
    harness::wait_for,
    server::redis::RedisServer,
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{JsonResponse, acquire, call, retry_until_status, start_redis},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    harness::{OperatorHarness, OperatorProcess, TIMEOUT, condition},
    node::SimulatedNode,
};

const MAX_TTL: Duration = Duration::from_secs(6);

/// Two servers, and two pods that use the first one.
struct Shop {
    servers: [RedisServer; 2],
    node: SimulatedNode,
    operator: OperatorProcess,
    harness: OperatorHarness,
}

impl Shop {
    async fn start() -> Self {
        let servers = [start_redis(&[]), start_redis(&[])];
        let harness = OperatorHarness::new().await;
        let operator = harness.start_serving_operator().await;
        let node = SimulatedNode::new(&harness, "shop").await;
        let mut shop = Self {
            servers,
            node,
            operator,
            harness,
        };

        shop.use_server(0).await;
        for (name, runs_other_version) in [("holder", true), ("rival", false)] {
            shop.node.runs_other_version = runs_other_version;
            shop.node.run_pod(name, POLICY_NAME).await;
        }
        shop.wait_for_propagated("True/UpToDate", "").await;
        for pod in &shop.node.pods {
            wait_for_grant(&pod.sidecar, &pod.name).await;
        }
        shop
    }

    async fn use_server(&self, index: usize) {
        let ttl = format!("{}s", MAX_TTL.as_secs());
        let spec = json!({
            "backend": self.servers[index].backend(),
            "lease": {"ttl": ttl, "maxTtl": ttl},
        });
        self.harness.apply_policy("shop", POLICY_NAME, &spec).await;
    }

    fn holder(&self) -> &SidecarProcess {
        &self.node.pods[0].sidecar
    }

    fn rival(&self) -> &SidecarProcess {
        &self.node.pods[1].sidecar
    }

    /// Waits until `Propagated` is as expected, and the status contains `text`.
    async fn wait_for_propagated(&self, expected: &str, text: &str) {
        self.harness
            .wait_for_status("shop", POLICY_NAME, expected, |status| {
                condition(status, "Propagated") == expected && status.to_string().contains(text)
            })
            .await;
    }

    /// Checks that no other pod gets the key of the holder's lease, for longer than any ttl.
    async fn assert_key_stays_with(&self, lease: &str) {
        let start = Instant::now();
        while start.elapsed() < MAX_TTL + Duration::from_secs(2) {
            for pod in &self.node.pods[1..] {
                let response = try_key(&pod.sidecar, "key").await;
                assert_ne!(response.status, 200, "{} is a second holder", pod.name);
            }
            assert_eq!(call(self.holder(), "GET", lease, "").await.status, 200);
            sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn try_key(sidecar: &SidecarProcess, key: &str) -> JsonResponse {
    let path = SidecarProcess::lock_path(key);
    call(sidecar, "POST", &path, r#"{"wait":"0s"}"#).await
}

/// Waits until the sidecar grants the key, and releases it again.
async fn wait_for_grant(sidecar: &SidecarProcess, key: &str) {
    wait_for("a grant")
        .within(TIMEOUT)
        .until(async || {
            let response = try_key(sidecar, key).await;
            let Some(lease) = response.body["leaseId"].as_str() else {
                return false;
            };
            call(sidecar, "DELETE", &format!("/v1/leases/{lease}"), "").await;
            true
        })
        .await;
}

/// Waits until the sidecar refuses new leases with an error that callers retry.
async fn wait_for_withdrawal(sidecar: &SidecarProcess) {
    wait_for("the withdrawal")
        .within(TIMEOUT)
        .until(async || try_key(sidecar, "key").await.body["code"] == "policy_not_ready")
        .await;
}

#[tokio::test]
async fn an_edit_waits_for_a_late_sidecar_across_a_restart_of_the_operator() {
    let mut shop = Shop::start().await;
    let (lease, _) = acquire(shop.holder(), "key", "").await;

    // The holder learns nothing of the edit, and a pod starts meanwhile.
    shop.node.pods[0].is_mount_stuck.send_replace(true);
    shop.use_server(1).await;
    shop.node.run_pod("newcomer", POLICY_NAME).await;
    shop.assert_key_stays_with(&lease).await;
    shop.wait_for_propagated("False/HeldBack", ": holder.")
        .await;
    wait_for_withdrawal(shop.rival()).await;

    // The holder learns of it, but keeps its lease. The new leader knows only the stored objects.
    shop.operator.terminate().await;
    shop.operator = shop.harness.start_operator("pawl-operator-b");
    shop.node.pods[0].is_mount_stuck.send_replace(false);
    shop.operator.wait_until_ready().await;
    shop.operator.wait_until_leader().await;
    wait_for_withdrawal(shop.holder()).await;
    shop.assert_key_stays_with(&lease).await;

    call(shop.holder(), "DELETE", &lease, "").await;
    shop.wait_for_propagated("True/UpToDate", "").await;
    for pod in &shop.node.pods {
        wait_for_grant(&pod.sidecar, &pod.name).await;
    }

    // All pods use the second server.
    shop.servers[0].kill();
    acquire(shop.rival(), "key", "").await;
    let path = SidecarProcess::lock_path("key");
    retry_until_status(shop.holder(), ("POST", &path, r#"{"wait":"0s"}"#), 423).await;
}

#[tokio::test]
async fn a_move_that_is_undone_costs_no_lease() {
    let shop = Shop::start().await;
    let (lease, _) = acquire(shop.holder(), "key", "").await;

    shop.use_server(1).await;
    shop.wait_for_propagated("False/HeldBack", ": holder.")
        .await;
    wait_for_withdrawal(shop.holder()).await;

    shop.use_server(0).await;
    shop.wait_for_propagated("True/UpToDate", "").await;
    assert_eq!(call(shop.holder(), "GET", &lease, "").await.status, 200);
    assert_eq!(try_key(shop.rival(), "key").await.status, 423);
}

/// A sidecar that lists no policy may be about to read the old version.
#[tokio::test]
async fn a_move_waits_for_a_sidecar_that_has_read_nothing_yet() {
    let mut shop = Shop::start().await;
    acquire(shop.holder(), "key", r#"{"renew":"manual"}"#).await;
    shop.node.starts_with_stuck_mount = true;
    shop.node.run_pod("late", POLICY_NAME).await;

    shop.use_server(1).await;
    shop.wait_for_propagated("False/HeldBack", ": late.").await;

    shop.node.pods[2].is_mount_stuck.send_replace(false);
    shop.wait_for_propagated("True/UpToDate", "").await;
}
