//! Tests of what moves show to the person on call: their metric, their row in `kubectl get`, and
//! the alerts of a real Prometheus, in whose rules 15 minutes last 45 s.

use std::{collections::BTreeSet, process::Command, time::Duration};

use kube::api::DeleteParams;
use pawl_e2e::{
    programs::kubernetes_dir,
    server::{
        prometheus::{PrometheusServer, ScrapeTarget},
        redis::RedisServer,
    },
    sidecar::{
        POLICY_NAME,
        requests::{call, start_redis},
    },
};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    harness::{NAMESPACE, OperatorHarness, OperatorProcess, TIMEOUT, condition, wait_for_operator},
    node::SimulatedNode,
};

const IN_SHOP: &str = r#"namespace="shop""#;

/// A policy with two pods, which is moved by a change of its prefix.
struct Shop {
    max_ttl: &'static str,
    redis: RedisServer,
    node: SimulatedNode,
    operator: OperatorProcess,
    harness: OperatorHarness,
}

impl Shop {
    async fn start(max_ttl: &'static str) -> Self {
        let harness = OperatorHarness::new().await;
        let mut shop = Self {
            max_ttl,
            redis: start_redis(&[]),
            operator: harness.start_serving_operator().await,
            node: SimulatedNode::new(&harness, "shop").await,
            harness,
        };

        shop.use_prefix("old").await;
        for name in ["app-1", "app-2"] {
            shop.node.run_pod(name, POLICY_NAME).await;
        }
        shop.wait_for_condition("Ready", "True/Ready").await;
        shop
    }

    async fn use_prefix(&self, prefix: &str) {
        let spec = json!({
            "backend": self.redis.backend(),
            "lease": {"ttl": "2s", "maxTtl": self.max_ttl},
            "keys": {"prefix": prefix},
        });
        self.harness.apply_policy("shop", POLICY_NAME, &spec).await;
    }

