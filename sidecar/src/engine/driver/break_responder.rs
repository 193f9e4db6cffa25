//! Responds to the requests of other sidecars to break a lease (see [`pawl_lock::breaks`]).

use std::{cmp::Reverse, rc::Rc, time::Duration};

use pawl_lock::{
    BackendError, FencingToken, HoldId, Key,
    breaks::{BreakMessage, BreakWrite, MAX_REPORTED_LEASES, ReportedLease},
};

use crate::engine::{
    Engine, SlotId,
    operations::request_break::MAX_POLL_INTERVAL,
    state::{policy_backend::PolicyBackend, query_queues::QueryClass},
};

/// How long the backend keeps a hold for its response to be read. An owner that is alive releases
/// its broken lease at once, and the response would end with the hold.
const RESPONSE_LIFETIME: Duration = MAX_POLL_INTERVAL.saturating_mul(5);

/// Follows the backend's hints, one at a time. Never returns.
pub(super) async fn respond_to_breaks(engine: &Engine, backend: &Rc<PolicyBackend>) {
    let mut last_response = None;
    loop {
        let key = backend.break_hints.next().await;

        // The hold's next renewal repeats the hint.
        if let Err(error) = respond(engine, backend, &key, &mut last_response).await {
            tracing::debug!(%error, "failed to respond to a request to break a lease");
        }
    }
}

/// Reads the request that a hint has announced, executes it, and stores the response. A hint alone
/// ends no lease (invariant: Mutual exclusion).
///
/// If the write of `last_response` has failed, it is repeated. The request would find no lease a
/// second time.
async fn respond(
    engine: &Engine,
    backend: &Rc<PolicyBackend>,
    key: &Key,
    last_response: &mut Option<BreakWrite>,
) -> Result<(), BackendError> {
    if own_hold(engine, backend, key).is_none() {
        return Ok(());
    }
    let holds = engine.read_breaks(backend, QueryClass::Admitted, key);
    let holds = holds.await?;

    // The slot may have another hold by now.
    let Some((slot, hold)) = own_hold(engine, backend, key) else {
        return Ok(());
    };
    let stored = holds.into_iter().find(|stored| stored.id == Some(hold));
    let Some(request) = stored.and_then(|stored| stored.note) else {
        return Ok(());
    };
    let BreakMessage::Request { reason } = &request.message else {
        return Ok(());
    };

    let is_repeat = |last: &BreakWrite| {
        last.hold == hold && last.note == request.response(last.note.message.clone())
    };
    let response = last_response.take().filter(is_repeat).unwrap_or_else(|| {
        let message = execute(engine, backend, (slot, key), request.token, reason);
        BreakWrite {
            key: key.clone(),
            hold,
            note: request.response(message),
        }
    });

    let response = last_response.insert(response);
    let delays_drain = Rc::clone(&engine.state().break_responses);
    let written = engine.write_break(backend, QueryClass::Completion, response);
    let written = written.await;

    drop(delays_drain);
    engine.state().wakeups.driver.wake();
    written
}

fn own_hold(engine: &Engine, backend: &PolicyBackend, key: &Key) -> Option<(SlotId, HoldId)> {
    let slot = *backend.slots.borrow().get(key)?;
    let hold = engine.state().slots.get(slot)?.slot.hold_id()?;
    Some((slot, hold))
}

/// Seals the slot's hold, and breaks its lease with this token. Returns the response.
fn execute(
    engine: &Engine,
    backend: &Rc<PolicyBackend>,
    (slot, key): (SlotId, &Key),
    token: FencingToken,
    reason: &str,
) -> BreakMessage {
    let now = engine.clock().now();
    let mut state = engine.state();
    let keep_until = now.saturating_add(RESPONSE_LIFETIME);
    state.slots.seal_hold(slot, keep_until);
    state.settle(now);

    if let Ok(broken) = state.break_lease(now, backend, key, token, reason) {
        return BreakMessage::Broken(broken);
    }

    let mut leases: Vec<ReportedLease> = state
        .lease_summaries(now, slot)
        .map(|(_, lease)| ReportedLease {
            owner: lease.owner,
            token: lease.token,
            held_for: lease.held_for,
        })
        .collect();
    leases.sort_by_key(|lease| Reverse(lease.held_for));
    leases.truncate(MAX_REPORTED_LEASES);
    BreakMessage::NotFound { leases }
}
