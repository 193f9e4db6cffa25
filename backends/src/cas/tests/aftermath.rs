//! Checks that a world recovers once its applications and its faults have stopped.

use std::time::Duration;

use pawl_lock::{Backend as _, Key, lease::LeaseGrant};
use tokio::time::{Instant, sleep};

use super::{
    fleet::Fleet, new_waiter, plan::Flaw, scenarios::new_backend, sidecar::SimulatedSidecar,
    world::millis,
};
use crate::cas::{store::RecordName, sweep::MAX_PLACEHOLDER_AGE};

/// How long the faults of a world may still have effects: a partition, and then a late message.
const FAULT_AFTERMATH: Duration = Duration::from_secs(9);
/// A bound on the lifetime of a queue entry in a world. It grows with the length of the queue.
const MAX_ENTRY_LIFETIME: Duration = Duration::from_mins(1);

/// The key of a job that has succeeded before the applications start.
const MARKED_KEY: &str = "job";
/// How long its mark is kept. That exceeds the longest world, which lasts about eight days, plus
/// the errors of two wall clocks that no server corrects, which are up to three days each.
const MARK_KEEP: Duration = Duration::from_hours(15 * 24);

/// Stores the mark that [`check_mark_is_kept`] looks for.
pub(super) async fn store_mark(fleet: &Fleet) {
    let key = Key::try_new(MARKED_KEY).unwrap();
    new_backend(&fleet.world).mark(key, MARK_KEEP).await;
}

/// Checks that no sweep has deleted a valid mark, and that a new sidecar sees it as valid.
pub(super) async fn check_mark_is_kept(fleet: &Fleet) -> Result<(), String> {
    let key = Key::try_new(MARKED_KEY).unwrap();
    let mark = new_backend(&fleet.world).read_mark(&key, None).await;
    if mark.map_err(|error| error.to_string())?.is_none() {
        let record = fleet.world.describe_record(&key);
        return Err(format!("a mark has ended early: {record}"));
    }
    Ok(())
}

/// Checks that a new sidecar can acquire every key, with a token above all earlier ones, and that
/// no queue entry stays.
pub(super) async fn check_keys_are_free(fleet: &Fleet) -> Result<(), String> {
    let newcomer = fleet.start_sidecar();
    let check_key = async |(index, key): (usize, &Key)| {
        let record = || fleet.world.describe_record(key);
        let Some(grant) = acquire_abandoned_key(fleet, &newcomer, key).await else {
            return Err(format!("a free key is not granted: {}", record()));
        };

        let highest = fleet.history.highest_token(index);
        if highest >= Some(grant.token.get()) {
            let token = grant.token;
            return Err(format!("the last token {token} is not above {highest:?}"));
        }

        // The new sidecar must observe a dead sidecar's queue entry for its whole lifetime before
        // it treats the entry as expired.
        let deadline = Instant::now() + MAX_ENTRY_LIFETIME + FAULT_AFTERMATH;
        loop {
            let inspected = newcomer.backend.inspect(key).await;
            if inspected.map_err(|error| error.to_string())?.waiters == 0 {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("a queue entry was left behind: {}", record()));
            }
            sleep(millis(1_000)).await;
        }
    };

    let checks = fleet.keys.iter().enumerate().map(check_key);
    futures::future::try_join_all(checks).await.map(drop)
}

/// Acquires a key that no application uses any more.
///
/// After a crash, the caller uses try-locks, and so many other keys in between that the sidecar's
/// cache keeps nothing. Otherwise it waits, perhaps for a lease that was never released.
async fn acquire_abandoned_key(
    fleet: &Fleet,
    sidecar: &SimulatedSidecar,
    key: &Key,
) -> Option<LeaseGrant> {
    let workload = fleet.plan.workload;
    // A sweep may delete a dead holder's heartbeat, which restarts the wait for it once.
    let limit = workload.longest_ttl() * 3 + FAULT_AFTERMATH;

    if !fleet.plan.ends_in_crash {
        let wait = limit + workload.max_hold();
        let waiter = new_waiter(u64::MAX, 1_000, sidecar.process.now().saturating_add(wait));
        return sidecar.acquire(key, waiter).await;
    }

    let deadline = Instant::now() + limit;
    while Instant::now() < deadline {
        let waiter = new_waiter(u64::MAX, 1_000, sidecar.process.now());
        if let Some(grant) = sidecar.acquire(key, waiter).await {
            return Some(grant);
        }

        sleep(millis(400)).await;
        sidecar.backend.local.evict_records();
        if fleet.world.flaw == Flaw::EvictsObservations {
            sidecar.backend.local.evict_observations();
        }
    }
    None
}

/// Checks that a series of short-lived sidecars deletes the locks and heartbeats of all dead ones
/// (invariant: Bounded resources).
pub(super) async fn check_records_are_swept(fleet: &Fleet) -> Result<(), String> {
    fleet.kill_all();
    run_jobs_until_swept(fleet, |name| !fleet.world.is_placeholder(name)).await?;

    fleet.kill_all();
    sleep(MAX_PLACEHOLDER_AGE).await;
    run_jobs_until_swept(fleet, |_| true).await
}

/// Starts one short-lived sidecar after another, until no lock or heartbeat that `is_due` remains.
async fn run_jobs_until_swept(
    fleet: &Fleet,
    is_due: impl Fn(&RecordName) -> bool,
) -> Result<(), String> {
    let leftovers = || {
        let mut names = fleet.world.record_names();
        names.retain(|name| matches!(name, RecordName::Lock(_) | RecordName::Heartbeat(_)));
        names.retain(|name| !matches!(name, RecordName::Lock(key) if key.as_str() == MARKED_KEY));
        names.retain(&is_due);
        names
    };

    for _ in 0..20 {
        if leftovers().is_empty() {
            return Ok(());
        }
        let _job = fleet.start_sidecar();
        // It takes a ttl and a lock delay to see a claim expire.
        sleep(fleet.plan.workload.longest_ttl() + millis(2_000)).await;
    }

    let describe = |name| match name {
        RecordName::Lock(key) => fleet.world.describe_record(&key),
        other => format!("{other:?}"),
    };
    let records: Vec<String> = leftovers().into_iter().map(describe).collect();
    Err(format!("unused records remain: {}", records.join(", ")))
}
