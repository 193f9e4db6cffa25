//! Parses an `AdmissionReview` and builds its response.
//!
//! The review is handled as raw JSON. The admission types of `kube` would parse the pod into typed
//! structures, and serialize the patch as an array of numbers instead of base64. Both work in
//! practice, but the API server's own types specify neither.
//!
//! Parsed JSON can take a hundred times the memory of its text. So a body has at most
//! [`MAX_JSON_VALUES`], and only one is in parsed form at a time: the operator has one thread, and
//! a review keeps only the text while it waits for the API server.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::StatusCode;
use kube::core::admission::{META_API_VERSION_V1, META_KIND};
use pawl_crds::is_policy_name;
use pawl_kit::problem::Problem;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    WebhookConfig,
    metrics::ReviewOutcome,
    mutate::{PodMutation, mutate},
    pod::RawPod,
    references::{PodReferences, ReferencedObjects},
    refusal,
};

/// The maximum length of a request's uid. The API server's uids have 36 bytes.
const MAX_UID_BYTES: usize = 256;
/// The maximum number of values in a review. An environment variable has about ten, with its entry
/// in `managedFields`.
const MAX_JSON_VALUES: usize = 30_000;
/// The maximum length of a pod's name.
const MAX_NAME_CHARS: usize = 253;
/// The maximum length of an error's detail. serde's messages can quote a value of any length.
const MAX_DETAIL_CHARS: usize = 256;

/// Why a request body is not a valid admission review. The API server never sends such requests.
#[derive(Debug, thiserror::Error)]
pub enum ReviewError {
    /// The body is not JSON.
    #[error("the body is not valid JSON: {0}")]
    Json(#[source] serde_json::Error),
    /// The body is JSON, but has the wrong `kind` or `apiVersion`.
    #[error("the body is not a {META_KIND} of {META_API_VERSION_V1}")]
    Kind,
    /// The review has no request.
    #[error("the review has no request")]
    NoRequest,
    /// The uid is missing or too long, so the response could not be matched to the request.
    #[error("the request has no uid")]
    NoUid,
}

impl ReviewError {
    /// Returns a short name of the error, for logs and metrics.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::Json(_) => "json",
            Self::Kind => "kind",
            Self::NoRequest => "no_request",
            Self::NoUid => "no_uid",
        }
    }

    pub(super) fn to_problem(&self) -> Problem {
        let title = "Not an admission review";
        let detail: String = self.to_string().chars().take(MAX_DETAIL_CHARS).collect();
        Problem::new(StatusCode::BAD_REQUEST, "invalid_review", title)
            .with_detail(detail)
            .with_reason(self.category())
    }
}

/// Reviews the pod in a request body. Returns the `AdmissionReview` to send back, and the outcome
/// for the metrics.
///
/// # Errors
/// Returns a [`ReviewError`] if the body is not a valid admission review.
pub async fn review(
    config: &WebhookConfig,
    body: &[u8],
) -> Result<(Value, ReviewOutcome), ReviewError> {
    if has_too_many_values(body) {
        return deny_large_pod(body);
    }

    let references = select_pod(&parse_request(body)?)
        .ok()
        .and_then(|(namespace, pod)| PodReferences::of(namespace, pod));
    let objects = match references {
        Some(references) => references.look_up(&*config.policies).await,
        None => ReferencedObjects::default(),
    };

    let request = parse_request(body)?;
    let decision = match select_pod(&request) {
        Ok((namespace, pod)) => match mutate(config, namespace, pod, &objects) {
            Ok(mutation) => AdmissionDecision::Allow(mutation),
            Err(refusals) => AdmissionDecision::Deny(refusal::format_refusals(&refusals)),
        },
        Err(decision) => decision,
    };
    respond(&request, decision)
}

/// Returns whether a JSON document has more than about [`MAX_JSON_VALUES`], without parsing it.
fn has_too_many_values(json: &[u8]) -> bool {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let mut values = 0;

    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b'{' | b'[' | b',' if !is_in_string => values += 1,
            _ => {}
        }
        if values > MAX_JSON_VALUES {
            return true;
        }
    }
    false
}

/// Denies a review that is too large to be parsed. Skips everything but its uid.
fn deny_large_pod(body: &[u8]) -> Result<(Value, ReviewOutcome), ReviewError> {
    #[derive(Deserialize)]
    struct Review {
        request: Request,
    }
    #[derive(Deserialize)]
    struct Request {
        uid: String,
    }

    let review: Review = serde_json::from_slice(body).map_err(ReviewError::Json)?;
    let message = format!(
        "the pod has more than {MAX_JSON_VALUES} fields and list items: move environment variables into a ConfigMap, and use envFrom"
    );
    respond(
        &json!({"uid": review.request.uid}),
        AdmissionDecision::Deny(message),
    )
}

