//! From a request to the verb that answers it.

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

/// Calls the verb of a request, which answers at once or leaves a step that waits.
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
    // A verb with fields reports their faults after those of the token and the key.
    let body = match Body::parse(request.headers.content_type, &request.body, verb) {
        Err(error) if verb.fields().is_empty() => return Err(error.into()),
        body => body,
    };
    let policy = || api.policy(route.name, request.headers.authorization);
    let lease = || api.lease(route.name, request.headers.authorization);
    let key = || route::key(route.key);
    let once = || RequestKey::of(request);
    match verb {
        Verb::Acquire | Verb::AcquireSeveral => {
            let (policy, key) = (policy()?, (verb == Verb::Acquire).then(key).transpose()?);
            acquire::begin(api, policy, key, body?, request, socket)
        }
        Verb::Once => {
            let (policy, key, mut body) = (policy()?, key()?, body?);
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

/// Reads the query. Only a release has one.
fn how(query: &str, verb: Verb) -> Result<How, ApiError> {
    match (query, verb) {
        ("", _) => Ok(How::default()),
        (_, Verb::Release) => How::parse(query).ok_or(ApiError::Parameter(
            "the query parameters of a release are confirm and done, each true or false",
        )),
        _ => Err(ApiError::Parameter("this call has no query parameters")),
    }
}
