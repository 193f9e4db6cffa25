//! Deletes unused records: those of free keys without a mark, the heartbeats of processes that have
//! exited, and old fences.
//!
//! Ages are measured on the [server's clock](super::server_clock). If that clock jumps, records are
//! deleted too early or too late. Leases and tokens survive this, but fences and marks may not.

use std::time::Duration;

use pawl_lock::{
    BackendError,
    record::{
        FenceRecord, RecordCodec as _, RecordVersion, SweepRecord, heartbeat::HeartbeatRecord,
    },
};
use tokio::time::{Instant, timeout_at};

use super::{
    CasBackend,
    local::RecordSnapshot,
    store::{ConditionalWrite, RecordName, Store, StoredRecord, WriteResult},
};

/// How long a heartbeat's record is kept after its last write. This is longer than any ttl.
const MAX_HEARTBEAT_AGE: Duration = Duration::from_hours(3);
/// How long a fence is kept after its last use.
const MAX_FENCE_AGE: Duration = Duration::from_hours(31 * 24);
/// How long a mark is kept after it expires, in milliseconds. This allows for errors in the
/// estimates of the server's clock.
const MARK_GRACE_MS: i64 = 60_000;
/// How many unused records are collected before they are deleted together.
const DELETE_BATCH_SIZE: usize = 10_000;

impl<S: Store> CasBackend<S> {
    /// Sweeps at intervals of half of [`Store::unused_after`], plus up to 50 % jitter, or earlier
    /// if `sweep_now` is notified. Never returns.
    pub(super) async fn sweep_loop(&self) {
        loop {
            let interval = self.store.unused_after() / 2;
            let jitter_percent = u32::try_from((self.local.random)() % 100).unwrap_or(0);
            let next = Instant::now() + interval + interval * jitter_percent / 200;
            let due = *self.next_sweep.lock().await.get_or_insert(next);
            let _is_early = timeout_at(due, self.sweep_now.notified()).await;

            // Holding the mutex tells `disconnect` that a sweep is in progress.
            let mut next_sweep = self.next_sweep.lock().await;
            *next_sweep = None;
            if let Err(error) = self.sweep_if_due().await {
                tracing::debug!(%error, "failed to sweep unused records; will retry");
            }
        }
    }

    /// Sweeps, unless another sidecar has done so recently.
    async fn sweep_if_due(&self) -> Result<(), BackendError> {
        let last_sweep = self.store.read(&RecordName::Sweep).await?;

        // If the sweep record cannot be parsed, leave it alone and do not sweep.
        let is_due = |last_sweep: &StoredRecord| {
            SweepRecord::parse(&last_sweep.value).is_ok_and(|last_sweep| {
                // A time far in the future also makes a sweep due. Otherwise one wrong clock could
                // stop all sweeps.
                let distance = Duration::from_millis(
                    self.store.wall_clock_ms().abs_diff(last_sweep.written_ms),
                );
                distance > self.store.unused_after() / 2
            })
        };
        if !last_sweep.as_ref().is_none_or(is_due) {
            return Ok(());
        }

        // Only the sidecar that wins this write sweeps.
        let floor = self.store.floor().await?;
        let write = ConditionalWrite::new(
            &RecordName::Sweep,
            SweepRecord::new(self.store.wall_clock_ms()).encode(),
            last_sweep.as_ref().map(|last_sweep| &last_sweep.version),
            floor,
        );
        if let WriteResult::Applied(_) = self.store.write(write).await? {
            self.sweep().await?;
        }
        Ok(())
    }

    fn is_older_than(&self, written_ms: i64, age: Duration) -> bool {
        let elapsed_ms = self.store.wall_clock_ms().saturating_sub(written_ms);
        Duration::from_millis(u64::try_from(elapsed_ms).unwrap_or(0)) > age
    }

    async fn sweep(&self) -> Result<(), BackendError> {
        let mut cursor = None;
        let mut unused = Vec::new();
        let mut floor = 0;

        loop {
            let page = self.store.list(cursor).await?;
            for (name, stored) in page.records {
                if let Some((version, needed_floor)) = self.check_unused(&name, stored).await {
                    unused.push((name, version));
                    floor = floor.max(needed_floor);
                }
            }

            cursor = page.next_cursor;
            if unused.len() >= DELETE_BATCH_SIZE || (cursor.is_none() && !unused.is_empty()) {
                self.store
                    .delete(std::mem::take(&mut unused), floor)
                    .await?;
            }
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// If a record is unused, returns its version and the floor that must be stored before it is
    /// deleted. Also removes expired claims from old lock records.
    async fn check_unused(
        &self,
        name: &RecordName,
        stored: StoredRecord,
    ) -> Option<(RecordVersion, u64)> {
        // Records that cannot be parsed are left alone.
        match name {
            RecordName::Lock(key) => {
                let snapshot = RecordSnapshot::parse(key, &stored).ok()?;
                if !self.is_older_than(snapshot.record.written_ms, self.store.unused_after()) {
                    return None;
                }

                if snapshot.record.claims.is_empty() {
                    let is_marked = snapshot
                        .record
                        .has_mark(self.store.wall_clock_ms() - MARK_GRACE_MS);
                    return (!is_marked).then_some((snapshot.version, snapshot.record.floor()));
                }

                // The claims may belong to sidecars that have exited. They expire once they have
                // been seen unchanged for their lifetime, and a later sweep deletes the record.
                let cleanup = self.update_record(key, |update| {
                    update.remove_expired();
                    Ok(())
                });
                if let Err(error) = cleanup.await {
                    tracing::debug!(%error, %key, "failed to remove expired claims; will retry");
                }
                None
            }
            RecordName::Heartbeat(_) => {
                let beat = HeartbeatRecord::parse(&stored.value).ok()?;
                self.is_older_than(beat.written_ms, MAX_HEARTBEAT_AGE)
                    .then_some((stored.version, 0))
            }
            RecordName::Fence(_) => {
                let fence = FenceRecord::parse(&stored.value).ok()?;
                self.is_older_than(fence.written_ms, MAX_FENCE_AGE)
                    .then_some((stored.version, 0))
            }
            RecordName::Sweep | RecordName::Floor => None,
        }
    }
}
