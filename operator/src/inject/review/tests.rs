use futures::FutureExt as _;
use serde_json::json;

use super::*;
use crate::inject::fixtures::{admission_review, config, minimal_pod};

fn review(config: &WebhookConfig, body: &[u8]) -> Result<(Value, ReviewOutcome), ReviewError> {
    let result = super::review(config, body).now_or_never();
    result.expect("the policies are in memory")
}

/// Submits a review, checks the envelope of the reply, and returns its `response` object.
fn submit(body: &Value) -> (Value, ReviewOutcome) {
    let (reply, outcome) = review(&config(), body.to_string().as_bytes()).unwrap();

    assert_eq!(reply["kind"], "AdmissionReview");
    assert_eq!(reply["apiVersion"], "admission.k8s.io/v1");
    assert_eq!(reply["response"]["uid"], body["request"]["uid"]);

    (reply["response"].clone(), outcome)
}

/// Returns a review of the minimal pod in which one field of the request is replaced.
fn review_with(field: &str, value: Value) -> Value {
    let mut review = admission_review(&minimal_pod());
    review["request"][field] = value;
    review
}

#[test]
fn the_patch_is_base64_of_a_json_patch() {
    let (response, outcome) = submit(&admission_review(&minimal_pod()));
    assert_eq!(outcome, ReviewOutcome::Patched);
    assert_eq!(
        (&response["allowed"], &response["patchType"]),
        (&json!(true), &json!("JSONPatch"))
    );

    let patch = STANDARD
        .decode(response["patch"].as_str().unwrap())
        .unwrap();
    let patch: json_patch::Patch = serde_json::from_slice(&patch).unwrap();
    let mut pod = minimal_pod();
    json_patch::patch(&mut pod, &patch).unwrap();
    assert_eq!(pod["metadata"]["annotations"]["pawl.dev/injected"], "1.2.3");

    // A second review of the patched pod changes nothing.
    let (again, outcome) = submit(&admission_review(&pod));
    assert_eq!(
        (again["patch"].clone(), outcome),
        (Value::Null, ReviewOutcome::Unchanged)
    );
    assert_eq!(again["patchType"], Value::Null);

    // A dry run gets the same response.
    let (dry, _) = submit(&review_with("dryRun", json!(true)));
    assert_eq!(dry, response);
}

#[test]
fn the_response_echoes_the_uid_that_kube_parses_from_the_request() {
    use kube::core::{
        DynamicObject,
        admission::{AdmissionRequest, AdmissionReview},
    };

    let mut pod = minimal_pod();
    pod["metadata"]["name"] = "app".into();

    let parsed: AdmissionReview<DynamicObject> =
        serde_json::from_value(admission_review(&pod)).unwrap();
    let parsed: AdmissionRequest<DynamicObject> = parsed.try_into().unwrap();

    let (response, _) = submit(&admission_review(&pod));
    assert_eq!(response["uid"], parsed.uid);
}

#[test]
fn reviews_of_other_objects_are_denied_with_their_uid() {
    let kind = json!({"group": "apps", "version": "v1", "kind": "Deployment"});
    for (review, expected) in [
        (review_with("kind", kind), "reviews only pods (v1)"),
        (review_with("kind", Value::Null), "reviews only pods (v1)"),
        (review_with("subResource", json!("binding")), "subresources"),
        (
            review_with("operation", json!("CONNECT")),
            "the creation of pods",
        ),
        (
            review_with("operation", Value::Null),
            "the creation of pods",
        ),
        (review_with("object", Value::Null), "contains no pod"),
        (review_with("object", json!([])), "contains no pod"),
        (review_with("namespace", json!("")), "has no namespace"),
        (
            review_with("namespace", json!("bank/secrets/db?")),
            "not a valid name",
        ),
        (
            review_with("object", json!(vec![json!({"": 0}); MAX_JSON_VALUES])),
            "more than 30000 fields",
        ),
    ] {
        let (response, outcome) = submit(&review);
        assert_eq!(
            (&response["allowed"], outcome),
            (&json!(false), ReviewOutcome::Denied)
        );
        assert_eq!(response["status"]["code"], 422);
        let message = response["status"]["message"].as_str().unwrap();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn updates_deletions_and_pods_without_the_label_are_skipped() {
    let mut unlabelled = minimal_pod();
    unlabelled["metadata"]["labels"] = json!({"pawl.dev/inject": "false"});
    unlabelled["metadata"]["annotations"]["pawl.dev/port"] = "bad".into();

    for review in [
        review_with("operation", json!("UPDATE")),
        review_with("operation", json!("DELETE")),
        admission_review(&unlabelled),
    ] {
        let (response, outcome) = submit(&review);
        assert_eq!(
            (&response["allowed"], outcome),
            (&json!(true), ReviewOutcome::Skipped)
        );
        assert_eq!(response["patch"], Value::Null);
    }
}

#[test]
fn malformed_reviews_are_rejected_with_the_reason() {
    let valid = admission_review(&minimal_pod());
    let modified = |change: fn(&mut Value)| {
        let mut review = valid.clone();
        change(&mut review);
        review.to_string()
    };

    for (body, expected) in [
        (String::new(), "json"),
        ("{".to_owned(), "json"),
        ("\u{feff}{}".to_owned(), "json"),
        ("[".repeat(100_000), "json"),
        ("[]".to_owned(), "kind"),
        ("null".to_owned(), "kind"),
        (
            modified(|r| r["apiVersion"] = "admission.k8s.io/v1beta1".into()),
            "kind",
        ),
        (modified(|r| r["kind"] = "Pod".into()), "kind"),
        (modified(|r| r["request"] = Value::Null), "no_request"),
        (modified(|r| r["request"] = "x".into()), "no_request"),
        (modified(|r| r["request"]["uid"] = Value::Null), "no_uid"),
        (modified(|r| r["request"]["uid"] = "".into()), "no_uid"),
        (modified(|r| r["request"]["uid"] = 1.into()), "no_uid"),
    ] {
        let error = review(&config(), body.as_bytes()).unwrap_err();
        assert_eq!(error.category(), expected, "{error}");
    }
}

#[test]
fn the_limits_leave_room_for_large_pods() {
    let outcome = |containers: usize, variables: usize| {
        // Brackets and commas in a string are not values.
        let variable = json!({"name": "JSON", "value": r#"\"[{,"#.repeat(10)});
        let container = json!({"name": "app", "env": vec![variable; variables]});
        let mut pod = minimal_pod();
        pod["spec"]["containers"] = vec![container; containers].into();
        submit(&admission_review(&pod)).1
    };

    assert_eq!(outcome(128, 50), ReviewOutcome::Patched);
    assert_eq!(outcome(129, 0), ReviewOutcome::Denied);
}

#[test]
fn a_refusal_and_a_warning_reach_the_user() {
    let mut pod = minimal_pod();
    pod["spec"]["hostPID"] = true.into();
    let (response, _) = submit(&admission_review(&pod));
    let warning = response["warnings"][0].as_str().unwrap();
    assert!(warning.starts_with("spec.hostPID: "), "{warning}");

    pod["metadata"]["annotations"]["pawl.dev/policies"] = "".into();
    let (response, outcome) = submit(&admission_review(&pod));
    assert_eq!(outcome, ReviewOutcome::Denied);
    let message = response["status"]["message"].as_str().unwrap();
    assert!(
        message.starts_with("pawl.dev/policies: is empty; "),
        "{message}"
    );
}
