//! Tests of the controllers, run against an in-memory API server with paused time.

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
    /// Starts the controller as a new leader, and runs it until `scenario` completes.
    async fn led(&self, scenario: impl Future<Output = ()>) {
        tokio::select! {
            () = self.controller.lead(None) => panic!("the controller stopped"),
            () = in_step(&self.hand, Duration::from_millis(100)) => {}
            () = scenario => {}
        }
    }

    /// Removes the recorded calls, and returns the writes among them as the method and the last
    /// path segment, such as `PUT payments`.
    fn writes(&self) -> Vec<String> {
        let summarize = |call: Call| {
            let last = call.path.rsplit('/').next().unwrap();
            format!("{} {}", call.method, last.replace("pawl-policy-", ""))
        };
        self.api.writes().into_iter().map(summarize).collect()
    }

    /// Returns the reason of the policy's condition at `index`: 0 is `Accepted`, 1 is
    /// `BackendReady`, 2 is `Propagated` and 3 is `Ready`.
    fn reason(&self, index: usize) -> Value {
        self.api.get(POLICY).unwrap()["status"]["conditions"][index]["reason"].clone()
    }

    /// Returns the policy document that sidecars mount, or an empty string if there is none.
    fn mounted(&self) -> String {
        let map = self.api.get(MAP).unwrap_or_default();
        let text = map["data"]["payments.yaml"].as_str();
        text.unwrap_or_default().to_owned()
    }
}