    async fn wait_for_condition(&self, r#type: &str, expected: &str) {
        let is_expected = |status: &_| condition(status, r#type) == expected;
        self.harness
            .wait_for_status("shop", POLICY_NAME, expected, is_expected)
            .await;
    }

    /// Returns the value of the move's metric, if the operator exports it.
    async fn pod_wait(&self) -> Option<f64> {
        let labels = format!(r#"policy="{POLICY_NAME}",policy_namespace="shop""#);
        let series = format!("pawl_operator_move_wait_seconds{{{labels}}}");
        self.operator.metrics().await.remove(&series)
    }

    /// Returns the words of the policy's row in `kubectl get`.
    fn kubectl_get(&self, options: &[&str]) -> Vec<String> {
        let server = &self.harness.server;
        let cache = tempfile::tempdir().unwrap();
        let output = Command::new(kubernetes_dir().join("kubectl"))
            .env("KUBECONFIG", server.kubeconfig(server.admin()))
            .env("KUBECACHEDIR", cache.path())
            .args(["get", "lockpolicy", "--namespace=shop", "--no-headers"])
            .args(options)
            .output()
            .expect("kubectl is not installed: make needs-kubernetes");
        assert!(output.status.success(), "{output:?}");

        let row = String::from_utf8(output.stdout).unwrap();
        row.split_whitespace().map(str::to_owned).collect()
    }

    /// Starts a Prometheus, and waits until it has scraped the operator and both sidecars.
    async fn start_prometheus(&self) -> PrometheusServer {
        let target = |address, namespace, pod| ScrapeTarget {
            address,
            labels: vec![("namespace", namespace), ("pod", pod)],
        };
        let operator = ([127, 0, 0, 1], self.operator.admin_port).into();
        let prometheus = PrometheusServer::start(&[
            target(operator, NAMESPACE, "pawl-operator-a"),
            target(self.node.pods[0].sidecar.admin, "shop", "app-1"),
            target(self.node.pods[1].sidecar.admin, "shop", "app-2"),
        ])
        .await;

        prometheus
            .wait_for_series("count(pawl_build_info) == 3")
            .await;
        prometheus
    }
}

#[tokio::test]
async fn the_wait_for_a_pod_is_shown_across_a_restart_and_ends_with_the_move_or_the_policy() {
    let mut shop = Shop::start("2s").await;
    assert_eq!(shop.pod_wait().await, None);
    let healthy_row = shop.kubectl_get(&[]);

    shop.node.pods[0].is_mount_stuck.send_replace(true);
    let start = Instant::now();
    shop.use_prefix("new").await;
    wait_for_operator("a wait of 3 s")
        .until(async || shop.pod_wait().await >= Some(3.0))
        .await;

    // The reason is the last column, and is empty for a healthy policy.
    assert_eq!(shop.kubectl_get(&[])[healthy_row.len()..], ["HeldBack"]);
    let wide_row = shop.kubectl_get(&["--output=wide"]).join(" ");
    assert!(wide_row.contains("Waiting for pods"), "{wide_row}");

    let before_restart = shop.pod_wait().await.unwrap();
    let restart = Instant::now();
    shop.operator.terminate().await;
    shop.operator = shop.harness.start_operator("pawl-operator-b");
    shop.operator.wait_until_ready().await;
    shop.operator.wait_until_leader().await;

    // The start of the wait is stored in whole seconds.
    let at_least = before_restart + restart.elapsed().as_secs_f64() - 1.0;
    let wait = shop.pod_wait().await.unwrap();
    let at_most = start.elapsed().as_secs_f64() + 1.0;
    assert!((at_least..=at_most).contains(&wait), "{wait}");

    let wait_for_metric = async |exists: bool| {
        wait_for_operator("the metric to appear or disappear")
            .until(async || shop.pod_wait().await.is_some() == exists)
            .await;
    };
    shop.node.pods[0].is_mount_stuck.send_replace(false);
    wait_for_metric(false).await;

    shop.node.pods[0].is_mount_stuck.send_replace(true);
    shop.use_prefix("newer").await;
    wait_for_metric(true).await;
    let policies = shop.harness.policies("shop");
    let params = DeleteParams::default();
    policies.delete(POLICY_NAME, &params).await.unwrap();
    wait_for_metric(false).await;
}

#[tokio::test]
#[ignore = "waits for an alert"]
async fn a_move_that_a_dead_pod_holds_back_fires_its_alert() {
    let shop = Shop::start("2s").await;
    let prometheus = shop.start_prometheus().await;
    let firing = format!(r#"ALERTS{{alertname="PawlMoveStuck",{IN_SHOP},policy="{POLICY_NAME}"}}"#);

    shop.node.pods[0].sidecar.signal(Signal::STOP);
    shop.use_prefix("new").await;
    prometheus.wait_for_series(&firing).await;

    shop.node.pods[0].sidecar.signal(Signal::CONT);
    prometheus
        .wait_for_series(&format!("absent({firing})"))
        .await;
    let expected = BTreeSet::from(["PawlMoveStuck".to_owned()]);
    assert_eq!(prometheus.fired_alerts(IN_SHOP).await, expected);
}

/// The move lasts longer than any alert waits, but only because of its ttl.
#[tokio::test]
#[ignore = "waits for a long move"]
async fn an_ordinary_move_fires_no_alert() {
    let shop = Shop::start("55s").await;
    let prometheus = shop.start_prometheus().await;

    shop.use_prefix("new").await;
    prometheus
        .wait_for_series("pawl_operator_move_wait_seconds == 0")
        .await;

    // One pod keeps trying to lock, and the other is idle.
    let path = format!("/v1/locks/{POLICY_NAME}/key");
    let sidecar = &shop.node.pods[0].sidecar;
    let lease = wait_for_operator("a grant")
        .within(2 * TIMEOUT)
        .every(Duration::from_millis(500))
        .until_ok(async || {
            let body = call(sidecar, "POST", &path, "").await.body;
            body["leaseId"].as_str().map(str::to_owned).ok_or(body)
        })
        .await;
    call(sidecar, "DELETE", &format!("/v1/leases/{lease}"), "").await;

    prometheus
        .wait_for_series("count(pawl_policy_generation == 2) == 2")
        .await;
    // An alert that the end of the move causes needs up to 15 s to fire.
    sleep(Duration::from_secs(20)).await;
    assert_eq!(prometheus.fired_alerts(IN_SHOP).await, BTreeSet::new());
}
