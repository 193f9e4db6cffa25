//! The verbs of a lease: `/v1/leases/{leaseId}` and the paths below it.

use std::{rc::Rc, time::Duration};

use super::{
    Api, delivery,
    error::ApiError,
    idempotency::RequestKey,
    response::Response,
    step::{Step, Verdict},
    stream::Stream,
    view,
};
use crate::engine::LeaseId;

/// `GET`: the state of a lease and the time that is left.
pub(super) fn show(api: &Api, id: &LeaseId) -> Verdict {
    let lease = api.engine.lease(id)?;
    Ok(Response::json(view::lease(
        &lease,
        api.engine.clock().now(),
    )))
}

/// `POST …/renew`: extends a lease, with another ttl if one is named.
pub(super) fn renew(
    api: &Rc<Api>,
    id: LeaseId,
    ttl: Option<Duration>,
    once: Option<RequestKey<'_>>,
) -> Result<Step, ApiError> {
    let engine = api.engine.clone();
    let Some(once) = once else {
        return Ok(Step::Run(Box::pin(async move {
            let lease = engine.renew(&id, ttl).await?;
            Ok(Response::json(view::lease(&lease, engine.clock().now())))
        })));
    };
    let work = |_| async move { Ok((engine.renew(&id, ttl).await?.lease_id, None)) };
    delivery::once(api, &once, work, Step::Run, |api, id, _| show(api, &id))
}

/// `DELETE`: releases a lease.
pub(super) fn release(
    api: &Rc<Api>,
    once: Option<RequestKey<'_>>,
    id: LeaseId,
    confirm: bool,
) -> Result<Step, ApiError> {
    let Some(once) = once else {
        let Some(sent) = api.engine.end(&id, confirm)? else {
            return Ok(Step::Done(Response::no_content()));
        };
        return Ok(Step::Run(Box::pin(async move {
            sent.await?;
            Ok(Response::no_content())
        })));
    };
    let engine = api.engine.clone();
    let work = |_| async move {
        engine.release(&id, confirm).await?;
        Ok((id, None))
    };
    delivery::once(api, &once, work, Step::Run, |_, _, _| {
        Ok(Response::no_content())
    })
}

/// `GET …/events`: the changes of a lease as a stream.
pub(super) fn events(api: &Api, id: &LeaseId) -> Result<Step, ApiError> {
    let engine = &api.engine;
    let stream = Stream::Watch(engine.subscribe(id)?, engine.lease(id)?, engine.attach(id)?);
    Ok(Step::Stream(Box::new(stream)))
}