/// Parses a review, and returns its request.
fn parse_request(body: &[u8]) -> Result<Value, ReviewError> {
    let mut review: Value = serde_json::from_slice(body).map_err(ReviewError::Json)?;
    if review["kind"] != META_KIND || review["apiVersion"] != META_API_VERSION_V1 {
        return Err(ReviewError::Kind);
    }

    Some(review["request"].take())
        .filter(Value::is_object)
        .ok_or(ReviewError::NoRequest)
}

fn respond(
    request: &Value,
    decision: AdmissionDecision,
) -> Result<(Value, ReviewOutcome), ReviewError> {
    let uid = request["uid"].as_str().unwrap_or_default();
    if uid.is_empty() || uid.len() > MAX_UID_BYTES {
        return Err(ReviewError::NoUid);
    }

    let mut response = json!({"uid": uid, "allowed": true});
    let outcome = match decision {
        AdmissionDecision::Skip => ReviewOutcome::Skipped,
        AdmissionDecision::Deny(message) => {
            response["allowed"] = false.into();
            response["status"] = json!({
                "status": "Failure",
                "reason": "Invalid",
                "code": StatusCode::UNPROCESSABLE_ENTITY.as_u16(),
                "message": message,
            });
            ReviewOutcome::Denied
        }
        AdmissionDecision::Allow(mutation) => add_mutation(&mut response, mutation),
    };
    log_review(request, outcome, &response["status"]["message"]);

    let reply = json!({
        "apiVersion": META_API_VERSION_V1,
        "kind": META_KIND,
        "response": response,
    });
    Ok((reply, outcome))
}

/// What the webhook does with a well-formed admission request.
enum AdmissionDecision {
    Allow(PodMutation),
    Skip,
    Deny(String),
}

/// Returns the namespace and the pod of a request that asks for a sidecar. The error is the
/// decision for any other request.
fn select_pod(request: &Value) -> Result<(&str, &Value), AdmissionDecision> {
    let deny = |message: &str| Err(AdmissionDecision::Deny(message.to_owned()));

    let kind = &request["kind"];
    let group = kind["group"].as_str().unwrap_or_default();
    if !group.is_empty() || kind["version"] != "v1" || kind["kind"] != "Pod" {
        return deny("this webhook reviews only pods (v1): check its rules");
    }

    let subresource = request["subResource"].as_str().unwrap_or_default();
    if !subresource.is_empty() {
        return deny("this webhook does not review subresources of pods: check its rules");
    }

    match request["operation"].as_str() {
        Some("CREATE") => {}
        Some("UPDATE" | "DELETE") => return Err(AdmissionDecision::Skip),
        _ => return deny("this webhook reviews only the creation of pods: check its rules"),
    }

    let pod = &request["object"];
    if !pod.is_object() {
        return deny("the request contains no pod");
    }
    if !RawPod::has_inject_label(pod) {
        return Err(AdmissionDecision::Skip);
    }

    // If a controller creates the pod, the namespace is set only in the request.
    let namespaces = [&request["namespace"], &pod["metadata"]["namespace"]];
    let mut namespaces = namespaces.into_iter().filter_map(Value::as_str);
    let Some(namespace) = namespaces.find(|namespace| !namespace.is_empty()) else {
        return deny("the request has no namespace");
    };

    // The namespace becomes part of the paths of API calls. Its syntax is that of a policy's name.
    if !is_policy_name(namespace) {
        return deny("the request's namespace is not a valid name");
    }
    Ok((namespace, pod))
}

/// Adds the mutation's warnings and patch to the response.
fn add_mutation(response: &mut Value, mutation: PodMutation) -> ReviewOutcome {
    let PodMutation { patch, warnings } = mutation;
    if !warnings.is_empty() {
        response["warnings"] = warnings.into();
    }

    if patch.is_empty() {
        return ReviewOutcome::Unchanged;
    }

    response["patchType"] = "JSONPatch".into();
    response["patch"] = STANDARD.encode(json!(patch).to_string()).into();
    ReviewOutcome::Patched
}

fn log_review(request: &Value, outcome: ReviewOutcome, reason: &Value) {
    let meta = &request["object"]["metadata"];
    let name = [&meta["name"], &meta["generateName"]]
        .into_iter()
        .filter_map(Value::as_str)
        .find(|name| !name.is_empty());
    let [name, namespace] = [name, request["namespace"].as_str()].map(|text| {
        let characters = text.unwrap_or_default().chars();
        characters.take(MAX_NAME_CHARS).collect::<String>()
    });
    let result = outcome.as_str();

    match outcome {
        ReviewOutcome::Denied => {
            let reason = reason.as_str().unwrap_or_default();
            tracing::info!(namespace, pod = name, result, reason, "pod reviewed");
        }
        ReviewOutcome::Patched => tracing::info!(namespace, pod = name, result, "pod reviewed"),
        ReviewOutcome::Unchanged | ReviewOutcome::Skipped | ReviewOutcome::Invalid => {
            tracing::debug!(namespace, pod = name, result, "pod reviewed");
        }
    }
}

#[cfg(test)]
mod tests;
