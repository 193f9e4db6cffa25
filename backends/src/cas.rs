//! The lock algorithm for all servers that support compare-and-swap: etcd, ZooKeeper, Kubernetes, a
//! bucket, and this process's memory.
//!
//! The lock logic itself is in [`pawl_lock::record`]. This module provides the loop around it: take
//! the record from the [cache] or read it, decide on an update, and write the update if the record
//! is unchanged. Everything that is specific to a server is behind [`Store`].
//!
//! # Rules
//! * A write may be based on a record of any age, because it compares the version. A response that
//!   involves no write must be based on a record that was read during the same call. Otherwise a
//!   stale record could make a free key look busy.
//! * The owner of a claim counts its lifetime from before the write was sent. Other processes count
//!   from when they first see the claim.
//! * From its first renewal on, a hold is extended by this process's
//!   [heartbeat](pawl_lock::record::heartbeat). If its slot stops renewing it, this module releases
//!   it, because the heartbeat would otherwise extend it for as long as the process lives.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{Arc, Once},
    time::Duration,
};

use async_trait::async_trait;
use futures::future::try_join_all;
use parking_lot::Mutex;
use pawl_crds::conditions::reasons;
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendError, FencingToken, HoldId, Instant, Key, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        CallOutcome, ErrorCategory, EventHandler, FenceResult, Finding, KeyInspection, Mark,
        NewMark, ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    },
    record::{
        CapacityError, FenceRecord, HeartbeatQuery, RecordCodec as _, RecordParseError,
        RecordUpdate, RecordVersion,
        heartbeat::{self, HeartbeatTable},
    },
};
use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use super::sink::EventSubscription;
use cache::{Cache, Decided, Moment, Snapshot};
use store::{ConditionalWrite, RecordName, Store, StoredRecord, WriteResult};

mod cache;
pub(super) mod floor;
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
const MAX_LOOKS: u32 = 20;
/// The initial upper bound of the random delay after a write conflict. It doubles with each try.
const INITIAL_CONFLICT_BACKOFF: Duration = Duration::from_millis(1);
/// The cap on that bound.
const MAX_CONFLICT_BACKOFF: Duration = Duration::from_millis(50);
/// How often to check for holds that are no longer being renewed.
const TIDY: Duration = Duration::from_millis(500);
/// The timeout for releasing such a hold.
const TIDY_TIMEOUT: Duration = Duration::from_secs(2);

/// A [`Backend`] that keeps its locks in a compare-and-swap [`Store`].
pub struct CasBackend<S> {
    store: S,
    cache: Cache,
    /// Enforces [`Store::MAX_CALLS`].
    calls: Semaphore,
    /// One mutex per ttl, which serializes its beats. Renewals that wait for the mutex share the
    /// beat that is in flight.
    beating: Mutex<HashMap<Duration, Arc<tokio::sync::Mutex<()>>>>,
    /// When the next sweep is due. The mutex is held during a sweep. The time survives
    /// [`Backend::disconnect`], because otherwise a sidecar that rarely takes a lock would never
    /// sweep.
    next_sweep: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// Starts the next sweep ahead of time.
    sweep_now: Notify,
    /// Triggers `sweep_now` on the first call of [`Backend::mark`].
    first_mark: Once,
}

impl<S: Store> CasBackend<S> {
    /// Creates a backend without contacting the store.
    pub(super) fn new(store: S, clock: Clock) -> Self {
        Self {
            store,
            cache: Cache::new(clock, !S::IS_LOCAL),
            calls: Semaphore::new(S::MAX_CALLS),
            beating: Mutex::default(),
            next_sweep: tokio::sync::Mutex::default(),
            sweep_now: Notify::new(),
            first_mark: Once::new(),
        }
    }

    fn now(&self) -> Instant {
        self.cache.clock.now()
    }

