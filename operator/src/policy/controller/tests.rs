//! Tests of the controllers, run against an in-memory API server with paused time.

use std::rc::Rc;

use http::Method;
use pawl_kit::clock::ManualClockHandle;
use serde_json::{Value, json};

use super::*;
use crate::{
    fixtures::{FakeApi, RecordedCall, advance_in_step},
    policy::record::LocationRecord,
};

mod event_notes;
mod moves;
mod outdated;
mod takeover;

const POLICY_PATH: &str = "/apis/pawl.dev/v1alpha1/namespaces/shop/lockpolicies/payments";
const CONFIG_MAP_PATH: &str = "/api/v1/namespaces/shop/configmaps/pawl-policy-payments";
const LOCATION_RECORD_PATH: &str =
    "/api/v1/namespaces/shop/configmaps/pawl-policy-payments.location";
const POD_PATH: &str = "/api/v1/namespaces/shop/pods/app-1";

struct ControllerHarness {
    api: FakeApi,
    clock_handle: ManualClockHandle,
    controller: PolicyController,
}

impl ControllerHarness {
    /// Starts the controller as a new leader, and runs it until `scenario` completes.
    async fn run_as_leader(&self, scenario: impl Future<Output = ()>) {
        tokio::select! {
            () = self.controller.run(None) => panic!("the controller stopped"),
            () = advance_in_step(&self.clock_handle, Duration::from_millis(100)) => {}
            () = scenario => {}
        }
    }

    /// Returns the uid in the location record.
    fn recorded_uid(&self) -> String {
        let map = serde_json::from_value(self.api.get(LOCATION_RECORD_PATH).unwrap()).unwrap();
        LocationRecord::from_config_map(&map).unwrap().unwrap().uid
    }

    /// Removes the recorded calls, and returns the writes among them as the method and the last
    /// path segment, such as `PUT payments`.
    fn take_writes(&self) -> Vec<String> {
        let summarize = |call: RecordedCall| {
            let last = call.path.rsplit('/').next().unwrap();
            format!("{} {}", call.method, last.replace("pawl-policy-", ""))
        };
        self.api.take_writes().into_iter().map(summarize).collect()
    }

    /// Returns the reason of the policy's condition of this type, or null if there is none.
    fn condition_reason(&self, condition_type: &str) -> Value {
        let policy = self.api.get(POLICY_PATH).unwrap();
        let conditions = policy["status"]["conditions"].as_array();

        conditions
            .into_iter()
            .flatten()
            .find(|condition| condition["type"] == condition_type)
            .map_or(Value::Null, |condition| condition["reason"].clone())
    }

    /// Returns the policy document that sidecars mount, or an empty string if there is none.
    fn mounted_document(&self) -> String {
        let map = self.api.get(CONFIG_MAP_PATH).unwrap_or_default();
        let text = map["data"]["payments.yaml"].as_str();
        text.unwrap_or_default().to_owned()
    }
}

async fn with_harness<F: Future<Output = ()>>(scenario: impl FnOnce(Rc<ControllerHarness>) -> F) {
    let (clock, clock_handle) = Clock::manual();
    let (api, client, server) = FakeApi::new(clock.clone());
    let controller = PolicyController {
        client,
        instance: "pawl-operator-a".to_owned(),
        clock,
        metrics: LeaderMetrics::register(&prometheus::Registry::new()).unwrap(),
        readiness: Readiness::new(),
    };
    let harness = ControllerHarness {
        api,
        clock_handle,
        controller,
    };

    tokio::select! {
        () = server => panic!("the API server stopped"),
        () = scenario(Rc::new(harness)) => {}
    }
}

async fn sleep_secs(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

fn policy(uid: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy",
        "metadata": {"name": "payments", "namespace": "shop", "generation": 4, "uid": uid},
        "spec": spec,
    })
}

fn memory_policy() -> Value {
    policy("u-1", &json!({"backend": {"memory": {}}}))
}

