//! The `redis` backend: a single Redis (7.0 or newer) or Valkey server.
//!
//! # Stored keys
//! The *head* of a lock is the string `pawl:{<scope>|<key>}`. It stores the last token and the
//! exclusive hold, outlives that hold, and is all that an uncontended lock needs. Shared holds,
//! queue entries and tombstones are the *entries* of a sorted set with the suffix `:e`. The fence
//! is a string with the suffix `:f`. All these names share a hash tag, so a cluster stores them in
//! the same hash slot.
//!
//! `scripts/prelude.lua` describes the formats. A value in any other format causes an error and is
//! never overwritten.
//!
//! # Protocol
//! * **Every call is one script.** It is sent with `EVALSHA`, and again with `EVAL` if the server
//!   has not cached it. Expiries are replicated and logged as absolute times, so neither a failover
//!   nor a restart extends them.
//! * **Tokens:** the next token is the last one plus 1, and at least the server's clock in
//!   milliseconds. The last token is kept for [`RedisConfig::keep_tokens`] after the key's last
//!   use. After that, or after the server has lost its data, the clock keeps tokens increasing.
//!   They decrease only if the clock is set back by more than that time.
//! * **Queue:** entries are ordered by the server's clock minus the time that the caller has
//!   already waited. With [`QueueOrder::Fifo`], a free key is reserved for the oldest entry that
//!   has been refreshed within its ttl. Shared entries at the front of the queue are served
//!   together.
//! * **Hints:** scripts publish to the channel of the affected sidecar, and only if there is a
//!   waiter. Hints arrive as RESP3 pushes on the same connection that carries the calls.
//! * **Handover:** the script that frees a key grants it to the first queue entry if that entry is
//!   exclusive. The hint carries the token, so the next holder needs no call. A handover requires a
//!   subscriber for the hint, because the hold would otherwise stay unused for a whole ttl.
//! * **Abandoning** an attempt leaves a tombstone for the attempt's ttl plus one minute. No call
//!   stays in flight that long, because connections drop undelivered data after 10 seconds. So one
//!   command is enough.
//! * **Replicas:** with [`RedisConfig::wait_replicas`], a grant or renewal succeeds only after that
//!   many replicas have confirmed it (`WAIT`). `WAIT` blocks the commands behind it, so acquires
//!   use a separate connection. An unconfirmed grant has an unknown outcome. A failover can still
//!   lose a hold, but the window is smaller.
//!
//! # Limits
//! The safety class is `BestEffort`. A failover, a restart without an append-only file, or a jump
//! of the server's clock can end a hold early, and the key may then be granted to a second holder.
//! Fencing at the resource makes that harmless. See `docs/backends/redis.md`.
//!
//! [`QueueOrder::Fifo`]: pawl_lock::lease::QueueOrder::Fifo

use std::{pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use pawl_lock::{
    Backend, BackendError, FencingToken, HoldId, Key, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendEvent,
        BackendProfile, BusyInfo, CallOutcome, ErrorCategory, EventHandler, FenceResult, Finding,
        KeyInspection, Mark, NewMark, ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    },
    lease::LockMode,
};
use tokio::time::Instant;

use super::{
    Scope, hint,
    sink::{EventSink, EventSubscription},
};
use calls::{Calls, Server, channel};
pub use cluster::RedisCluster;
pub use config::{InvalidUrl, RedisConfig, SentinelConfig};
use connection::{Address, CallResult, Connection, Endpoint, Kind, Link, Notice, Subscription};
use renewals::Renewals;
use repeated::Repeated;

pub(super) mod calls;
mod cluster;
mod config;
pub mod connection;
pub mod errors;
pub mod probe;
mod renewals;
mod repeated;
pub mod reply;
pub mod scripts;
mod slot;

/// How long the tombstone of an abandoned attempt outlives the attempt's ttl. No call stays in
/// flight for longer than this.
pub(super) const TOMBSTONE: Duration = Duration::from_mins(1);

