//! The `redis` backend: a single Redis (7.0 or newer) or Valkey server.
//!
//! # Stored keys
//! The *head* of a lock is the string `pawl:{<scope>|<key>}`. It stores the last token and the
//! exclusive hold, outlives that hold, and is all that an uncontended lock needs. Shared holds,
//! queue entries and tombstones (which reject the late calls of abandoned attempts) are the
//! *entries* of a sorted set with the suffix `:e`. The mark is a string with the suffix `:d`. All
//! these names share a hash tag, so a cluster stores them in the same hash slot.
//!
//! `scripts/prelude.lua` and `scripts/mark.lua` describe the formats. A value in any other format
//! causes an error and is never overwritten.
//!
//! # Protocol
//! * **Every call is one script.** It is sent with `EVALSHA`, and again with `EVAL` if the server
//!   has not cached it. Expiries are replicated and logged as absolute times, so neither a failover
//!   nor a restart extends them.
//! * **Tokens:** the next token is the server's current millisecond, or the block after the last
//!   token (see [`pawl_lock::token`]). A head expires 15 minutes after its last use, and the
//!   scope's *floors* (`pawl:{<scope>|}:f`) then stand in for its token. A head that no floor
//!   covers, as in a cluster, is kept for [`RedisConfig::keep_tokens`]. After that, or after the
//!   server has lost its data, only the clock keeps tokens increasing.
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
//! * **Recovery:** after a restart, a failover or a flush, nothing is granted until the holds that
//!   the server may have lost have expired. `redis/recovery.rs` describes that pause.
//!
//! # Limits
//! The safety class is `BestEffort`. A former primary that keeps running, a loss of data that no
//! sidecar can detect, or a jump of the server's clock can give a key a second holder. Fencing at
//! the resource makes that harmless. See `docs/backends/redis.md`.
//!
//! [`QueueOrder::Fifo`]: pawl_lock::lease::QueueOrder::Fifo

use std::{pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use pawl_lock::{
    Backend, BackendError, HoldId, Key, KeyPrefix, Occurrence, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendEvent,
        BackendProfile, CallOutcome, ErrorCategory, EventHandler, Finding, KeyInspection, KeyPage,
        ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    },
    breaks::{BreakWrite, BreakableHold},
    lease::LockMode,
    mark::{ListedMark, Mark, MarkRequest, MarkResponse},
};

use super::{
    Scope, hint,
    sink::{EventSink, EventSubscription},
};
use calls::{NO_PROPOSED_TOKEN, ScriptClient, ServerRole, hint_channel};
use cluster::ClusterMember;
pub use cluster::RedisClusterBackend;
pub use config::{InvalidUrlError, RedisConfig, SentinelConfig};
use connection::{
    CallResult, ChannelSubscription, RedisConnection, RedisConnectionManager, RedisEndpoint,
    ServerAddress, ServerKind, SubscriptionEvent,
};
use recovery::RecoveryPause;
pub use recovery::{RECOVERY_PAUSE_NOTE, RECOVERY_PAUSE_TEST_ADVICE};
use renewals::RenewalBatcher;
use repeated::RepeatedAttempts;
use replicas::ReplicaConfirmation;
use visits::AddressVisits;

mod breaks;
pub(super) mod calls;
mod check;
mod cluster;
mod config;
pub mod connection;
pub mod errors;
mod hash_slot;
pub mod health;
pub mod mark;
mod recovery;
mod renewals;
mod repeated;
mod replicas;
pub mod reply;
pub(super) mod scan;
pub mod scripts;
mod visits;

/// How long the tombstone of an abandoned attempt outlives the attempt's ttl. No call stays in
/// flight for longer than this.
pub(super) const TOMBSTONE_MARGIN: Duration = Duration::from_mins(1);

/// A backend that stores locks on a single Redis server.
pub struct RedisBackend {
    config: RedisConfig,
    scripts: Arc<ScriptClient>,
    manager: RedisConnectionManager,
    /// A separate connection for grants that replicas must confirm, so that renewals are not
    /// blocked behind their `WAIT`. `None` if no confirmation is required.
    grant_manager: Option<RedisConnectionManager>,
    confirmation: ReplicaConfirmation,
    recovery: Arc<RecoveryPause>,
    renewals: RenewalBatcher,
    repeated_attempts: RepeatedAttempts,
    sink: Arc<EventSink>,
    visits: AddressVisits,
}

