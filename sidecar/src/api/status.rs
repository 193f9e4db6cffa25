//! `GET /v1/status`, which says whether the policies grant locks right now.

use std::rc::Rc;

use futures::future::join_all;
use pawl_kit::{admin::StatusSource as _, clock::Clock};
use serde_json::{Value, json};

use super::{ApiState, response::Response, step::NextStep, view::millis};
use crate::engine::{Engine, Policy, PolicyStatus};

/// `GET /v1/status/{policy}`: returns the status of one policy, in the same format as that of all.
pub(super) fn of_policy(api: &ApiState, policy: Rc<Policy>) -> NextStep {
    respond(api.engine.clone(), vec![policy], 0, Vec::new())
}

/// `GET /v1/status`: returns the status of each policy that the caller is authorized for.
pub(super) fn of_all(api: &ApiState, authorization: Option<&[u8]>) -> NextStep {
    let has_token = api.check_token(authorization).is_ok();
    let policies = api.engine.policies_with_status().into_iter();
    let (allowed, hidden): (Vec<_>, Vec<_>) =
        policies.partition(|policy| has_token || !policy.requires_token());

    // A refused edit is only a finding, because the policy's previous version still grants locks.
    let board = api.engine.status_board().status();
    let faults = board["faults"].as_array().into_iter().flatten();
    let refused_files = faults
        .filter(|fault| fault["policy"].is_null())
        .map(|it| json!({"file": it["file"], "reason": it["reason"], "message": it["message"]}));

    respond(
        api.engine.clone(),
        allowed,
        hidden.len(),
        refused_files.collect(),
    )
}

fn respond(
    engine: Engine,
    policies: Vec<Rc<Policy>>,
    hidden_count: usize,
    refused_files: Vec<Value>,
) -> NextStep {
    NextStep::Cancellable(Box::pin(async move {
        let statuses = join_all(policies.iter().map(|it| engine.policy_status(it))).await;

        // What is unknown does not count as granting.
        let grants = !statuses.is_empty()
            && statuses.iter().all(|status| status.obstacle.is_none())
            && hidden_count == 0
            && refused_files.is_empty();
        let policies = statuses.iter().map(|it| status_json(it, engine.clock()));

        let body = json!({
            "grants": grants,
            "policies": Value::from_iter(policies),
            "hiddenPolicies": hidden_count,
            "refusedFiles": refused_files,
        });
        Ok(Response::json(body.to_string().into_bytes()))
    }))
}

fn status_json(status: &PolicyStatus, clock: &Clock) -> Value {
    let findings = status.findings.iter().map(|finding| {
        json!({
            "reason": finding.reason,
            "isFatal": finding.is_fatal || finding.fails_acquires,
            "message": finding.message,
        })
    });
    let mut json = json!({
        "policy": status.name.as_str(),
        "server": status.server,
        "grants": status.obstacle.is_none(),
        "findings": Value::from_iter(findings),
    });

    if let Some(obstacle) = &status.obstacle {
        json["detail"] = obstacle.as_str().into();
    }
    if let Some(pause) = status.pause {
        json["pause"] = json!({
            "retryAfterMs": millis(pause.until.saturating_since(clock.now())),
            "until": clock.wall_at(pause.until),
            "pending": pause.is_pending,
        });
    }
    json
}
