//! The lock algorithm for all servers that support compare-and-swap: etcd, ZooKeeper, Kubernetes, a
//! bucket, and this process's memory.
//!
//! The lock logic itself is in [`pawl_lock::record`]. This module provides the loop around it: take
//! the record from the [cache](local) or read it, decide on an update, and write the update if the
//! record is unchanged. Everything that is specific to a server is behind [`Store`].
//!
//! # Rules
//! * A write may be based on a record of any age, because it compares the version. A response that
//!   involves no write must be based on a record that was read during the same call, or whose
//!   version was. Otherwise a stale record could make a free key look busy.
//! * The owner of a claim counts its lifetime from before the write was sent. Other processes count
//!   from when they first see the claim.
//! * From its first renewal on, a hold is extended by this process's
//!   [heartbeat](pawl_lock::record::heartbeat). If its slot stops renewing it, this module releases
//!   it, because the heartbeat would otherwise extend it for as long as the process lives.

use std::{collections::HashMap, pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::future::try_join_all;
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendError, HoldId, Instant, Key, KeyPrefix, Occurrence, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        CallOutcome, ErrorCategory, EventHandler, Finding, KeyInspection, KeyPage, ReleaseRequest,
        ReleaseResponse, RenewRequest, RenewResponse, SafetyClass, status_reasons,
    },
    breaks::{BreakWrite, BreakableHold},
    mark::{ListedMark, Mark, MarkRequest, MarkResponse},
    record::{
        CapacityError, HeartbeatQuery, RecordCodec as _, RecordParseError, RecordUpdate,
        RecordVersion, WallClockBounds,
        heartbeat::{self, HeartbeatTable},
    },
    slot::MAX_CALL_TIMEOUT,
};
use tokio::time::{sleep, timeout};

use super::{Participant, sink::EventSubscription, sweep_failures::SweepFailures};
use floor::UnverifiedResponse;
use local::{DecisionContext, LocalState, OverdueClaim, RecordSnapshot, UpdateDecision};
use server_clock::ServerClock;
use store::{ConditionalWrite, RecordName, Store, StoredRecord, WriteResult};

mod breaks;
pub(super) mod floor;
mod list;
mod local;
mod marks;
mod renew;
pub(super) mod server_clock;
pub(super) mod store;
mod sweep;
pub(super) mod watches;

/// The error reason for a lock record that has reached its capacity. The API reports it with a
/// problem code of its own.
pub const RECORD_FULL: &str = "record_full";
/// The maximum number of iterations of a compare-and-swap loop, which bounds a call under
/// contention.
const MAX_TRIES: u32 = 40;
/// How many of those iterations may be spent on querying heartbeats. Each round resolves all
/// queries of one decision.
const MAX_HEARTBEAT_ROUNDS: u32 = 20;
/// The initial upper bound of the random delay after a write conflict. It doubles with each try.
const INITIAL_CONFLICT_BACKOFF: Duration = Duration::from_millis(1);
/// The cap on that bound.
const MAX_CONFLICT_BACKOFF: Duration = Duration::from_millis(50);
/// How often to check for holds that are no longer being renewed.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);

/// A [`Backend`] that keeps its locks in a compare-and-swap [`Store`].
pub struct CasBackend<S> {
    store: S,
    local: LocalState,
    participant: Participant,
    /// One mutex per ttl, which serializes its beats. Renewals that wait for the mutex share the
    /// beat that is in flight.
    beat_mutexes: Mutex<HashMap<Duration, Arc<tokio::sync::Mutex<()>>>>,
    /// When to check whether a sweep is due, or `None` before the first check. The mutex is held
    /// during a sweep. The time survives [`Backend::disconnect`].
    next_sweep: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    sweep_failures: SweepFailures,
}

impl<S: Store> CasBackend<S> {
    /// Creates a backend without contacting the store.
    pub(super) fn new(store: S, clock: Clock, participant: Participant) -> Self {
        let has_watches = !S::IS_LOCAL;
        Self {
            store,
            local: LocalState::new(clock, has_watches),
            participant,
            beat_mutexes: Mutex::default(),
            next_sweep: tokio::sync::Mutex::default(),
            sweep_failures: SweepFailures::default(),
        }
    }