async fn run_scene<F: Future<Output = ()>>(scenario: impl FnOnce(Rc<Scene>) -> F) {
    let (clock, hand) = Clock::manual();
    let (api, client, server) = FakeApi::new(clock.clone());
    let controller = Controller {
        client,
        instance: "pawl-operator-a".to_owned(),
        clock,
        metrics: Metrics::register(&prometheus::Registry::new()).unwrap(),
        readiness: Readiness::new(),
    };
    let harness = Scene {
        api,
        hand,
        controller,
    };

    tokio::select! {
        () = server => panic!("the API server stopped"),
        () = scenario(Rc::new(harness)) => {}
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

/// Returns a `Correctness` policy that uses the Postgres server `server`. The server's name is also
/// the policy's uid.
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
    run_scene(|harness| async move {
        harness.api.put(POLICY, in_memory());

        let scenario = async {
            pass(1).await;
            let initial_writes = [
                "POST configmaps",
                "PUT payments",
                "PATCH status",
                "POST events",
            ];
            assert_eq!(harness.writes(), initial_writes);
            assert_eq!(harness.reason(0), "Valid");

            // An unchanged policy causes no calls, even across a periodic resync.
            pass(15 * 60).await;
            assert_eq!(harness.api.calls().len(), 0);

            // An edit of the policy is delivered.
            let edit = json!({"metadata": {"generation": 5}, "spec": {"lease": {"ttl": "20s"}}});
            harness.api.patch(POLICY, &edit);
            pass(1).await;
            assert_eq!(harness.writes(), ["PUT payments", "PATCH status"]);
            let rendered = harness.mounted();
            assert!(rendered.contains("ttl: 20s"), "{rendered}");

            // An edit of the ConfigMap's data is reverted, but added labels are kept.
            let data = json!({"payments.yaml": "nonsense", "more.yaml": ""});
            let edit = json!({"metadata": {"labels": {"team": "a"}}, "data": data});
            harness.api.patch(MAP, &edit);
            pass(1).await;
            assert_eq!(harness.writes(), ["PUT payments"]);
            let map = harness.api.get(MAP).unwrap();
            assert_eq!(map["data"], json!({"payments.yaml": rendered}));
            assert_eq!(map["metadata"]["labels"]["team"], "a");
        };
        harness.led(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn invalid_and_deleted_policies_are_not_rendered() {
    let status_writes = ["PATCH status", "POST events"].as_slice();
    let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    for (patch, writes) in [
        (json!({"spec": {"quorum": 3}}), status_writes),
        (json!({"spec": "nonsense"}), status_writes),
        (
            json!({"spec": {"backend": {"memory": null}}}),
            status_writes,
        ),
        (deleted, &[]),
    ] {
        run_scene(|harness| async move {
            harness.api.put(POLICY, in_memory());
            harness.api.patch(POLICY, &patch);

            harness.led(pass(1)).await;
            assert_eq!(harness.writes(), writes, "{patch}");
            assert_eq!(harness.reason(0) == "Invalid", !writes.is_empty());
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_foreign_config_map_is_not_overwritten() {
    for path in [MAP, RECORD] {
        run_scene(|harness| async move {
            harness.api.put(path, json!({"data": {"mine": "yes"}}));
            harness.api.put(POLICY, at_server("a"));

            harness.led(pass(1)).await;
            assert_eq!(harness.writes(), ["PATCH status", "POST events"]);
            assert_eq!(harness.reason(0), "Conflict");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_reconcile_is_retried_with_growing_pauses_but_a_refused_event_is_not() {
    run_scene(|harness| async move {
        harness.api.put(POLICY, in_memory());
        harness.api.refuse_below(Some(("/api/v1/namespaces/", 403)));

        let scenario = async {
            pass(60).await;
            let calls = harness.api.calls();
            let attempts = calls.iter().filter(|call| call.code == 403).count();
            assert!((5..=9).contains(&attempts), "{attempts} attempts");

            harness
                .api
                .refuse_below(Some(("/apis/events.k8s.io/", 500)));
            pass(120).await;
            assert_eq!(harness.reason(0), "Valid");
            assert_eq!(harness.writes()[2..], ["PATCH status", "POST events"]);
        };
        harness.led(scenario).await;
    })
    .await;
}

/// The order of the writes matters if the operator exits between them.
#[tokio::test(start_paused = true)]
async fn a_policy_for_correctness_is_recorded_before_it_is_delivered_and_forgotten_after_its_leases()
 {
    run_scene(|harness| async move {
        harness.api.put(POLICY, at_server("a"));
        harness.api.put(POD, pod(&json!({})));
        harness
            .api
            .patch(POD, &json!({"spec": {"nodeName": "node"}}));

        let scenario = async {
            pass(1).await;
            let config_map_writes = [
                "POST configmaps",
                "PUT payments.place",
                "POST configmaps",
                "PUT payments",
            ];
            assert_eq!(harness.writes()[..4], config_map_writes);

            for path in [POLICY, MAP, POD] {
                harness.api.delete(path);
            }

            // The record is kept for 45 s: the pod's grace period, plus the kubelet's delay, plus
            // `maxTtl`.
            pass(44).await;
            assert!(harness.api.get(RECORD).is_some());
            pass(12).await;
            assert_eq!(harness.writes(), ["DELETE payments.place"]);
        };
        harness.led(scenario).await;
    })
    .await;
}

/// Deleting the ConfigMap makes sidecars stop using the old policy. The record must be written
/// first, because the ConfigMap is the only trace of the old storage location.
#[tokio::test(start_paused = true)]
async fn a_policy_that_is_recreated_at_another_server_is_held_back() {
    run_scene(|harness| async move {
        let old = serde_json::from_value(at_server("a")).unwrap();
        harness.api.put(MAP, json!(render::config_map(&old)));
        harness.api.put(POLICY, at_server("b"));

        let scenario = async {
            pass(4).await;
            let config_map_writes = ["POST configmaps", "PUT payments.place", "DELETE payments"];
            assert_eq!(harness.writes()[..3], config_map_writes);
            assert_eq!(harness.api.get(RECORD).unwrap()["data"]["uid"], "a");
            assert_eq!(harness.reason(2), "HeldBack");
            assert_eq!(harness.mounted(), "");

            pass(3).await;
            assert!(harness.mounted().contains("//b:"));

            // No pod has used policy `b`, but a new pod could until the ConfigMap is deleted.
            harness.writes();
            harness.api.put(POLICY, at_server("c"));
            pass(1).await;
            assert_eq!(harness.writes()[0], "DELETE payments");
            assert!(harness.mounted().contains("//c:"));
        };
        harness.led(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_policy_is_reconciled_while_its_pods_change_all_the_time() {
    run_scene(|harness| async move {
        harness.api.put(POLICY, in_memory());

        let scenario = async {
            for round in 0..60 {
                let mut pod = pod(&json!({}));
                if round == 30 {
                    harness
                        .api
                        .patch(POLICY, &json!({"metadata": {"generation": 5}}));
                }
                if round >= 45 {
                    pod["spec"]["initContainers"] = json!([]);
                }
                harness.api.put(POD, pod);
                tokio::time::sleep(Duration::from_millis(30)).await;
            }

            assert!(harness.mounted().contains("generation: 5"));
            assert_eq!(harness.reason(2), "SidecarMissing");
        };
        harness.led(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_noted_in_one_annotation_of_the_pod_that_was_read() {
    run_scene(|harness| async move {
        let since = "2026-01-01T00:00:05Z";
        let app = json!({
            "name": "app", "image": "", "imageID": "", "ready": true, "restartCount": 1,
            "state": {"running": {"startedAt": since}}, "lastState": {"terminated": {"exitCode": 137}},
        });
        let status = json!({"podIP": "127.0.0.1", "containerStatuses": [app]});
        harness.api.put(POD, pod(&status));

        harness.led(pass(1)).await;

        let patch = harness.api.writes().remove(0);
        let metadata = json!({"resourceVersion": "1", "annotations": {"pawl.dev/restarted": since}});
        assert_eq!((patch.method, patch.code), (Method::PATCH, 200));
        assert_eq!(patch.body, json!({"metadata": metadata}));
    })
    .await;
}

/// A watch delivers one event at a time and only while it is polled, so batching must keep polling
/// it.
#[tokio::test(start_paused = true)]
async fn a_batch_does_not_slow_down_its_watch() {
    let changes = stream::iter(0..1_000).then(|n| async move {
        tokio::time::sleep(Duration::from_millis(1)).await;
        vec![n]
    });

    let count = tokio::time::timeout(Duration::from_secs(2), batched(changes).count());
    assert_eq!(count.await, Ok(1_000));
}
