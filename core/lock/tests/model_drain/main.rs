//! A model check of renewing, releasing and draining one hold, with a backend that responds late or
//! not at all.
//!
//! The model runs the real slot. Each of its requests may reach the server at any later time (even
//! after the call has timed out) or never, and each response may be lost. The process may be
//! suspended, and another owner may acquire the key between any two steps if it is free. One tick
//! is one second, and a call times out at the next tick.
//!
//! To show that the model can detect bugs, each [`ModelFlaw`] removes one safeguard, and the
//! checker must find the resulting violation.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

mod hashable_slot;
mod server;

use std::{collections::BTreeMap, hash::Hash};

use hashable_slot::{HashableSlot, acquire_event, instant_at};
use pawl_lock::{
    HoldId, LeaseRef, LeaseState,
    slot::{self, CallId, SlotEvent},
};
use server::{HoldOwner, ModelRequest, ModelResponse, ModelServer, RequestKind};
use stateright::{Checker as _, HasDiscoveries, Model, Property};

/// The ttl of all holds, in ticks.
const TTL: u8 = 3;

/// The maximum duration of a drain in ticks, whatever the backend does. A request may arrive up to
/// one ttl late, the hold that it creates lasts another ttl, and the last call takes one tick to
/// time out.
const MAX_DRAIN_TICKS: u8 = 2 * TTL + 1;

/// A safeguard that is deliberately removed from the model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ModelFlaw {
    None,
    /// A renewal does not check who owns the hold.
    RenewsAnyone,
    /// A renewal creates a hold if there is none.
    RenewsEndedHolds,
    /// A release does not check who owns the hold.
    ReleasesAnyone,
    /// An abandon call does not block an acquire that arrives after it.
    ForgetsAbandonments,
    /// An acquire that times out is treated as not applied.
    TimeoutIsRefusal,
    /// A renewal that times out is treated as successful.
    TimeoutIsSuccess,
}

/// The parameters that bound the state space.
#[derive(Clone, Copy)]
struct DrainModel {
    flaw: ModelFlaw,
    /// The number of callers that may request the lock.
    max_callers: u64,
    /// The maximum number of timed-out requests that may still be in flight.
    max_late_requests: usize,
    /// The total number of ticks for which the process may be suspended before the drain.
    max_suspended_ticks: u8,
    /// The tick at which time stops.
    last_tick: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct DrainState {
    now: u8,
    slot: HashableSlot,
    /// The last lease that the slot granted.
    lease: Option<u64>,
    /// The number of callers that have requested the lock so far.
    caller_count: u64,
    /// The tick at which the drain started.
    drain_started_at: Option<u8>,
    /// For each hold, the tick of the last call that could acquire or renew it.
    last_requested_at: BTreeMap<HoldId, u8>,
    /// The call whose response the slot is waiting for.
    pending_call: Option<ModelRequest>,
    /// The requests in flight.
    requests: Vec<ModelRequest>,
    /// The response in flight.
    response: Option<ModelResponse>,
    server: ModelServer,
    /// The tick until which the other owner relies on its lock.
    other_holds_until: Option<u8>,
    has_other_acquired: bool,
    suspended_ticks: u8,
    seen: ObservedEvents,
}

/// Records which notable situations have occurred on the path to a state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each flag records an independent event"
)]
struct ObservedEvents {
    /// The slot tried to acquire or renew a hold after the drain had started.
    request_during_drain: bool,
    /// A call timed out.
    timeout: bool,
    /// One of the slot's calls changed the other owner's hold.
    changed_other_hold: bool,
    /// A renewal arrived after its hold was released.
    late_renewal: bool,
    /// An acquire arrived after its attempt was abandoned.
    late_acquire: bool,
    /// A release took effect, but its response was lost.
    lost_release: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DrainAction {
    /// A caller requests the lock, and waits indefinitely.
    Acquire,
    Release,
    Drain,
    /// The request with this index arrives at the server.
    DeliverRequest(usize),
    /// The response in flight reaches the slot.
    DeliverResponse,
    /// The other owner acquires the free key.
    OtherAcquires,
    Tick,
    /// A tick passes while the process is suspended.
    Suspend,
}

impl DrainState {
    /// Passes an event to the slot, and sends the resulting calls to the server.
    fn send_event(&mut self, event: SlotEvent) {
        let mut actions = Vec::new();
        self.slot
            .inner
            .handle(instant_at(self.now), event, &mut actions);
        self.slot.debug_output = format!("{:?}", self.slot.inner);

        for action in actions {
            match action {
                slot::SlotAction::Call { id, call, .. } => {
                    let request = ModelRequest::new(id, self.now, &call);
                    if let Some(hold) = request.requested_hold() {
                        self.last_requested_at.insert(hold, self.now);
                        self.seen.request_during_drain |= self.drain_started_at.is_some();
                    }

                    self.pending_call = Some(request);
                    self.requests.push(request);
                }
                slot::SlotAction::Grant { grant, .. } => self.lease = Some(grant.lease.0),
                _ => {}
            }
        }
    }