/// A backend that stores locks on a single Redis server.
pub struct Redis {
    config: RedisConfig,
    calls: Arc<Calls>,
    link: Link,
    /// A separate connection for grants that replicas must confirm, so that renewals are not
    /// blocked behind their `WAIT`. `None` if no confirmation is required.
    confirmed: Option<Link>,
    confirmation: Confirmation,
    renewals: Renewals,
    repeated: Repeated,
    sink: Arc<EventSink>,
}

/// How many replicas must confirm a grant or renewal, and how long they may take.
#[derive(Clone, Copy, Debug)]
struct Confirmation {
    replicas: u32,
    timeout: Duration,
}

impl Confirmation {
    /// Returns whether enough replicas have received all writes that have completed on the
    /// connection. Waits for at most about a quarter of `ttl`.
    async fn wait(self, connection: &Arc<Connection>, ttl: Duration) -> Result<bool, BackendError> {
        if self.replicas == 0 {
            return Ok(true);
        }

        let until = Instant::now() + self.timeout.min(ttl / 4);
        loop {
            let confirmed = connection.is_replicated(self.replicas).await;
            // The preceding write has taken effect, even if `WAIT` itself was not applied.
            let confirmed = confirmed.map_err(|error| error.with_outcome(CallOutcome::Unknown))?;
            if confirmed || Instant::now() >= until {
                return Ok(confirmed);
            }
        }
    }
}

impl Redis {
    /// Creates a backend that connects on its first call. `sidecar_id` is 64 random bits that
    /// identify this sidecar.
    ///
    /// # Errors
    /// Returns [`InvalidUrlError`] if [`RedisConfig::url`] is invalid or contains credentials.
    pub fn new(config: RedisConfig, scope: Scope, process: u64) -> Result<Self, InvalidUrl> {
        Self::build(config, scope, process, Kind::Standalone)
    }

    /// Like [`Self::new`], but for one node of a cluster.
    fn node(config: RedisConfig, scope: Scope, process: u64) -> Result<Self, InvalidUrl> {
        Self::build(config, scope, process, Kind::ClusterNode)
    }

    fn build(
        config: RedisConfig,
        scope: Scope,
        process: u64,
        kind: Kind,
    ) -> Result<Self, InvalidUrl> {
        let endpoint = Endpoint {
            kind,
            ..config.endpoint()?
        };
        let is_clustered = kind == Kind::ClusterNode;
        let must_confirm = config.wait_replicas > 0;

        let sink: Arc<EventSink> = Arc::default();
        let events = Arc::clone(&sink);
        let subscription = Subscription {
            channel: channel(process),
            notify: Arc::new(move |notice| match notice {
                Notice::Again => events.send(BackendEvent::Resync),
                Notice::Message(message) => {
                    match hint::parse(message, hint::plain) {
                        // A handover has not been confirmed by the replicas, so treat it as a plain
                        // hint. The next acquire reads the grant and waits for them.
                        Some(BackendEvent::Granted { key, .. }) if must_confirm => {
                            events.send(BackendEvent::MayBeFree { key });
                        }
                        Some(event) => events.send(event),
                        None => {}
                    }
                }
            }),
        };

        let confirmed = must_confirm.then(|| Link::new(endpoint.clone(), None));
        let calls = Arc::new(Calls::new(&scope, process, config.remember, Server::Alone));
        let link = Link::new(endpoint, Some(subscription));
        let confirmation = Confirmation {
            replicas: config.wait_replicas,
            timeout: config.replica_timeout,
        };

        Ok(Self {
            renewals: Renewals::new(link.clone(), Arc::clone(&calls), confirmation, is_clustered),
            calls,
            link,
            confirmed,
            confirmation,
            repeated: Repeated::default(),
            sink,
            config,
        })
    }

    /// Returns the connection manager for calls that may grant a hold.
    fn granting(&self) -> &Link {
        self.confirmed.as_ref().unwrap_or(&self.link)
    }

