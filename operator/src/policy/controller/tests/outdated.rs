//! Tests that a leader with outdated caches cannot deliver an old policy, whether it was paused or
//! a watch is lagging (invariant: One backend for each key).

use kube::runtime::reflector;

use super::*;
use crate::policy::apply::{ApplyError, Basis};

/// Returns the context of a leader whose caches stay empty.
fn outdated(harness: &Scene) -> Arc<Context> {
    let pods = reflector::store().0;
    let policies = reflector::store().0;
    let maps = reflector::store().0;
    let report_tx = mpsc::channel(1).0;
    let context = harness.controller.context(policies, maps, pods, report_tx);
    Arc::new(context)
}

async fn reconciled(policy: Value, context: &Arc<Context>) -> Result<(), ApplyError> {
    let policy = Arc::new(serde_json::from_value(policy).unwrap());
    reconcile(policy, Arc::clone(context)).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_was_replaced_is_not_delivered_again() {
    run_scene(|harness| async move {
        let context = outdated(&harness);
        harness.api.put(POLICY, at_server("b"));
        harness.led(pass(10)).await;
        harness.writes();

        let error = reconciled(at_server("a"), &context).await.unwrap_err();
        assert_eq!((error.category(), error.is_stale()), ("conflict", true));
        assert_eq!(harness.writes(), [""; 0]);

        // If no ConfigMap exists, there is no `resourceVersion` that could make the write conflict.
        for path in [POLICY, MAP, RECORD] {
            harness.api.delete(path);
        }
        reconciled(at_server("a"), &context).await.unwrap_err();
        assert_eq!(harness.api.get(RECORD).unwrap()["data"], Value::Null);
        assert_eq!(harness.mounted(), "");

        harness.led(pass(11)).await;
        assert_eq!(harness.api.get(RECORD), None, "the empty record is removed");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_counts_before_the_watch_has_delivered_it() {
    run_scene(|harness| async move {
        let context = outdated(&harness);
        harness.api.put(POLICY, at_server("a"));
        reconciled(at_server("a"), &context).await.unwrap();

        harness.api.delete(MAP);
        harness.api.put(POLICY, in_memory());
        reconciled(in_memory(), &context).await.unwrap();

        assert_eq!(harness.reason(2), "HeldBack");
        assert_eq!(harness.mounted(), "");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_that_has_changed_is_neither_deleted_nor_overwritten() {
    run_scene(|harness| async move {
        let context = outdated(&harness);
        harness.api.put(POLICY, at_server("a"));
        reconciled(at_server("a"), &context).await.unwrap();
        let stored: ConfigMap = serde_json::from_value(harness.api.get(RECORD).unwrap()).unwrap();
        let desired = Record::read(&stored)
            .unwrap()
            .config_map("shop", "payments");

        harness.api.patch(RECORD, &json!({"data": {"uid": "b"}}));
        harness.api.delete(POLICY);
        let expected = Basis {
            namespace: "shop",
            name: "payments",
            cached: None,
        };

        let delete_result = context.writer.remove(expected, &stored).await;
        let write_result = context.writer.put(expected, Some(&stored), &desired).await;

        for error in [delete_result, write_result].map(Result::unwrap_err) {
            assert_eq!(error.category(), "conflict", "{error}");
        }
        assert_eq!(harness.api.get(RECORD).unwrap()["data"]["uid"], "b");
    })
    .await;
}