    /// Returns whether the slot would tell the owner that its lease is still valid.
    fn is_lease_valid(&self) -> bool {
        let lease = self.lease.map(LeaseRef);
        let view = lease.and_then(|lease| self.slot.inner.lease(instant_at(self.now), lease));
        view.is_some_and(|view| matches!(view.state, LeaseState::Held | LeaseState::Uncertain))
    }

    /// Applies a request at the server. Its response is sent only if the slot is still waiting for
    /// it.
    fn deliver_request(&mut self, flaw: ModelFlaw, index: usize) {
        let request = self.requests.remove(index);
        let was_ended = self.server.ended.contains(&request.hold);
        self.seen.late_renewal |= request.kind == RequestKind::Renew && was_ended;
        self.seen.late_acquire |= request.kind == RequestKind::Acquire && was_ended;

        let other_hold = self.server.held.filter(|(who, _)| *who == HoldOwner::Other);
        let reply = self.server.apply(flaw, self.now, request);
        self.seen.changed_other_hold |= other_hold.is_some() && self.server.held != other_hold;

        if self.pending_call == Some(request) {
            self.response = Some(reply);
        }
    }

    /// Advances the clock by one tick, and removes the holds that have expired at the server.
    fn advance_clock(&mut self) {
        self.now += 1;
        let now = self.now;
        self.server.held = self.server.held.filter(|(_, until)| now < *until);
        self.other_holds_until = self.other_holds_until.filter(|until| now < *until);
    }

    /// Advances the clock, times out the pending call, and wakes the slot.
    fn tick(&mut self, flaw: ModelFlaw, max_late_requests: usize) {
        self.advance_clock();

        let now = self.now;
        if let Some(call) = self.pending_call.take_if(|call| call.sent_at < now) {
            self.seen.timeout = true;
            let was_applied = self.response.take().is_some();
            self.seen.lost_release |= was_applied && matches!(call.kind, RequestKind::Release(_));

            let response = call.timeout_response(flaw);
            self.send_event(SlotEvent::CallFinished {
                call: CallId(call.call_id),
                response,
            });
        }
        self.send_event(SlotEvent::Tick);

        let is_late = |request: &&ModelRequest| self.pending_call != Some(**request);
        if self.requests.iter().filter(is_late).count() > max_late_requests {
            // Drop the oldest request, to keep the state space bounded.
            self.requests.remove(0);
        }
    }

    /// Returns whether the drain has finished and nothing of the slot is left in the network or at
    /// the server.
    fn is_finished(&self) -> bool {
        self.is_drained() && self.requests.is_empty() && self.server.slot_hold().is_none()
    }

    /// Returns whether the slot has finished draining. Its requests may still be in flight.
    fn is_drained(&self) -> bool {
        self.drain_started_at.is_some() && self.slot.inner.has_no_state()
    }
}

impl Model for DrainModel {
    type State = DrainState;
    type Action = DrainAction;

    fn init_states(&self) -> Vec<DrainState> {
        vec![DrainState {
            now: 0,
            slot: HashableSlot::new(),
            lease: None,
            caller_count: 0,
            drain_started_at: None,
            last_requested_at: BTreeMap::new(),
            pending_call: None,
            requests: Vec::new(),
            response: None,
            server: ModelServer {
                held: None,
                token: 0,
                ended: Vec::new(),
                abandoned: Vec::new(),
            },
            other_holds_until: None,
            has_other_acquired: false,
            suspended_ticks: 0,
            seen: ObservedEvents::default(),
        }]
    }

