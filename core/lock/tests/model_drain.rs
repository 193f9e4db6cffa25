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

#[path = "model_drain/slot.rs"]
mod ours;
#[path = "model_drain/server.rs"]
mod server;

use std::{collections::BTreeMap, hash::Hash};

use ours::{Ours, acquire, at};
use pawl_lock::{
    HoldId, LeaseRef, LeaseState,
    slot::{self, CallId, ShutdownMode, SlotEvent},
};
use server::{Reply, Sent, Server, Verb, Who};
use stateright::{Checker as _, HasDiscoveries, Model, Property};

/// The ttl of all holds, in ticks.
const TTL: u8 = 3;

/// The maximum duration of a drain in ticks, whatever the backend does. It is twice the ttl,
/// because a request may arrive up to one ttl late, plus the timeout of the last call.
const DRAIN: u8 = 2 * TTL + 1;

/// A safeguard that is deliberately removed from the model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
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
struct Drain {
    flaw: Flaw,
    /// The number of callers that may request the lock.
    callers: u64,
    /// The maximum number of timed-out requests that may still be in flight.
    late: usize,
    /// The total number of ticks for which the process may be suspended before the drain.
    sleep: u8,
    /// The tick at which time stops.
    end: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    now: u8,
    slot: Ours,
    /// The last lease that the slot granted.
    lease: Option<u64>,
    callers: u64,
    /// The tick at which the drain started.
    drained: Option<u8>,
    /// For each hold, the tick of the last call that could acquire or renew it.
    asked: BTreeMap<HoldId, u8>,
    /// The call whose response the slot is waiting for.
    waits_for: Option<Sent>,
    /// The requests in flight.
    requests: Vec<Sent>,
    /// The response in flight.
    answer: Option<Reply>,
    server: Server,
    /// The tick until which the other owner relies on its lock.
    other: Option<u8>,
    has_taken: bool,
    slept: u8,
    seen: Seen,
}

/// The events that have occurred on the path to a state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each flag records an independent event"
)]
struct Seen {
    /// The slot tried to acquire or renew a hold after the drain had started.
    new_call: bool,
    /// A call timed out.
    timeout: bool,
    /// One of the slot's calls changed the other owner's hold.
    harm: bool,
    /// A renewal arrived after its hold was released.
    late_renewal: bool,
    /// An acquire arrived after its attempt was abandoned.
    late_acquire: bool,
    /// A release took effect, but its response was lost.
    lost_release: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    /// A caller requests the lock, and waits indefinitely.
    Ask,
    Release,
    Drain,
    /// The request with this index arrives at the server.
    Arrive(usize),
    /// The response in flight reaches the slot.
    CallAnswer,
    /// The other owner acquires the free key.
    Take,
    Tick,
    /// A tick passes while the process is suspended.
    Sleep,
}

impl State {
    /// Passes an event to the slot, and sends the resulting calls to the server.
    fn send(&mut self, event: SlotEvent) {
        let mut actions = Vec::new();
        self.slot.slot.handle(at(self.now), event, &mut actions);
        self.slot.text = format!("{:?}", self.slot.slot);

        for action in actions {
            match action {
                slot::SlotAction::Call { id, call, .. } => {
                    let sent = Sent::new(id, self.now, &call);
                    if let Some(hold) = sent.asks_for() {
                        self.asked.insert(hold, self.now);
                        self.seen.new_call |= self.drained.is_some();
                    }

                    self.waits_for = Some(sent);
                    self.requests.push(sent);
                }
                slot::SlotAction::Grant { grant, .. } => self.lease = Some(grant.lease.0),
                _ => {}
            }
        }
    }

    /// Returns whether the slot would tell the owner that its lease is still valid.
    fn believes(&self) -> bool {
        let lease = self.lease.map(LeaseRef);
        let view = lease.and_then(|lease| self.slot.slot.lease(at(self.now), lease));
        view.is_some_and(|view| matches!(view.state, LeaseState::Held | LeaseState::Uncertain))
    }

    /// Applies a request at the server. Its response is sent only if the slot is still waiting for
    /// it.
    fn arrive(&mut self, flaw: Flaw, index: usize) {
        let request = self.requests.remove(index);
        let was_ended = self.server.ended.contains(&request.hold);
        self.seen.late_renewal |= request.verb == Verb::Renew && was_ended;
        self.seen.late_acquire |= request.verb == Verb::Acquire && was_ended;

        let others = self.server.held.filter(|(who, _)| *who == Who::Other);
        let reply = self.server.apply(flaw, self.now, request);
        self.seen.harm |= others.is_some() && self.server.held != others;

        if self.waits_for == Some(request) {
            self.answer = Some(reply);
        }
    }

