//! The backend `redis`: a single Redis (7.0 or newer) or Valkey server.
//!
//! # Stored keys
//! The *head* of a lock is the string `pawl:{<scope>|<key>}`: the last token and the exclusive hold. It outlives the hold, and is
//! all that a lock without contention needs. Shared holds, the queue and abandoned ids are *entries* of a sorted set beside it
//! (`:e`), and the highest fenced token is a string (`:f`). The names share a hash tag, so they are in one slot of a cluster.
//! `scripts/prelude.lua` has the formats. A value of another format is refused, and never written.
//!
//! # Protocol
//! * **Every call is one script**, sent as `EVALSHA`, and again as `EVAL` if the server does not know it. Expiries are
//!   replicated and logged as instants, so neither a replica nor a restart extends them.
//! * **Token:** the last token plus 1, and at least the server's clock in milliseconds. The last token is kept for
//!   [`RedisConfig::remember`] after the key's last use. Later, and after the server lost its data, tokens still increase
//!   with the clock. They decrease only if the clock is set back by more than that time.
//! * **Queue:** ordered by the server's clock minus the time that the caller has waited. Under [`Order::Fifo`] a free key is
//!   reserved for the oldest live place, one that was refreshed within its `keep`. Shared places at the head are served together.
//! * **Wake-up:** scripts publish to the channel of the sidecar concerned, and only if it has a waiter. Hints arrive on the
//!   connection of the calls (RESP3 pushes).
//! * **Hand-over:** the script that frees a key grants it to the first exclusive place, and the hint has the token. So the next
//!   holder needs no call. This requires that somebody receives the hint, because the hold would otherwise last for a ttl.
//! * **Abandonment** leaves a tombstone for the attempt's ttl plus a minute. No call is in flight for longer, because
//!   connections drop undelivered data after 10 seconds. One command is therefore enough.
//! * **Replicas:** with [`RedisConfig::wait_replicas`] a grant or a renewal is answered after that many replicas confirmed it
//!   (`WAIT`). It blocks the calls behind it, so acquires have a connection of their own. An unconfirmed grant is unknown. A
//!   failover can still lose a hold, but in a smaller window.
//!
//! # Limits
//! Class `BestEffort`: a failover, a restart without an append-only file, or a jump of the server's clock can end a hold
//! early, and a second holder may be granted. Fencing at the resource makes that harmless. See `docs/backends/redis.md`.
//!
//! [`Order::Fifo`]: pawl_lock::lease::Order::Fifo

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

/// How long the tombstone of an abandoned attempt outlives the attempt's ttl.
pub(super) const TOMBSTONE: Duration = Duration::from_mins(1);

/// A backend on one Redis server.
pub struct Redis {
    config: RedisConfig,
    calls: Arc<Calls>,
    link: Link,
    /// The connection for acquires that replicas must confirm, so that renewals do not wait for their `WAIT`.
    confirmed: Option<Link>,
    confirmation: Confirmation,
    renewals: Renewals,
    repeated: Repeated,
    sink: Arc<EventSink>,
}

/// How many replicas must have a grant or a renewal before it is answered, and how long they have.
#[derive(Clone, Copy, Debug)]
struct Confirmation {
    replicas: u32,
    timeout: Duration,
}

impl Confirmation {
    /// Whether enough replicas have all writes that were answered on the connection. Waits for about a quarter of `ttl` at most.
    async fn wait(self, connection: &Arc<Connection>, ttl: Duration) -> Result<bool, BackendError> {
        if self.replicas == 0 {
            return Ok(true);
        }
        let until = Instant::now() + self.timeout.min(ttl / 4);
        loop {
            let confirmed = connection.is_replicated(self.replicas).await;
            // The write before it had its effect, whatever this error says about `WAIT`.
            let confirmed = confirmed.map_err(|error| error.with_outcome(CallOutcome::Unknown))?;
            if confirmed || Instant::now() >= until {
                return Ok(confirmed);
            }
        }
    }
}

impl Redis {
    /// Creates a backend that connects at its first call. `process` identifies the sidecar: 64 random bits.
    ///
    /// # Errors
    /// [`InvalidUrl`] if [`RedisConfig::url`] is invalid or contains a user or a password.
    pub fn new(config: RedisConfig, scope: Scope, process: u64) -> Result<Self, InvalidUrl> {
        Self::build(config, scope, process, Kind::Standalone)
    }

    /// The same for a node of a cluster.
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
                        // The next request reads the grant back, and waits for the replicas.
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
        let calls = Calls::new(&scope, process, config.remember, Server::Alone);
        let calls = Arc::new(calls);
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

    /// The link for calls that grant a hold.
    fn granting(&self) -> &Link {
        self.confirmed.as_ref().unwrap_or(&self.link)
    }

    /// Fails while the server may evict locks and the policy does not allow that.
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

    /// Abandons an attempt that was refused without a place in the queue. Otherwise its first call, which may still be
    /// in flight, could take the key for a caller that was already answered.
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

    /// Releases a hold and leaves a tombstone, because a repeated call that is still in flight could take the key
    /// again.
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
            // An abandonment does not report the owner, but the last renewal confirmed the hold.
            was_owner: true,
            next,
        })
    }

    /// Passes a ttl in use to both connections. They are replaced after a silence of a fraction of the shortest ttl.
    fn note(&self, ttl: Ttl) {
        self.link.note(ttl.as_duration());
        if let Some(confirmed) = &self.confirmed {
            confirmed.note(ttl.as_duration());
        }
    }

    /// Fails if too few replicas confirmed a grant. The hold stays, for the slot to ask again or to abandon it. It must not be
    /// released here: a release that arrives late would end the hold after a retry was granted.
    async fn confirm_grant(
        &self,
        connection: &Arc<Connection>,
        ttl: Duration,
    ) -> Result<(), BackendError> {
        // Boxed like the other rare steps, because it would enlarge the future of every call.
        if self.confirmation.replicas == 0
            || Box::pin(self.confirmation.wait(connection, ttl)).await?
        {
            return Ok(());
        }
        Err(unconfirmed())
    }

    /// Reads the server's settings, and reports the unsafe ones.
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

    /// Checks that the server accepts every command that locks need.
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

/// An abandonment whose tombstone outlives all calls in flight.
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
        self.note(next.ttl);
        let asked = self.granting().call(|connection| async move {
            if self.trust(&connection).is_err() {
                // The hold is still released. The next attempt gets the reason when it calls `acquire`.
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
        if let (true, Some(acquired)) = (is_repeated, &answer.next) {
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
