//! `DELETE /v1/leases/{leaseId}`: release a lease.

use std::rc::Rc;

use pawl_kit::telemetry::RequestTrace;

use super::{
    Api,
    checked::Request,
    error::ApiError,
    reply::{Caller, Reply, Verdict},
    step::Step,
};
use crate::engine::EngineError;

pub(super) fn begin(api: &Rc<Api>, request: &Request<'_>, id: &str, trace: RequestTrace) -> Step {
    let asked = (|| {
        let key = request.key()?;
        request.check_empty()?;
        let confirm = confirm(request.head.query)?;
        let id = api.frontend.lease(id, request.credentials())?;
        Ok::<_, ApiError>((id, confirm, key))
    })();
    match asked {
        Ok((id, confirm, None)) => match api.engine().end(&id, confirm) {
            Ok(Some(sent)) => Step::run(async move { verdict(sent.await) }, trace),
            Ok(None) => Step::done(verdict(Ok(())), trace),
            Err(error) => Step::done(verdict(Err(error)), trace),
        },
        Ok((id, confirm, Some(key))) => {
            let begun = api.frontend.release_once(&key, id, confirm);
            Step::keyed(api, begun, Caller::now(api), trace, false)
        }
        Err(error) => Step::done(Err(error), trace),
    }
}

fn verdict(released: Result<(), EngineError>) -> Verdict {
    released
        .map(|()| Reply::no_content())
        .map_err(ApiError::from)
}

/// `?confirm=true`.
fn confirm(query: &str) -> Result<bool, ApiError> {
    match query {
        "" | "confirm=false" => Ok(false),
        "confirm=true" => Ok(true),
        _ => Err(ApiError::Parameter(
            "the only query parameter of a release is confirm, true or false",
        )),
    }
}
