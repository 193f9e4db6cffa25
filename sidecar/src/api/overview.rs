//! `GET /v1/locks/{policy}`: the leases, holds and waiters of this sidecar.

use super::{
    Api,
    checked::Request,
    reply::{Reply, Verdict},
    view,
};

pub(super) fn answer(api: &Api, request: &Request<'_>, policy: &str) -> Verdict {
    request.check_no_query()?;
    request.check_empty()?;
    let policy = api.frontend.policy(policy, request.credentials())?;
    Ok(Reply::json(view::overview(&api.engine().overview(&policy))))
}