impl RedisBackend {
    /// Creates a backend that connects on its first call. `sidecar_id` is 64 random bits that
    /// identify this sidecar.
    ///
    /// # Errors
    /// Returns [`InvalidUrlError`] if [`RedisConfig::url`] is invalid or contains credentials.
    pub fn new(
        config: RedisConfig,
        scope: Scope,
        sidecar_id: u64,
    ) -> Result<Self, InvalidUrlError> {
        Self::build(config, scope, sidecar_id, None)
    }

    /// Like [`Self::new`], but for one node of a cluster.
    fn for_cluster_node(
        config: RedisConfig,
        scope: Scope,
        sidecar_id: u64,
        member: ClusterMember,
    ) -> Result<Self, InvalidUrlError> {
        Self::build(config, scope, sidecar_id, Some(member))
    }

    fn build(
        config: RedisConfig,
        scope: Scope,
        sidecar_id: u64,
        member: Option<ClusterMember>,
    ) -> Result<Self, InvalidUrlError> {
        let is_clustered = member.is_some();
        let (kind, role) = if is_clustered {
            (ServerKind::ClusterNode, ServerRole::ClusterNode)
        } else {
            (ServerKind::Standalone, ServerRole::Standalone)
        };
        let endpoint = RedisEndpoint {
            kind,
            ..config.endpoint()?
        };
        let must_confirm = config.wait_replicas > 0;

        let sink: Arc<EventSink> = Arc::default();
        let events = Arc::clone(&sink);
        let subscription = ChannelSubscription {
            channel: hint_channel(sidecar_id),
            notify: Arc::new(move |notification| match notification {
                SubscriptionEvent::Resubscribed => events.send(BackendEvent::Resync),
                SubscriptionEvent::Message(message) => {
                    let event = hint::parse_handover(message)
                        .or_else(|| hint::parse(message, hint::decode_plain_key));
                    match event {
                        // The next acquire reads the grant, and waits for the replicas if it must.
                        // In a cluster, a forged copy of this message could have overtaken it on
                        // the connection to another node.
                        Some(BackendEvent::Granted { key, .. }) if must_confirm || is_clustered => {
                            events.send(BackendEvent::MayBeFree { key });
                        }
                        Some(event) => events.send(event),
                        None => {}
                    }
                }
            }),
        };

        let grant_manager =
            must_confirm.then(|| RedisConnectionManager::new(endpoint.clone(), None));
        let scripts = ScriptClient::new(&scope, sidecar_id, config.keep_tokens, role)
            .with_host(config.participant.host.as_ref())
            .with_events(Arc::clone(&sink));
        let scripts = Arc::new(scripts.with_recovery_pause(config.recovery_pause));
        let recovery = RecoveryPause::new(&config, &endpoint, Arc::clone(&scripts), member);
        let recovery = Arc::new(recovery);
        let manager = RedisConnectionManager::new(endpoint, Some(subscription));
        let confirmation = ReplicaConfirmation {
            replicas: config.wait_replicas,
            timeout: config.replica_timeout,
        };

        Ok(Self {
            renewals: RenewalBatcher::new(
                manager.clone(),
                Arc::clone(&scripts),
                Arc::clone(&recovery),
                confirmation,
                is_clustered,
            ),
            visits: AddressVisits::new(manager.endpoint(), &scope, sidecar_id),
            scripts,
            manager,
            grant_manager,
            confirmation,
            recovery,
            repeated_attempts: RepeatedAttempts::default(),
            sink,
            config,
        })
    }

    /// Returns the connection manager for calls that may grant a hold.
    fn manager_for_grants(&self) -> &RedisConnectionManager {
        self.grant_manager.as_ref().unwrap_or(&self.manager)
    }

    /// Fails if the server may evict locks and the policy does not allow that.
    fn check_eviction(&self, connection: &RedisConnection) -> Result<(), BackendError> {
        match health::eviction_finding(&connection.server_info(), self.config.allow_eviction) {
            Some(finding) if finding.is_fatal => Err(BackendError::new(
                ErrorCategory::Unsafe,
                CallOutcome::NotApplied,
                finding.message,
            )),
            _ => Ok(()),
        }
    }

    /// Fails unless a connection may be used to acquire a hold with this ttl.
    async fn prepare_grant(
        &self,
        connection: &RedisConnection,
        ttl: Ttl,
    ) -> Result<(), BackendError> {
        self.visits.detector.check()?;
        self.check_eviction(connection)?;
        self.recovery.prepare(connection, ttl.as_duration()).await
    }

