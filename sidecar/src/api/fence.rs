//! `POST /v1/fences/{policy}/{key}`: compare a fencing token with the highest one that was seen.

use std::rc::Rc;

use pawl_kit::telemetry::RequestTrace;
use pawl_lock::{FencingToken, backend::FenceVerdict};

use super::{
    Api,
    checked::Request,
    error::ApiError,
    json::{self, BodyError},
    path,
    reply::Reply,
    step::Step,
    view,
};

const EXAMPLE: &str = "{\"fencingToken\":42}";

pub(super) fn begin(
    api: &Rc<Api>,
    request: &Request<'_>,
    policy: &str,
    key: &str,
    trace: RequestTrace,
) -> Step {
    let asked = (|| {
        request.check_no_query()?;
        let policy = api.frontend.policy(policy, request.credentials())?;
        Ok::<_, ApiError>((policy, path::key(key)?, token(request)?))
    })();
    let (policy, key, token) = match asked {
        Ok(asked) => asked,
        Err(error) => return Step::done(Err(error), trace),
    };
    let engine = api.engine().clone();
    let work = async move {
        match engine.fence(&policy, &key, token).await? {
            FenceVerdict::Newest => {
                let body = view::fenced(policy.name().as_str(), key.as_str(), token);
                Ok(Reply::json(body))
            }
            FenceVerdict::Stale { highest } => Err(ApiError::Stale {
                presented: token.get(),
                highest: highest.get(),
            }),
        }
    };
    Step::run(work, trace)
}

fn token(request: &Request<'_>) -> Result<FencingToken, ApiError> {
    request.check_json()?;
    let fields = json::fields(request.body, &["fencingToken"])?;
    let Some((_, given)) = fields.first() else {
        let field = "fencingToken";
        let example = EXAMPLE;
        return Err(BodyError::Missing { field, example }.into());
    };
    let (least, most) = (FencingToken::MIN.get(), FencingToken::MAX.get());
    let token = given.whole("fencingToken", least, most, EXAMPLE)?;
    FencingToken::try_new(token)
        .map_err(|why| json::invalid("fencingToken", why.to_string(), EXAMPLE).into())
}
