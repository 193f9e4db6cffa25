//! Deletes unused records: those of free keys without a mark, and silent heartbeats.
//!
//! This must work even if every process lives for only a few seconds. So a process checks whether a
//! sweep is due as soon as it starts, deletes page by page, and stores its progress in the
//! [`SweepRecord`] for the next process to continue.
//!
//! Ages are measured on the [server's clock](super::server_clock). If that clock jumps, records are
//! deleted too early or too late, which leases and tokens survive. A mark or a `minHold` is kept
//! until it has ended by the local clock too. No hold is removed because of its age: it must be
//! observed until it expires, as in an acquire.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashSet},
    time::Duration,
};

use pawl_lock::{
    BackendError, Instant, Key,
    record::{
        RecordCodec as _, SweepRecord,
        heartbeat::{HeartbeatId, HeartbeatRecord},
    },
};
use tokio::time::{sleep_until, timeout};

use super::{
    CasBackend,
    local::RecordSnapshot,
    store::{ConditionalWrite, RecordName, Store, StoredRecord, WriteResult},
    unreadable_record_error,
};

/// How long a heartbeat's record is kept beyond twice its ttl. This allows for errors in the
/// estimates of the server's clock. Deleting a live heartbeat would be safe, but its owner would
/// have to rewrite all its holds.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(5);
/// How long the placeholder of a missing heartbeat is kept, unless it has been stopped. Deleting it
/// restarts the observation of its holds, so it must outlast the time between two sweeps or tries.
pub(super) const MAX_PLACEHOLDER_AGE: Duration = Duration::from_hours(25);
/// How long a mark or a `minHold` is kept after it expires, in milliseconds. This allows for errors
/// in the estimates of the server's clock.
const MARK_GRACE_MS: i64 = 60_000;
/// The minimum time between two writes of a sweep's progress.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// How often a write of the progress is tried.
const MAX_SAVE_TRIES: u32 = 3;
/// The longest delay before a failed sweep is retried, in shortest intervals between two sweeps.
const MAX_BACKOFF_INTERVALS: u32 = 5;
/// The timeout of one step of a sweep, such as deleting the unused records of one page.
const STEP_TIMEOUT: Duration = Duration::from_mins(2);
/// The maximum number of records whose claims one sweep observes.
const MAX_SUSPECTS: usize = 10_000;
/// How often one sweep examines a record with claims: to start observing them, to stop their
/// heartbeats, and once more after the lock delay.
const MAX_VISITS: u32 = 3;
/// The longest time for which a sweep waits between those visits. Claims that last longer are left
/// to this process's next sweep.
const MAX_REVISIT_DELAY: Duration = Duration::from_secs(90);

/// The state of a sweep that this process runs.
#[derive(Default)]
struct Sweep {
    record: SweepRecord,
    /// The sweep's record as this process last read or wrote it.
    stored: Option<StoredRecord>,
    /// The old lock records that have claims, each with the heartbeats that those refer to.
    suspects: Vec<(Key, Vec<HeartbeatId>)>,
    /// The heartbeats that have beaten recently.
    live_heartbeats: HashSet<HeartbeatId>,
}

/// What a sweep does with a record.
enum Verdict {
    /// The record is deleted, once the stored floor is at least this.
    Unused { floor: u64 },
    /// The record was written recently, and may be unused by the next sweep.
    Recent,
    /// The record will probably be read and kept again by the next sweep.
    LongLived,
}

impl<S: Store> CasBackend<S> {
    /// Sweeps whenever a sweep is due and no other process is faster. Never returns.
    pub(super) async fn sweep_loop(&self) {
        loop {
            let next_check = *self.next_sweep.lock().await;
            if let Some(next_check) = next_check {
                sleep_until(next_check).await;
            }

            // Holding the mutex tells `disconnect` that a sweep is in progress.
            let mut next_check = self.next_sweep.lock().await;
            let result = self.sweep_if_due().await;
            self.sweep_failures.record(result.as_ref().err());

            let min_interval = SweepRecord::min_interval(self.store.unused_after());
            let backoff = min_interval * self.sweep_failures.count().min(MAX_BACKOFF_INTERVALS);
            let due_in = result.unwrap_or(backoff);
            let jitter_percent = u32::try_from((self.local.random)() % 50).unwrap_or(0);
            let delay = due_in.max(min_interval) + min_interval * jitter_percent / 100;
            *next_check = Some(tokio::time::Instant::now() + delay);
        }
    }

