//! Tests that a policy's latest event describes its current problem.

use super::*;

/// Applies each spec in turn. Returns the method and the note of each write of an `Invalid` event.
async fn invalid_events(harness: &ControllerHarness, specs: &[Value]) -> Vec<String> {
    let edits = async {
        for (index, spec) in specs.iter().enumerate() {
            let mut edited = policy("u-1", spec);
            edited["metadata"]["generation"] = (index + 1).into();
            edited["status"] = harness.api.get(POLICY_PATH).unwrap_or_default()["status"].clone();
            harness.api.put(POLICY_PATH, edited);
            sleep_secs(1).await;
        }
    };
    harness.run_as_leader(edits).await;

    let writes = harness.api.take_writes().into_iter();
    let events = writes.filter(|call| call.body["reason"] == "Invalid");
    events
        .map(|call| format!("{} {}", call.method, call.body["note"]))
        .collect()
}

fn with_unknown_field(name: &str) -> Value {
    json!({"backend": {"memory": {}}, name: 1})
}

#[tokio::test(start_paused = true)]
async fn only_events_with_the_same_note_form_a_series() {
    with_harness(|harness| async move {
        let [first, second] = ["first", "second"].map(with_unknown_field);
        let valid = memory_policy()["spec"].take();
        let specs = [first, valid.clone(), second.clone(), valid, second];

        let events = invalid_events(&harness, &specs).await;

        let [_, new, repeated] = <[String; 3]>::try_from(events).unwrap();
        assert!(new.starts_with("POST") && new.contains("second"), "{new}");
        assert!(repeated.starts_with("PATCH"), "{repeated}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_edit_causes_an_event_if_it_changes_the_problem() {
    with_harness(|harness| async move {
        let specs = ["first", "second", "second"].map(with_unknown_field);

        let events = invalid_events(&harness, &specs).await;

        let [_, last] = <[String; 2]>::try_from(events).unwrap();
        assert!(last.contains("second"), "{last}");
    })
    .await;
}