    fn now(&self) -> Instant {
        self.local.clock.now()
    }

    /// Returns the delay before the next try: an exponential backoff with full jitter.
    fn conflict_backoff(&self, tries: u32) -> Duration {
        let bound = INITIAL_CONFLICT_BACKOFF
            .saturating_mul(1 << tries.min(10))
            .min(MAX_CONFLICT_BACKOFF);
        let percent = u32::try_from((self.local.random)() % 100);
        bound * percent.unwrap_or(0) / 100
    }

    fn wall_bounds(&self) -> WallClockBounds {
        let exact = || WallClockBounds::exact(self.store.wall_clock_ms());
        let clock = self.store.server_clock();
        clock.map_or_else(exact, ServerClock::bounds)
    }

    fn decision_context(&self, floor: u64) -> DecisionContext {
        DecisionContext {
            now: self.now(),
            wall_ms: self.store.wall_clock_ms(),
            wall_bounds: self.wall_bounds(),
            floor,
            is_floor_cached: self.store.cached_floor().is_some(),
            queue_write_interval: self.store.queue_write_interval(),
            has_costly_writes: self.store.has_costly_writes(),
        }
    }

    /// Applies `apply` to a key's record in a compare-and-swap loop. Returns the result of `apply`,
    /// and the record's revision afterwards.
    ///
    /// `apply` may run several times, each time on the latest known record.
    async fn update_record<T>(
        &self,
        key: &Key,
        mut apply: impl FnMut(&mut RecordUpdate<'_>) -> Result<T, CapacityError>,
    ) -> Result<(T, u64), BackendError> {
        let name = RecordName::Lock(key.clone());

        // Start from the cached record. A record that is not cached usually does not exist, so try
        // to create it without a read. If it does exist, the write conflicts.
        let mut snapshot = self.local.latest(key);
        // Whether `snapshot` was received from the server during this call.
        let mut is_fresh = false;
        let mut heartbeat_rounds = 0;
        if S::READS_FIRST && snapshot.is_none() {
            snapshot = self.read_snapshot(key, &name).await?;
            is_fresh = true;
        }

        for tries in 0..MAX_TRIES {
            let floor = self.store.floor().await?;
            let context = self.decision_context(floor);
            let decision = self
                .local
                .decide(key, snapshot.as_ref(), context, &mut apply);
            let decision = decision.map_err(|error| record_full_error(key, error))?;

            match decision {
                UpdateDecision::Query(_) if heartbeat_rounds == MAX_HEARTBEAT_ROUNDS => break,
                UpdateDecision::Query(queries) => {
                    heartbeat_rounds += 1;
                    try_join_all(queries.into_iter().map(|query| self.resolve_query(query)))
                        .await?;
                }
                UpdateDecision::NoWrite(result) if is_fresh => {
                    return Ok((
                        result,
                        snapshot.map_or(0, |snapshot| snapshot.record.revision),
                    ));
                }
                // A response without a write must not rely on a cached record.
                UpdateDecision::NoWrite(_) => {
                    snapshot = self.revalidate(key, &name, snapshot).await?;
                    is_fresh = true;
                }
                UpdateDecision::Write { .. } if self.participant.is_read_only() => {
                    let message = format!("cannot update the lock {key}: this sidecar only reads");
                    return Err(BackendError::not_applied(ErrorCategory::Config, message));
                }
                UpdateDecision::Write {
                    result,
                    record,
                    is_grant,
                } => {
                    let write = ConditionalWrite {
                        name: &name,
                        value: record.encode(),
                        version: snapshot.as_ref().map(|snapshot| &snapshot.version),
                        floor,
                        is_grant,
                        lock: Some(&record),
                    };

                    // From here on the write may take effect, whatever the response is.
                    self.local.invalidate(key);
                    match self.store.write(write).await? {
                        WriteResult::Applied(version) => {
                            let revision = record.revision;
                            let snapshot = Some(RecordSnapshot { record, version });
                            self.local
                                .store_snapshot(key, snapshot, self.now(), context.now);
                            return Ok((result, revision));
                        }
                        // The first conflict usually means only that the cache was stale, so retry
                        // at once with the record that the server returned.
                        WriteResult::ConflictWith(current) if tries == 0 => {
                            snapshot = self.cache_response(key, current, context.now)?;
                        }
                        WriteResult::ConflictWith(_) | WriteResult::Conflict => {
                            // Other processes write during the backoff, so a record from before it
                            // would only cause another conflict.
                            sleep(self.conflict_backoff(tries)).await;
                            snapshot = self.read_snapshot(key, &name).await?;
                        }
                    }
                    is_fresh = true;
                }
            }
        }

        let message = format!(
            "cannot update the lock {key}: too many sidecars are writing to it concurrently"
        );
        Err(BackendError::not_applied(
            ErrorCategory::Unavailable,
            message,
        ))
    }

    /// Like [`Self::read_snapshot`], but does not transfer a large record that still equals
    /// `cached`. Otherwise the traffic of polling would grow with the square of the queue's length.
    async fn revalidate(
        &self,
        key: &Key,
        name: &RecordName,
        cached: Option<RecordSnapshot>,
    ) -> Result<Option<RecordSnapshot>, BackendError> {
        if let Some(RecordSnapshot { record, version }) = &cached
            && record.claims.len() >= S::LARGE_RECORD_CLAIMS
        {
            let sent_at = self.now();
            let confirmed = self.store.confirm_version(name, version).await;
            if confirmed.map_err(|error| error.with_outcome(CallOutcome::NotApplied))? {
                self.local
                    .store_snapshot(key, cached.clone(), self.now(), sent_at);
                return Ok(cached);
            }
        }

        self.read_snapshot(key, name).await
    }

    /// Reads a key's record from the store and caches it.
    async fn read_snapshot(
        &self,
        key: &Key,
        name: &RecordName,
    ) -> Result<Option<RecordSnapshot>, BackendError> {
        let sent_at = self.now();
        let stored = self.store.read(name).await;
        let stored = stored.map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;
        self.cache_response(key, stored, sent_at)
    }

    /// Parses and caches the record that the server returned for a request sent at `sent_at`.
    fn cache_response(
        &self,
        key: &Key,
        stored: Option<StoredRecord>,
        sent_at: Instant,
    ) -> Result<Option<RecordSnapshot>, BackendError> {
        let age = stored.as_ref().map_or(Duration::ZERO, |stored| stored.age);
        let snapshot = stored
            .map(|stored| RecordSnapshot::parse(key, &stored))
            .transpose()
            .map_err(|error| {
                let location = self.store.location(&RecordName::Lock(key.clone()));
                unreadable_record_error(&location, &error)
            })?;

        let unchanged_since = self.now().saturating_sub(age);
        self.local
            .store_snapshot(key, snapshot.clone(), unchanged_since, sent_at);
        Ok(snapshot)
    }

    /// Reads another process's heartbeat, or stops it if the query requires that. If its record is
    /// missing, writes a placeholder. Stores the result in the cache.
    async fn resolve_query(&self, query: HeartbeatQuery) -> Result<(), BackendError> {
        let HeartbeatQuery { id, ttl, must_stop } = query;
        let name = RecordName::Heartbeat(id);
        self.local.watch_heartbeat(id);

        let wall_ms = self.store.wall_clock_ms();
        let random = (self.local.random)();
        let stop = self
            .local
            .with_heartbeats(|heartbeats| heartbeats.prepare_stop(id, wall_ms, random));
        let mut current = match stop.filter(|_| must_stop && !self.participant.is_read_only()) {
            Some(stop) => self.overwrite_heartbeat(stop).await?,
            None => self.store.read(&name).await?,
        };
        if current.is_none() {
            let placeholder = HeartbeatTable::prepare_placeholder(id, ttl, wall_ms, random);
            current = if self.participant.is_read_only() {
                // Only a grant depends on the placeholder really being stored.
                let version = RecordVersion("".into());
                Some(StoredRecord::new(placeholder.record.encode(), version))
            } else {
                self.overwrite_heartbeat(placeholder).await?
            };
        }

        let Some(current) = current else {
            // The caller decides again, which repeats the query.
            return Ok(());
        };
        self.local
            .record_heartbeat(id, &current)
            .map_err(|error| unreadable_record_error(&self.store.location(&name), &error))
    }

    /// Tries to write another process's heartbeat. Returns the record that the server has
    /// afterwards.
    async fn overwrite_heartbeat(
        &self,
        write: heartbeat::HeartbeatWrite,
    ) -> Result<Option<StoredRecord>, BackendError> {
        let name = RecordName::Heartbeat(write.id);
        let floor = self.store.floor().await?;
        let conditional =
            ConditionalWrite::new(&name, write.record.encode(), write.version.as_ref(), floor);

        match self.store.write(conditional).await? {
            WriteResult::Applied(version) => {
                Ok(Some(StoredRecord::new(write.record.encode(), version)))
            }
            WriteResult::ConflictWith(current) => Ok(current),
            WriteResult::Conflict => self.store.read(&name).await,
        }
    }

    /// Returns whether the server is in its recovery pause.
    async fn is_recovering(&self) -> Result<bool, BackendError> {
        match self.store.check_recovery_pause().await {
            Err(error) if error.recovers_at().is_some() => Ok(true),
            result => result.map(|()| false),
        }
    }

    /// Removes an attempt's claim from the record.
    async fn remove_claim(&self, key: &Key, hold: HoldId) -> Result<(), BackendError> {
        let removal = self.update_record(key, |update| {
            update.abandon(hold);
            Ok(())
        });
        removal.await?;
        self.local.forget_claim(key, hold);
        Ok(())
    }

    /// Periodically forgets the claims that no longer get calls, and releases those among them that
    /// a heartbeat may still extend. Never returns.
    async fn cleanup_loop(&self) {
        loop {
            sleep(CLEANUP_INTERVAL).await;
            // Drop the mutexes that no renewal is using.
            self.beat_mutexes
                .lock()
                .retain(|_, mutex| Arc::strong_count(mutex) > 1);

            for claim in self.local.overdue_claims() {
                let OverdueClaim {
                    key,
                    hold,
                    may_have_heartbeat,
                } = claim;
                if !may_have_heartbeat {
                    self.local.forget_claim(&key, hold);
                    continue;
                }
                let removed = timeout(MAX_CALL_TIMEOUT, self.remove_claim(&key, hold)).await;
                if let Ok(Err(error)) = removed {
                    tracing::debug!(%error, %key, "failed to release an overdue hold; will retry");
                }
            }
        }
    }
}

#[async_trait]
impl<S: Store> Backend for CasBackend<S> {
    fn profile(&self) -> BackendProfile {
        S::PROFILE
    }

