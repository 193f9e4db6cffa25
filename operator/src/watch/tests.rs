use bytes::Bytes;
use http::Response;
use kube::client::Body;
use serde_json::{Value, json};

use super::*;
use crate::policy::pod::ObservedPod;

fn pod(name: &str, uid: &str) -> Value {
    json!({"metadata": {"name": name, "uid": uid, "resourceVersion": uid}})
}

/// Runs a watch against a server that expects each query to contain a text, and responds with a
/// JSON document. Returns the batches of changes, each as (uid, is_deleted) pairs.
///
/// A `~` in a response stands for a byte that is not valid UTF-8.
async fn changes_for(exchanges: Vec<(&'static str, Value)>) -> Value {
    let (service, mut calls) = tower_test::mock::pair::<http::Request<Body>, Response<Body>>();
    let client = Client::new(service, "default");
    let (store, changes) = watch::<ObservedPod>(&client, None, NO_SELECTOR, &Readiness::new());

    let server = async {
        for (expected, response) in exchanges {
            let (request, responder) = calls.next_request().await.unwrap();
            let query = request.uri().query().unwrap();
            assert!(query.contains(expected), "{query} lacks {expected}");
            let corrupt = |byte| if byte == b'~' { 0xff } else { byte };
            let body: Bytes = format!("{response}\n").bytes().map(corrupt).collect();
            responder.send_response(Response::new(body.into()));
        }
        calls.next_request().await;
    };

    let summarize = |changed: Vec<Arc<ObservedPod>>| {
        let pair = |pod: &Arc<ObservedPod>| (pod.metadata.uid.clone(), is_deleted(&store, pod));
        let mut pairs: Vec<_> = changed.iter().map(pair).collect();
        pairs.sort();
        json!(pairs)
    };
    let batches: Vec<Value> = changes.map(summarize).take_until(server).collect().await;
    batches.into()
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_after_errors_and_lists_again_when_its_version_is_gone() {
    let event = |kind: &str, object: Value| json!({"type": kind, "object": object});
    let error = |code: u16| event("ERROR", json!({"status": "Failure", "code": code}));
    let bookmark = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"resourceVersion": "7"}});

    // This page is too large to be buffered.
    let mut large = pod("kept", "1");
    large["spec"] = json!({"padding": "x".repeat(300_000)});

    let batches = changes_for(vec![
        ("limit=500", json!({"metadata": {"continue": "next"}, "items": [large]})),
        ("continue=next", json!({"metadata": {"resourceVersion": "2"}, "items": [pod("deleted", "2")]})),
        ("resourceVersion=2", event("ADDED", pod("replaced", "3"))),
        ("resourceVersion=3", error(500)),
        ("resourceVersion=3", event("BOOKMARK", bookmark)),
        ("resourceVersion=7", error(GONE)),
        ("limit=500", json!({"metadata": {"resourceVersion": "8"}, "items": [pod("kept", "1"), pod("replaced", "4")]})),
    ])
    .await;

    let expected = json!([
        [["1", false], ["2", false]],
        [["3", false]],
        [["1", false], ["2", true], ["3", true], ["4", false]],
    ]);
    assert_eq!(batches, expected);
}

#[tokio::test(start_paused = true)]
async fn no_object_of_a_tenant_stops_the_watch() {
    let mut hostile = pod("hostile", "2");
    hostile["metadata"]["managedFields"] = json!([{"fieldsV1": {"f:~": {}}}]);
    hostile["metadata"]["deletionTimestamp"] = json!("-0019-03-04T05:06:07Z");
    let list = |items: Value| json!({"metadata": {"resourceVersion": "1"}, "items": items});

    let batches = changes_for(vec![
        ("limit=500", list(json!([]))),
        (
            "resourceVersion=1",
            json!({"type": "ADDED", "object": hostile}),
        ),
        (
            "resourceVersion=2",
            json!({"type": "ADDED", "object": "unreadable"}),
        ),
        ("limit=500", list(json!([hostile]))),
    ])
    .await;

    assert_eq!(batches, json!([[], [["2", false]], [["2", false]]]));
}
