use super::*;

/// Builds a status from (type, status, reason) tuples. Each message is too long for an event.
fn status(conditions: &[(&str, &str, &str)]) -> LockPolicyStatus {
    let condition = |(r#type, status, reason): &(&str, &str, &str)| Condition {
        type_: (*r#type).to_owned(),
        status: (*status).to_owned(),
        reason: (*reason).to_owned(),
        message: "why".repeat(600),
        last_transition_time: serde_json::from_str("\"2026-01-01T00:00:00Z\"").unwrap(),
        observed_generation: None,
    };
    LockPolicyStatus {
        conditions: conditions.iter().map(condition).collect(),
        ..LockPolicyStatus::default()
    }
}

/// Returns the events for a status change as (is_warning, reason) pairs.
fn events_for(before: &[(&str, &str, &str)], after: &[(&str, &str, &str)]) -> Vec<(bool, String)> {
    let events = for_status_change(&status(before), &status(after));
    let summarize = |event: Event| {
        assert!(event.note.unwrap().len() <= 1024);
        (event.type_ == EventType::Warning, event.reason)
    };
    events.into_iter().map(summarize).collect()
}

#[test]
fn a_transition_produces_one_event_of_the_right_type() {
    let healthy = [("BackendReady", "True", "Connected")];
    let down = [("BackendReady", "False", "Unreachable")];
    let auth_failed = [("BackendReady", "False", "AuthFailed")];

    assert_eq!(events_for(&[], &healthy), [(false, "Connected".to_owned())]);
    assert_eq!(
        events_for(&healthy, &down),
        [(true, "Unreachable".to_owned())]
    );
    assert_eq!(
        events_for(&down, &auth_failed),
        [(true, "AuthFailed".to_owned())]
    );
    assert_eq!(events_for(&down, &down), []);
    assert_eq!(events_for(&healthy, &healthy), []);
}

#[test]
fn transient_reasons_produce_no_event() {
    let current = [("Propagated", "True", "UpToDate")];
    for transient in [
        ("Propagated", "False", "Pending"),
        ("Propagated", "True", "NoPods"),
        ("BackendReady", "Unknown", "Unknown"),
        ("Ready", "False", "NotReady"),
    ] {
        assert_eq!(events_for(&current, &[transient]), [], "{transient:?}");
    }

    assert_eq!(
        events_for(&current, &[("Propagated", "False", "SidecarMissing")]),
        [(true, "SidecarMissing".to_owned())]
    );
}