    /// Advances the clock by one tick, and removes the holds that have expired at the server.
    fn pass(&mut self) {
        self.now += 1;
        let now = self.now;
        self.server.held = self.server.held.filter(|(_, until)| now < *until);
        self.other = self.other.filter(|until| now < *until);
    }

    /// Advances the clock, times out the pending call, and wakes the slot.
    fn tick(&mut self, flaw: Flaw, late: usize) {
        self.pass();

        let now = self.now;
        if let Some(call) = self.waits_for.take_if(|call| call.at < now) {
            self.seen.timeout = true;
            let was_done = self.answer.take().is_some();
            self.seen.lost_release |= was_done && matches!(call.verb, Verb::Release(_));

            let answer = call.timeout_answer(flaw);
            self.send(SlotEvent::CallFinished {
                call: CallId(call.call),
                response: answer,
            });
        }
        self.send(SlotEvent::Tick);

        let is_late = |sent: &&Sent| self.waits_for != Some(**sent);
        if self.requests.iter().filter(is_late).count() > late {
            // Drop the oldest request, to keep the state space bounded.
            self.requests.remove(0);
        }
    }

    /// Returns whether the drain has finished and nothing of the slot is left in the network or at
    /// the server.
    fn is_finished(&self) -> bool {
        self.is_drained() && self.requests.is_empty() && self.server.ours().is_none()
    }

    fn is_drained(&self) -> bool {
        self.drained.is_some() && self.slot.slot.is_idle()
    }
}

