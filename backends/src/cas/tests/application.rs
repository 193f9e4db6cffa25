//! The simulated applications, which use leases and record what they observe.

use std::sync::{Arc, atomic::Ordering};

use pawl_lock::{
    Key, LeaseRef,
    lease::{LeaseGrant, LockMode, RenewMode},
    slot::{NewWaiter, SlotEvent, WaiterId},
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

use super::{
    fleet::Fleet,
    history::{LeasePeriod, WorldHistory},
    new_waiter,
    sidecar::{SimulatedSidecar, SlotMessage},
    world::{between, chance, millis, random_index},
};

/// Simulates an application that takes one lease after another from the sidecar in `pod`, until
/// `stop_at`.
pub(super) async fn run_application(fleet: Arc<Fleet>, pod: usize, stop_at: Instant) {
    let workload = fleet.plan.workload;
    let history = &fleet.history;

    loop {
        sleep(millis(between(0, workload.max_think_ms))).await;
        if Instant::now() >= stop_at {
            return;
        }

        let key_index = random_index(fleet.keys.len());
        let key = &fleet.keys[key_index];
        let sidecar = fleet.sidecar(pod);
        let requested_at = Instant::now();
        let Some(grant) = request_lease(&fleet, &sidecar, key).await else {
            continue;
        };

        let period = LeasePeriod {
            key_index,
            mode: grant.mode,
            token: grant.token.get(),
            requested_at,
            granted_at: Instant::now(),
            expires_at: sidecar.process.to_true_time(grant.deadline.instant()),
            released_at: None,
        };
        let index = {
            let mut leases = history.leases.lock();
            leases.push(period);
            leases.len() - 1
        };

        // Use the lease for a while.
        let is_long = chance(workload.long_lease_percent);
        let max_use_ms = if is_long { workload.ttls_ms[0] * 3 } else { 50 };
        let end = Instant::now() + millis(between(0, max_use_ms));
        poll_lease(&sidecar, key, grant.lease, end, history, index).await;

        // Some applications forget to release.
        if chance(93) {
            history.leases.lock()[index].released_at = Some(Instant::now());
            let release = SlotEvent::Release(grant.lease);
            sidecar.send(key, SlotMessage::Event(release));
        }
    }
}

/// Sends a random request, and waits for its grant. Some callers give up early.
async fn request_lease(fleet: &Fleet, sidecar: &SimulatedSidecar, key: &Key) -> Option<LeaseGrant> {
    let workload = fleet.plan.workload;
    let is_try_lock = chance(workload.try_lock_percent);
    let wait_ms = if is_try_lock { 0 } else { between(100, 8_000) };
    let wait_until = sidecar.process.now().saturating_add(millis(wait_ms));
    let id = fleet.history.next_waiter_id.fetch_add(1, Ordering::Relaxed);

    let mut waiter = new_waiter(id, workload.ttls_ms[usize::from(chance(30))], wait_until);
    waiter.max_hold = workload.max_hold();
    if chance(30) {
        waiter.mode = LockMode::Shared;
    }
    if chance(25) {
        waiter.renew = RenewMode::Manual;
    }

    let timeout_ms = if chance(10) {
        between(0, 300)
    } else {
        wait_ms + 8_000
    };
    let response = timeout(millis(timeout_ms), sidecar.acquire(key, waiter)).await;
    if response.is_err() {
        sidecar.send(key, SlotMessage::Event(SlotEvent::Cancel(WaiterId(id))));
    }
    response.ok()?
}

/// Polls a lease until `end` or until it is lost, and records each reported expiry in the history's
/// lease period at `index`.
async fn poll_lease(
    sidecar: &SimulatedSidecar,
    key: &Key,
    lease: LeaseRef,
    end: Instant,
    history: &WorldHistory,
    index: usize,
) {
    while Instant::now() < end {
        sleep(millis(between(20, 400)).min(end - Instant::now())).await;

        let (reply, response) = oneshot::channel();
        sidecar.send(key, SlotMessage::GetDeadline(lease, reply));
        match timeout(millis(500), response).await {
            Ok(Ok(Some(deadline))) => {
                let period = &mut history.leases.lock()[index];
                period.expires_at = period
                    .expires_at
                    .max(sidecar.process.to_true_time(deadline));
            }
            Ok(Ok(None)) => break,
            _ => {}
        }
    }
}

/// Holds a key that no other sidecar uses until the fleet rests, so that the sidecar's heartbeat
/// keeps beating.
pub(super) async fn hold_private_key(
    fleet: Arc<Fleet>,
    sidecar: Arc<SimulatedSidecar>,
    key: Key,
    ttl_ms: u64,
) {
    let is_active = || !fleet.is_resting() && !sidecar.process.is_dead.load(Ordering::Relaxed);

    while is_active() {
        let wait_until = sidecar.process.now().saturating_add(millis(5_000));
        let waiter = NewWaiter {
            max_hold: millis(1_000_000),
            ..new_waiter(u64::MAX, ttl_ms, wait_until)
        };
        let Some(LeaseGrant { lease, .. }) = sidecar.acquire(&key, waiter).await else {
            sleep(millis(100)).await;
            continue;
        };

        while is_active() {
            sleep(millis(1_000)).await;
            let (reply, response) = oneshot::channel();
            sidecar.send(&key, SlotMessage::GetDeadline(lease, reply));
            if let Ok(None) = response.await {
                break;
            }
        }

        let release = SlotEvent::Release(lease);
        sidecar.send(&key, SlotMessage::Event(release));
    }
}
