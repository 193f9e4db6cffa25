//! `GET /v1/locks/{policy}/{key}`: the holders and waiters of a key.

use std::rc::Rc;

use pawl_kit::telemetry::RequestTrace;

use super::{Api, checked::Request, error::ApiError, path, reply::Reply, step::Step, view};

pub(super) fn begin(
    api: &Rc<Api>,
    request: &Request<'_>,
    policy: &str,
    key: &str,
    trace: RequestTrace,
) -> Step {
    let asked = (|| {
        request.check_no_query()?;
        request.check_empty()?;
        let policy = api.frontend.policy(policy, request.credentials())?;
        Ok::<_, ApiError>((policy, path::key(key)?))
    })();
    let (policy, key) = match asked {
        Ok(asked) => asked,
        Err(error) => return Step::done(Err(error), trace),
    };
    let engine = api.engine().clone();
    let work = async move {
        let info = engine.inspect(&policy, &key).await?;
        let now = engine.clock().wall();
        let body = view::key(policy.name().as_str(), key.as_str(), &info, now);
        Ok(Reply::json(body))
    };
    Step::cancellable(work, trace)
}
