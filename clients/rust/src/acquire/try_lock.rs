//! The requests of a try. Only a timeout lets it retry during an outage.

use super::{Attempt, INITIAL_RETRY_DELAY, MAX_RETRY_DELAY};
use crate::error::Error;
use crate::lease::Lease;
use crate::request::{AcquireRequest, Wait};
use crate::transport::Transport;

/// Returns a lease that is held.
pub(super) async fn acquire(
    transport: &Transport,
    request: &AcquireRequest,
) -> Result<Lease, Error> {
    let mut call = TryCall {
        transport,
        request,
        obstacle: None,
    };
    let Some(timeout) = request.timeout.filter(|timeout| !timeout.is_zero()) else {
        return call.attempt().await;
    };

    let clock = transport.clock();
    let result = clock.timeout_at(clock.now() + timeout, call.retry()).await;
    result.unwrap_or_else(|| {
        Err(call.obstacle.unwrap_or_else(|| {
            let detail = format!(
                "the try got no response within its timeout of {timeout:?}; the sidecar or its \
                 backend is slow"
            );
            Error::unavailable("timed_out", detail)
        }))
    })
}

struct TryCall<'a> {
    transport: &'a Transport,
    request: &'a AcquireRequest,
    /// The last refusal, which explains a timeout.
    obstacle: Option<Error>,
}

impl TryCall<'_> {
    /// Repeats the attempt for as long as the sidecar is unavailable.
    async fn retry(&mut self) -> Result<Lease, Error> {
        let mut delay = INITIAL_RETRY_DELAY;
        loop {
            match self.attempt().await {
                Err(error @ Error::Unavailable { .. }) => self.obstacle = Some(error),
                result => return result,
            }

            self.transport.clock().sleep(delay).await;
            delay = (2 * delay).min(MAX_RETRY_DELAY);
        }
    }

    /// First asks without a wait, because the sidecar keeps a waiter through an outage. It waits
    /// only if the refusal shows that the backend works, and that nobody is using the key.
    async fn attempt(&mut self) -> Result<Lease, Error> {
        match Attempt::new(self.transport, self.request).run().await {
            Err(refusal) if self.waits_for(&refusal) => self.obstacle = Some(refusal),
            result => return result,
        }

        let waiter = AcquireRequest {
            skip_if_held: true,
            wait: self.request.timeout.map_or(Wait::ForDeadHolder, Wait::For),
            ..self.request.clone()
        };
        Attempt::new(self.transport, &waiter).run().await
    }

    fn waits_for(&self, refusal: &Error) -> bool {
        match (refusal, self.request.timeout) {
            _ if refusal.allows_skip() => false,
            (Error::Held { .. }, Some(timeout)) => !timeout.is_zero(),
            // A queued writer may wait for the other readers without limit.
            (Error::Held { reason, .. }, None) => !(self.request.is_shared && reason == "reserved"),
            _ => false,
        }
    }
}