    /// Starts or continues a sweep if that is due, or if this process's last one has failed.
    /// Returns the time until the next one.
    async fn sweep_if_due(&self) -> Result<Duration, BackendError> {
        let unused_after = self.store.unused_after();
        if !with_timeout(self.store.may_delete()).await? {
            return Ok(unused_after);
        }

        let mut sweep = Sweep {
            stored: with_timeout(self.store.read(&RecordName::Sweep)).await?,
            ..Sweep::default()
        };
        if let Some(stored) = &sweep.stored {
            sweep.record = SweepRecord::parse(&stored.value).map_err(|error| {
                unreadable_record_error(&self.store.location(&RecordName::Sweep), &error)
            })?;
        }
        let due_in = |sweep: &Sweep| {
            let wall_ms = self.store.wall_clock_ms();
            sweep.record.due_in(wall_ms, unused_after)
        };

        if due_in(&sweep).is_zero() || self.sweep_failures.count() > 0 {
            sweep.record.start();
            // Only the process that wins this write sweeps.
            if with_timeout(self.save_progress(&mut sweep)).await? {
                self.sweep(&mut sweep).await?;
            }
        }
        Ok(due_in(&sweep))
    }

    /// Sweeps the remaining pages, unless another process takes the sweep over.
    async fn sweep(&self, sweep: &mut Sweep) -> Result<(), BackendError> {
        let mut saved_at = self.now();
        let result = loop {
            let result = with_timeout(self.sweep_page(sweep)).await;
            if result.is_err() || sweep.record.cursor.is_none() {
                break result;
            }

            if self.now().saturating_since(saved_at) >= SAVE_INTERVAL {
                if !with_timeout(self.save_progress(sweep)).await? {
                    return Ok(());
                }
                saved_at = self.now();
            }
        };

        // A sweep that fails also ends, because the cause may be a cursor that has expired.
        sweep.record.finish(self.store.unused_after());
        with_timeout(self.save_progress(sweep)).await?;
        result?;

        let SweepRecord { kept, unused, .. } = sweep.record;
        tracing::debug!(kept, unused, "finished sweeping unused records");
        let suspects = std::mem::take(&mut sweep.suspects);
        self.remove_dead_claims(suspects.into_iter().map(|(key, _)| key).collect())
            .await
    }

    /// Writes the sweep's record. Returns false if another process has written it in the meantime.
    async fn save_progress(&self, sweep: &mut Sweep) -> Result<bool, BackendError> {
        let name = RecordName::Sweep;
        sweep.record.written_ms = self.store.wall_clock_ms();
        let value = sweep.record.encode();

        for _ in 0..MAX_SAVE_TRIES {
            let floor = self.store.floor().await?;
            let known = sweep.stored.as_ref();
            let version = known.map(|known| &known.version);
            let write = ConditionalWrite::new(&name, value.clone(), version, floor);

            let current = match self.store.write(write).await? {
                WriteResult::Applied(version) => {
                    sweep.stored = Some(StoredRecord::new(value, version));
                    return Ok(true);
                }
                WriteResult::ConflictWith(current) => current,
                WriteResult::Conflict => self.store.read(&name).await?,
            };

            // On some stores, the sweep's own deletions cause a conflict.
            if current.as_ref().map(|current| &current.value) != known.map(|known| &known.value) {
                break;
            }
            sweep.stored = current;
        }
        Ok(false)
    }

    /// Deletes the unused records of the page at the sweep's cursor, and advances the cursor.
    async fn sweep_page(&self, sweep: &mut Sweep) -> Result<(), BackendError> {
        let page = self.store.list(sweep.record.cursor.clone()).await?;

        let mut unused = Vec::new();
        let mut highest_floor = 0;
        for (name, stored) in page.records {
            // Records that cannot be parsed are left alone.
            let verdict = self.judge(sweep, &name, &stored);
            match verdict.unwrap_or(Verdict::LongLived) {
                Verdict::Unused { floor } => {
                    sweep.record.unused = sweep.record.unused.saturating_add(1);
                    highest_floor = highest_floor.max(floor);
                    unused.push((name, stored.version));
                }
                Verdict::Recent => {}
                Verdict::LongLived => sweep.record.kept = sweep.record.kept.saturating_add(1),
            }
        }

        // A record that refers to a live heartbeat is in use, so observing it would waste requests.
        let is_live = |id| sweep.live_heartbeats.contains(&id);
        sweep
            .suspects
            .retain(|(_, heartbeats)| !heartbeats.iter().copied().any(is_live));
        sweep.suspects.truncate(MAX_SUSPECTS);

        if !unused.is_empty() {
            self.store.delete(unused, highest_floor).await?;
        }
        sweep.record.cursor = page.next_cursor;
        Ok(())
    }

