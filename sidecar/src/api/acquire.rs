//! The handler of `POST /v1/locks/…` and `POST /v1/once/…`, which acquire one key, or multiple keys
//! all-or-nothing.

use std::rc::Rc;

use pawl_lock::{Instant, Key};

use super::{
    ApiState,
    body::{BodyError, RequestBody},
    delivery::{self, GrantDelivery},
    error::ApiError,
    idempotency::IdempotencyKey,
    request::Request,
    response::Response,
    step::NextStep,
    stream::EventStream,
    view,
};
use crate::{
    engine::{AcquireKeys, LeaseInfo, Policy},
    transport::Socket,
};

/// The properties of a request that affect how its grant is rendered. A replayed grant uses those
/// of the retry, not those of the original request.
#[derive(Clone, Copy, Debug)]
pub(super) struct GrantContext {
    /// When the request was fully received. `waitedMs` is measured from this instant.
    received_at: Instant,
    /// Whether the keys came from the body rather than from the path.
    is_multi_key: bool,
}

impl GrantContext {
    /// Renders a grant as JSON, with the time that remains at this moment.
    pub(super) fn render_grant(self, api: &ApiState, lease: &LeaseInfo) -> Vec<u8> {
        view::render_grant(
            lease,
            self.is_multi_key,
            self.received_at,
            api.engine.clock().now(),
        )
    }

    /// Builds the response that delivers a grant.
    pub(super) fn grant_response(
        self,
        api: &ApiState,
        lease: &LeaseInfo,
        delivery: Rc<GrantDelivery>,
    ) -> Response {
        Response {
            delivery: Some(delivery),
            ..Response::json(self.render_grant(api, lease))
        }
    }
}

/// Starts acquiring `key`, or the keys in the body if the path has no key.
pub(super) fn start(
    api: &Rc<ApiState>,
    policy: Rc<Policy>,
    key: Option<Key>,
    body: RequestBody,
    request: &Request<'_>,
    socket: &Socket,
) -> Result<NextStep, ApiError> {
    let context = GrantContext {
        received_at: api.engine.clock().now(),
        is_multi_key: key.is_none(),
    };
    let keys = key
        .map(AcquireKeys::One)
        .or(body.keys.map(AcquireKeys::Multiple));
    let keys = keys.ok_or_else(|| BodyError::missing("keys"))?;
    let process_exit = body
        .binds_to_process
        .then(|| api.process_watcher.watch(socket))
        .transpose()?;

    let mut options = body.options;
    options.is_attached = request.headers.accept.is_some_and(accepts_event_stream);
    if !options.is_attached {
        body.stream_options.ensure_unset()?;
    }

    match (options.is_attached, IdempotencyKey::from_request(request)?) {
        (false, None) => {
            let waiter = api.engine.begin_acquire(&policy, keys, options)?;
            Ok(NextStep::Acquire(waiter, context, process_exit))
        }
        // There is no need to watch the process: its exit closes the connection, which releases the
        // lease.
        (true, None) => {
            let waiter = api.engine.begin_acquire(&policy, keys, options)?;
            Ok(NextStep::Stream(Box::new(EventStream::Acquire(
                waiter,
                context,
                body.stream_options,
            ))))
        }
        (false, Some(idempotency_key)) => {
            let engine = api.engine.clone();
            // The result of the work is the lease id, which is cached for retries, and a guard that
            // releases the lease if no caller receives the grant.
            let work = |cache_entry| async move {
                let id = engine.acquire(&policy, keys, options).await?.lease_id;
                let delivery = GrantDelivery::new(&engine, id, process_exit, Some(cache_entry));
                Ok((id, Some(delivery)))
            };

            delivery::run_idempotent(
                api,
                &idempotency_key,
                work,
                NextStep::Cancellable,
                move |api, id, delivery| {
                    let lease = api.engine.get_lease(&id)?;
                    // The guard is gone if an earlier request has already delivered the grant.
                    let delivery =
                        delivery.unwrap_or_else(|| GrantDelivery::for_replay(&api.engine, id));
                    Ok(context.grant_response(api, &lease, delivery))
                },
            )
        }
        (true, Some(_)) => Err(ApiError::InvalidParameter(
            "an event stream has no Idempotency-Key: the lease lives as long as its connection",
        )),
    }
}

/// Returns whether the `Accept` header requests the lease as an event stream. A weight of zero
/// means "not acceptable" (RFC 9110, 12.4.2).
fn accepts_event_stream(accept: &[u8]) -> bool {
    let is_zero_weight = |parameter: &[u8]| match parameter {
        [b'q' | b'Q', b'=', b'0', rest @ ..] => rest.iter().all(|byte| matches!(byte, b'0' | b'.')),
        _ => false,
    };

    accept.split(|byte| *byte == b',').any(|range| {
        let mut parts = range.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let media_type = parts.next().unwrap_or_default();
        media_type.eq_ignore_ascii_case(b"text/event-stream") && !parts.any(is_zero_weight)
    })
}
