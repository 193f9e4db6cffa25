//! Leader election. The replica that holds a particular Kubernetes Lease is the leader, and only
//! the leader writes ConfigMaps and statuses.
//!
//! The Lease has the same format as in client-go's leader election, so `kubectl get lease` shows
//! the leader. Replicas update it with compare-and-swap.
//!
//! A follower ignores the timestamps in the Lease, because the clocks of other machines may be
//! wrong. Instead, it considers the Lease expired once it has seen it unchanged for
//! [`LEASE_DURATION`] on its own clock. The leader counts from just before it sent its last
//! renewal, so it steps down before any follower takes over.
//!
//! An election cannot stop a write that is already in flight. [`crate::policy::apply`] makes such
//! writes harmless.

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

/// How long a follower waits without seeing a renewal before it takes over.
pub const LEASE_DURATION: Duration = Duration::from_secs(15);
/// How long the leader relies on a renewal. This is 1% less than [`LEASE_DURATION`], to allow for
/// clock drift.
const RENEW_DEADLINE: Duration = Duration::from_millis(14_850);
/// The interval between renewals. It leaves time for a call to time out and be retried before the
/// deadline.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks how long the Lease's spec has been unchanged. There is only one Lease, so the key is
/// `()`.
type LeaseObservations = Observations<(), LeaseSpec>;

/// One replica's participation in the election.
#[derive(Debug)]
pub struct LeaderElection {
    /// The Lease API of the operator's namespace.
    pub leases: Api<Lease>,
    /// The name of the Lease that the replicas compete for.
    pub name: String,
    /// The holder identity of this process, from [`generate_identity`].
    pub identity: String,
    /// The clock on which renewals and expiry are measured.
    pub clock: Clock,
    /// Set to 1 while this replica is the leader, and to 0 when it steps down.
    pub leader_gauge: IntGauge,
}

/// Returns the replica's name with a random suffix, so that a restarted process is not mistaken for
/// its predecessor.
pub fn generate_identity(replica: &str) -> String {
    format!("{replica}_{:08x}", rand::rng().random::<u32>())
}

impl LeaderElection {
    /// Takes part in the election until the drain begins.
    ///
    /// `work` is called each time this replica becomes the leader, and its future is dropped when
    /// leadership is lost. That future is not expected to complete. On drain, the future is dropped
    /// first and the Lease is then released, so that the next leader can start immediately.
    pub async fn run<W: Future<Output = ()>>(self, drain: DrainSignal, work: impl Fn() -> W) {
        loop {
            let sent_at = tokio::select! {
                biased;
                () = drain.draining() => return,
                sent_at = self.acquire() => sent_at,
            };

            self.leader_gauge.set(1);
            tracing::info!(identity = self.identity, "became the leader");
            let loss_reason = tokio::select! {
                biased;
                () = drain.draining() => None,
                reason = self.renew_until_lost(sent_at) => Some(reason),
                () = work() => None,
            };

            self.leader_gauge.set(0);
            if let Some(reason) = loss_reason {
                tracing::warn!("lost leadership: {reason}");
            } else if let Err(error) = self.release().await {
                tracing::info!(%error, "failed to release the Lease; leaving it to expire");
            }
        }
    }

    /// Waits until this replica holds the Lease, and returns the instant just before the successful
    /// write was sent. Cancel safe.
    async fn acquire(&self) -> Instant {
        let mut observed = LeaseObservations::default();
        loop {
            match self.acquire_or_renew(&mut observed).await {
                Some(sent_at) => return sent_at,
                None => sleep_before_retry().await,
            }
        }
    }

    /// Keeps renewing the Lease until leadership is lost, and returns the reason. `sent_at` is the
    /// instant just before the last successful write was sent.
    async fn renew_until_lost(&self, mut sent_at: Instant) -> &'static str {
        loop {
            let deadline = sent_at.saturating_add(RENEW_DEADLINE);
            let mut timer = pin!(self.clock.sleep_until(deadline));
            // The timer fires late if the machine was suspended, so also check the clock on every
            // poll. `run` polls this future before the leader's work, which therefore never runs
            // past the deadline.
            let expiry = poll_fn(|cx| match self.clock.now() {
                now if now >= deadline => Poll::Ready(()),
                _ => timer.as_mut().poll(cx),
            });

            let renewal = async {
                let due = sent_at.saturating_add(RENEW_INTERVAL);
                self.clock.sleep_until(due).await;
                self.acquire_or_renew(&mut LeaseObservations::default())
                    .await
            };

            let renewal_sent_at = tokio::select! {
                biased;
                () = expiry => return "the Lease could not be renewed in time",
                renewal_sent_at = renewal => renewal_sent_at,
            };
            match renewal_sent_at {
                Some(instant) => sent_at = instant,
                None => return "another replica holds the Lease",
            }
        }
    }

    /// Acquires or renews the Lease, retrying after errors. Returns the instant just before the
    /// write was sent, or `None` if another replica holds the Lease.
    async fn acquire_or_renew(&self, observed: &mut LeaseObservations) -> Option<Instant> {
        loop {
            match self.try_acquire_or_renew(observed).await {
                Ok(sent_at) => return sent_at,
                Err(error) if error.is_conflict() => {}
                Err(error) => {
                    tracing::warn!(%error, lease = self.name, "failed to read or write the Lease; will retry");
                }
            }
            sleep_before_retry().await;
        }
    }

    /// Makes a single attempt to acquire or renew the Lease. See [`Self::acquire_or_renew`].
    async fn try_acquire_or_renew(
        &self,
        observed: &mut LeaseObservations,
    ) -> Result<Option<Instant>, CallError> {
        let stored = call(self.leases.get_opt(&self.name)).await?;
        let now = self.clock.now();
        let wall_millis = self.clock.wall().unix_millis();
        let timestamp = Timestamp::from_millisecond(wall_millis).ok().map(MicroTime);

        let mut lease = stored.unwrap_or_default();
        let spec = lease.spec.get_or_insert_default();
        let holder = spec.holder_identity.as_deref().unwrap_or_default();
        if holder != self.identity {
            observed.observe([((), spec.clone())], now);
            let unchanged_for = now.saturating_since(observed.since(&()).unwrap_or(now));
            if !holder.is_empty() && unchanged_for < LEASE_DURATION {
                return Ok(None);
            }

            // The Lease is free or has expired, so take it over.
            spec.holder_identity = Some(self.identity.clone());
            spec.acquire_time.clone_from(&timestamp);
            let transitions = spec.lease_transitions.map(|count| count.saturating_add(1));
            spec.lease_transitions = transitions.or(Some(0));
        }

        spec.lease_duration_seconds = LEASE_DURATION.as_secs().try_into().ok();
        spec.renew_time = timestamp;

        // Only a Lease that was read from the API server has a name.
        if lease.metadata.name.is_some() {
            call(self.leases.replace(&self.name, &post_params(), &lease)).await?;
        } else {
            lease.metadata.name = Some(self.name.clone());
            call(self.leases.create(&post_params(), &lease)).await?;
        }

        Ok(Some(now))
    }

    /// Clears the holder of the Lease if this replica still holds it.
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

/// Sleeps for a random time of 1 to 2 s, so that replicas do not retry in lockstep.
async fn sleep_before_retry() {
    let millis = rand::rng().random_range(1_000..=2_000);
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

#[cfg(test)]
mod tests;
