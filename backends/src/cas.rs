//! One lock algorithm for every server that writes a value only if its version still stands: etcd, ZooKeeper, Kubernetes, a
//! bucket, and the memory of this process.
//!
//! The decisions are in [`pawl_lock::record`]. This module has the loop around them: take the record from the [cache], or
//! read it, decide, and write it if nothing has changed. A [`Store`] is what differs from server to server.
//!
//! # Rules
//! * A write may be decided on a record of any age, because it compares the version. An answer without a write is given only on a
//!   record that was read in this call. Otherwise a free key would be refused.
//! * The time of a call counts from before it was sent: the owner from then, others from when they see the record.
//! * A hold is renewed by the [heartbeat](pawl_lock::record::heartbeat) of this process from its second third on. One that nobody renews any
//!   more is released here, because the heartbeat would extend it for as long as the process lives.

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

/// The reason of the error for a record without room, which has a code of its own in the API.
pub const RECORD_FULL: &str = "record_full";
/// How often one call is decided anew while others write the same record.
const MAX_TRIES: u32 = 40;
/// How often one call asks for heartbeats. Each round answers all questions of a decision.
const MAX_LOOKS: u32 = 20;
/// The bounds of the pause before the next try.
const PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// How often holds are looked for that nobody renews any more.
const TIDY: Duration = Duration::from_millis(500);
/// The limit for the release of such a hold.
const TIDY_TIMEOUT: Duration = Duration::from_secs(2);

/// A backend on a store of records.
pub struct CasBackend<S> {
    store: S,
    cache: Cache,
    /// See [`Store::MAX_CALLS`].
    calls: Semaphore,
    /// One beat at a time for each ttl, which all renewals share that wait for it.
    beating: Mutex<HashMap<Duration, Arc<tokio::sync::Mutex<()>>>>,
    /// When the next sweep is due; locked during one. It outlasts [`Backend::disconnect`], or a sidecar that rarely locks would never sweep.
    next_sweep: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    sweep_now: Notify,
    first_mark: Once,
}

impl<S: Store> CasBackend<S> {
    /// A backend that has done nothing yet.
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

    /// Waits until fewer than [`Store::MAX_CALLS`] calls are under way. If that is so, it does not yield to other tasks.
    async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        match self.calls.try_acquire() {
            Ok(turn) => Some(turn),
            Err(_) => self.calls.acquire().await.ok(),
        }
    }

    fn pause(&self, tries: u32) -> Duration {
        let (first, last) = PAUSE;
        let most = first.saturating_mul(1 << tries.min(10)).min(last);
        let part = u32::try_from((self.cache.random)() % 100);
        most * part.unwrap_or(0) / 100
    }

    fn moment(&self, floor: u64) -> Moment {
        Moment {
            now: self.now(),
            wall: self.store.wall_clock_ms(),
            floor,
            pace: self.store.pace(),
        }
    }

    /// Changes a record as `act` drafts it. Returns what `act` returned, and the record's revision afterwards.
    ///
    /// `act` may run more than once, each time on another record.
    async fn change<T>(
        &self,
        key: &Key,
        mut act: impl FnMut(&mut RecordUpdate<'_>) -> Result<T, CapacityError>,
    ) -> Result<(T, u64), BackendError> {
        let name = RecordName::Lock(key.clone());
        let _turn = self.turn().await;
        // A record that is not known usually does not exist. The write finds out.
        let mut known = self.cache.latest(key);
        let (mut is_fresh, mut looks) = (false, 0);
        if S::READS_FIRST && known.is_none() {
            (known, is_fresh) = (self.read(key, &name).await?, true);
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
                Decided::Needs(_) if looks == MAX_LOOKS => break,
                Decided::Needs(needs) => {
                    looks += 1;
                    try_join_all(needs.into_iter().map(|need| self.find_out(need))).await?;
                }
                Decided::Answer(answer) if is_fresh => {
                    return Ok((answer, known.map_or(0, |known| known.record.revision)));
                }
                Decided::Answer(_) => (known, is_fresh) = (self.read(key, &name).await?, true),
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
                    // From now on the write may take effect, whatever is answered.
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
                            // Others write during the pause, so the answered record would cause another conflict.
                            sleep(self.pause(tries)).await;
                            known = self.read(key, &name).await?;
                        }
                    }
                    is_fresh = true;
                }
            }
        }
        let message = format!("too many sidecars write the lock {key} at once");
        Err(BackendError::new(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            message,
        ))
    }

    async fn read(&self, key: &Key, name: &RecordName) -> Result<Option<Snapshot>, BackendError> {
        let asked = self.now();
        let read = self.store.read(name).await;
        let read = read.map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;
        self.note(key, read, asked)
    }

    /// Notes the record that the server answered to a request that was sent at `asked`.
    fn note(
        &self,
        key: &Key,
        stored: Option<StoredRecord>,
        asked: Instant,
    ) -> Result<Option<Snapshot>, BackendError> {
        let age = stored.as_ref().map_or(Duration::ZERO, |stored| stored.age);
        let known = stored
            .map(|stored| Snapshot::parse(key, &stored))
            .transpose();
        let known =
            known.map_err(|why| unreadable(&self.store, &RecordName::Lock(key.clone()), &why))?;
        let at = self.now().saturating_sub(age);
        self.cache.saw(key, known.clone(), at, asked);
        Ok(known)
    }

    /// Reads or stops the heartbeat of another process, and replaces it if it is missing.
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
            // The decision is made again, and asks again.
            return Ok(());
        };
        self.cache
            .saw_heartbeat(id, &current)
            .map_err(|why| unreadable(&self.store, &name, &why))
    }

    /// Tries to write the heartbeat of another process. Returns what the server has afterwards.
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

    async fn remove(&self, key: &Key, hold: HoldId) -> Result<(), BackendError> {
        let removed = self.change(key, |draft| {
            draft.abandon(hold);
            draft.hand_over()
        });
        removed.await?;
        self.cache.leaves(key, hold);
        Ok(())
    }

    /// Forgets the claims that get no calls any more, and releases those that a heartbeat may extend.
    async fn keep_tidy(&self) {
        loop {
            sleep(TIDY).await;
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
                    tracing::debug!(%error, %key, "a hold cannot be released yet");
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
        // Before the write, so that the missing hold is not taken for a loss.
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
            // A record without room for the next attempt can still be released.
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
            changed => changed?,
        };
        // An expired claim stays in the record, and a beat that is answered late may revive it.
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
        Err(BackendError::new(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            message,
        ))
    }

    async fn mark(&self, key: &Key, new: Option<NewMark>) -> Result<Option<Mark>, BackendError> {
        self.store.admit().await?;
        // Each run leaves a record, and the sidecar of a job may end before its first sweep is due.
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
            // The server may be restored before the next call, and then reuses versions.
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

/// The error for a record that is not used, with the remedy.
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