    /// Decides what to do with a record, and notes suspects and live heartbeats in `sweep`. Returns
    /// `None` if the record cannot be parsed.
    fn judge(
        &self,
        sweep: &mut Sweep,
        name: &RecordName,
        stored: &StoredRecord,
    ) -> Option<Verdict> {
        let wall_ms = self.store.wall_clock_ms();
        let age = |written_ms: i64| {
            Duration::from_millis(u64::try_from(wall_ms.saturating_sub(written_ms)).unwrap_or(0))
        };

        Some(match name {
            RecordName::Lock(key) => {
                let record = RecordSnapshot::parse(key, stored).ok()?.record;
                let is_old = age(record.written_ms) > self.store.unused_after();
                let surely_past_ms = self.wall_bounds().earliest_ms - MARK_GRACE_MS;
                let is_marked = record.has_mark(surely_past_ms);

                // A hold that was released needs no observation once its `minHold` is over. Nor
                // does a queue entry that its waiter has not rewritten, because it only affects the
                // order.
                let has_claims = record.claims.iter().any(|claim| {
                    if !claim.is_held() {
                        return age(record.written_ms) <= claim.lifetime();
                    }
                    let until_ms = claim.min_hold_until_ms;
                    until_ms.is_none_or(|until_ms| until_ms > surely_past_ms)
                });

                if is_old && has_claims {
                    let heartbeats = record.claims.iter().filter_map(|claim| claim.heartbeat);
                    sweep.suspects.push((key.clone(), heartbeats.collect()));
                    Verdict::LongLived
                } else if is_marked || (is_old && record.has_writes_ahead_of(wall_ms)) {
                    Verdict::LongLived
                } else if is_old {
                    let floor = record.floor();
                    Verdict::Unused { floor }
                } else {
                    Verdict::Recent
                }
            }
            RecordName::Heartbeat(id) => {
                let record = HeartbeatRecord::parse(&stored.value).ok()?;
                let max_age = if record.is_placeholder() {
                    MAX_PLACEHOLDER_AGE
                } else {
                    record.ttl * 2 + HEARTBEAT_GRACE
                };
                if age(record.written_ms) > max_age {
                    return Some(Verdict::Unused { floor: 0 });
                }

                if record.last_beat_ms().is_some() {
                    sweep.live_heartbeats.insert(*id);
                }
                Verdict::Recent
            }
            RecordName::Sweep | RecordName::Floor => Verdict::LongLived,
        })
    }

    /// Observes the claims of these keys, and removes those that expire. A later sweep then deletes
    /// their records.
    async fn remove_dead_claims(&self, mut unvisited: Vec<Key>) -> Result<(), BackendError> {
        let mut revisits: BinaryHeap<Reverse<(Instant, Key, u32)>> = BinaryHeap::new();

        loop {
            // Revisits go first, so that a process that exits soon still completes some keys.
            let next_revisit = revisits.peek().map(|Reverse((at, ..))| *at);
            let (key, visits) = if next_revisit.is_none_or(|at| at > self.now())
                && let Some(key) = unvisited.pop()
            {
                (key, 1)
            } else if let Some(Reverse((at, key, visits))) = revisits.pop() {
                self.local.clock.sleep_until(at).await;
                (key, visits + 1)
            } else {
                return Ok(());
            };

            self.store.admit().await?;
            let visit = self.update_record(&key, |update| Ok(update.remove_expired()));
            let latest = self.now().saturating_add(MAX_REVISIT_DELAY);
            match with_timeout(visit).await {
                Ok((Some(at), _revision)) if visits < MAX_VISITS && at <= latest => {
                    revisits.push(Reverse((at, key, visits)));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, %key, "failed to remove expired claims; will retry");
                }
            }
        }
    }
}

/// Fails if a step of a sweep takes longer than [`STEP_TIMEOUT`].
async fn with_timeout<T>(
    step: impl Future<Output = Result<T, BackendError>>,
) -> Result<T, BackendError> {
    let result = timeout(STEP_TIMEOUT, step).await;
    result.unwrap_or_else(|_| Err(BackendError::timeout()))
}
