//! Dispatches a request to the handler of its verb.

use std::rc::Rc;

use hyper::body::Incoming;
use pawl_api::{Text, Version};
use pawl_backends::Access;

use super::{
    ApiState, acquire, body,
    error::ApiError,
    fields::ListQuery,
    idempotency::IdempotencyKey,
    keys, lease, lock, query,
    request::Request,
    response::Response,
    route::{self, ApiVerb, Route},
    status,
    step::NextStep,
    trace::OptionalTrace,
    view,
};

const VERSION: Version<'_> = Version {
    version: Text::Borrowed(env!("CARGO_PKG_VERSION")),
};

/// Reads a request, and calls its handler. Returns the next step and the request's trace.
pub(super) async fn handle(
    api: &Rc<ApiState>,
    request: http::Request<Incoming>,
    accepts_any_host: bool,
) -> (Result<NextStep, ApiError>, OptionalTrace) {
    let (head, body) = request.into_parts();
    let request = match Request::read(&head, body, accepts_any_host).await {
        Ok(request) => request,
        Err(error) => return (Err(error.into()), OptionalTrace::default()),
    };

    let route = Route::parse(request.method, request.path);
    let trace = OptionalTrace::start(&request, route.map_or("", |route| route.pattern));
    let step = match route {
        Some(route) => call_handler(api, &request, route),
        None if request.path == "/metrics" => Err(ApiError::MetricsOnLockApi),
        None => Err(ApiError::UnknownPath),
    };
    (step, trace)
}

/// Returns the error for a method that the route does not allow.
fn method_error(method: &str, route: Route<'_>) -> ApiError {
    let allowed = route.allowed_methods();
    if method == "DELETE" && route.pattern.starts_with("/v1/locks/") {
        ApiError::DeleteOnLock(allowed)
    } else {
        ApiError::MethodNotAllowed(allowed)
    }
}

/// Returns the error for a query string that the verb does not accept.
const fn query_error(verb: ApiVerb) -> ApiError {
    ApiError::InvalidParameter(if verb.has_body() {
        "this endpoint does not accept query parameters; its fields belong in the JSON body"
    } else {
        "this endpoint does not accept query parameters"
    })
}

/// Refuses a request that needs more access to the server than a private sidecar was given.
fn check_access(access: Access, method: &str, verb: ApiVerb) -> Result<(), ApiError> {
    match (access, method, verb) {
        (Access::Full, ..)
        | (_, "GET", _)
        | (Access::Guest, _, ApiVerb::Break | ApiVerb::Forget) => Ok(()),
        _ => Err(ApiError::MethodNotAllowed("GET".into())),
    }
}

fn call_handler(
    api: &Rc<ApiState>,
    request: &Request<'_>,
    route: Route<'_>,
) -> Result<NextStep, ApiError> {
    let verb = route
        .verb
        .ok_or_else(|| method_error(request.method, route))?;
    api.limits.admit(verb)?;

    if !verb.has_query() && !request.query.is_empty() {
        return Err(query_error(verb));
    }
    if !verb.has_body() {
        body::ensure_empty(request.headers.content_type, &request.body)?;
    }

    // These are lazy, so that each verb validates only the parts that it uses.
    let policy = || {
        let (name, authorization) = (route.policy_or_lease_id, request.headers.authorization);
        let policy = api.authorize_policy(verb, name, authorization)?;
        check_access(policy.access(), request.method, verb).map(|()| policy)
    };
    let lease = || api.authorize_lease(route.policy_or_lease_id, request.headers.authorization);
    let key = || route::decode_key(route.tail);
    let idempotency_key = || IdempotencyKey::from_request(request);

    match verb {
        ApiVerb::Acquire | ApiVerb::Once => {
            acquire::start(api, verb, policy()?, Some(key()?), request)
        }
        ApiVerb::AcquireMultiple => acquire::start(api, verb, policy()?, None, request),
        ApiVerb::InspectRun => {
            let query = query::parse(request.query)?;
            Ok(lock::inspect_run(api, policy()?, key()?, query))
        }
        ApiVerb::Forget => {
            let query = query::parse(request.query)?;
            Ok(lock::forget(api, policy()?, key()?, query))
        }
        ApiVerb::Inspect => Ok(lock::inspect(api, policy()?, key()?)),
        ApiVerb::Overview => {
            let ListQuery { key } = query::parse(request.query)?;
            Ok(lock::overview(api, policy()?, key))
        }
        ApiVerb::OverviewOfAll => {
            let ListQuery { key } = query::parse(request.query)?;
            Ok(lock::overview_of_all(
                api,
                request.headers.authorization,
                key,
            ))
        }
        ApiVerb::ListKeys => keys::list_held(api, policy()?, query::parse(request.query)?),
        ApiVerb::ListMarks => keys::list_marks(api, policy()?, query::parse(request.query)?),
        ApiVerb::Break => lock::break_lease(api, policy()?, key()?, request.json()?),
        ApiVerb::GetLease => lease::get(api, &lease()?).map(NextStep::Respond),
        ApiVerb::Renew => lease::renew(api, lease()?, request.json()?, idempotency_key()?),
        ApiVerb::Release => {
            let query = query::parse(request.query)?;
            lease::check_release(&query)?;
            lease::release(api, idempotency_key()?, lease()?, &query)
        }
        ApiVerb::WatchLease => lease::watch(api, &lease()?),
        ApiVerb::Status => Ok(status::of_policy(api, policy()?)),
        ApiVerb::StatusOfAll => Ok(status::of_all(api, request.headers.authorization)),
        ApiVerb::Version => Ok(NextStep::Respond(Response::json(view::to_json(&VERSION)))),
    }
}
