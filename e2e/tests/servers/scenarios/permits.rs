//! What every backend promises about [permits](pawl_lock::permit). The nemesis checks their limit
//! under faults.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use futures::future::join_all;
use pawl_e2e::{
    harness::wait_for,
    sidecar::SidecarProcess,
    sidecar::requests::{JsonResponse, call, send_request},
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::shared_keys::{lock_path, start_two_sidecars};

const COUNT: usize = 4;

fn request_body(wait: &str) -> String {
    json!({ "permits": COUNT, "wait": wait }).to_string()
}

async fn acquire(sidecar: &SidecarProcess, path: &str, wait: &str) -> JsonResponse {
    call(sidecar, "POST", path, &request_body(wait)).await
}

async fn release(sidecar: &SidecarProcess, grant: &JsonResponse) {
    let path = format!("/v1/leases/{}", grant.body["leaseId"].as_str().unwrap());
    let response = call(sidecar, "DELETE", &path, "").await;
    assert_eq!(response.status, 204, "{response:?}");
}

fn permit(grant: &JsonResponse) -> u64 {
    let number = grant.body["permit"].as_u64();
    number.unwrap_or_else(|| panic!("no permit: {grant:?}"))
}

async fn inspect(sidecar: &SidecarProcess, path: &str) -> Value {
    call(sidecar, "GET", path, "").await.body
}

async fn simultaneous_tries_get_all_permits(sidecars: &[SidecarProcess; 2], backend: &str) {
    for round in 0..5 {
        let path = lock_path(backend, &format!("permits/tries/{round}"));
        let tries = (0..COUNT).map(|caller| acquire(&sidecars[caller % 2], &path, "0s"));
        let grants = join_all(tries).await;

        let numbers: BTreeSet<u64> = grants.iter().map(permit).collect();
        assert!(numbers.into_iter().eq((0..).take(COUNT)), "{grants:?}");
        let refusal = acquire(&sidecars[0], &path, "0s").await;
        assert_eq!(refusal.status, 423, "{refusal:?}");

        for (caller, grant) in grants.iter().enumerate() {
            release(&sidecars[caller % 2], grant).await;
        }
    }
}

async fn waiters_never_share_a_number(sidecars: &[SidecarProcess; 2], backend: &str) {
    let path = lock_path(backend, "permits/waiters");
    let in_use = RefCell::new(BTreeSet::new());

    let callers = (0..COUNT * 2).map(async |caller| {
        let sidecar = &sidecars[caller % 2];
        let grant = acquire(sidecar, &path, "25s").await;
        let number = permit(&grant);
        assert!(number < COUNT as u64 && in_use.borrow_mut().insert(number));

        sleep(Duration::from_millis(300)).await;
        in_use.borrow_mut().remove(&number);
        release(sidecar, &grant).await;
    });
    join_all(callers).await;
}

/// The first waiter holds the gate and is queued at each permit, and the second is queued at the
/// gate. Both disconnect.
async fn cancelled_waiters_leave_nothing(sidecars: &[SidecarProcess; 2], backend: &str) {
    let [holder, other] = sidecars;
    let path = lock_path(backend, "permits/cancelled");
    let gate = format!("{path}~q{COUNT}");
    let mut grants = Vec::new();
    for _ in 0..COUNT {
        grants.push(acquire(holder, &path, "0s").await);
    }

    let mut waiters = Vec::new();
    for (sidecar, queued_at) in [(other, &path), (holder, &gate)] {
        waiters.push(send_request(
            sidecar.api,
            "POST",
            &path,
            &request_body("25s"),
        ));
        wait_for("the caller to be queued")
            .until(async || {
                inspect(sidecar, &gate).await["held"] == true
                    && inspect(sidecar, queued_at).await["waitingCallers"] == 1
            })
            .await;
    }

    for waiter in waiters {
        waiter.disconnect();
    }
    for grant in &grants {
        release(holder, grant).await;
    }

    let permits = (1..COUNT).map(|number| format!("{path}~{number}"));
    for key in permits.chain([path.clone(), gate]) {
        wait_for("the key to be free")
            .until(async || {
                let state = inspect(other, &key).await;
                state["held"] == false && state["reason"].is_null()
            })
            .await;
    }
}

/// The first waiter's sidecar freezes, and then the holders finish.
async fn a_frozen_waiter_keeps_no_permit(sidecars: &[SidecarProcess; 2], backend: &str) {
    let [holder, frozen] = sidecars;
    let path = lock_path(backend, "permits/frozen");
    let grants = join_all((0..COUNT).map(|_| acquire(holder, &path, "0s"))).await;

    let _waiter = send_request(frozen.api, "POST", &path, &request_body("25s"));
    for grant in &grants {
        let key = SidecarProcess::lock_path(grant.body["key"].as_str().unwrap());
        wait_for("the waiter to be queued at the backend")
            .until(async || inspect(holder, &key).await["waitingSidecars"] == 1)
            .await;
    }
    frozen.signal(Signal::STOP);

    for grant in &grants {
        release(holder, grant).await;
    }
    for _ in 0..COUNT {
        permit(&acquire(holder, &path, "0s").await);
    }
    frozen.signal(Signal::CONT);
}

/// A dead sidecar had all permits and the gate. Where holds expire by observation, a waiter must
/// observe them all at once.
pub(crate) async fn a_dead_sidecar_delays_a_waiter_for_one_ttl(backend: &str) {
    let [dead, other] = start_two_sidecars(backend).await;
    let path = lock_path(backend, "permits/dead");
    let body = |wait| json!({ "permits": COUNT, "ttl": "2s", "wait": wait }).to_string();
    for _ in 0..COUNT {
        permit(&call(&dead, "POST", &path, &body("0s")).await);
    }

    let _waiter = send_request(dead.api, "POST", &path, &body("25s"));
    wait_for("the caller to be queued")
        .until(async || inspect(&dead, &path).await["waitingCallers"] == 1)
        .await;
    dead.kill();

    permit(&call(&other, "POST", &path, &body("3500ms")).await);
}

pub(crate) async fn permits_conform(backend: &str) {
    let sidecars = start_two_sidecars(backend).await;

    simultaneous_tries_get_all_permits(&sidecars, backend).await;
    waiters_never_share_a_number(&sidecars, backend).await;
    cancelled_waiters_leave_nothing(&sidecars, backend).await;
    a_frozen_waiter_keeps_no_permit(&sidecars, backend).await;
}