    /// Fails if the server may evict locks and the policy does not allow that.
    fn trust(&self, connection: &Connection) -> Result<(), BackendError> {
        match probe::eviction(&connection.server(), self.config.allow_eviction) {
            Some(finding) if finding.is_fatal => Err(BackendError::new(
                ErrorCategory::Unsafe,
                CallOutcome::NotApplied,
                finding.message,
            )),
            _ => Ok(()),
        }
    }

    /// Abandons a repeated attempt that was refused and not queued. Otherwise its first call, which
    /// may still be in flight, could acquire the key for a caller that has already been refused.
    async fn settle_refused(
        &self,
        request: &AcquireRequest,
        answer: &AcquireResponse,
    ) -> Result<(), BackendError> {
        if matches!(answer, AcquireResponse::Granted(_)) || request.queue_entry.is_some() {
            return Ok(());
        }

        self.abandon(&abandonment(&request.key, request.hold, request.mode))
            .await
            .map(|_| ())
    }

    /// Releases a hold and leaves a tombstone, so that a repeated call that is still in flight
    /// cannot acquire the key again.
    async fn release_for_good(
        &self,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        self.abandon(&abandonment(&request.key, request.hold, request.mode))
            .await?;

        let next = match &request.next {
            Some(next) => Some(self.acquire(next).await?),
            None => None,
        };

        Ok(ReleaseResponse {
            // Abandoning does not report ownership, but the last renewal confirmed the hold.
            was_owner: true,
            next,
        })
    }

    /// Reports a ttl in use to both connection managers, whose response timeout is a fraction of
    /// the shortest ttl.
    fn note(&self, ttl: Ttl) {
        self.link.note(ttl.as_duration());
        if let Some(confirmed) = &self.confirmed {
            confirmed.note(ttl.as_duration());
        }
    }

    /// Fails if too few replicas confirm a grant in time.
    ///
    /// The hold then stays on the server, and the slot retries or abandons the attempt. It must not
    /// be released here, because a delayed release could end the hold after a retry has been
    /// granted.
    async fn confirm_grant(
        &self,
        connection: &Arc<Connection>,
        ttl: Duration,
    ) -> Result<(), BackendError> {
        // Boxed, like the other rare paths, to keep the future of every call small.
        if self.confirmation.replicas == 0
            || Box::pin(self.confirmation.wait(connection, ttl)).await?
        {
            return Ok(());
        }

        Err(unconfirmed())
    }

    /// Reads the server's settings again, and returns findings for the unsafe ones.
    async fn check_server(&self) -> Result<Vec<Finding>, BackendError> {
        let connection = self.link.connection().await?;
        connection.refresh().await?;
        let server = connection.server();

        if let Some(confirmed) = &self.confirmed {
            confirmed
                .connection()
                .await?
                .set_server(Arc::clone(&server));
        }

        Ok(probe::findings(&server, &self.config))
    }

    /// Checks that the server accepts every command that locks need. Returns findings if hints are
    /// forbidden or the server's clock is implausible.
    async fn check_rights(&self) -> Result<Vec<Finding>, BackendError> {
        let connection = self.link.connection().await?;
        let probed = self.calls.probe(&connection).await?;

        let mut findings = Vec::from_iter(probe::clock_finding(probed.clock_millis));
        if !(probed.can_tell && connection.can_hear()) {
            findings.push(probe::hints_forbidden());
        }
        Ok(findings)
    }
}

/// Builds an abandon request. Even with the minimum ttl, its tombstone outlives every call in
/// flight.
fn abandonment(key: &Key, hold: HoldId, mode: LockMode) -> AbandonRequest {
    AbandonRequest {
        key: key.clone(),
        hold,
        mode,
        ttl: Ttl::MIN,
    }
}

fn unconfirmed() -> BackendError {
    BackendError::new(
        ErrorCategory::Unavailable,
        CallOutcome::Unknown,
        "too few replicas confirmed the write in time (waitReplicas)",
    )
}