    /// Waits until fewer than [`Store::MAX_CALLS`] calls are in flight. If a permit is available,
    /// this does not yield to other tasks.
    async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        match self.calls.try_acquire() {
            Ok(turn) => Some(turn),
            Err(_) => self.calls.acquire().await.ok(),
        }
    }

    /// Returns the delay before the next try: an exponential backoff with full jitter.
    fn pause(&self, tries: u32) -> Duration {
        let bound = INITIAL_CONFLICT_BACKOFF
            .saturating_mul(1 << tries.min(10))
            .min(MAX_CONFLICT_BACKOFF);
        let percent = u32::try_from((self.cache.random)() % 100);
        bound * percent.unwrap_or(0) / 100
    }

    fn moment(&self, floor: u64) -> Moment {
        Moment {
            now: self.now(),
            wall: self.store.wall_clock_ms(),
            floor,
            pace: self.store.pace(),
        }
    }

    /// Applies `apply` to a key's record in a compare-and-swap loop. Returns the result of `apply`,
    /// and the record's revision afterwards.
    ///
    /// `apply` may run several times, each time on the latest known record.
    async fn change<T>(
        &self,
        key: &Key,
        mut act: impl FnMut(&mut RecordUpdate<'_>) -> Result<T, CapacityError>,
    ) -> Result<(T, u64), BackendError> {
        let name = RecordName::Lock(key.clone());
        let _turn = self.turn().await;

        // A record that is not cached usually does not exist. If it does, the write conflicts.
        let mut known = self.cache.latest(key);
        let mut is_fresh = false;
        let mut heartbeat_rounds = 0;
        if S::READS_FIRST && known.is_none() {
            known = self.read(key, &name).await?;
            is_fresh = true;
        }

        for tries in 0..MAX_TRIES {
            let floor = self.store.floor().await?;
            let moment = self.moment(floor);
            let decided = self.cache.decide(key, known.as_ref(), moment, &mut act);
            let decided = decided.map_err(|why| {
                let message = format!("the lock {key} cannot be written: {why}");
                BackendError::not_applied(ErrorCategory::Full, message).with_reason(RECORD_FULL)
            })?;

            match decided {
                Decided::Needs(_) if heartbeat_rounds == MAX_LOOKS => break,
                Decided::Needs(needs) => {
                    heartbeat_rounds += 1;
                    try_join_all(needs.into_iter().map(|need| self.find_out(need))).await?;
                }
                Decided::Answer(answer) if is_fresh => {
                    return Ok((answer, known.map_or(0, |known| known.record.revision)));
                }
                // A response without a write must not rely on a cached record.
                Decided::Answer(_) => {
                    known = self.read(key, &name).await?;
                    is_fresh = true;
                }
                Decided::Write {
                    answer,
                    record,
                    is_grant,
                } => {
                    let put = ConditionalWrite {
                        name: &name,
                        value: record.encode(),
                        version: known.as_ref().map(|known| &known.version),
                        floor,
                        is_grant,
                        lock: Some(&record),
                    };

                    // From here on the write may take effect, whatever the response is.
                    self.cache.invalidate(key);
                    match self.store.write(put).await? {
                        WriteResult::Done(version) => {
                            let revision = record.revision;
                            let known = Some(Snapshot { record, version });
                            self.cache.saw(key, known, self.now(), moment.now);
                            return Ok((answer, revision));
                        }
                        WriteResult::Found(current) if tries == 0 => {
                            known = self.note(key, current, moment.now)?;
                        }
                        WriteResult::Found(_) | WriteResult::Changed => {
                            // Other processes write during the backoff, so a record from before it
                            // would only cause another conflict.
                            sleep(self.pause(tries)).await;
                            known = self.read(key, &name).await?;
                        }
                    }
                    is_fresh = true;
                }
            }
        }

        let message = format!("too many sidecars write the lock {key} at once");
        Err(BackendError::not_applied(
            ErrorCategory::Unavailable,
            message,
        ))
    }

    /// Reads a key's record from the store and caches it.
    async fn read(&self, key: &Key, name: &RecordName) -> Result<Option<Snapshot>, BackendError> {
        let asked = self.now();
        let read = self.store.read(name).await;
        let read = read.map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;
        self.note(key, read, asked)
    }

    /// Parses and caches the record that the server returned for a request sent at `sent_at`.
    fn note(
        &self,
        key: &Key,
        stored: Option<StoredRecord>,
        asked: Instant,
    ) -> Result<Option<Snapshot>, BackendError> {
        let age = stored.as_ref().map_or(Duration::ZERO, |stored| stored.age);
        let known = stored
            .map(|stored| Snapshot::parse(key, &stored))
            .transpose()
            .map_err(|why| unreadable(&self.store, &RecordName::Lock(key.clone()), &why))?;

        let at = self.now().saturating_sub(age);
        self.cache.saw(key, known.clone(), at, asked);
        Ok(known)
    }

    /// Reads or stops another process's heartbeat, and writes a placeholder if its record is
    /// missing.
    async fn find_out(&self, need: HeartbeatQuery) -> Result<(), BackendError> {
        let HeartbeatQuery { id, ttl, must_stop } = need;
        let name = RecordName::Heartbeat(id);
        self.cache.watch_heartbeat(id);

        let wall = self.store.wall_clock_ms();
        let random = (self.cache.random)();
        let stop = self
            .cache
            .heartbeats(|heartbeats| heartbeats.stop(id, wall, random));
        let mut current = match stop.filter(|_| must_stop) {
            Some(stop) => self.overwrite_heartbeat(stop).await?,
            None => self.store.read(&name).await?,
        };
        if current.is_none() {
            let placeholder = HeartbeatTable::placeholder(id, ttl, wall, random);
            current = self.overwrite_heartbeat(placeholder).await?;
        }

        let Some(current) = current else {
            // The caller decides again, which repeats the query.
            return Ok(());
        };
        self.cache
            .saw_heartbeat(id, &current)
            .map_err(|why| unreadable(&self.store, &name, &why))
    }

    /// Tries to write another process's heartbeat. Returns the record that the server has
    /// afterwards.
    async fn overwrite_heartbeat(
        &self,
        write: heartbeat::HeartbeatWrite,
    ) -> Result<Option<StoredRecord>, BackendError> {
        let name = RecordName::Heartbeat(write.id);
        let floor = self.store.floor().await?;
        let put = ConditionalWrite::of(&name, write.beat.encode(), write.version.as_ref(), floor);

        match self.store.write(put).await? {
            WriteResult::Done(version) => Ok(Some(StoredRecord::new(write.beat.encode(), version))),
            WriteResult::Found(current) => Ok(current),
            WriteResult::Changed => self.store.read(&name).await,
        }
    }

    /// Records the result of an acquire in the cache, and adds the session number to a grant.
    fn acquired(
        &self,
        request: &AcquireRequest,
        acquired: AcquireResponse,
        revision: u64,
    ) -> AcquireResponse {
        match acquired {
            AcquireResponse::Granted(mut granted) => {
                granted.session = self.cache.holds(request, revision);
                AcquireResponse::Granted(granted)
            }
            AcquireResponse::Busy(busy) => {
                self.cache.waits(request, revision);
                AcquireResponse::Busy(busy)
            }
        }
    }

    /// Removes an attempt's claim from the record, and hands the key over if that frees it.
    async fn remove(&self, key: &Key, hold: HoldId) -> Result<(), BackendError> {
        let removed = self.change(key, |draft| {
            draft.abandon(hold);
            draft.hand_over()
        });
        removed.await?;
        self.cache.leaves(key, hold);
        Ok(())
    }

    /// Periodically forgets the claims that no longer get calls, and releases those among them that
    /// a heartbeat may still extend. Never returns.
    async fn keep_tidy(&self) {
        loop {
            sleep(TIDY).await;
            // Drop the mutexes that no renewal is using.
            self.beating
                .lock()
                .retain(|_, gate| Arc::strong_count(gate) > 1);

            for (key, hold, may_have_heartbeat) in self.cache.overdue() {
                if !may_have_heartbeat {
                    self.cache.leaves(&key, hold);
                    continue;
                }
                let removed = timeout(TIDY_TIMEOUT, self.remove(&key, hold)).await;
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

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.store.admit().await?;
        self.store.note_ttl(request.ttl.as_duration());
        self.cache.asks(request);

        let changed = self.change(&request.key, |draft| draft.acquire(request));
        let (acquired, revision) = changed.await?;
        Ok(self.acquired(request, acquired, revision))
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.renew_claim(request).await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        // Mark the hold before the write, so that its disappearance is not reported as a loss.
        self.cache.releases(&request.key, request.hold);
        if let Some(next) = &request.next {
            self.store.admit().await?;
            self.cache.asks(next);
        }

        let mut was_owner = false;
        let changed = self.change(&request.key, |draft| {
            was_owner = if request.remaining_min_hold.is_zero() {
                draft.release(request.hold)
            } else {
                draft.release_with_min_hold(request.hold, request.remaining_min_hold)
            };
            let next = request.next.as_ref();
            let next = next.map(|next| draft.acquire(next)).transpose()?;
            if draft.is_changed {
                draft.hand_over()?;
            }
            Ok(next)
        });

        let (next, revision) = match changed.await {
            // If the record has no room for the next attempt, release the hold on its own.
            Err(error)
                if error.category() == ErrorCategory::Full
                    && request.remaining_min_hold.is_zero() =>
            {
                let released = self.change(&request.key, |draft| {
                    was_owner = draft.release(request.hold);
                    Ok(None)
                });
                released.await?
            }
            result => result?,
        };

        // Keep tracking a hold that had expired: its claim stays in the record, where a beat that
        // is acknowledged late could revive it.
        if was_owner || S::IS_LOCAL {
            self.cache.leaves(&request.key, request.hold);
        }

        let next = request.next.as_ref().zip(next);
        Ok(ReleaseResponse {
            was_owner,
            next: next.map(|(request, next)| self.acquired(request, next, revision)),
        })
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.remove(&request.key, request.hold).await?;
        Ok(AbandonResponse::Settled)
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        self.store.admit().await?;
        let read = self.change(key, |draft| Ok(draft.inspect()));
        Ok(read.await?.0)
    }

    async fn fence(&self, key: &Key, token: FencingToken) -> Result<FenceResult, BackendError> {
        self.store.admit().await?;
        let _turn = self.turn().await;
        let name = RecordName::Fence(key.clone());
        let mut known: Option<(FenceRecord, RecordVersion)> = None;

        for tries in 0..MAX_TRIES {
            let floor = self.store.floor().await?;
            let fence = known.as_ref().map(|(fence, _)| fence);
            let (verdict, fence) =
                FenceRecord::present(key, fence, token, self.store.wall_clock_ms());
            let Some(fence) = fence else {
                return Ok(verdict);
            };

            let put = ConditionalWrite::of(
                &name,
                fence.encode(),
                known.as_ref().map(|(_, version)| version),
                floor,
            );
            let current = match self.store.write(put).await? {
                WriteResult::Done(_) => return Ok(verdict),
                WriteResult::Found(current) => current,
                WriteResult::Changed => {
                    sleep(self.pause(tries)).await;
                    self.store.read(&name).await?
                }
            };

            let parse = |stored: StoredRecord| match FenceRecord::parse(&stored.value)? {
                fence if fence.key == key.as_str() => Ok((fence, stored.version)),
                fence => Err(RecordParseError::OtherKey(fence.key)),
            };
            known = current
                .map(parse)
                .transpose()
                .map_err(|why| unreadable(&self.store, &name, &why))?;
        }

        let message = format!("too many programs present tokens for {key} at once");
        Err(BackendError::not_applied(
            ErrorCategory::Unavailable,
            message,
        ))
    }

    async fn mark(&self, key: &Key, new: Option<NewMark>) -> Result<Option<Mark>, BackendError> {
        self.store.admit().await?;
        // Every `once` run leaves a record behind, and a job's sidecar may exit before its first
        // scheduled sweep, so sweep now.
        self.first_mark.call_once(|| self.sweep_now.notify_one());
        Ok(self.change(key, |draft| Ok(draft.mark(new))).await?.0)
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.store.check().await
    }

    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        self.store.set_ttls(ttl, max_ttl);
    }

    fn disconnect(&self) -> bool {
        let is_sweeping = self.next_sweep.try_lock().is_err();
        let is_idle = !S::IS_LOCAL && !is_sweeping && !self.cache.has_work();

        if is_idle {
            self.store.disconnect();
            // The server may be restored from a backup before the next call, and would then reuse
            // versions.
            self.cache.invalidate_all();
        }
        is_idle
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let subscription = EventSubscription::new(Arc::clone(&self.cache.sink), events);
        Box::pin(async move {
            let _subscription = subscription;
            let tidy = async {
                if !S::IS_LOCAL {
                    self.keep_tidy().await;
                }
            };
            tokio::join!(self.store.watch(&self.cache), tidy, self.keep_swept());
        })
    }
}

/// Builds the error for a record that cannot be parsed, including advice on how to fix it.
pub(super) fn unreadable(
    store: &impl Store,
    name: &RecordName,
    why: &RecordParseError,
) -> BackendError {
    let what = match name {
        RecordName::Lock(key) => format!("the record of {key}"),
        RecordName::Fence(key) => format!("the fence of {key}"),
        RecordName::Heartbeat(_) => "the heartbeat of a holder".to_owned(),
        RecordName::Sweep | RecordName::Floor => "the record of the policy".to_owned(),
    };

    let remedy = match why {
        RecordParseError::Format(_) => String::new(),
        _ => format!(
            "; stop the programs that use it, then remove it: {}",
            store.removal(name)
        ),
    };

    let message = format!("{what} cannot be used: {why}{remedy}");
    BackendError::not_applied(ErrorCategory::Config, message)
        .with_reason(reasons::VERSION_UNSUPPORTED)
}

#[cfg(test)]
mod tests;
