//! A simulated person on call, who breaks leases without telling their workers.

use std::net::SocketAddr;

use hyper::{Method, StatusCode};

use super::round::RoundContext;
use crate::{
    history::HistoryEvent,
    http::{HttpConnection, HttpError},
};

/// A request to break one lease.
pub(super) struct LeaseBreak {
    /// The sidecar that gets the request, which may not be the holder's.
    pub(super) address: SocketAddr,
    pub(super) policy: &'static str,
    /// A key of the lease, and its token.
    pub(super) grant: (String, u64),
    /// The holder's sidecar and the lease, as the history names them.
    pub(super) sidecar: usize,
    pub(super) lease: u32,
}

impl LeaseBreak {
    /// Sends the request, and records whether it has broken the lease. If the future is dropped,
    /// that may still happen later.
    pub(super) async fn send(self, context: RoundContext) -> Result<(), HttpError> {
        let (key, token) = &self.grant;
        let path = format!("/v1/breaks/{}/{key}", self.policy);
        let body = format!(r#"{{"fencingToken":{token},"reason":"nemesis"}}"#);
        context.record(self.sidecar, self.lease, HistoryEvent::BreakRequested);

        let mut connection = HttpConnection::open(self.address).await?;
        let (status, _) = connection.send(Method::POST, &path, body).await?;
        if status == StatusCode::ACCEPTED {
            context.record(self.sidecar, self.lease, HistoryEvent::Broken);
        }
        Ok(())
    }
}
