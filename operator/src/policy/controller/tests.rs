//! Tests of the controllers against an API server in memory, in paused time.

use std::rc::Rc;

use http::Method;
use pawl_kit::clock::ManualClockHandle;
use serde_json::{Value, json};

use super::*;
use crate::{
    fixtures::{Call, FakeApi, in_step},
    policy::record::Record,
};

mod outdated;
mod takeover;

const POLICY: &str = "/apis/pawl.dev/v1alpha1/namespaces/shop/lockpolicies/payments";
const MAP: &str = "/api/v1/namespaces/shop/configmaps/pawl-policy-payments";
const RECORD: &str = "/api/v1/namespaces/shop/configmaps/pawl-policy-payments.place";
const POD: &str = "/api/v1/namespaces/shop/pods/app-1";

struct Scene {
    api: FakeApi,
    hand: ManualClockHandle,
    controller: Controller,
}

impl Scene {
    /// Runs `scenario` while a new leader works.
    async fn led(&self, scenario: impl Future<Output = ()>) {
        tokio::select! {
            () = self.controller.lead(None) => panic!("the controller ended"),
            () = in_step(&self.hand, Duration::from_millis(100)) => {}
            () = scenario => {}
        }
    }

    /// Takes the writes since the last time, as method and the end of the path.
    fn writes(&self) -> Vec<String> {
        let outline = |call: Call| {
            let last = call.path.rsplit('/').next().unwrap();
            format!("{} {}", call.method, last.replace("pawl-policy-", ""))
        };
        self.api.writes().into_iter().map(outline).collect()
    }

    /// The reason of a condition of the policy.
    fn reason(&self, index: usize) -> Value {
        self.api.get(POLICY).unwrap()["status"]["conditions"][index]["reason"].clone()
    }

    /// The text that sidecars read; empty if there is none.
    fn mounted(&self) -> String {
        let map = self.api.get(MAP).unwrap_or_default();
        let text = map["data"]["payments.yaml"].as_str();
        text.unwrap_or_default().to_owned()
    }
}

async fn run_scene<F: Future<Output = ()>>(scenario: impl FnOnce(Rc<Scene>) -> F) {
    let (clock, hand) = Clock::manual();
    let (api, client, serving) = FakeApi::new(clock.clone());
    let controller = Controller {
        client,
        instance: "pawl-operator-a".to_owned(),
        clock,
        metrics: Metrics::register(&prometheus::Registry::new()).unwrap(),
        readiness: Readiness::new(),
    };
    let scene = Scene {
        api,
        hand,
        controller,
    };
    tokio::select! {
        () = serving => panic!("the API server ended"),
        () = scenario(Rc::new(scene)) => {}
    }
}

async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

fn policy(uid: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy",
        "metadata": {"name": "payments", "namespace": "shop", "generation": 4, "uid": uid},
        "spec": spec,
    })
}

fn in_memory() -> Value {
    policy("u-1", &json!({"backend": {"memory": {}}}))
}

/// A policy for `Correctness` whose uid is the name of its server.
fn at_server(server: &str) -> Value {
    let backend = json!({"postgres": {"url": format!("postgres://{server}:5432/app")}});
    let lease = json!({"ttl": "2s", "maxTtl": "5s"});
    let spec = json!({"purpose": "Correctness", "backend": backend, "lease": lease});
    policy(server, &spec)
}

fn pod(status: &Value) -> Value {
    json!({
        "metadata": {"uid": "u-7", "labels": {"pawl.dev/inject": "true"}, "annotations": {"pawl.dev/policies": "payments"}},
        "spec": {"initContainers": [{"name": "pawl-sidecar"}], "containers": []},
        "status": status,
    })
}

