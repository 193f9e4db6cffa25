use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::*;

#[test]
fn a_relist_reports_objects_that_were_deleted_or_replaced() {
    let mut watch = CachingWatch::<Pod> {
        events: stream::empty().boxed(),
        writer: Writer::default(),
        concern: Readiness::new().concern("watch/pods"),
    };
    let store = watch.writer.as_reader();

    // Replays a complete list of (name, uid) pairs, and returns the reported changes as (uid,
    // is_deleted) pairs.
    let mut list = |pods: &[(&str, &str)]| {
        assert!(watch.apply_event(Event::Init).is_none());
        for (name, uid) in pods {
            let pod = json!({"metadata": {"name": name, "uid": uid}});
            let listed = Event::InitApply(serde_json::from_value(pod).unwrap());
            assert!(
                watch.apply_event(listed).is_none(),
                "the object is not in the cache yet"
            );
        }

        let changed = watch.apply_event(Event::InitDone).unwrap().into_iter();
        let summarize = |pod: Arc<Pod>| (pod.metadata.uid.clone(), is_deleted(&store, &pod));
        let mut changed: Vec<_> = changed.map(summarize).collect();
        changed.sort();
        json!(changed)
    };

    list(&[("kept", "1"), ("deleted", "2"), ("replaced", "3")]);
    assert_eq!(
        list(&[("kept", "1"), ("replaced", "4")]),
        json!([["1", false], ["2", true], ["3", true], ["4", false]])
    );
}
