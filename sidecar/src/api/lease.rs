//! Handlers for `/v1/leases/{leaseId}` and the paths below it.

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

/// `GET`: returns the state of a lease and its remaining time.
pub(super) fn show(api: &Api, id: &LeaseId) -> Verdict {
    let lease = api.engine.lease(id)?;
    Ok(Response::json(view::lease(
        &lease,
        api.engine.clock().now(),
    )))
}

/// `POST …/renew`: extends a lease, optionally with a new ttl.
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

/// The query parameters of a release.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct How {
    /// Whether to wait for the backend to confirm the release.
    confirm: Option<bool>,
    /// Whether to mark a `once` run as done.
    done: Option<bool>,
}

impl How {
    /// Parses a query string. Returns `None` if a parameter is unknown, repeated or not a boolean.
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

/// `DELETE`: releases a lease. With `done=true` it first writes the run's mark, which also confirms
/// that the lease was held until now.
pub(super) fn release(
    api: &Rc<Api>,
    once: Option<RequestKey<'_>>,
    id: LeaseId,
    how: How,
) -> Result<Step, ApiError> {
    let confirm = how.confirm == Some(true);
    let is_done = how.done == Some(true);

    // A plain release often has nothing to wait for, and can then respond immediately.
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

/// `GET …/events`: streams the events of a lease.
pub(super) fn events(api: &Api, id: &LeaseId) -> Result<Step, ApiError> {
    let engine = &api.engine;
    let stream = Stream::Watch(engine.subscribe(id)?, engine.lease(id)?, engine.attach(id)?);
    Ok(Step::Stream(Box::new(stream)))
}