impl Model for Drain {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            now: 0,
            slot: Ours::new(),
            lease: None,
            callers: 0,
            drained: None,
            asked: BTreeMap::new(),
            waits_for: None,
            requests: Vec::new(),
            answer: None,
            server: Server {
                held: None,
                token: 0,
                ended: Vec::new(),
                abandoned: Vec::new(),
            },
            other: None,
            has_taken: false,
            slept: 0,
            seen: Seen::default(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.is_finished() {
            return;
        }

        if state.now < self.end {
            actions.push(Action::Tick);
        }
        if state.now < self.end && state.slept < self.sleep && state.drained.is_none() {
            actions.push(Action::Sleep);
        }

        // A caller that arrives during the drain is refused immediately, which adds no interesting
        // states.
        if state.callers < self.callers && state.drained.is_none() {
            actions.push(Action::Ask);
        }
        if state.believes() {
            actions.push(Action::Release);
        }
        if state.callers > 0 && state.drained.is_none() {
            actions.push(Action::Drain);
        }

        actions.extend((0..state.requests.len()).map(Action::Arrive));
        if state.answer.is_some() {
            actions.push(Action::CallAnswer);
        }
        if state.server.held.is_none() && !state.has_taken {
            actions.push(Action::Take);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();

        match action {
            Action::Ask => {
                state.callers += 1;
                state.send(acquire(state.callers));
            }
            Action::Release => {
                let lease = LeaseRef(state.lease.take()?);
                state.send(SlotEvent::Release {
                    lease,
                    confirm: true,
                });
            }
            Action::Drain => {
                state.drained = Some(state.now);
                state.send(SlotEvent::Shutdown(ShutdownMode::Release));
            }
            Action::Arrive(index) => state.arrive(self.flaw, index),
            Action::CallAnswer => {
                let call = CallId(state.waits_for.take()?.call);
                let answer = state.answer.take()?.answer();
                state.send(SlotEvent::CallFinished {
                    call,
                    response: answer,
                });
            }
            Action::Take => {
                state.has_taken = true;
                state.server.token += 1;
                state.server.held = Some((Who::Other, state.now + TTL));
                state.other = Some(state.now + TTL);
            }
            Action::Tick => state.tick(self.flaw, self.late),
            Action::Sleep => {
                state.slept += 1;
                state.pass();
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |_, state: &State| {
                !(state.believes() && state.other.is_some())
            }),
            Property::always(UNHARMED, |_, state: &State| !state.seen.harm),
            Property::always(GONE, |_, state: &State| {
                !state
                    .server
                    .ended
                    .iter()
                    .any(|hold| state.server.is_of(*hold))
            }),
            Property::always(RELEASED, |_, state: &State| {
                let left = state.server.ours().filter(|_| state.is_drained());
                left.is_none_or(|hold| state.now >= state.asked[&hold] + TTL)
            }),
            Property::always("a drain requests no hold", |_, state: &State| {
                !state.seen.new_call
            }),
            Property::always("a drain finishes in bounded time", |_, state: &State| {
                state
                    .drained
                    .is_none_or(|since| state.now < since + DRAIN || state.slot.slot.is_idle())
            }),
            Property::always(
                "without a fault a drain releases immediately",
                |_, state: &State| {
                    let may_wait = state.seen.timeout || state.waits_for.is_some();
                    state.drained.is_none() || may_wait || state.slot.slot.is_idle()
                },
            ),
            Property::sometimes("a renewal arrives after the release", |_, state: &State| {
                state.seen.late_renewal && state.is_drained()
            }),
            Property::sometimes("an acquire arrives after the drain", |_, state: &State| {
                state.seen.late_acquire && state.is_drained()
            }),
            Property::sometimes("the response to a release is lost", |_, state: &State| {
                state.seen.lost_release && state.other.is_some()
            }),
            Property::sometimes("the last caller is served", |model, state: &State| {
                state.callers == model.callers
                    && state.server.token >= model.callers
                    && state.believes()
            }),
        ]
    }
}

// The names of the properties that the flawed models must violate.
const ONE: &str = "mutual exclusion";

const UNHARMED: &str = "no call changes another owner's hold";

const GONE: &str = "a hold that was released does not come back";

const RELEASED: &str = "after the drain every hold is released or has expired";

const ONE_CALLER: Drain = Drain {
    flaw: Flaw::None,
    callers: 1,
    late: 2,
    sleep: 0,
    end: 7,
};

/// With a second caller, the release of the first hold can include the next acquire, and a caller
/// can still be waiting when the drain starts.
const TWO_CALLERS: Drain = Drain {
    callers: 2,
    late: 1,
    end: 4,
    ..ONE_CALLER
};

/// The process may be suspended for up to one ttl, so that responses can arrive after the deadline.
const ASLEEP: Drain = Drain {
    late: 1,
    sleep: TTL,
    end: 5,
    ..ONE_CALLER
};

/// Explores the whole state space, and asserts that all properties hold.
fn assert_sound(model: Drain) {
    let checker = model.checker().threads(2).spawn_bfs().join();
    eprintln!("{} states", checker.unique_state_count());

    checker.assert_properties();
    assert!(checker.unique_state_count() > 10_000);
}

/// Asserts that the checker finds a violation of `property` in a model with this flaw.
fn assert_found(flaw: Flaw, property: &'static str) {
    let found = HasDiscoveries::AnyOf([property].into());
    let twin = Drain { flaw, ..ONE_CALLER };
    let checker = twin.checker().finish_when(found).spawn_bfs().join();
    checker.assert_any_discovery(property);
}

#[test]
fn renew_release_and_drain_keep_the_laws() {
    assert_sound(ONE_CALLER);
}

#[test]
fn a_second_caller_breaks_no_law() {
    assert_sound(TWO_CALLERS);
}

#[test]
fn a_suspended_process_breaks_no_law() {
    assert_sound(ASLEEP);
}

#[test]
fn a_renewal_that_does_not_compare_the_owner_is_found() {
    assert_found(Flaw::RenewsAnyone, UNHARMED);
}

#[test]
fn a_renewal_that_creates_a_hold_revives_a_released_one() {
    assert_found(Flaw::RenewsEndedHolds, GONE);
}

#[test]
fn a_release_that_does_not_compare_the_owner_is_found() {
    assert_found(Flaw::ReleasesAnyone, UNHARMED);
}

#[test]
fn an_abandonment_that_is_forgotten_lets_a_late_acquire_hold_after_the_drain() {
    assert_found(Flaw::ForgetsAbandonments, RELEASED);
}

#[test]
fn an_unknown_acquire_that_is_not_abandoned_holds_after_the_drain() {
    assert_found(Flaw::TimeoutIsRefusal, RELEASED);
}

#[test]
fn a_renewal_that_counts_without_an_answer_makes_two_believers() {
    assert_found(Flaw::TimeoutIsSuccess, ONE);
}
