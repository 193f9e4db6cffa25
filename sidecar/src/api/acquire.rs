//! The handler of `POST /v1/locks/…` and `POST /v1/once/…`, which acquire one key, or multiple keys
//! all-or-nothing.

use std::rc::Rc;

use pawl_lock::{Instant, Key};

use super::{
    Api,
    body::{Body, BodyError},
    delivery::{self, Delivery},
    error::ApiError,
    idempotency::RequestKey,
    request::Request,
    response::Response,
    step::Step,
    stream::Stream,
    view,
};
use crate::{
    engine::{Keys, LeaseInfo, Policy},
    transport::Socket,
};

/// The properties of a request that affect how its grant is rendered. A replayed grant uses those
/// of the retry, not those of the original request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    /// When the request was fully received. `waitedMs` is measured from this instant.
    asked: Instant,
    /// Whether the keys came from the body rather than from the path.
    is_several: bool,
}

impl Caller {
    /// Renders a grant as JSON, with the time that remains at this moment.
    pub(super) fn grant(self, api: &Api, lease: &LeaseInfo) -> Vec<u8> {
        view::grant(lease, self.is_several, self.asked, api.engine.clock().now())
    }

    /// Builds the response that delivers a grant.
    pub(super) fn respond(self, api: &Api, lease: &LeaseInfo, delivery: Rc<Delivery>) -> Response {
        Response {
            delivery: Some(delivery),
            ..Response::json(self.grant(api, lease))
        }
    }
}

/// Starts acquiring `key`, or the keys in the body if the path has no key.
pub(super) fn begin(
    api: &Rc<Api>,
    policy: Rc<Policy>,
    key: Option<Key>,
    body: Body,
    request: &Request<'_>,
    socket: &Socket,
) -> Result<Step, ApiError> {
    let caller = Caller {
        asked: api.engine.clock().now(),
        is_several: key.is_none(),
    };
    let keys = key.map(Keys::One).or(body.keys.map(Keys::Several));
    let keys = keys.ok_or_else(|| BodyError::missing("keys"))?;
    let process = body
        .is_bound
        .then(|| api.processes.watch(socket))
        .transpose()?;

    let mut options = body.options;
    options.attached = request.headers.accept.is_some_and(wants_stream);
    if !options.attached {
        body.stream.refuse()?;
    }

    match (options.attached, RequestKey::of(request)?) {
        (false, None) => {
            let waiter = api.engine.begin(&policy, keys, options)?;
            Ok(Step::Acquire(waiter, caller, process))
        }
        // There is no need to watch the process: its exit closes the connection, which releases the
        // lease.
        (true, None) => {
            let waiter = api.engine.begin(&policy, keys, options)?;
            Ok(Step::Stream(Box::new(Stream::Hold(
                waiter,
                caller,
                body.stream,
            ))))
        }
        (false, Some(idempotency_key)) => {
            let engine = api.engine.clone();
            let work = |ticket| async move {
                let id = engine.acquire(&policy, keys, options).await?.lease_id;
                Ok((id, Some(Delivery::new(&engine, id, process, Some(ticket)))))
            };

            delivery::once(
                api,
                &idempotency_key,
                work,
                Step::Cancellable,
                move |api, id, delivery| {
                    let lease = api.engine.lease(&id)?;
                    let delivery = delivery.unwrap_or_else(|| Delivery::again(&api.engine, id));
                    Ok(caller.respond(api, &lease, delivery))
                },
            )
        }
        (true, Some(_)) => Err(ApiError::Parameter(
            "an event stream has no Idempotency-Key: the lease lives as long as its connection",
        )),
    }
}

/// Returns whether the `Accept` header requests the lease as an event stream. A weight of zero
/// means "not acceptable" (RFC 9110, 12.4.2).
fn wants_stream(accept: &[u8]) -> bool {
    let is_zero = |parameter: &[u8]| match parameter {
        [b'q' | b'Q', b'=', b'0', rest @ ..] => rest.iter().all(|byte| matches!(byte, b'0' | b'.')),
        _ => false,
    };

    accept.split(|byte| *byte == b',').any(|range| {
        let mut parts = range.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let kind = parts.next().unwrap_or_default();
        kind.eq_ignore_ascii_case(b"text/event-stream") && !parts.any(is_zero)
    })
}