#[tokio::test(start_paused = true)]
async fn a_policy_is_written_when_it_changes_and_never_else() {
    run_scene(|scene| async move {
        scene.api.put(POLICY, in_memory());
        let scenario = async {
            pass(1).await;
            let first = [
                "POST configmaps",
                "PUT payments",
                "PATCH status",
                "POST events",
            ];
            assert_eq!(scene.writes(), first);
            assert_eq!(scene.reason(0), "Valid");
            pass(15 * 60).await;
            assert_eq!(scene.api.calls().len(), 0);

            let edit = json!({"metadata": {"generation": 5}, "spec": {"lease": {"ttl": "20s"}}});
            scene.api.patch(POLICY, &edit);
            pass(1).await;
            assert_eq!(scene.writes(), ["PUT payments", "PATCH status"]);
            let rendered = scene.mounted();
            assert!(rendered.contains("ttl: 20s"), "{rendered}");

            let data = json!({"payments.yaml": "nonsense", "more.yaml": ""});
            let edit = json!({"metadata": {"labels": {"team": "a"}}, "data": data});
            scene.api.patch(MAP, &edit);
            pass(1).await;
            assert_eq!(scene.writes(), ["PUT payments"]);
            let map = scene.api.get(MAP).unwrap();
            assert_eq!(map["data"], json!({"payments.yaml": rendered}));
            assert_eq!(map["metadata"]["labels"]["team"], "a");
        };
        scene.led(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn invalid_and_deleted_policies_are_not_rendered() {
    let status = ["PATCH status", "POST events"].as_slice();
    let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    for (patch, writes) in [
        (json!({"spec": {"quorum": 3}}), status),
        (json!({"spec": "nonsense"}), status),
        (json!({"spec": {"backend": {"memory": null}}}), status),
        (deleted, &[]),
    ] {
        run_scene(|scene| async move {
            scene.api.put(POLICY, in_memory());
            scene.api.patch(POLICY, &patch);
            scene.led(pass(1)).await;
            assert_eq!(scene.writes(), writes, "{patch}");
            assert_eq!(scene.reason(0) == "Invalid", !writes.is_empty());
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_foreign_config_map_is_not_overwritten() {
    for path in [MAP, RECORD] {
        run_scene(|scene| async move {
            scene.api.put(path, json!({"data": {"mine": "yes"}}));
            scene.api.put(POLICY, at_server("a"));
            scene.led(pass(1)).await;
            assert_eq!(scene.writes(), ["PATCH status", "POST events"]);
            assert_eq!(scene.reason(0), "Conflict");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_reconcile_is_retried_with_growing_pauses_but_a_refused_event_is_not() {
    run_scene(|scene| async move {
        scene.api.put(POLICY, in_memory());
        scene.api.refuse_below(Some(("/api/v1/namespaces/", 403)));
        let scenario = async {
            pass(60).await;
            let calls = scene.api.calls();
            let tries = calls.iter().filter(|call| call.code == 403).count();
            assert!((5..=9).contains(&tries), "{tries} tries");
            scene.api.refuse_below(Some(("/apis/events.k8s.io/", 500)));
            pass(120).await;
            assert_eq!(scene.reason(0), "Valid");
            assert_eq!(scene.writes()[2..], ["PATCH status", "POST events"]);
        };
        scene.led(scenario).await;
    })
    .await;
}

/// The order matters if the operator ends between the writes.
#[tokio::test(start_paused = true)]
async fn a_policy_for_correctness_is_recorded_before_it_is_delivered_and_forgotten_after_its_leases()
 {
    run_scene(|scene| async move {
        scene.api.put(POLICY, at_server("a"));
        scene.api.put(POD, pod(&json!({})));
        scene.api.patch(POD, &json!({"spec": {"nodeName": "node"}}));
        let scenario = async {
            pass(1).await;
            let maps = [
                "POST configmaps",
                "PUT payments.place",
                "POST configmaps",
                "PUT payments",
            ];
            assert_eq!(scene.writes()[..4], maps);
            for path in [POLICY, MAP, POD] {
                scene.api.delete(path);
            }
            // The pod's grace period, the kubelet's delay and `maxTtl`.
            pass(44).await;
            assert!(scene.api.get(RECORD).is_some());
            pass(12).await;
            assert_eq!(scene.writes(), ["DELETE payments.place"]);
        };
        scene.led(scenario).await;
    })
    .await;
}

/// Deleting the ConfigMap makes sidecars release the old policy. The record is written first, because the ConfigMap
/// was the only trace of the old place.
#[tokio::test(start_paused = true)]
async fn a_policy_that_is_recreated_at_another_server_is_held_back() {
    run_scene(|scene| async move {
        let old = serde_json::from_value(at_server("a")).unwrap();
        scene.api.put(MAP, json!(render::config_map(&old)));
        scene.api.put(POLICY, at_server("b"));
        let scenario = async {
            pass(4).await;
            let maps = ["POST configmaps", "PUT payments.place", "DELETE payments"];
            assert_eq!(scene.writes()[..3], maps);
            assert_eq!(scene.api.get(RECORD).unwrap()["data"]["uid"], "a");
            assert_eq!(scene.reason(2), "HeldBack");
            assert_eq!(scene.mounted(), "");
            pass(3).await;
            assert!(scene.mounted().contains("//b:"));

            // No pod has used this one, but one could until its ConfigMap is deleted.
            scene.writes();
            scene.api.put(POLICY, at_server("c"));
            pass(1).await;
            assert_eq!(scene.writes()[0], "DELETE payments");
            assert!(scene.mounted().contains("//c:"));
        };
        scene.led(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_policy_is_reconciled_while_its_pods_change_all_the_time() {
    run_scene(|scene| async move {
        scene.api.put(POLICY, in_memory());
        let scenario = async {
            for round in 0..60 {
                let mut pod = pod(&json!({}));
                if round == 30 {
                    scene
                        .api
                        .patch(POLICY, &json!({"metadata": {"generation": 5}}));
                }
                if round >= 45 {
                    pod["spec"]["initContainers"] = json!([]);
                }
                scene.api.put(POD, pod);
                tokio::time::sleep(Duration::from_millis(30)).await;
            }
            assert!(scene.mounted().contains("generation: 5"));
            assert_eq!(scene.reason(2), "SidecarMissing");
        };
        scene.led(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_noted_in_one_annotation_of_the_pod_that_was_read() {
    run_scene(|scene| async move {
        let since = "2026-01-01T00:00:05Z";
        let app = json!({
            "name": "app", "image": "", "imageID": "", "ready": true, "restartCount": 1,
            "state": {"running": {"startedAt": since}}, "lastState": {"terminated": {"exitCode": 137}},
        });
        let status = json!({"podIP": "127.0.0.1", "containerStatuses": [app]});
        scene.api.put(POD, pod(&status));
        scene.led(pass(1)).await;
        let patch = scene.api.writes().remove(0);
        let metadata = json!({"resourceVersion": "1", "annotations": {"pawl.dev/restarted": since}});
        assert_eq!((patch.method, patch.code), (Method::PATCH, 200));
        assert_eq!(patch.body, json!({"metadata": metadata}));
    })
    .await;
}

/// A watch delivers one event at a time, and only while it is polled.
#[tokio::test(start_paused = true)]
async fn a_batch_does_not_slow_down_its_watch() {
    let changes = stream::iter(0..1_000).then(|n| async move {
        tokio::time::sleep(Duration::from_millis(1)).await;
        vec![n]
    });
    let all = tokio::time::timeout(Duration::from_secs(2), batched(changes).count());
    assert_eq!(all.await, Ok(1_000));
}
