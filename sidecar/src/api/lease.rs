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
use crate::engine::{EngineError, LeaseId};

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

/// The query of a release.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct How {
    confirm: Option<bool>,
    done: Option<bool>,
}

impl How {
    pub(super) fn parse(query: &str) -> Option<Self> {
        let mut how = Self::default();
        for parameter in query.split('&') {
            let (field, value) = match parameter.split_once('=')? {
                ("confirm", value) => (&mut how.confirm, value),
                ("done", value) => (&mut how.done, value),
                _ => return None,
            };
            if field.replace(value.parse().ok()?).is_some() {
                return None;
            }
        }
        Some(how)
    }
}

/// `DELETE`: releases a lease. A mark also confirms that it was held until now.
pub(super) fn release(
    api: &Rc<Api>,
    once: Option<RequestKey<'_>>,
    id: LeaseId,
    how: How,
) -> Result<Step, ApiError> {
    let (confirm, is_done) = (how.confirm == Some(true), how.done == Some(true));
    if once.is_none() && !is_done {
        let Some(sent) = api.engine.end(&id, confirm)? else {
            return Ok(Step::Done(Response::no_content()));
        };
        return Ok(no_content_after(sent));
    }
    let engine = api.engine.clone();
    let release = async move {
        if is_done {
            engine.finish(&id).await
        } else {
            engine.release(&id, confirm).await
        }
    };
    let Some(once) = once else {
        return Ok(no_content_after(release));
    };
    let work = |_| async move {
        release.await?;
        Ok((id, None))
    };
    delivery::once(api, &once, work, Step::Run, |_, _, _| {
        Ok(Response::no_content())
    })
}

fn no_content_after(work: impl Future<Output = Result<(), EngineError>> + 'static) -> Step {
    Step::Run(Box::pin(async move {
        work.await?;
        Ok(Response::no_content())
    }))
}

/// `GET …/events`: the changes of a lease as a stream.
pub(super) fn events(api: &Api, id: &LeaseId) -> Result<Step, ApiError> {
    let engine = &api.engine;
    let stream = Stream::Watch(engine.subscribe(id)?, engine.lease(id)?, engine.attach(id)?);
    Ok(Step::Stream(Box::new(stream)))
}