    fn actions(&self, state: &DrainState, actions: &mut Vec<DrainAction>) {
        if state.is_finished() {
            return;
        }

        if state.now < self.last_tick {
            actions.push(DrainAction::Tick);
        }
        if state.now < self.last_tick
            && state.suspended_ticks < self.max_suspended_ticks
            && state.drain_started_at.is_none()
        {
            actions.push(DrainAction::Suspend);
        }

        // A caller that arrives during the drain is refused immediately, which adds no interesting
        // states.
        if state.caller_count < self.max_callers && state.drain_started_at.is_none() {
            actions.push(DrainAction::Acquire);
        }
        if state.is_lease_valid() {
            actions.push(DrainAction::Release);
        }
        // The hold of an unreleased lease would just be left to expire, without any call.
        if state.caller_count > 0 && state.drain_started_at.is_none() && !state.is_lease_valid() {
            actions.push(DrainAction::Drain);
        }

        actions.extend((0..state.requests.len()).map(DrainAction::DeliverRequest));
        if state.response.is_some() {
            actions.push(DrainAction::DeliverResponse);
        }
        if state.server.held.is_none() && !state.has_other_acquired {
            actions.push(DrainAction::OtherAcquires);
        }
    }

    fn next_state(&self, last: &DrainState, action: DrainAction) -> Option<DrainState> {
        let mut state = last.clone();

        match action {
            DrainAction::Acquire => {
                state.caller_count += 1;
                state.send_event(acquire_event(state.caller_count));
            }
            DrainAction::Release => {
                let lease = LeaseRef(state.lease.take()?);
                state.send_event(SlotEvent::Release(lease));
            }
            DrainAction::Drain => {
                state.drain_started_at = Some(state.now);
                state.send_event(SlotEvent::Shutdown);
            }
            DrainAction::DeliverRequest(index) => state.deliver_request(self.flaw, index),
            DrainAction::DeliverResponse => {
                let call = CallId(state.pending_call.take()?.call_id);
                let response = state.response.take()?.into_call_response();
                state.send_event(SlotEvent::CallFinished { call, response });
            }
            DrainAction::OtherAcquires => {
                state.has_other_acquired = true;
                state.server.token += 1;
                state.server.held = Some((HoldOwner::Other, state.now + TTL));
                state.other_holds_until = Some(state.now + TTL);
            }
            DrainAction::Tick => state.tick(self.flaw, self.max_late_requests),
            DrainAction::Suspend => {
                state.suspended_ticks += 1;
                state.advance_clock();
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(MUTUAL_EXCLUSION, |_, state: &DrainState| {
                !(state.is_lease_valid() && state.other_holds_until.is_some())
            }),
            Property::always(OTHER_HOLD_UNCHANGED, |_, state: &DrainState| {
                !state.seen.changed_other_hold
            }),
            Property::always(RELEASE_IS_FINAL, |_, state: &DrainState| {
                !state
                    .server
                    .ended
                    .iter()
                    .any(|hold| state.server.is_held_by(*hold))
            }),
            Property::always(NO_HOLD_AFTER_DRAIN, |_, state: &DrainState| {
                let leftover = state.server.slot_hold().filter(|_| state.is_drained());
                leftover.is_none_or(|hold| state.now >= state.last_requested_at[&hold] + TTL)
            }),
            Property::always("a drain requests no hold", |_, state: &DrainState| {
                !state.seen.request_during_drain
            }),
            Property::always(
                "a drain finishes in bounded time",
                |_, state: &DrainState| {
                    state.drain_started_at.is_none_or(|since| {
                        state.now < since + MAX_DRAIN_TICKS || state.slot.inner.has_no_state()
                    })
                },
            ),
            Property::always(
                "without a fault a drain releases immediately",
                |_, state: &DrainState| {
                    let may_wait = state.seen.timeout || state.pending_call.is_some();
                    state.drain_started_at.is_none() || may_wait || state.slot.inner.has_no_state()
                },
            ),
            Property::sometimes(
                "a renewal arrives after the release",
                |_, state: &DrainState| state.seen.late_renewal && state.is_drained(),
            ),
            Property::sometimes(
                "an acquire arrives after the drain",
                |_, state: &DrainState| state.seen.late_acquire && state.is_drained(),
            ),
            Property::sometimes(
                "the response to a release is lost",
                |_, state: &DrainState| {
                    state.seen.lost_release && state.other_holds_until.is_some()
                },
            ),
            Property::sometimes("the last caller is served", |model, state: &DrainState| {
                state.caller_count == model.max_callers
                    && state.server.token >= model.max_callers
                    && state.is_lease_valid()
            }),
        ]
    }
}

// The names of the properties that the flawed models must violate.
const MUTUAL_EXCLUSION: &str = "mutual exclusion";

const OTHER_HOLD_UNCHANGED: &str = "no call changes another owner's hold";

const RELEASE_IS_FINAL: &str = "a hold that was released does not come back";

const NO_HOLD_AFTER_DRAIN: &str = "after the drain every hold is released or has expired";

const ONE_CALLER: DrainModel = DrainModel {
    flaw: ModelFlaw::None,
    max_callers: 1,
    max_late_requests: 2,
    max_suspended_ticks: 0,
    last_tick: 7,
};

/// With a second caller, the release of the first hold can include the next acquire, and a caller
/// can still be waiting when the drain starts.
const TWO_CALLERS: DrainModel = DrainModel {
    max_callers: 2,
    max_late_requests: 1,
    last_tick: 4,
    ..ONE_CALLER
};

/// The process may be suspended for up to one ttl, so that responses can arrive after the deadline.
const WITH_SUSPENSION: DrainModel = DrainModel {
    max_late_requests: 1,
    max_suspended_ticks: TTL,
    last_tick: 5,
    ..ONE_CALLER
};

/// Explores the whole state space, and asserts that all properties hold.
fn assert_properties_hold(model: DrainModel) {
    let checker = model.checker().threads(2).spawn_bfs().join();
    eprintln!("{} states", checker.unique_state_count());

    checker.assert_properties();
    assert!(checker.unique_state_count() > 10_000);
}

/// Asserts that the checker finds a violation of `property` in a model with this flaw.
fn assert_violation_found(flaw: ModelFlaw, property: &'static str) {
    let stop_condition = HasDiscoveries::AnyOf([property].into());
    let model = DrainModel { flaw, ..ONE_CALLER };
    let checker = model
        .checker()
        .finish_when(stop_condition)
        .spawn_bfs()
        .join();
    checker.assert_any_discovery(property);
}

#[test]
fn invariants_hold_with_one_caller() {
    assert_properties_hold(ONE_CALLER);
}

#[test]
fn invariants_hold_with_two_callers() {
    assert_properties_hold(TWO_CALLERS);
}

#[test]
fn invariants_hold_with_a_suspended_process() {
    assert_properties_hold(WITH_SUSPENSION);
}

#[test]
fn renewal_without_owner_check_changes_another_hold() {
    assert_violation_found(ModelFlaw::RenewsAnyone, OTHER_HOLD_UNCHANGED);
}

#[test]
fn renewal_that_creates_a_hold_revives_a_released_one() {
    assert_violation_found(ModelFlaw::RenewsEndedHolds, RELEASE_IS_FINAL);
}

#[test]
fn release_without_owner_check_changes_another_hold() {
    assert_violation_found(ModelFlaw::ReleasesAnyone, OTHER_HOLD_UNCHANGED);
}

#[test]
fn forgetting_abandoned_attempts_leaves_a_hold_after_the_drain() {
    assert_violation_found(ModelFlaw::ForgetsAbandonments, NO_HOLD_AFTER_DRAIN);
}

#[test]
fn ignoring_a_timed_out_acquire_leaves_a_hold_after_the_drain() {
    assert_violation_found(ModelFlaw::TimeoutIsRefusal, NO_HOLD_AFTER_DRAIN);
}

#[test]
fn trusting_a_timed_out_renewal_breaks_mutual_exclusion() {
    assert_violation_found(ModelFlaw::TimeoutIsSuccess, MUTUAL_EXCLUSION);
}
