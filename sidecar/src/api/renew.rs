//! `POST /v1/leases/{leaseId}/renew`: extend a lease, with another ttl if one is named.

use std::{rc::Rc, time::Duration};

use pawl_kit::telemetry::RequestTrace;

use super::{
    Api,
    checked::Request,
    error::ApiError,
    json,
    reply::{Caller, Reply},
    step::Step,
    view,
};

pub(super) fn begin(api: &Rc<Api>, request: &Request<'_>, id: &str, trace: RequestTrace) -> Step {
    let asked = (|| {
        request.check_no_query()?;
        let id = api.frontend.lease(id, request.credentials())?;
        Ok::<_, ApiError>((id, ttl(request)?, request.key()?))
    })();
    match asked {
        Ok((id, ttl, None)) => {
            let engine = api.engine().clone();
            let work = async move {
                Ok(Reply::json(view::lease(
                    &engine.renew(&id, ttl).await?,
                    engine.clock().now(),
                )))
            };
            Step::run(work, trace)
        }
        Ok((id, ttl, Some(key))) => {
            let begun = api.frontend.renew_once(&key, id, ttl);
            Step::keyed(api, begun, Caller::now(api), trace, false)
        }
        Err(error) => Step::done(Err(error), trace),
    }
}

fn ttl(request: &Request<'_>) -> Result<Option<Duration>, ApiError> {
    request.check_json()?;
    let fields = json::fields(request.body, &["ttl"])?;
    let ttl = fields
        .first()
        .map(|(_, given)| given.duration("ttl", "\"10s\""));
    Ok(ttl.transpose()?)
}
