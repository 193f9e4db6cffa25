//! Leader election: the replica that holds one Lease object writes ConfigMaps and status.
//!
//! The Lease has the format of client-go's leader election, so `kubectl get lease` shows the leader. Replicas read it and
//! write it by a compare-and-swap. A follower ignores the times in the object, because other machines' clocks may be
//! wrong: the holder has expired when the follower has seen the object unchanged for [`LEASE_DURATION`] on its own clock.
//! The leader counts from before it sent its last renewal, so it stops earlier.
//!
//! An election cannot stop a write that is already on its way. [`crate::policy::apply`] makes such writes harmless.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::MicroTime,
    jiff::Timestamp,
};
use kube::Api;
use pawl_kit::{clock::Clock, drain::DrainSignal};
use pawl_lock::{Instant, observation::Observations};
use prometheus::IntGauge;
use rand::RngExt as _;

use crate::api::{CallError, call, post_params};

/// How long followers wait without a renewal before they take over.
pub const LEASE_DURATION: Duration = Duration::from_secs(15);
/// How long the holder relies on a renewal: 1% less than the lease duration, because clocks run at different speeds.
const RENEW_DEADLINE: Duration = Duration::from_millis(14_850);
/// Time between two renewals. One of them can time out and be retried before the deadline.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Since when the spec of the Lease has been unchanged.
type Observed = Observations<(), LeaseSpec>;

/// One replica's participation in the election.
#[derive(Debug)]
pub struct Election {
    /// The Leases of the operator's namespace.
    pub leases: Api<Lease>,
    /// Name of the Lease.
    pub name: String,
    /// The [`identity`] of this process.
    pub identity: String,
    /// The clock that leadership is counted on.
    pub clock: Clock,
    /// Set to 1 while this replica leads.
    pub gauge: IntGauge,
}

/// The name of a replica with a random suffix, because a restarted process must not pass for the one before.
pub fn identity(replica: &str) -> String {
    format!("{replica}_{:08x}", rand::rng().random::<u32>())
}

impl Election {
    /// Takes part in the election until the drain. `work` is started each time this replica becomes the leader, and
    /// dropped when it loses the leadership; it should not end by itself. On drain the work is dropped before the
    /// Lease is released, so that the next leader can begin at once.
    pub async fn run<W: Future<Output = ()>>(self, drain: DrainSignal, work: impl Fn() -> W) {
        loop {
            let sent = tokio::select! {
                biased;
                () = drain.draining() => return,
                sent = self.acquire() => sent,
            };
            self.gauge.set(1);
            tracing::info!(identity = self.identity, "became the leader");
            let lost = tokio::select! {
                biased;
                () = drain.draining() => None,
                reason = self.renew_until_lost(sent) => Some(reason),
                () = work() => None,
            };
            self.gauge.set(0);
            if let Some(reason) = lost {
                tracing::warn!("lost leadership: {reason}");
            } else if let Err(error) = self.release().await {
                tracing::info!(%error, "the Lease could not be released, and expires by itself");
            }
        }
    }

    /// Waits until this replica holds the Lease, and returns when the write was sent. Cancel safe.
    async fn acquire(&self) -> Instant {
        let mut observed = Observed::default();
        loop {
            match self.hold(&mut observed).await {
                Some(sent) => return sent,
                None => pause().await,
            }
        }
    }

    /// Renews the Lease, and returns why that has ended.
    async fn renew_until_lost(&self, mut sent: Instant) -> &'static str {
        loop {
            let deadline = sent.saturating_add(RENEW_DEADLINE);
            let mut timer = pin!(self.clock.sleep_until(deadline));
            // The timer is late after the machine was suspended, so the clock is also read each time the work is woken.
            let expiry = poll_fn(|task| match self.clock.now() {
                now if now >= deadline => Poll::Ready(()),
                _ => timer.as_mut().poll(task),
            });
            let renewal = async {
                let due = sent.saturating_add(RENEW_INTERVAL);
                self.clock.sleep_until(due).await;
                self.hold(&mut Observed::default()).await
            };
            let renewed = tokio::select! {
                biased;
                () = expiry => return "the Lease could not be renewed in time",
                renewed = renewal => renewed,
            };
            let Some(renewed) = renewed else {
                return "another replica holds the Lease";
            };
            sent = renewed;
        }
    }

    /// Acquires or renews the Lease, and returns when the write was sent; none if another replica holds it. Retries
    /// after errors.
    async fn hold(&self, observed: &mut Observed) -> Option<Instant> {
        loop {
            match self.try_hold(observed).await {
                Ok(sent) => return sent,
                Err(error) if error.is_conflict() => {}
                Err(error) => {
                    tracing::warn!(%error, lease = self.name, "the Lease could not be read or written, will retry");
                }
            }
            pause().await;
        }
    }

    async fn try_hold(&self, observed: &mut Observed) -> Result<Option<Instant>, CallError> {
        let stored = call(self.leases.get_opt(&self.name)).await?;
        let (now, wall) = (self.clock.now(), self.clock.wall().unix_millis());
        let stamp = Timestamp::from_millisecond(wall).ok().map(MicroTime);
        let mut lease = stored.unwrap_or_default();
        let spec = lease.spec.get_or_insert_default();
        let holder = spec.holder_identity.as_deref().unwrap_or_default();
        if holder != self.identity {
            observed.observe([((), spec.clone())], now);
            let unchanged = now.saturating_since(observed.since(&()).unwrap_or(now));
            if !holder.is_empty() && unchanged < LEASE_DURATION {
                return Ok(None);
            }
            spec.holder_identity = Some(self.identity.clone());
            spec.acquire_time.clone_from(&stamp);
            let transitions = spec.lease_transitions.map(|count| count.saturating_add(1));
            spec.lease_transitions = transitions.or(Some(0));
        }
        spec.lease_duration_seconds = LEASE_DURATION.as_secs().try_into().ok();
        spec.renew_time = stamp;
        if lease.metadata.name.is_some() {
            call(self.leases.replace(&self.name, &post_params(), &lease)).await?;
        } else {
            lease.metadata.name = Some(self.name.clone());
            call(self.leases.create(&post_params(), &lease)).await?;
        }
        Ok(Some(now))
    }

    /// Empties the holder of the Lease, if it is this replica.
    async fn release(&self) -> Result<(), CallError> {
        let mut lease = call(self.leases.get(&self.name)).await?;
        let holder = &mut lease.spec.get_or_insert_default().holder_identity;
        if holder.as_ref() == Some(&self.identity) {
            *holder = Some(String::new());
            call(self.leases.replace(&self.name, &post_params(), &lease)).await?;
            tracing::info!(lease = self.name, "released the Lease");
        }
        Ok(())
    }
}

/// The pause between two attempts: 1 to 2 s, so that replicas do not retry in step.
async fn pause() {
    let millis = rand::rng().random_range(1_000..=2_000);
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

#[cfg(test)]
mod tests;
