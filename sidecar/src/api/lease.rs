//! Handlers for `/v1/leases/{leaseId}` and the paths below it.

use std::rc::Rc;

use futures::FutureExt as _;

use super::{
    ApiState, delivery,
    error::ApiError,
    fields::{ReleaseQuery, RenewBody},
    idempotency::IdempotencyKey,
    response::Response,
    step::{HandlerResult, NextStep},
    stream::EventStream,
    view,
};
use crate::engine::{EngineError, LeaseId, RenewOptions};

/// `GET`: returns the state of a lease and its remaining time.
pub(super) fn get(api: &ApiState, id: &LeaseId) -> HandlerResult {
    let lease = api.engine.get_lease(id)?;
    Ok(Response::json(view::render_lease(
        &lease,
        api.engine.clock().now(),
    )))
}

/// `POST …/renew`: extends a lease, optionally with a new ttl or `maxHold`.
pub(super) fn renew(
    api: &Rc<ApiState>,
    id: LeaseId,
    RenewBody { ttl, max_hold }: RenewBody,
    idempotency_key: Option<IdempotencyKey<'_>>,
) -> Result<NextStep, ApiError> {
    let options = RenewOptions { ttl, max_hold };
    let engine = api.engine.clone();
    let Some(idempotency_key) = idempotency_key else {
        return Ok(NextStep::Uncancellable(Box::pin(async move {
            let lease = engine.renew(&id, options).await?;
            Ok(Response::json(view::render_lease(
                &lease,
                engine.clock().now(),
            )))
        })));
    };

    let work = |_| async move { Ok((engine.renew(&id, options).await?.lease_id, None)) };
    delivery::run_idempotent(
        api,
        &idempotency_key,
        work,
        NextStep::Uncancellable,
        |api, id, _| get(api, &id),
    )
}

/// Fails if the parameters of a release contradict each other.
pub(super) fn check_release(query: &ReleaseQuery) -> Result<(), ApiError> {
    let problem = if query.keep.is_some() && !query.done {
        "the query parameter keep requires done=true"
    } else if query.gave_up && query.done {
        "the query parameter gaveUp cannot be combined with done=true"
    } else {
        return Ok(());
    };
    Err(ApiError::InvalidParameter(problem))
}

/// `DELETE`: releases a lease. With `done=true`, it first marks the lease's `once` run as
/// done. A successful write also confirms that the lease was held until then.
pub(super) fn release(
    api: &Rc<ApiState>,
    idempotency_key: Option<IdempotencyKey<'_>>,
    id: LeaseId,
    query: &ReleaseQuery,
) -> Result<NextStep, ApiError> {
    let ReleaseQuery {
        done,
        keep,
        gave_up,
    } = *query;

    // Repeating this has the same response, so it needs no idempotency key.
    if gave_up {
        return Err(api.engine.give_up(&id).into());
    }

    // A plain release often has nothing to wait for, and can then respond immediately.
    if idempotency_key.is_none() && !done {
        let Some(sent) = api.engine.begin_release(&id)? else {
            return Ok(NextStep::Respond(Response::no_content()));
        };
        return Ok(no_content_after(sent.map(Ok)));
    }

    let engine = api.engine.clone();
    let release = async move {
        if done {
            engine.mark_done(&id, keep).await
        } else {
            engine.release(&id).await
        }
    };
    let Some(idempotency_key) = idempotency_key else {
        return Ok(no_content_after(release));
    };

    let work = |_| async move {
        release.await?;
        Ok((id, None))
    };
    delivery::run_idempotent(
        api,
        &idempotency_key,
        work,
        NextStep::Uncancellable,
        |_, _, _| Ok(Response::no_content()),
    )
}

/// Returns a step that awaits `work` and then responds with `204 No Content`.
fn no_content_after(work: impl Future<Output = Result<(), EngineError>> + 'static) -> NextStep {
    NextStep::Uncancellable(Box::pin(async move {
        work.await?;
        Ok(Response::no_content())
    }))
}

/// `GET …/events`: streams the events of a lease.
pub(super) fn watch(api: &ApiState, id: &LeaseId) -> Result<NextStep, ApiError> {
    Ok(NextStep::Stream(EventStream::watch(&api.engine, id)?))
}
