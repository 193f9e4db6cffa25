//! Responds to the requests of other sidecars to break a lease (see [`pawl_lock::breaks`]).

use std::{cmp::Reverse, collections::VecDeque, rc::Rc, time::Duration};

use pawl_lock::{
    BackendError, FencingToken, HoldId, Key,
    breaks::{BreakMessage, BreakWrite, MAX_REPORTED_LEASES, ReportedLease},
};

use crate::engine::{
    Engine, SlotId,
    operations::request_break::MAX_POLL_INTERVAL,
    state::{call_window::CallClass, policy_backend::PolicyBackend},
};

/// How long the backend keeps a hold for its response to be read. An owner that is alive releases
/// its broken lease at once, and the response would end with the hold.
const RESPONSE_LIFETIME: Duration = MAX_POLL_INTERVAL.saturating_mul(5);
/// How many broken leases are remembered.
const MAX_RECENT_BREAKS: usize = 16;

/// Follows the backend's hints, one at a time. Never returns.
pub(super) async fn respond_to_breaks(engine: &Engine, backend: &Rc<PolicyBackend>) {
    let mut recent = VecDeque::new();
    loop {
        let key = backend.break_hints.next().await;

        // The hold's next renewal repeats the hint.
        if let Err(error) = respond(engine, backend, &key, &mut recent).await {
            tracing::debug!(%error, "failed to respond to a request to break a lease");
        }
    }
}

/// Reads the request that a hint has announced, executes it, and stores the response. A hint alone
/// ends no lease (invariant: Mutual exclusion).
///
/// A request for one of the `recent` breaks gets the same response again, because it would find no
/// lease a second time. The first response may not have been stored, or another caller's request
/// may have replaced it before it was read.
async fn respond(
    engine: &Engine,
    backend: &Rc<PolicyBackend>,
    key: &Key,
    recent: &mut VecDeque<BreakWrite>,
) -> Result<(), BackendError> {
    if own_hold(engine, backend, key).is_none() {
        return Ok(());
    }
    let holds = engine.read_breaks(backend, CallClass::Admitted, key);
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

    let repeated = recent
        .iter()
        .find(|it| it.hold == hold && it.note.token == request.token);
    let message = match repeated {
        Some(earlier) => earlier.note.message.clone(),
        None => execute(engine, backend, (slot, key), request.token, reason),
    };
    let response = BreakWrite {
        key: key.clone(),
        hold,
        note: request.response(message),
    };
    if repeated.is_none() && matches!(response.note.message, BreakMessage::Broken(_)) {
        recent.truncate(MAX_RECENT_BREAKS - 1);
        recent.push_front(response.clone());
    }

    let delays_drain = Rc::clone(&engine.state().break_responses);
    let written = engine.write_break(backend, CallClass::Completion, &response);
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