#[async_trait]
impl Backend for Redis {
    fn profile(&self) -> BackendProfile {
        BackendProfile::REDIS
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.note(request.ttl);

        let asked = self.granting().call(|connection| async move {
            self.trust(&connection)?;
            let acquired = self.calls.acquire(&connection, request, None).await?;
            if let AcquireResponse::Granted(_) = acquired {
                self.confirm_grant(&connection, request.ttl.as_duration())
                    .await?;
            }
            Ok(acquired)
        });
        let CallResult {
            response: answer,
            is_repeated,
        } = asked.await?;

        if is_repeated {
            self.repeated.note(request.hold);
            Box::pin(self.settle_refused(request, &answer)).await?;
        }

        Ok(answer)
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.note(request.ttl);
        self.renewals.renew(request).await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        if !request.remaining_min_hold.is_zero() {
            let rest =
                |connection: Arc<_>| async move { self.calls.rest(&connection, request).await };
            return Ok(Box::pin(self.link.call(rest)).await?.response);
        }

        if self.repeated.contains(request.hold) {
            return Box::pin(self.release_for_good(request)).await;
        }

        let hold = (&request.key, request.hold);
        let Some(next) = &request.next else {
            let asked = self.link.call(|connection| async move {
                self.calls.release(&connection, hold, None, None).await
            });
            return Ok(asked.await?.response);
        };

        // Release the hold and try the next attempt in the same script.
        self.note(next.ttl);
        let asked = self.granting().call(|connection| async move {
            if self.trust(&connection).is_err() {
                // Release the hold anyway. The next attempt gets the error when it calls `acquire`.
                let released = self.calls.release(&connection, hold, None, None).await?;
                let next = Some(AcquireResponse::Busy(BusyInfo::default()));
                return Ok(ReleaseResponse { next, ..released });
            }

            let released = self
                .calls
                .release(&connection, hold, Some(next), None)
                .await?;
            if let Some(AcquireResponse::Granted(_)) = released.next {
                self.confirm_grant(&connection, next.ttl.as_duration())
                    .await?;
            }
            Ok(released)
        });
        let CallResult {
            response: answer,
            is_repeated,
        } = asked.await?;

        if is_repeated && let Some(acquired) = &answer.next {
            self.repeated.note(next.hold);
            Box::pin(self.settle_refused(next, acquired)).await?;
        }

        Ok(answer)
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        let asked = self
            .link
            .call(|connection| async move { self.calls.abandon(&connection, request).await });
        let abandoned = asked.await?.response;

        self.repeated.settled(request.hold);
        Ok(abandoned)
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        let asked = self
            .link
            .call(|connection| async move { self.calls.inspect(&connection, key).await });
        Ok(asked.await?.response)
    }

    async fn fence(&self, key: &Key, token: FencingToken) -> Result<FenceResult, BackendError> {
        let asked = self
            .link
            .call(|connection| async move { self.calls.fence(&connection, key, token).await });
        Ok(asked.await?.response)
    }

    async fn mark(&self, key: &Key, new: Option<NewMark>) -> Result<Option<Mark>, BackendError> {
        let asked = self.granting().call(|connection| async move {
            let mark = self.calls.mark(&connection, key, new).await?;
            if let Some(new) = new {
                self.confirm_grant(&connection, new.keep).await?;
            }
            Ok(mark)
        });
        Ok(asked.await?.response)
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        let mut findings = self.check_server().await?;
        findings.extend(self.check_rights().await?);
        Ok(findings)
    }

    fn disconnect(&self) -> bool {
        self.link.disconnect();
        self.granting().disconnect();
        true
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let subscription = EventSubscription::new(Arc::clone(&self.sink), events);
        Box::pin(async move {
            let _subscription = subscription;

            let links = [Some(&self.link), self.confirmed.as_ref()];
            let links: Vec<&Link> = links.into_iter().flatten().collect();
            let kept = futures::future::join_all(links.iter().map(|link| link.maintain()));

            match &self.link.endpoint().address {
                Address::Primary(sentinels) => {
                    futures::join!(kept, sentinels.follow(&links));
                }
                Address::Tcp { .. } | Address::Unix(_) => {
                    kept.await;
                }
            }
        })
    }
}

impl std::fmt::Debug for Redis {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redis")
            .field("url", &self.config.url)
            .finish_non_exhaustive()
    }
}