    fn safety_class(&self) -> SafetyClass {
        self.store.safety_class()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.store.admit().await?;
        self.store.record_ttl(request.ttl.as_duration());
        self.store.check_recovery_pause().await?;
        self.local.record_request(request);
        let request = &*self.local.yield_to_next_holder(request).await;

        let updating = self.update_record(&request.key, |update| {
            UnverifiedResponse::acquire(update, request, self.participant.host.as_ref())
        });
        let (response, revision) = updating.await?;
        self.finish_acquire(request, response, revision).await
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.renew_claim(request).await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        // Mark the hold before the write, so that its disappearance is not reported as a loss.
        self.local.record_release(&request.key, request.hold);
        if let Some(next) = &request.next {
            self.store.admit().await?;
            self.local.record_request(next);
        }

        let mut was_owner = false;
        let updating = self.update_record(&request.key, |update| {
            was_owner = if request.remaining_min_hold.is_zero() {
                update.release(request.hold, request.token)
            } else {
                update.release_with_min_hold(
                    request.hold,
                    request.token,
                    request.remaining_min_hold,
                )
            };
            request
                .next
                .as_ref()
                .map(|next| {
                    UnverifiedResponse::acquire(update, next, self.participant.host.as_ref())
                })
                .transpose()
        });

        let (next, revision) = match updating.await {
            // If the record has no room for the next attempt, release the hold on its own.
            Err(error)
                if error.category() == ErrorCategory::Full
                    && error.outcome() == CallOutcome::NotApplied
                    && request.remaining_min_hold.is_zero() =>
            {
                let releasing = self.update_record(&request.key, |update| {
                    was_owner = update.release(request.hold, request.token);
                    Ok(None)
                });
                releasing.await?
            }
            result => result?,
        };

        // Keep tracking a hold that had expired: its claim stays in the record, where a beat that
        // is acknowledged late could revive it.
        if was_owner || S::IS_LOCAL {
            self.local.forget_claim(&request.key, request.hold);
        }

        let next = match request.next.as_ref().zip(next) {
            Some((request, next)) => Some(self.finish_acquire(request, next, revision).await?),
            None => None,
        };
        Ok(ReleaseResponse { was_owner, next })
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.remove_claim(&request.key, request.hold).await?;
        Ok(AbandonResponse::Settled)
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        self.store.admit().await?;
        let (mut inspection, _revision) = self
            .update_record(key, |update| Ok(update.inspect()))
            .await?;
        inspection.is_recovering = self.is_recovering().await?;
        Ok(inspection)
    }

