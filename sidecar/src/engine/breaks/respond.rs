//! Responds to the requests of other sidecars to break a lease (see [`pawl_lock::breaks`]).

use std::{rc::Rc, time::Duration};

use futures::{StreamExt as _, stream};
use pawl_lock::{
    FencingToken, HoldId, Key,
    breaks::{BreakMessage, BreakNote, BreakWrite, MAX_REPORTED_LEASES, ReportedLease},
    slot::SlotEvent,
};

use super::request::{MAX_POLL_INTERVAL, truncate_leases};
use crate::engine::{
    Engine, EngineError, SlotId, backend::PolicyBackend, calls::window::CallClass,
};

/// How long a hold stays at the backend after its response is written, so that this can be read.
/// The release of a broken lease may be due at once, and the response would end with the hold.
const RESPONSE_LIFETIME: Duration = MAX_POLL_INTERVAL.saturating_mul(5);
/// How many responses are remembered for each hold.
const MAX_RECENT_RESPONSES: usize = 64;
/// For how many keys the hints are followed at a time.
const MAX_CONCURRENT_KEYS: usize = 32;

/// Follows the backend's hints, one at a time for each key. Never returns.
pub(crate) async fn respond_to_breaks(engine: &Engine, backend: &Rc<PolicyBackend>) {
    let hints = &backend.break_hints;
    let keys = stream::repeat(()).then(|()| hints.begin_turn());

    keys.for_each_concurrent(MAX_CONCURRENT_KEYS, async |key| {
        // The hold's next renewal repeats the hint.
        if let Err(error) = respond(engine, backend, &key).await {
            tracing::debug!(%error, "failed to respond to a request to break a lease");
        }
        hints.finish_turn(key);
    })
    .await;
}

/// Reads the request that a hint has announced, executes it, and stores the response. A hint alone
/// ends no lease (invariant: Mutual exclusion).
async fn respond(
    engine: &Engine,
    backend: &Rc<PolicyBackend>,
    key: &Key,
) -> Result<(), EngineError> {
    if own_hold(engine, backend, key).is_none() {
        return Ok(());
    }
    let holds = engine
        .query(&backend.client, CallClass::Admitted)
        .read_breaks(key);
    let holds = holds.await?;

    // The slot may have another hold by now.
    let Some((slot, hold)) = own_hold(engine, backend, key) else {
        return Ok(());
    };
    let stored = holds.into_iter().find(|stored| stored.id == Some(hold));
    let Some((stored_token, request)) = stored.and_then(|it| Some((it.token, it.note?))) else {
        return Ok(());
    };
    let BreakMessage::Request { reason } = &request.message else {
        return Ok(());
    };

    let mut recent = engine.state().slots.take_break_responses(slot);
    recent.retain(|response| response.hold == hold);
    let mut earlier = recent.iter().map(|response| &response.note);
    let repeated = earlier.clone().find(|note| responds_to(note, &request));
    let message = if let Some(repeated) = repeated {
        repeated.message.clone()
    } else {
        // Any other lease may have been granted after the request was stored.
        let predates_request = request.token == stored_token.first()
            || earlier.any(|note| note.revision < request.revision && note.lists(request.token));
        let reason = predates_request.then_some(reason.as_str());
        execute(engine, backend, (slot, key), request.token, reason)
    };
    let response = BreakWrite {
        key: key.clone(),
        hold,
        note: request.response(message),
    };
    if !recent.contains(&response) {
        recent.truncate(MAX_RECENT_RESPONSES - 1);
        recent.insert(0, response.clone());
    }
    engine.state().slots.keep_break_responses(slot, recent);

    let written = engine
        .query(&backend.client, CallClass::Completion)
        .write_break(&response);
    let written = written.await;

    if matches!(response.note.message, BreakMessage::Broken(_)) {
        let now = engine.clock().now();
        let until = now.saturating_add(RESPONSE_LIFETIME);
        let mut state = engine.state();
        state.slots.push(slot, SlotEvent::PostponeRelease { until });
        state.settle(now);
    }
    written
}

/// Returns whether an earlier response of the hold also answers `request`.
///
/// That response may not have been stored, or another caller's request may have replaced it before
/// it was read. A second execution would not find the broken lease, or would list later ones.
fn responds_to(earlier: &BreakNote, request: &BreakNote) -> bool {
    let is_broken = matches!(earlier.message, BreakMessage::Broken(_));
    earlier.token == request.token && (is_broken || earlier.revision > request.revision)
}

fn own_hold(engine: &Engine, backend: &PolicyBackend, key: &Key) -> Option<(SlotId, HoldId)> {
    let slot = *backend.slots.by_key.borrow().get(key)?;
    let hold = engine.state().slots.get(slot)?.slot.hold_id()?;
    Some((slot, hold))
}

/// Seals the slot's hold, and breaks its lease with this token. If there is no such lease, or no
/// `reason` to break it, this lists the leases instead. Returns the response.
fn execute(
    engine: &Engine,
    backend: &Rc<PolicyBackend>,
    (slot, key): (SlotId, &Key),
    token: FencingToken,
    reason: Option<&str>,
) -> BreakMessage {
    let now = engine.clock().now();
    let mut state = engine.state();
    state.slots.push(slot, SlotEvent::SealHold);
    state.settle(now);

    let mut leases: Vec<ReportedLease> = state
        .lease_summaries(now, slot)
        .map(|(_, lease)| ReportedLease {
            owner: lease.owner,
            token: lease.token,
            held_for: lease.held_for,
        })
        .collect();

    if let Some(reason) = reason
        && leases.iter().any(|lease| lease.token == token)
    {
        // The write may wait in its queue for one timeout, and then take another.
        let written_by = now.saturating_add(backend.client.call_timeout() * 2);
        let until = written_by.saturating_add(RESPONSE_LIFETIME);
        state.slots.push(slot, SlotEvent::PostponeRelease { until });
        state.settle(now);
        if let Ok(mut broken) = state.break_lease(now, backend, key, token, reason) {
            broken.free_in = broken.free_in.max(RESPONSE_LIFETIME);
            return BreakMessage::Broken(broken);
        }
    }

    let omitted = truncate_leases(&mut leases, token, MAX_REPORTED_LEASES);
    BreakMessage::NotFound { leases, omitted }
}
