//! The handler of `POST /v1/locks/…` and `POST /v1/once/…`, which acquire one key, or multiple keys
//! all-or-nothing.

use std::{cmp::Reverse, rc::Rc};

use pawl_lock::{Instant, Key};

use super::{
    ApiState,
    body::{BodyError, ForeignField, parse_without},
    delivery::{self, GrantDelivery},
    error::ApiError,
    fields::{AcquireBody, EventFilter},
    idempotency::IdempotencyKey,
    request::Request,
    response::Response,
    route::ApiVerb,
    step::NextStep,
    stream::{EventStream, StreamOptions},
    view,
};
use crate::engine::{AcquireKeys, AcquireOptions, LeaseInfo, OnceOptions, Policy};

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
    verb: ApiVerb,
    policy: Rc<Policy>,
    key: Option<Key>,
    request: &Request<'_>,
) -> Result<NextStep, ApiError> {
    let mut body = parse_body(request, verb)?;
    let is_attached = request.headers.accept.is_some_and(prefers_event_stream);
    check_stream_fields(&body, is_attached)?;

    let context = GrantContext {
        received_at: api.engine.clock().now(),
        is_multi_key: key.is_none(),
    };
    let keys = key
        .map(AcquireKeys::One)
        .or(body.keys.take().map(AcquireKeys::Multiple));
    let keys = keys.ok_or_else(|| BodyError::missing("keys"))?;

    let stream_options = StreamOptions {
        notice: body.notice,
        is_quiet: body.events == Some(EventFilter::Last),
    };
    let options = acquire_options(body, verb, is_attached);

    match (is_attached, IdempotencyKey::from_request(request)?) {
        (false, None) => {
            let waiter = api.engine.begin_acquire(&policy, keys, options)?;
            Ok(NextStep::Acquire(waiter, context))
        }
        (true, None) => {
            let waiter = api.engine.begin_acquire(&policy, keys, options)?;
            let stream = EventStream::acquire(waiter, context, stream_options);
            Ok(NextStep::Stream(stream))
        }
        (false, Some(idempotency_key)) => {
            let engine = api.engine.clone();
            // The result of the work is the lease id, which is cached for retries, and a guard that
            // releases the lease if no caller receives the grant.
            let work = |cache_entry| async move {
                let id = engine.acquire(&policy, keys, options).await?.lease_id;
                let delivery = GrantDelivery::new(&engine, id, Some(cache_entry));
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
            "Idempotency-Key cannot be used with an event stream, because the lease ends with the \
             connection",
        )),
    }
}

/// Parses the body, without the fields that belong to other kinds of acquire.
fn parse_body(request: &Request<'_>, verb: ApiVerb) -> Result<AcquireBody, BodyError> {
    let field = |name, call| ForeignField { name, call };
    let keys = field("keys", "POST /v1/locks/{policy}");
    let occurrence = field("occurrence", "POST /v1/once/{policy}/{key}");
    let keep = field("keep", occurrence.call);

    let excluded: &[ForeignField] = match verb {
        ApiVerb::AcquireMultiple => &[occurrence, keep],
        ApiVerb::Once => &[keys],
        _ => &[keys, occurrence, keep],
    };
    parse_without(request.headers.content_type, &request.body, excluded)
}

/// Fails for a field that would have no effect without an event stream.
fn check_stream_fields(body: &AcquireBody, is_attached: bool) -> Result<(), BodyError> {
    let needs_stream = |field| {
        let problem = "requires the header Accept: text/event-stream";
        Err(BodyError::invalid(field, problem))
    };

    if body.notice.is_some() && !is_attached {
        needs_stream("notice")
    } else if body.events == Some(EventFilter::Last) && !is_attached {
        needs_stream("events")
    } else {
        Ok(())
    }
}

pub(super) fn acquire_options(
    body: AcquireBody,
    verb: ApiVerb,
    is_attached: bool,
) -> AcquireOptions {
    AcquireOptions {
        ttl: body.ttl,
        wait: body.wait,
        skips_if_held: body.skip_if_held.unwrap_or_default(),
        owner: body.owner,
        mode: body.mode.unwrap_or_default(),
        renew: body.renew,
        max_hold: body.max_hold,
        min_hold: body.min_hold,
        permits: body.permits,
        once: (verb == ApiVerb::Once).then(|| OnceOptions {
            occurrence: body.occurrence.unwrap_or_default(),
            keep: body.keep,
        }),
        is_attached,
    }
}

/// Returns whether the `Accept` header prefers an event stream to JSON (RFC 9110, 12.5.1).
///
/// The stream must be named explicitly. If both have the same weight, the one that is named first
/// wins, because generated clients list every type that the API can return.
fn prefers_event_stream(accept: &[u8]) -> bool {
    // Returns the weight of a media range, and its position in the header.
    let find = |wanted: &str| {
        let mut ranges = accept.split(|byte| *byte == b',').enumerate();
        ranges.find_map(|(position, range)| {
            let mut parts = range.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
            let is_wanted = parts.next()?.eq_ignore_ascii_case(wanted.as_bytes());
            is_wanted.then(|| {
                (
                    parts.find_map(parse_weight).unwrap_or(1.0),
                    Reverse(position),
                )
            })
        })
    };

    let Some(stream) = find("text/event-stream").filter(|(weight, _)| *weight > 0.0) else {
        return false;
    };
    match find("application/json") {
        Some(json) => stream > json,
        None => find("application/*")
            .or_else(|| find("*/*"))
            .is_none_or(|(wildcard_weight, _)| stream.0 >= wildcard_weight),
    }
}

/// Parses a parameter such as `q=0.5`. Returns `None` for any other parameter.
fn parse_weight(parameter: &[u8]) -> Option<f32> {
    let [b'q' | b'Q', b'=', weight @ ..] = parameter else {
        return None;
    };
    str::from_utf8(weight).ok()?.parse().ok()
}
