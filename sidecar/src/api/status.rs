//! `GET /v1/status`, which says whether the policies grant locks right now.

use std::rc::Rc;

use futures::future::join_all;
use pawl_api::{Finding, RefusedFile, Status, StatusPause};
use pawl_kit::clock::Clock;

use super::{ApiState, response::Response, step::NextStep, view};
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
    let faults = api.engine.status_board().faults().into_iter();
    let refused_files = faults
        .filter(|fault| fault.policy.is_none())
        .map(|fault| RefusedFile {
            file: fault.file.into(),
            message: fault.message.into(),
            reason: fault.reason.into(),
        });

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
    refused_files: Vec<RefusedFile<'static>>,
) -> NextStep {
    NextStep::Cancellable(Box::pin(async move {
        let statuses = join_all(policies.iter().map(|it| engine.policy_status(it))).await;

        // What is unknown does not count as granting.
        let grants = !statuses.is_empty()
            && statuses.iter().all(|status| status.obstacle.is_none())
            && hidden_count == 0
            && refused_files.is_empty();
        let policies = statuses.iter().map(|it| describe(it, engine.clock()));

        Ok(Response::json(view::to_json(&Status {
            grants,
            hidden_policies: hidden_count,
            policies: policies.collect(),
            refused_files,
        })))
    }))
}

fn describe<'a>(status: &'a PolicyStatus, clock: &Clock) -> pawl_api::PolicyStatus<'a> {
    let findings = status.findings.iter().map(|finding| Finding {
        is_fatal: finding.is_fatal || finding.fails_acquires,
        message: finding.message.as_str().into(),
        reason: finding.reason.into(),
    });
    let pause = status.pause.map(|pause| StatusPause {
        pending: pause.is_pending,
        retry_after_ms: view::millis(pause.until.saturating_since(clock.now())),
        until: view::timestamp(clock.wall_at(pause.until)),
    });

    pawl_api::PolicyStatus {
        detail: status.obstacle.as_deref().map(Into::into),
        findings: findings.collect(),
        grants: status.obstacle.is_none(),
        pause,
        policy: status.name.as_str().into(),
        server: status.server.as_str().into(),
    }
}
