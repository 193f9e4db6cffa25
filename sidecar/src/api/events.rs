//! `GET /v1/leases/{leaseId}/events`: the changes of a lease as a stream.

use std::rc::Rc;

use pawl_kit::telemetry::RequestTrace;

use super::{Api, checked::Request, error::ApiError, step::Step, stream::Stream};

pub(super) fn begin(api: &Rc<Api>, request: &Request<'_>, id: &str, trace: RequestTrace) -> Step {
    let begun = (|| {
        request.check_no_query()?;
        request.check_empty()?;
        let id = api.frontend.lease(id, request.credentials())?;
        let changes = api.engine().subscribe(&id)?;
        let info = api.engine().lease(&id)?;
        let attached = api.engine().attach(&id)?;
        Ok::<_, ApiError>((id, changes, info, attached))
    })();
    match begun {
        Ok((id, changes, info, attached)) => {
            Step::Stream(Box::new(Stream::watch(id, changes, info, attached, trace)))
        }
        Err(error) => Step::done(Err(error), trace),
    }
}