    /// Completes a script's response to an acquire, and waits for the replicas if it is a grant.
    async fn finish_acquire(
        &self,
        connection: &Arc<RedisConnection>,
        request: &AcquireRequest,
        response: AcquireResponse,
    ) -> Result<AcquireResponse, BackendError> {
        let response = self.recovery.resolve(connection, request, response).await?;
        if let AcquireResponse::Granted(_) = response {
            self.confirm_grant(connection, request.ttl.as_duration())
                .await?;
        }
        Ok(response)
    }

    /// Abandons an attempt whose call was sent twice, if it was refused and not queued. Otherwise
    /// the other copy, which may still be in flight, could acquire the key for a caller that has
    /// already been refused.
    async fn abandon_if_refused(
        &self,
        request: &AcquireRequest,
        response: &AcquireResponse,
    ) -> Result<(), BackendError> {
        if matches!(response, AcquireResponse::Granted(_)) || request.queue_entry.is_some() {
            return Ok(());
        }

        self.abandon(&abandon_request(&request.key, request.hold, request.mode))
            .await
            .map(|_| ())
    }

    /// Releases a hold and leaves a tombstone, so that a copy of its acquire that is still in
    /// flight cannot acquire the key again.
    async fn release_with_tombstone(
        &self,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        self.abandon(&abandon_request(&request.key, request.hold, request.mode))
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

    /// Returns the main connection manager, and the one for grants if there is one.
    fn managers(&self) -> impl Iterator<Item = &RedisConnectionManager> {
        [&self.manager].into_iter().chain(&self.grant_manager)
    }

    /// Reports a ttl in use to both connection managers, whose response timeout is a fraction of
    /// the shortest ttl.
    fn record_ttl(&self, ttl: Ttl) {
        for manager in self.managers() {
            manager.record_ttl(ttl.as_duration());
        }
    }

    /// Fails if too few replicas confirm a grant in time.
    ///
    /// The hold then stays on the server, and the key's state machine retries or abandons the
    /// attempt. The hold must not be released here, because a delayed release could end it after a
    /// retry has been granted.
    async fn confirm_grant(
        &self,
        connection: &Arc<RedisConnection>,
        ttl: Duration,
    ) -> Result<(), BackendError> {
        // Boxed, like the other rare paths, to keep the future of every call small.
        if self.confirmation.replicas == 0
            || Box::pin(self.confirmation.wait_for_replicas(connection, ttl)).await?
        {
            return Ok(());
        }

        Err(unconfirmed_error())
    }
}

/// Builds an abandon request. Even with the minimum ttl, its tombstone outlives every call in
/// flight.
fn abandon_request(key: &Key, hold: HoldId, mode: LockMode) -> AbandonRequest {
    AbandonRequest {
        key: key.clone(),
        hold,
        mode,
        ttl: Ttl::MIN,
    }
}

fn unconfirmed_error() -> BackendError {
    BackendError::new(
        ErrorCategory::Unavailable,
        CallOutcome::Unknown,
        "too few replicas confirmed the write in time (waitReplicas)",
    )
}

#[async_trait]
impl Backend for RedisBackend {
    fn profile(&self) -> BackendProfile {
        BackendProfile::REDIS
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.record_ttl(request.ttl);

        let call = self.manager_for_grants().call(|connection| async move {
            self.prepare_grant(&connection, request.ttl).await?;
            let acquired = self
                .scripts
                .acquire(&connection, request, NO_PROPOSED_TOKEN)
                .await?;
            self.finish_acquire(&connection, request, acquired).await
        });
        let CallResult {
            response,
            is_repeated,
        } = call.await?;

        if is_repeated {
            self.repeated_attempts.insert(request.hold);
            Box::pin(self.abandon_if_refused(request, &response)).await?;
        }

        Ok(response)
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        for manager in self.managers() {
            manager.record_renewal(request.ttl.as_duration());
        }
        self.renewals.renew(request).await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        if !request.remaining_min_hold.is_zero() {
            let release_with_min_hold = |connection: Arc<_>| async move {
                self.scripts
                    .release_with_min_hold(&connection, request)
                    .await
            };
            return Ok(Box::pin(self.manager.call(release_with_min_hold))
                .await?
                .response);
        }

        if self.repeated_attempts.contains(request.hold) {
            return Box::pin(self.release_with_tombstone(request)).await;
        }

        let Some(next) = &request.next else {
            let call = self
                .manager
                .call(|connection| async move { self.scripts.release(&connection, request).await });
            return Ok(call.await?.response);
        };

        // Release the hold and try the next attempt in the same script.
        self.record_ttl(next.ttl);
        let call = self.manager_for_grants().call(|connection| async move {
            if self.prepare_grant(&connection, next.ttl).await.is_err() {
                // Release the hold anyway. The next attempt gets the error when it calls `acquire`.
                return self.scripts.release(&connection, request).await;
            }

            let mut released = self
                .scripts
                .release_and_acquire(&connection, request, Some(next), NO_PROPOSED_TOKEN)
                .await?;
            if let Some(acquired) = released.next {
                released.next = Some(self.finish_acquire(&connection, next, acquired).await?);
            }
            Ok(released)
        });
        let CallResult {
            response,
            is_repeated,
        } = call.await?;

        if is_repeated && let Some(acquired) = &response.next {
            self.repeated_attempts.insert(next.hold);
            Box::pin(self.abandon_if_refused(next, acquired)).await?;
        }

        Ok(response)
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        let call = self
            .manager
            .call(|connection| async move { self.scripts.abandon(&connection, request).await });
        let abandoned = call.await?.response;

        self.repeated_attempts.remove(request.hold);
        Ok(abandoned)
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        let call = self.manager.call(|connection| async move {
            let mut inspection = self.scripts.inspect(&connection, key).await?;
            if inspection.is_recovering {
                // A check fails on a replica, which can still be inspected.
                let pause_left = self.recovery.pause_left(&connection, Duration::ZERO).await;
                inspection.is_recovering = pause_left.is_ok_and(|left| !left.is_zero());
            }
            Ok(inspection)
        });
        Ok(call.await?.response)
    }

