//! `GET /v1/leases/{leaseId}`: the state of a lease and the time that is left.

use super::{
    Api,
    checked::Request,
    reply::{Reply, Verdict},
    view,
};

pub(super) fn answer(api: &Api, request: &Request<'_>, id: &str) -> Verdict {
    request.check_no_query()?;
    request.check_empty()?;
    let id = api.frontend.lease(id, request.credentials())?;
    Ok(Reply::json(view::lease(
        &api.engine().lease(&id)?,
        api.engine().clock().now(),
    )))
}
