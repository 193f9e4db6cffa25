//! Handlers for the verbs that address a policy but do not acquire a lock.

use std::rc::Rc;

use pawl_lock::{Key, backend::FenceResult};

use super::{
    Api,
    body::{Body, BodyError},
    error::ApiError,
    response::Response,
    step::Step,
    view,
};
use crate::engine::Policy;

/// `GET /v1/locks/{policy}/{key}`: returns the holders and waiters of a key.
pub(super) fn inspect(api: &Api, policy: Rc<Policy>, key: Key) -> Step {
    let engine = api.engine.clone();
    Step::Cancellable(Box::pin(async move {
        let info = engine.inspect(&policy, &key).await?;
        let now = engine.clock().wall();
        Ok(Response::json(view::key(policy.name(), &key, &info, now)))
    }))
}

/// `GET /v1/locks/{policy}`: returns this sidecar's leases, holds and waiters.
pub(super) fn overview(api: &Api, policy: &Policy) -> Step {
    Step::Done(Response::json(view::overview(&api.engine.overview(policy))))
}

/// `POST /v1/fences/{policy}/{key}`: compares a fencing token with the highest one seen so far.
pub(super) fn fence(api: &Api, policy: Rc<Policy>, key: Key, body: Body) -> Result<Step, ApiError> {
    let presented = body
        .fencing_token
        .ok_or_else(|| BodyError::missing("fencingToken"))?;

    let engine = api.engine.clone();
    Ok(Step::Run(Box::pin(async move {
        match engine.fence(&policy, &key, presented).await? {
            FenceResult::Newest => Ok(Response::json(view::fenced(policy.name(), &key, presented))),
            FenceResult::Stale { highest } => Err(ApiError::Stale {
                presented: presented.get(),
                highest: highest.get(),
            }),
        }
    })))
}
