//! Handlers for the verbs that address a policy but do not grant a lease.

use std::{rc::Rc, time::Duration};

use pawl_lock::{Key, backend::FenceResult};

use super::{
    ApiState,
    body::{BodyError, RequestBody},
    error::ApiError,
    response::Response,
    step::NextStep,
    view,
};
use crate::engine::Policy;

/// `GET /v1/locks/{policy}/{key}`: returns the holders, waiters and last success of a key.
pub(super) fn inspect(api: &ApiState, policy: Rc<Policy>, key: Key) -> NextStep {
    let engine = api.engine.clone();
    NextStep::Cancellable(Box::pin(async move {
        // The mark is read first, so that the holders are current when the response is written
        // (invariant: Local deadlines). They are reported even if the mark cannot be read.
        let last_success = engine.last_success(&policy, &key).await;
        let info = engine.inspect(&policy, &key).await?;
        let now = engine.clock().wall();
        Ok(Response::json(view::render_key(
            policy.name(),
            &key,
            &info,
            &last_success,
            now,
        )))
    }))
}

/// `DELETE /v1/once/{policy}/{key}`: removes the mark of a key.
pub(super) fn forget(
    api: &ApiState,
    policy: Rc<Policy>,
    key: Key,
    wait: Option<Duration>,
) -> NextStep {
    let engine = api.engine.clone();
    NextStep::Cancellable(Box::pin(async move {
        engine.forget(&policy, key, wait).await?;
        Ok(Response::no_content())
    }))
}

/// `GET /v1/locks/{policy}`: returns this sidecar's leases, holds and waiters.
pub(super) fn overview(api: &ApiState, policy: &Policy) -> NextStep {
    NextStep::Respond(Response::json(view::render_overview(
        &api.engine.overview(policy),
    )))
}

/// `POST /v1/fences/{policy}/{key}`: compares a fencing token with the highest one seen so far.
pub(super) fn fence(
    api: &ApiState,
    policy: Rc<Policy>,
    key: Key,
    body: RequestBody,
) -> Result<NextStep, ApiError> {
    let presented = body
        .fencing_token
        .ok_or_else(|| BodyError::missing("fencingToken"))?;

    let engine = api.engine.clone();
    Ok(NextStep::Uncancellable(Box::pin(async move {
        match engine.fence(&policy, &key, presented).await? {
            FenceResult::Newest => Ok(Response::json(view::render_fence(
                policy.name(),
                &key,
                presented,
            ))),
            FenceResult::Stale { highest } => Err(ApiError::StaleToken {
                presented: presented.get(),
                highest: highest.get(),
            }),
        }
    })))
}
