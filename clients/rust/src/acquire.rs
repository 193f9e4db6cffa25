//! Acquires a lease, and retries while the sidecar is unavailable.

use std::future::poll_fn;
use std::time::Duration;

use tracing::{debug, warn};

use crate::client::Client;
use crate::clock::Instant;
use crate::error::Error;
use crate::lease::Lease;
use crate::request::{AcquireRequest, Wait};
use crate::transport::{Event, EventStream, Grant, Transport};

mod policy_watch;
mod try_lock;

pub(crate) use policy_watch::PolicyWatch;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns a lease that is held.
///
/// The future owns the stream, so dropping it leaves the queue and releases a grant that raced with
/// the cancellation (invariant: Cancellation).
pub(crate) async fn acquire(client: &Client, request: &AcquireRequest) -> Result<Lease, Error> {
    request.validate()?;
    if let Some(outer) = &request.outer
        && let Some(lease) = outer.acquire(&client.transport, request).await?
    {
        return Ok(lease);
    }

    if request.is_try() {
        try_lock::acquire(&client.transport, request).await
    } else {
        acquire_with_retries(client, request, &mut PolicyWatch::default()).await
    }
}

/// Like [`acquire`], for a validated request that is neither nested nor a try.
pub(crate) async fn acquire_with_retries(
    client: &Client,
    request: &AcquireRequest,
    policy: &mut PolicyWatch,
) -> Result<Lease, Error> {
    let clock = client.transport.clock();
    let wait_until = match request.wait {
        Wait::Unlimited => None,
        Wait::For(limit) => Some(clock.now() + limit),
        Wait::ForDeadHolder => Some(clock.now()),
    };
    let mut request = request.clone();
    let mut outage_limit = None;
    let mut delay = INITIAL_RETRY_DELAY;

    loop {
        let mut attempt = Attempt::new(&client.transport, &request);
        let started_at = attempt.last_received;
        let result = attempt.run().await;
        if attempt.has_seen_policy {
            policy.see();
        }
        let Err(error @ Error::Unavailable { .. }) = result else {
            return result;
        };
        policy.observe(&error);

        // Time in the queue is not part of an outage, so a caller that has waited for hours still
        // survives a restart of the sidecar.
        let is_waiting = wait_until.is_none_or(|until| clock.now() < until);
        let failed_at = if is_waiting {
            attempt.last_received
        } else {
            started_at
        };
        if failed_at.since(started_at) > client.retry_for {
            outage_limit = None;
            delay = INITIAL_RETRY_DELAY;
        }

        let give_up_at = *outage_limit.get_or_insert(failed_at + client.retry_for);
        let left = clock.until(give_up_at);
        let pause_outlasts =
            error.code() == "backend_recovering" && error.retry_after() > Some(left);
        if left.is_zero() || (pause_outlasts && !is_waiting && !request.skip_if_held) {
            return Err(error);
        }
        debug!(keys = ?request.keys, %error, "retrying the acquire");

        clock.sleep(delay.min(left)).await;
        delay = (2 * delay).min(MAX_RETRY_DELAY);
        if let (Wait::For(rest), Some(until)) = (&mut request.wait, wait_until) {
            *rest = clock.until(until);
        }
    }
}

/// One request for a lease.
struct Attempt<'a> {
    transport: &'a Transport,
    request: &'a AcquireRequest,
    /// When the sidecar last sent anything, or else when the attempt started.
    last_received: Instant,
    /// Whether an event has shown that the sidecar has the policy.
    has_seen_policy: bool,
}

impl<'a> Attempt<'a> {
    fn new(transport: &'a Transport, request: &'a AcquireRequest) -> Self {
        Self {
            transport,
            request,
            last_received: transport.clock().now(),
            has_seen_policy: false,
        }
    }

    async fn run(&mut self) -> Result<Lease, Error> {
        let mut stream = self.transport.open(self.request).await?;
        let grant = self.wait_for_grant(stream.as_mut()).await?;
        let margin = choose_margin(self.request.margin, &grant);
        let valid_margin = margin.as_ref().copied().unwrap_or_default();
        let lease = Lease::start(
            self.transport.clone(),
            self.request,
            stream,
            grant,
            valid_margin,
        );

        // The process may have been paused since the grant was sent.
        if let Err(error) = margin.and_then(|_| Ok(lease.check()?)) {
            // This can only report a loss, and no work has started.
            let _ = lease.release().await;
            return Err(error);
        }

        debug!(?lease, "acquired");
        Ok(lease)
    }

    async fn wait_for_grant(&mut self, stream: &mut dyn EventStream) -> Result<Grant, Error> {
        let mut is_failing = false;
        loop {
            let event = self.next_event(stream).await?;
            self.last_received = self.transport.clock().now();
            self.has_seen_policy |= matches!(
                event,
                Event::Queued(_) | Event::Failing(_) | Event::Granted(_)
            );

            match event {
                Event::Granted(grant) => return Ok(grant),
                Event::Refused(error) => return Err(error),
                Event::Ended(end) => return Err(no_grant(&end.detail)),
                Event::Failing(error) if self.request.is_try() => return Err(error),
                Event::Failing(error) => {
                    if !is_failing {
                        warn!(
                            keys = ?self.request.keys,
                            %error,
                            "still waiting, but backend calls are failing"
                        );
                    }
                    is_failing = true;
                }
                Event::Queued(position) => {
                    is_failing = false;
                    debug!(keys = ?self.request.keys, position, "queued");
                    if let Some(callback) = &self.request.on_queued {
                        callback.0(position);
                    }
                }
                Event::Activity | Event::Extended(_) => {}
            }
        }
    }

    async fn next_event(&self, stream: &mut dyn EventStream) -> Result<Event, Error> {
        let next = poll_fn(|cx| stream.poll_event(cx));
        let event = match self.transport.max_silence() {
            None => next.await,
            Some(limit) => {
                let clock = self.transport.clock();
                let event = clock.timeout_at(self.last_received + limit, next).await;
                event.ok_or_else(|| no_grant(&format!("it has sent nothing for {limit:?}")))?
            }
        };
        event.ok_or_else(|| no_grant("the stream has ended"))
    }
}

fn no_grant(cause: &str) -> Error {
    Error::no_sidecar(format!("the sidecar did not grant a lease: {cause}"))
}

fn choose_margin(requested: Option<Duration>, grant: &Grant) -> Result<Duration, Error> {
    let ttl = grant.ttl;
    match requested {
        // A grant has at least half of its ttl left, unless `max_hold` is shorter. Scale the margin
        // down in that case, or the lease could be lost before the work starts.
        None => Ok((ttl / 10).min(grant.expires_in / 5)),
        // The sidecar renews only when two thirds of the ttl are left.
        Some(margin) if margin > ttl / 2 => Err(Error::invalid(
            "invalid_field",
            format!(
                "margin is {margin:?}, but must be at most half of the ttl, which is {ttl:?}; use \
                 a smaller margin or a longer ttl"
            ),
        )),
        Some(margin) => Ok(margin),
    }
}
