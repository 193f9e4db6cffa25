//! Tests that a leader with outdated caches cannot deliver an old policy, whether it was paused or
//! a watch is lagging (invariant: One backend for each key).

use kube::runtime::reflector;

use super::*;
use crate::policy::apply::{ApplyError, ExpectedPolicy};

/// Returns the context of a leader whose caches stay empty.
fn outdated_context(harness: &ControllerHarness) -> Arc<ReconcileContext> {
    let (pods, _) = reflector::store();
    let (policies, _) = reflector::store();
    let (maps, _) = reflector::store();
    let (report_tx, _) = mpsc::channel(1);
    let context = harness
        .controller
        .create_context(policies, maps, pods, report_tx);
    Arc::new(context)
}

async fn reconcile_once(policy: Value, context: &Arc<ReconcileContext>) -> Result<(), ApplyError> {
    let policy = Arc::new(serde_json::from_value(policy).unwrap());
    reconcile(policy, Arc::clone(context)).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_was_replaced_is_not_delivered_again() {
    with_harness(|harness| async move {
        let context = outdated_context(&harness);
        harness.api.put(POLICY_PATH, postgres_policy("b"));
        harness.run_as_leader(sleep_secs(10)).await;
        harness.take_writes();

        let error = reconcile_once(postgres_policy("a"), &context)
            .await
            .unwrap_err();
        assert_eq!((error.category(), error.is_stale()), ("conflict", true));
        assert_eq!(harness.take_writes(), [""; 0]);

        // If no ConfigMap exists, there is no `resourceVersion` that could make the write conflict.
        for path in [POLICY_PATH, CONFIG_MAP_PATH, LOCATION_RECORD_PATH] {
            harness.api.delete(path);
        }
        reconcile_once(postgres_policy("a"), &context)
            .await
            .unwrap_err();
        assert_eq!(
            harness.api.get(LOCATION_RECORD_PATH).unwrap()["data"],
            Value::Null
        );
        assert_eq!(harness.mounted_document(), "");

        harness.run_as_leader(sleep_secs(11)).await;
        assert_eq!(
            harness.api.get(LOCATION_RECORD_PATH),
            None,
            "the empty location record is removed"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_takes_effect_before_the_watch_has_delivered_it() {
    with_harness(|harness| async move {
        let context = outdated_context(&harness);
        harness.api.put(POLICY_PATH, postgres_policy("a"));
        reconcile_once(postgres_policy("a"), &context)
            .await
            .unwrap();

        harness.api.delete(CONFIG_MAP_PATH);
        harness.api.put(POLICY_PATH, memory_policy());
        reconcile_once(memory_policy(), &context).await.unwrap();

        assert_eq!(harness.condition_reason("Propagated"), "HeldBack");
        assert_eq!(harness.mounted_document(), "");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_that_has_changed_is_neither_deleted_nor_overwritten() {
    with_harness(|harness| async move {
        let context = outdated_context(&harness);
        harness.api.put(POLICY_PATH, postgres_policy("a"));
        reconcile_once(postgres_policy("a"), &context)
            .await
            .unwrap();
        let stored: ConfigMap =
            serde_json::from_value(harness.api.get(LOCATION_RECORD_PATH).unwrap()).unwrap();
        let mut record = LocationRecord::from_config_map(&stored).unwrap().unwrap();
        let desired = record.to_config_map("shop", "payments");

        record.uid = "b".to_owned();
        let data = record.to_config_map("shop", "payments").data;
        harness
            .api
            .patch(LOCATION_RECORD_PATH, &json!({"data": data}));
        harness.api.delete(POLICY_PATH);
        let expected = ExpectedPolicy::deleted("shop", "payments");

        let delete_result = context.writer.delete_config_map(expected, &stored).await;
        let write_result = context
            .writer
            .write_config_map(expected, Some(&stored), &desired)
            .await;

        for error in [delete_result, write_result].map(Result::unwrap_err) {
            assert_eq!(error.category(), "conflict", "{error}");
        }
        assert_eq!(harness.recorded_uid(), "b");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_the_watch_has_missed_keeps_a_policy_from_moving() {
    with_harness(|harness| async move {
        harness.api.put(POLICY_PATH, postgres_policy("a"));

        let scenario = async {
            sleep_secs(1).await;
            let mut holder = pod(&json!({}));
            holder["spec"]["nodeName"] = "node".into();
            harness.api.pause_watches();
            harness.api.put(POD_PATH, holder);
            harness.api.drop_buffered_events();

            harness.api.delete(POLICY_PATH);
            harness.api.delete(CONFIG_MAP_PATH);
            sleep_secs(30).await;
            assert_eq!(harness.recorded_uid(), "a");

            harness.api.put(POLICY_PATH, postgres_policy("b"));
            sleep_secs(30).await;
            assert_eq!(harness.mounted_document(), "");

            harness.api.delete(POD_PATH);
            sleep_secs(60).await;
            assert!(harness.mounted_document().contains("//b:"));
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}
