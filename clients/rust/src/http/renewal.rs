//! Renews the lease of a leader that has asked for that.
//!
//! The responses decide nothing, because the stream reports each new deadline and every loss. In an
//! outage, the sidecar holds a response back, but counts the request as a sign of life. So a
//! renewal times out when the next one is due.

use std::sync::Arc;

use hyper::header::CONTENT_LENGTH;
use hyper::{Request, StatusCode};
use tracing::debug;

use super::{HttpTransport, wire};
use crate::clock::Instant;
use crate::error::Error;
use crate::transport::Grant;

impl HttpTransport {
    /// Renews a lease every fifth of its ttl, until the future is dropped.
    pub(crate) async fn keep_renewing(self: Arc<Self>, grant: Arc<Grant>) {
        let interval = grant.ttl / 5;
        let mut due_at = grant.deadline - 4 * interval;

        loop {
            self.clock.sleep(self.clock.until(due_at)).await;
            due_at = self.clock.now() + interval;
            if let Err(error) = self.renew(&grant, due_at).await {
                debug!(keys = ?grant.keys, %error, "a renewal was not confirmed");
            }
        }
    }

    async fn renew(&self, grant: &Grant, give_up_at: Instant) -> Result<(), Error> {
        let head = Request::post(wire::renew_path(grant)).header(CONTENT_LENGTH, 0);
        match self.call(head, give_up_at).await? {
            (StatusCode::OK, _) => Ok(()),
            (status, body) => Err(wire::decode_error(status, &body, &grant.keys)),
        }
    }
}
