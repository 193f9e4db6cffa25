//! Fuzzes the admission reviews that the webhook receives, from the API server or from anyone else.

use std::{
    pin::{Pin, pin},
    sync::{Arc, LazyLock},
    task::{Context, Poll, Waker},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use json_patch::{Patch, PatchOperation};
use pawl_crds::LockPolicy;
use pawl_operator::inject::{
    self, PolicyLookup, PolicySource, PullPolicy, ReviewError, ReviewOutcome, SidecarDefaults,
    UnusablePolicy, WebhookConfig,
};
use serde_json::{Value, json};

const NAMESPACE: &str = "bank";

struct FixedPolicies(Vec<Arc<LockPolicy>>);

impl PolicySource for FixedPolicies {
    fn policy<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
    ) -> Pin<Box<dyn Future<Output = PolicyLookup> + Send + 'a>> {
        let named = |policy: &&Arc<LockPolicy>| policy.metadata.name.as_deref() == Some(name);
        let found = self.0.iter().find(named).filter(|_| namespace == NAMESPACE);
        Box::pin(std::future::ready(
            found.cloned().ok_or(UnusablePolicy::Missing),
        ))
    }
}

static CONFIG: LazyLock<WebhookConfig> = LazyLock::new(|| {
    let policy = |name: &str, spec: Value| {
        let document = json!({
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": {"name": name, "namespace": NAMESPACE},
            "spec": spec,
        });
        Arc::new(pawl_crds::validate(&document).unwrap())
    };

    WebhookConfig {
        image: "sidecar:1".to_owned(),
        pull_policy: PullPolicy::IfNotPresent,
        version: "1".to_owned(),
        policies: Arc::new(FixedPolicies(vec![
            policy("jobs", json!({"backend": {"memory": {}}})),
            policy(
                "payments",
                json!({
                    "backend": {"redis": {"url": "rediss://redis:6379", "credentialsSecretRef": {"name": "redis"}}},
                    "sidecar": {"auth": "Token"},
                }),
            ),
            policy("leases", json!({"backend": {"kubernetes": {}}})),
        ])),
        defaults: SidecarDefaults::default(),
    }
});

/// Checks `input` both as an admission review and as the pod inside a well-formed review.
///
/// The response carries the request's uid, and a denial has a reason. A patch applies cleanly,
/// removes nothing but the leader's label, and is complete, so that a second review changes nothing.
pub fn review(input: &[u8]) {
    check_review(input);
    let Ok(pod) = serde_json::from_slice::<Value>(input) else {
        return;
    };

    if pod["kind"] != "AdmissionReview" {
        check_review(wrap_in_review(&pod).to_string().as_bytes());
    }
}

fn wrap_in_review(pod: &Value) -> Value {
    json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "request": {
            "uid": "u",
            "kind": {"group": "", "version": "v1", "kind": "Pod"},
            "namespace": NAMESPACE,
            "operation": "CREATE",
            "object": pod,
        },
    })
}

/// Runs the webhook on `body`. All policies are in memory, so one poll completes it.
fn run_webhook(body: &[u8]) -> Result<(Value, ReviewOutcome), ReviewError> {
    let review = pin!(inject::review(&CONFIG, body));
    match review.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("a review waits although all policies are in memory"),
    }
}

fn check_review(body: &[u8]) {
    let (reply, outcome) = match run_webhook(body) {
        Ok(result) => result,
        Err(error) => {
            assert_ne!(error.to_string(), "");
            return;
        }
    };

    let review: Value = serde_json::from_slice(body).unwrap();
    let response = &reply["response"];
    assert_eq!(response["uid"], review["request"]["uid"]);
    assert_eq!(response["allowed"], outcome != ReviewOutcome::Denied);

    let message = response["status"]["message"].as_str();
    assert_eq!(
        message.is_some_and(|message| !message.is_empty()),
        outcome == ReviewOutcome::Denied
    );

    assert_eq!(
        response["patch"].is_string(),
        outcome == ReviewOutcome::Patched
    );
    if let Some(patch) = response["patch"].as_str() {
        check_patch(&review, patch);
    }
}

/// Applies a base64-encoded JSON patch step by step, and checks that no step loses anything from
/// the pod. Then checks that the patched pod needs no further change.
fn check_patch(review: &Value, patch: &str) {
    let patch: Patch = serde_json::from_slice(&STANDARD.decode(patch).unwrap()).unwrap();
    let mut review = review.clone();
    let pod = &mut review["request"]["object"];

    for step in &patch.0 {
        let path = step.path().to_string();
        let existing = pod.pointer(&path).filter(|existing| !existing.is_null());
        match step {
            PatchOperation::Add(_) => {
                let last_segment = path.rsplit('/').next().unwrap_or_default();
                let in_list = last_segment == "-" || last_segment.parse::<usize>().is_ok();
                assert!(in_list || existing.is_none(), "{path} already exists");
            }
            PatchOperation::Replace(replace) => {
                // A comma-separated list may be replaced only by one that keeps its entries.
                let entries = |list: Option<&Value>| -> Vec<String> {
                    let text = list.and_then(Value::as_str).unwrap_or_default();
                    let entries = text.split(',').map(|entry| entry.trim().to_owned());
                    entries.filter(|entry| !entry.is_empty()).collect()
                };
                let new_entries = entries(Some(&replace.value));
                assert!(
                    entries(existing)
                        .iter()
                        .all(|entry| new_entries.contains(entry)),
                    "{step} removes an entry"
                );
            }
            PatchOperation::Move(from) => {
                let moved = pod.pointer(from.from.as_str()).unwrap();
                assert_eq!(moved["name"], "pawl-sidecar", "{step}");
            }
            PatchOperation::Remove(_) => assert_eq!(path, "/metadata/labels/pawl.dev~1leading"),
            _ => panic!("{step} is not an allowed operation"),
        }
        json_patch::patch(pod, std::slice::from_ref(step)).expect("the patch applies to this pod");
    }

    let (second_reply, outcome) = run_webhook(review.to_string().as_bytes()).unwrap();
    assert_eq!(
        outcome,
        ReviewOutcome::Unchanged,
        "a second review changes the pod again: {second_reply}"
    );
}
