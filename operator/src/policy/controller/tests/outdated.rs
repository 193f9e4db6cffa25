//! Law 12 for a leader whose caches are outdated, because it was paused or a watch lags.

use kube::runtime::reflector;

use super::*;
use crate::policy::apply::{ApplyError, Basis};

/// A leader whose caches stay empty.
fn outdated(scene: &Scene) -> Arc<Context> {
    let pods = reflector::store().0;
    let (policies, maps) = (reflector::store().0, reflector::store().0);
    let reported = mpsc::channel(1).0;
    let context = scene.controller.context(policies, maps, pods, reported);
    Arc::new(context)
}

async fn reconciled(policy: Value, context: &Arc<Context>) -> Result<(), ApplyError> {
    let policy = Arc::new(serde_json::from_value(policy).unwrap());
    reconcile(policy, Arc::clone(context)).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_was_replaced_is_not_delivered_again() {
    run_scene(|scene| async move {
        let context = outdated(&scene);
        scene.api.put(POLICY, at_server("b"));
        scene.led(pass(10)).await;
        scene.writes();
        let error = reconciled(at_server("a"), &context).await.unwrap_err();
        assert_eq!((error.category(), error.is_stale()), ("conflict", true));
        assert_eq!(scene.writes(), [""; 0]);

        // Without a ConfigMap, no version could refuse the write.
        for path in [POLICY, MAP, RECORD] {
            scene.api.delete(path);
        }
        reconciled(at_server("a"), &context).await.unwrap_err();
        assert_eq!(scene.api.get(RECORD).unwrap()["data"], Value::Null);
        assert_eq!(scene.mounted(), "");
        scene.led(pass(11)).await;
        assert_eq!(scene.api.get(RECORD), None, "the empty record is removed");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_counts_before_the_watch_has_delivered_it() {
    run_scene(|scene| async move {
        let context = outdated(&scene);
        scene.api.put(POLICY, at_server("a"));
        reconciled(at_server("a"), &context).await.unwrap();
        scene.api.delete(MAP);
        scene.api.put(POLICY, in_memory());
        reconciled(in_memory(), &context).await.unwrap();
        assert_eq!(scene.reason(2), "HeldBack");
        assert_eq!(scene.mounted(), "");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_that_has_changed_is_neither_deleted_nor_overwritten() {
    run_scene(|scene| async move {
        let context = outdated(&scene);
        scene.api.put(POLICY, at_server("a"));
        reconciled(at_server("a"), &context).await.unwrap();
        let read: ConfigMap = serde_json::from_value(scene.api.get(RECORD).unwrap()).unwrap();
        let wanted = Record::read(&read).unwrap().config_map("shop", "payments");
        scene.api.patch(RECORD, &json!({"data": {"uid": "b"}}));
        scene.api.delete(POLICY);
        let basis = Basis {
            namespace: "shop",
            name: "payments",
            cached: None,
        };
        let removed = context.writer.remove(basis, &read).await;
        let put = context.writer.put(basis, Some(&read), &wanted).await;
        for error in [removed, put].map(Result::unwrap_err) {
            assert_eq!(error.category(), "conflict", "{error}");
        }
        assert_eq!(scene.api.get(RECORD).unwrap()["data"]["uid"], "b");
    })
    .await;
}
