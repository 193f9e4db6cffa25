//! Handlers for the verbs that address a policy but do not grant a lease.

use std::rc::Rc;

use http::StatusCode;
use pawl_api::Forgotten;
use pawl_lock::{FencingToken, Key, backend::BusyReason, breaks::BrokenLease};

use super::{
    ApiState,
    body::BodyError,
    error::ApiError,
    fields::{BreakBody, ForgetQuery, RunQuery},
    response::Response,
    route::ApiVerb,
    step::NextStep,
    view,
};
use crate::engine::{EngineError, Policy};

/// The number of holders above which the state of a key counts as a large response.
const MAX_HOLDERS_OF_SMALL_RESPONSE: usize = 16;

/// `GET /v1/locks/{policy}/{key}`: returns the holders, waiters and last success of a key.
pub(super) fn inspect(api: &ApiState, policy: Rc<Policy>, key: Key) -> NextStep {
    let engine = api.engine.clone();
    let large_response = api.limits.large_response();
    NextStep::Cancellable(Box::pin(async move {
        // The holders are read last, so that they are current when the response is written
        // (invariant: Local deadlines). They are reported even if the other reads fail.
        let (last_success, others) = tokio::join!(
            engine.last_success(&policy, &key),
            engine.inspect_others_of_local_key(&policy, &key)
        );
        let mut pause = None;
        if others.as_ref().is_some_and(|others| others.is_recovering) {
            pause = engine.current_pause(&policy).await.ok();
        }
        let mut info = if last_success.is_ok() {
            engine.inspect_admitted(&policy, &key).await?
        } else {
            engine.inspect(&policy, &key).await?
        };
        if info.reason == Some(BusyReason::Recovering) {
            // In a Redis Cluster, the check also fails if another key's node is down.
            pause = engine.current_pause(&policy).await.ok();
        }
        let mut large_response_permit = None;
        let other_count = others.as_ref().map_or(0, |others| others.holders.len());
        if info.holders.len() + other_count > MAX_HOLDERS_OF_SMALL_RESPONSE {
            drop(info);
            large_response_permit = Some(large_response.await?);
            info = engine.inspect_admitted(&policy, &key).await?;
        }

        let waiting_sidecars = match others {
            _ if !info.is_local => Some(info.waiters),
            Some(others) => {
                info.add_sharers(others.holders);
                Some(others.waiters)
            }
            None => None,
        };

        let now = engine.clock().wall();
        let body = view::render_key(
            policy.name(),
            &key,
            &info,
            waiting_sidecars,
            &last_success,
            pause.map(|pause| view::recovery_pause(pause, engine.clock())),
            now,
        );
        Ok(Response {
            large_response_permit,
            ..Response::json(body)
        })
    }))
}

/// `GET /v1/once/{policy}/{key}`: returns whether a run is done, without starting it.
pub(super) fn inspect_run(
    api: &ApiState,
    policy: Rc<Policy>,
    key: Key,
    RunQuery { occurrence }: RunQuery,
) -> NextStep {
    let engine = api.engine.clone();
    NextStep::Cancellable(Box::pin(async move {
        let occurrence = occurrence.unwrap_or_default();
        let mark = engine
            .inspect_mark(&policy, &key, Some(&occurrence))
            .await?;
        let body = view::render_run(policy.name(), &key, &occurrence, mark.as_ref());
        Ok(Response::json(body))
    }))
}

/// `DELETE /v1/once/{policy}/{key}`: removes the mark of a key, or one of its occurrences.
pub(super) fn forget(
    api: &ApiState,
    policy: Rc<Policy>,
    key: Key,
    ForgetQuery { occurrence, wait }: ForgetQuery,
) -> NextStep {
    let engine = api.engine.clone();
    NextStep::Cancellable(Box::pin(async move {
        let forgotten = engine.forget(&policy, key, occurrence, wait).await?;
        Ok(Response::json(view::to_json(&Forgotten { forgotten })))
    }))
}

/// `GET /v1/locks/{policy}`: returns this sidecar's leases, holds and waiters.
pub(super) fn overview(api: &ApiState, policy: Rc<Policy>, only_key: Option<Key>) -> NextStep {
    let engine = api.engine.clone();
    list(api, async move {
        let view = engine.overview(&policy, only_key.as_ref()).await;
        view::to_json(&view::overview(&view))
    })
}

/// Responds with the list that `render` builds, once there is room for another large response.
fn list(api: &ApiState, render: impl Future<Output = Vec<u8>> + 'static) -> NextStep {
    let large_response = api.limits.large_response();
    NextStep::Cancellable(Box::pin(async move {
        let large_response_permit = Some(large_response.await?);
        Ok(Response {
            large_response_permit,
            ..Response::json(render.await)
        })
    }))
}

/// `GET /v1/locks`: returns the overview of each policy that the caller is authorized for.
pub(super) fn overview_of_all(
    api: &ApiState,
    authorization: Option<&[u8]>,
    only_key: Option<Key>,
) -> NextStep {
    let has_token = api.check_token(authorization).is_ok();
    let (allowed, hidden): (Vec<_>, Vec<_>) = api
        .engine
        .policies()
        .into_iter()
        .partition(|policy| has_token || !policy.requires_token());

    let engine = api.engine.clone();
    list(api, async move {
        let mut views = Vec::new();
        for policy in allowed {
            views.push(engine.overview(&policy, only_key.as_ref()).await);
        }

        view::render_overview_of_all(&views, hidden.len())
    })
}

/// `POST /v1/breaks/{policy}/{key}`: ends the lease that has the given token, at whichever sidecar
/// has it.
pub(super) fn break_lease(
    api: &ApiState,
    policy: Rc<Policy>,
    key: Key,
    body: BreakBody,
) -> Result<NextStep, ApiError> {
    let token = body
        .fencing_token
        .ok_or_else(|| BodyError::missing("fencingToken"))?;
    let reason = body.reason.ok_or_else(|| BodyError::missing("reason"))?;

    let local_error = match api.engine.break_lease(&policy, &key, token, &reason) {
        Ok(broken) => return Ok(NextStep::Respond(accepted(&policy, &key, token, &broken))),
        Err(error @ (EngineError::NoLease { .. } | EngineError::OtherLease { .. })) => error,
        Err(error) => return Err(error.into()),
    };

    // From here on, the request waits for the backend, as an inspection does.
    api.limits.admit(ApiVerb::Inspect)?;
    let engine = api.engine.clone();
    Ok(NextStep::Cancellable(Box::pin(async move {
        match engine.request_break(&policy, &key, token, &reason).await {
            Ok(broken) => Ok(accepted(&policy, &key, token, &broken)),
            // No other sidecar has a lease, but this one may.
            Err(EngineError::NoLease { .. }) => Err(local_error.into()),
            Err(error) => Err(error.into()),
        }
    })))
}

fn accepted(policy: &Policy, key: &Key, token: FencingToken, broken: &BrokenLease) -> Response {
    Response {
        status: StatusCode::ACCEPTED,
        ..Response::json(view::render_break(policy.name(), key, token, broken))
    }
}
