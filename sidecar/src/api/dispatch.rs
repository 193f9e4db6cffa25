//! Dispatches a request to the handler of its verb.

use std::rc::Rc;

use super::{
    Api, acquire,
    body::Body,
    error::ApiError,
    idempotency::RequestKey,
    lease::{self, How},
    lock,
    request::Request,
    route::{self, Route, Verb},
    step::Step,
    trace::Trace,
};
use crate::{engine::DEFAULT_KEEP, transport::Socket};

/// Calls the handler for a request. Returns the next step, which is an error response if the
/// request is invalid, and the request's trace.
pub(super) fn begin(api: &Rc<Api>, request: &Request<'_>, socket: &Socket) -> (Step, Trace) {
    let route = Route::parse(request.method, request.path);
    let trace = Trace::begin(request, route.map_or("", |route| route.pattern));

    let step = match route {
        Some(route) => call(api, request, route, socket),
        None => Err(ApiError::UnknownPath),
    };
    let step = step.unwrap_or_else(|error| Step::Done(error.response(&trace)));
    (step, trace)
}

fn call(
    api: &Rc<Api>,
    request: &Request<'_>,
    route: Route<'_>,
    socket: &Socket,
) -> Result<Step, ApiError> {
    let verb = route.verb.ok_or_else(|| ApiError::Method(route.allow()))?;
    let how = how(request.query, verb)?;

    // For a verb that has body fields, token and key errors take precedence over body errors, so
    // the body error is deferred.
    let body = match Body::parse(request.headers.content_type, &request.body, verb) {
        Err(error) if verb.fields().is_empty() => return Err(error.into()),
        body => body,
    };

    // These are lazy, so that each verb validates only the parts that it uses.
    let policy = || api.policy(route.name, request.headers.authorization);
    let lease = || api.lease(route.name, request.headers.authorization);
    let key = || route::key(route.key);
    let once = || RequestKey::of(request);

    match verb {
        Verb::Acquire | Verb::AcquireSeveral => {
            let policy = policy()?;
            let key = (verb == Verb::Acquire).then(key).transpose()?;
            acquire::begin(api, policy, key, body?, request, socket)
        }
        Verb::Once => {
            let policy = policy()?;
            let key = key()?;
            let mut body = body?;
            body.options.keep.get_or_insert(DEFAULT_KEEP);
            acquire::begin(api, policy, Some(key), body, request, socket)
        }
        Verb::Inspect => Ok(lock::inspect(api, policy()?, key()?)),
        Verb::Overview => Ok(lock::overview(api, &*policy()?)),
        Verb::Fence => lock::fence(api, policy()?, key()?, body?),
        Verb::Show => lease::show(api, &lease()?).map(Step::Done),
        Verb::Renew => lease::renew(api, lease()?, body?.options.ttl, once()?),
        Verb::Release => lease::release(api, once()?, lease()?, how),
        Verb::Events => lease::events(api, &lease()?),
    }
}

/// Parses the query string. Only a release accepts query parameters.
fn how(query: &str, verb: Verb) -> Result<How, ApiError> {
    match (query, verb) {
        ("", _) => Ok(How::default()),
        (_, Verb::Release) => How::parse(query).ok_or(ApiError::Parameter(
            "the query parameters of a release are confirm and done, each true or false",
        )),
        _ => Err(ApiError::Parameter("this call has no query parameters")),
    }
}
