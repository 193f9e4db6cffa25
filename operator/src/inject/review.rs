//! Parses an `AdmissionReview` and builds its response.
//!
//! The review is handled as raw JSON. The admission types of `kube` would parse the pod into typed
//! structures, and serialize the patch as an array of numbers instead of base64. Both work in
//! practice, but the API server's own types specify neither.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::StatusCode;
use kube::core::admission::{META_API_VERSION_V1, META_KIND};
use pawl_kit::problem::Problem;
use serde_json::{Value, json};

use super::{
    Config,
    metrics::Outcome,
    mutate::{Mutation, mutate},
    pod::Pod,
    refusal,
};

/// The maximum length of a request's uid. The API server's uids have 36 bytes.
const MAX_UID: usize = 256;

/// Why a request body is not a valid admission review. The API server never sends such requests.
#[derive(Debug, thiserror::Error)]
pub enum ReviewError {
    /// The body is not JSON.
    #[error("the body is not JSON: {0}")]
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

    pub(super) fn problem(&self) -> Problem {
        let title = "Not an admission review";
        Problem::new(StatusCode::BAD_REQUEST, "invalid_review", title)
            .with_detail(self.to_string())
            .with_reason(self.category())
    }
}

/// Reviews the pod in a request body. Returns the `AdmissionReview` to send back, and the outcome
/// for the metrics.
///
/// # Errors
/// Returns a [`ReviewError`] if the body is not a valid admission review.
pub async fn review(config: &Config, body: &[u8]) -> Result<(Value, Outcome), ReviewError> {
    let review: Value = serde_json::from_slice(body).map_err(ReviewError::Json)?;
    if review["kind"] != META_KIND || review["apiVersion"] != META_API_VERSION_V1 {
        return Err(ReviewError::Kind);
    }

    let request = &review["request"];
    if !request.is_object() {
        return Err(ReviewError::NoRequest);
    }

    let uid = request["uid"].as_str().unwrap_or_default();
    if uid.is_empty() || uid.len() > MAX_UID {
        return Err(ReviewError::NoUid);
    }

    let mut response = json!({"uid": uid, "allowed": true});
    let outcome = match decide(config, request).await {
        Verdict::Skip => Outcome::Skipped,
        Verdict::Deny(message) => {
            response["allowed"] = false.into();
            response["status"] = json!({
                "status": "Failure",
                "reason": "Invalid",
                "code": StatusCode::UNPROCESSABLE_ENTITY.as_u16(),
                "message": message,
            });
            Outcome::Denied
        }
        Verdict::Allow(mutation) => allow(&mut response, mutation),
    };
    log_review(request, outcome, &response["status"]["message"]);

    let answer = json!({
        "apiVersion": META_API_VERSION_V1,
        "kind": META_KIND,
        "response": response,
    });
    Ok((answer, outcome))
}

/// What the webhook does with a well-formed admission request.
enum Verdict {
    Allow(Mutation),
    Skip,
    Deny(String),
}

async fn decide(config: &Config, request: &Value) -> Verdict {
    let deny = |message: &str| Verdict::Deny(message.to_owned());

    let kind = &request["kind"];
    let group = kind["group"].as_str().unwrap_or_default();
    if !group.is_empty() || kind["version"] != "v1" || kind["kind"] != "Pod" {
        return deny("this webhook reviews only pods (v1): check its rules");
    }

    let part = request["subResource"].as_str().unwrap_or_default();
    if !part.is_empty() {
        return deny("this webhook does not review subresources of pods: check its rules");
    }

    match request["operation"].as_str() {
        Some("CREATE") => {}
        Some("UPDATE" | "DELETE") => return Verdict::Skip,
        _ => return deny("this webhook reviews only the creation of pods: check its rules"),
    }

    let pod = &request["object"];
    if !pod.is_object() {
        return deny("the request contains no pod");
    }
    if !Pod::is_labelled(pod) {
        return Verdict::Skip;
    }

    // If a controller creates the pod, the namespace is set only in the request.
    let namespaces = [&request["namespace"], &pod["metadata"]["namespace"]];
    let mut namespaces = namespaces.into_iter().filter_map(Value::as_str);
    let Some(namespace) = namespaces.find(|namespace| !namespace.is_empty()) else {
        return deny("the request names no namespace");
    };

    match mutate(config, namespace, pod).await {
        Ok(mutation) => Verdict::Allow(mutation),
        Err(refusals) => Verdict::Deny(refusal::joined(&refusals)),
    }
}

/// Adds the mutation's warnings and patch to the response.
fn allow(response: &mut Value, mutation: Mutation) -> Outcome {
    let Mutation { patch, warnings } = mutation;
    if !warnings.is_empty() {
        response["warnings"] = warnings.into();
    }

    if patch.0.is_empty() {
        return Outcome::Unchanged;
    }

    response["patchType"] = "JSONPatch".into();
    response["patch"] = STANDARD.encode(json!(patch).to_string()).into();
    Outcome::Patched
}

fn log_review(request: &Value, outcome: Outcome, reason: &Value) {
    let meta = &request["object"]["metadata"];
    let name = [&meta["name"], &meta["generateName"]]
        .into_iter()
        .filter_map(Value::as_str)
        .find(|name| !name.is_empty());
    let name = name.unwrap_or_default();
    let namespace = request["namespace"].as_str().unwrap_or_default();
    let result = outcome.as_str();

    match outcome {
        Outcome::Denied => {
            let reason = reason.as_str().unwrap_or_default();
            tracing::info!(namespace, pod = name, result, reason, "pod reviewed");
        }
        Outcome::Patched => tracing::info!(namespace, pod = name, result, "pod reviewed"),
        Outcome::Unchanged | Outcome::Skipped | Outcome::Invalid => {
            tracing::debug!(namespace, pod = name, result, "pod reviewed");
        }
    }
}

#[cfg(test)]
mod tests;