    async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        let call = self
            .manager
            .call(|connection| async move { self.list_held(&connection, prefix, cursor).await });
        Ok(call.await?.response)
    }

    async fn list_marks(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError> {
        let call = self.manager.call(|connection| async move {
            let page = self.scripts.list_page(&connection, prefix, cursor).await?;
            Ok(page.filter_map(|_, mark: Option<ListedMark>| mark))
        });
        Ok(call.await?.response)
    }

    async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        // Use the connection that granted the hold. During a failover, the other one may still lead
        // to the former primary, which lacks the newest marks.
        let call = self.manager_for_grants().call(|connection| async move {
            self.scripts.read_mark(&connection, key, occurrence).await
        });
        Ok(call.await?.response)
    }

    async fn change_mark(&self, request: &MarkRequest) -> Result<MarkResponse, BackendError> {
        let call = self.manager_for_grants().call(|connection| async move {
            let response = self.scripts.change_mark(&connection, request).await?;
            if response == MarkResponse::Applied {
                // The change has no ttl that would shorten the wait for the replicas.
                self.confirm_grant(&connection, Duration::MAX).await?;
            }
            Ok(response)
        });
        Ok(call.await?.response)
    }

    async fn read_breaks(
        &self,
        key: &Key,
        _lock_delay: Duration,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        self.read_break_notes(key).await
    }

    async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        self.write_break_note(write).await
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.check_health().await
    }

    fn covered_ttl(&self) -> Option<Duration> {
        self.recovery.covered_ttl()
    }

    fn set_ttls(&self, ttl: Ttl, _: Ttl) {
        self.recovery.set_policy_ttl(ttl);
    }

    fn disconnect(&self) -> bool {
        self.manager.disconnect();
        self.manager_for_grants().disconnect();
        true
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let subscription = EventSubscription::new(Arc::clone(&self.sink), events);
        Box::pin(async move {
            let _subscription = subscription;

            let managers: Vec<_> = self.managers().collect();
            let maintain_all = futures::future::join(
                futures::future::join_all(managers.iter().map(|manager| manager.maintain())),
                self.recovery.watch(&self.manager),
            );

            match &self.manager.endpoint().address {
                ServerAddress::SentinelPrimary(sentinels) => {
                    futures::join!(maintain_all, sentinels.follow_failovers(&managers));
                }
                ServerAddress::Tcp { .. } | ServerAddress::Unix(_) => {
                    maintain_all.await;
                }
            }
        })
    }
}

impl std::fmt::Debug for RedisBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redis")
            .field("url", &self.config.url)
            .finish_non_exhaustive()
    }
}