    async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        self.list_held_records(prefix, cursor).await
    }

    async fn list_marks(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError> {
        self.list_marked_records(prefix, cursor).await
    }

    async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        self.read_record_mark(key, occurrence).await
    }

    async fn change_mark(&self, request: &MarkRequest) -> Result<MarkResponse, BackendError> {
        self.change_record_mark(request).await
    }

    async fn read_breaks(
        &self,
        key: &Key,
        lock_delay: Duration,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        self.read_record_breaks(key, lock_delay).await
    }

    async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        self.write_record_break(write).await
    }

    fn check_wall_clocks(&self) -> Result<(), BackendError> {
        let clock = self.store.server_clock();
        clock.map_or(Ok(()), ServerClock::check_agreement)
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.sweep_failures.add_to(self.store.check()).await
    }

    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        self.store.set_ttls(ttl, max_ttl);
    }

    fn disconnect(&self) -> bool {
        let is_sweeping = self.next_sweep.try_lock().is_err() || self.sweep_failures.count() > 0;
        let is_idle = !S::IS_LOCAL && !is_sweeping && !self.local.has_work();

        if is_idle {
            self.store.disconnect();
            // The server may be restored from a backup before the next call, and would then reuse
            // versions.
            self.local.invalidate_all();
        }
        is_idle
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let subscription = EventSubscription::new(Arc::clone(&self.local.sink), events);
        Box::pin(async move {
            let _subscription = subscription;
            let cleanup = async {
                if !S::IS_LOCAL {
                    self.cleanup_loop().await;
                }
            };
            let sweeps = async {
                if self.participant.has_full_access() {
                    self.sweep_loop().await;
                }
            };
            tokio::join!(self.store.watch(&self.local), cleanup, sweeps);
        })
    }
}

fn record_full_error(key: &Key, error: CapacityError) -> BackendError {
    let message = format!("cannot update the lock {key}: {error}");
    BackendError::not_applied(ErrorCategory::Full, message).with_reason(RECORD_FULL)
}

/// Builds the error for a record that cannot be parsed, given its [location](Store::location).
///
/// It does not advise a deletion, because sidecars of another version may rely on the record.
pub(super) fn unreadable_record_error(location: &str, error: &RecordParseError) -> BackendError {
    let message = format!(
        "cannot use {location}: {error}; it was left unchanged: upgrade this sidecar, or see \
         docs/compatibility.md"
    );
    BackendError::not_applied(ErrorCategory::Config, message)
        .with_reason(status_reasons::VERSION_UNSUPPORTED)
}

#[cfg(test)]
mod tests;