/// Returns a `Correctness` policy that uses the Postgres server `server`. The server's name is also
/// the policy's uid.
fn postgres_policy(server: &str) -> Value {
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
async fn a_policy_is_written_only_when_it_changes() {
    with_harness(|harness| async move {
        harness.api.put(POLICY_PATH, memory_policy());

        let scenario = async {
            sleep_secs(1).await;
            let initial_writes = [
                "POST configmaps",
                "PUT payments.location",
                "POST configmaps",
                "PUT payments",
                "PATCH status",
                "POST events",
            ];
            assert_eq!(harness.take_writes(), initial_writes);
            assert_eq!(harness.condition_reason("Accepted"), "Valid");

            // An unchanged policy causes no calls, even across a periodic resync.
            sleep_secs(15 * 60).await;
            assert_eq!(harness.api.take_calls().len(), 0);

            // An edit of the policy is delivered.
            let edit = json!({"metadata": {"generation": 5}, "spec": {"lease": {"ttl": "20s"}}});
            harness.api.patch(POLICY_PATH, &edit);
            sleep_secs(1).await;
            assert_eq!(harness.take_writes(), ["PUT payments", "PATCH status"]);
            let rendered = harness.mounted_document();
            assert!(rendered.contains("ttl: 20s"), "{rendered}");

            // An edit of the ConfigMap's data is reverted.
            let data = json!({"payments.yaml": "nonsense", "more.yaml": ""});
            let edit = json!({"data": data});
            harness.api.patch(CONFIG_MAP_PATH, &edit);
            sleep_secs(1).await;
            assert_eq!(harness.take_writes(), ["PUT payments"]);
            let map = harness.api.get(CONFIG_MAP_PATH).unwrap();
            assert_eq!(map["data"], json!({"payments.yaml": rendered}));
        };
        harness.run_as_leader(scenario).await;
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
        with_harness(|harness| async move {
            harness.api.put(POLICY_PATH, memory_policy());
            harness.api.patch(POLICY_PATH, &patch);

            harness.run_as_leader(sleep_secs(1)).await;
            assert_eq!(harness.take_writes(), writes, "{patch}");
            assert_eq!(
                harness.condition_reason("Accepted") == "Invalid",
                !writes.is_empty()
            );
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_foreign_config_map_is_not_overwritten() {
    for path in [CONFIG_MAP_PATH, LOCATION_RECORD_PATH] {
        with_harness(|harness| async move {
            harness.api.put(path, json!({"data": {"mine": "yes"}}));
            harness.api.put(POLICY_PATH, postgres_policy("a"));

            harness.run_as_leader(sleep_secs(1)).await;
            assert_eq!(harness.take_writes(), ["PATCH status", "POST events"]);
            assert_eq!(harness.condition_reason("Accepted"), "Conflict");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_reconcile_is_retried_with_backoff_but_a_rejected_event_is_not() {
    with_harness(|harness| async move {
        harness.api.put(POLICY_PATH, memory_policy());
        harness.api.reject_path_prefix("/api/v1/namespaces/", 403);

        let scenario = async {
            sleep_secs(60).await;
            let calls = harness.api.take_calls();
            let attempts = calls.iter().filter(|call| call.code == 403).count();
            assert!((5..=9).contains(&attempts), "{attempts} attempts");
            assert_eq!(harness.condition_reason("Accepted"), "DeliveryFailed");

            harness.api.reject_path_prefix("/apis/events.k8s.io/", 500);
            sleep_secs(120).await;
            assert_eq!(harness.condition_reason("Accepted"), "Valid");
            assert_eq!(harness.take_writes()[4..], ["PATCH status", "POST events"]);
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

/// The order of the writes matters if the operator exits between them.
#[tokio::test(start_paused = true)]
async fn a_record_is_written_before_delivery_and_deleted_after_the_leases_expire() {
    with_harness(|harness| async move {
        harness.api.put(POLICY_PATH, postgres_policy("a"));
        harness.api.put(POD_PATH, pod(&json!({})));
        harness
            .api
            .patch(POD_PATH, &json!({"spec": {"nodeName": "node"}}));

        let scenario = async {
            sleep_secs(1).await;
            let config_map_writes = [
                "POST configmaps",
                "PUT payments.location",
                "POST configmaps",
                "PUT payments",
            ];
            assert_eq!(harness.take_writes()[..4], config_map_writes);

            for path in [POLICY_PATH, CONFIG_MAP_PATH, POD_PATH] {
                harness.api.delete(path);
            }

            // The location record is kept for 45 s: the pod's grace period (30 s), plus the
            // kubelet's delay (10 s), plus `maxTtl` (5 s).
            sleep_secs(44).await;
            assert!(harness.api.get(LOCATION_RECORD_PATH).is_some());
            sleep_secs(12).await;
            assert_eq!(harness.take_writes(), ["DELETE payments.location"]);
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

/// The withdrawal makes sidecars stop using the old policy. The location record must be written
/// first, because the mounted ConfigMap is the only trace of the old storage location.
#[tokio::test(start_paused = true)]
async fn a_policy_that_is_recreated_on_another_server_is_held_back() {
    with_harness(|harness| async move {
        let old = serde_json::from_value(postgres_policy("a")).unwrap();
        harness
            .api
            .put(CONFIG_MAP_PATH, json!(render::config_map(&old, None)));
        harness.api.put(POLICY_PATH, postgres_policy("b"));

        let scenario = async {
            sleep_secs(4).await;
            let config_map_writes = ["POST configmaps", "PUT payments.location", "PUT payments"];
            assert_eq!(harness.take_writes()[..3], config_map_writes);
            assert_eq!(harness.recorded_uid(), "a");
            assert_eq!(harness.condition_reason("Propagated"), "HeldBack");
            assert_eq!(harness.mounted_document(), "");

            sleep_secs(3).await;
            assert!(harness.mounted_document().contains("//b:"));

            // A new pod could still read `b` until it is withdrawn, so the withdrawal comes first.
            harness.take_writes();
            harness.api.put(POLICY_PATH, postgres_policy("c"));
            sleep_secs(1).await;
            let withdrawal = harness.api.take_writes().remove(0).body;
            assert!(withdrawal["data"]["payments.withdrawn.yaml"].is_string());
            sleep_secs(5).await;
            assert!(harness.mounted_document().contains("//c:"));
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_policy_is_reconciled_while_its_pods_change_continuously() {
    with_harness(|harness| async move {
        harness.api.put(POLICY_PATH, memory_policy());

        let scenario = async {
            // The pod changes more often than once per batch period. Meanwhile the policy is
            // edited, and later the pod loses its sidecar.
            for round in 0..60 {
                let mut pod = pod(&json!({}));
                if round == 30 {
                    harness
                        .api
                        .patch(POLICY_PATH, &json!({"metadata": {"generation": 5}}));
                }
                if round >= 45 {
                    pod["spec"]["initContainers"] = json!([]);
                }
                harness.api.put(POD_PATH, pod);
                tokio::time::sleep(Duration::from_millis(30)).await;
            }

            assert!(harness.mounted_document().contains("generation: 5"));
            assert_eq!(harness.condition_reason("Propagated"), "SidecarMissing");
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_recorded_with_a_conditional_patch_of_one_annotation() {
    with_harness(|harness| async move {
        let since = "2026-01-01T00:00:05Z";
        let app = json!({
            "name": "app", "image": "", "imageID": "", "ready": true, "restartCount": 1,
            "state": {"running": {"startedAt": since}}, "lastState": {"terminated": {"exitCode": 137}},
        });
        let status = json!({"podIP": "127.0.0.1", "containerStatuses": [app]});
        harness.api.put(POD_PATH, pod(&status));

        harness.run_as_leader(sleep_secs(1)).await;

        let patch = harness.api.take_writes().remove(0);
        let metadata = json!({"resourceVersion": "1", "annotations": {"pawl.dev/restarted": since}});
        assert_eq!((patch.method, patch.code), (Method::PATCH, 200));
        assert_eq!(patch.body, json!({"metadata": metadata}));
    })
    .await;
}

/// A watch delivers one event at a time and only while it is polled, so batching must keep polling
/// it.
#[tokio::test(start_paused = true)]
async fn batching_does_not_slow_down_a_watch() {
    let changes = stream::iter(0..1_000).then(|n| async move {
        tokio::time::sleep(Duration::from_millis(1)).await;
        vec![n]
    });

    let count = tokio::time::timeout(Duration::from_secs(2), batch_changes(changes).count());
    assert_eq!(count.await, Ok(1_000));
}
