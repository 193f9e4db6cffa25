//! Fuzzes a LockPolicy, both as a file that a sidecar reads and as an object that the operator
//! watches.

use pawl_crds::{LockPolicy, MAX_DOCUMENT_BYTES, parse, to_yaml};
use pawl_operator::policy::{ObservedPolicy, render, validate::validate};
use pawl_sidecar::{engine::PolicyOrigin, policy::settings};
use serde_json::Value;

/// Checks `input` as a policy document.
///
/// A valid policy can be served, and survives a round trip through serialization. The ConfigMap
/// that the operator renders for it can be parsed by sidecars, and contains the same policy.
pub fn policy(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };

    match parse(text) {
        Ok(policy) => check_valid_policy(&policy),
        Err(error) => assert_ne!(error.to_string(), ""),
    }

    if let Ok(raw) = serde_json::from_str(text) {
        check_observed_policy(raw);
    } else if text.len() <= MAX_DOCUMENT_BYTES
        && let Ok(raw) = serde_saphyr::from_str(text)
    {
        check_observed_policy(raw);
    }
}

/// Checks that a sidecar can serve a valid policy, and that the policy survives a round trip.
fn check_valid_policy(policy: &LockPolicy) {
    let settings = settings(policy, PolicyOrigin::default()).expect("a valid policy can be served");
    assert_eq!(
        Some(settings.name.as_str()),
        policy.metadata.name.as_deref()
    );
    assert!(settings.ttl <= settings.max_ttl && settings.wait <= settings.max_wait);

    let serialized = to_yaml(policy);
    // With its defaults written out, the policy may exceed the size limit.
    if serialized.len() <= MAX_DOCUMENT_BYTES {
        let reparsed = parse(&serialized).expect("a serialized policy can be parsed");
        assert_eq!(reparsed.spec, policy.spec);
    }
}

/// Passes an object through the operator's validation and rendering, and checks the result.
fn check_observed_policy(raw: Value) {
    let Ok(observed) = serde_json::from_value::<ObservedPolicy>(raw) else {
        return;
    };
    let _ = observed.status();
    if validate(&observed).is_err() {
        return;
    }

    let map = render::config_map(&observed, None);
    assert_eq!(render::generation(&map), Some(observed.generation()));
    assert!(render::is_up_to_date(&map, &map));

    let document = map.data.unwrap().into_values().next().unwrap();
    let rendered = parse(&document).expect("sidecars can read the rendered policy");
    let original = pawl_crds::validate(&observed.document()).unwrap();
    assert_eq!(rendered.spec, original.spec);
    check_valid_policy(&rendered);
}
