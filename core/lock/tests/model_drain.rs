//! A model of renewal, release and drain of one hold, with a backend that answers late or never.
//!
//! The slot is the real one. Each of its calls may reach the server at any later time, even after the slot's timeout,
//! or never; its answer may be lost. The process may be suspended. Between any two steps another owner may acquire a
//! free key. A tick is a second, and a call times out at the next tick.
//!
//! Each variant lacks one safeguard ([`Flaw`]), and the checker must find the violation.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test program")]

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

const TTL: u8 = 3;

/// The longest drain, whatever the backend does: twice the ttl, because a call may arrive as late as the ttl allows,
/// plus the timeout of the last call.
const DRAIN: u8 = 2 * TTL + 1;

/// The safeguard that is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    None,
    /// A renewal does not compare the owner.
    RenewsAnyone,
    /// A renewal creates a hold if there is none.
    RenewsEndedHolds,
    /// A release does not compare the owner.
    ReleasesAnyone,
    /// An abandonment does not block an acquire that arrives after it.
    ForgetsAbandonments,
    /// An acquire without an answer counts as refused.
    TimeoutIsRefusal,
    /// A renewal without an answer counts as successful.
    TimeoutIsSuccess,
}

#[derive(Clone, Copy)]
struct Drain {
    flaw: Flaw,
    /// The number of callers of the slot.
    callers: u64,
    /// The largest number of timed-out requests that may still be in flight.
    late: usize,
    /// How many ticks the process may be suspended for in total before it drains.
    sleep: u8,
    end: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    now: u8,
    slot: Ours,
    /// The last lease that the slot granted.
    lease: Option<u64>,
    callers: u64,
    /// When the drain began.
    drained: Option<u8>,
    /// When the slot last called the backend to acquire or renew each hold.
    asked: BTreeMap<HoldId, u8>,
    /// The call whose answer the slot waits for.
    waits_for: Option<Sent>,
    /// The requests in flight.
    requests: Vec<Sent>,
    /// The answer in flight.
    answer: Option<Reply>,
    server: Server,
    /// Until when the other owner relies on its lock.
    other: Option<u8>,
    has_taken: bool,
    slept: u8,
    seen: Seen,
}

/// Events that have occurred on the way to a state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "a list of events")]
struct Seen {
    /// The slot requested a hold after the drain began.
    new_call: bool,
    /// A call timed out.
    timeout: bool,
    /// A call of the slot changed the other owner's hold.
    harm: bool,
    /// A renewal arrived after its hold was released.
    late_renewal: bool,
    /// An acquire arrived after its attempt was abandoned.
    late_acquire: bool,
    /// A release succeeded, but its answer was lost.
    lost_release: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    /// A caller requests the lock, without a timeout.
    Ask,
    Release,
    Drain,
    /// The request with this index arrives at the server.
    Arrive(usize),
    CallAnswer,
    Take,
    Tick,
    /// A tick while the process is suspended.
    Sleep,
}

impl State {
    /// Sends an event to the slot, and puts its calls in flight.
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

    fn believes(&self) -> bool {
        let lease = self.lease.map(LeaseRef);
        let view = lease.and_then(|lease| self.slot.slot.lease(at(self.now), lease));
        view.is_some_and(|view| matches!(view.state, LeaseState::Held | LeaseState::Uncertain))
    }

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

    fn pass(&mut self) {
        self.now += 1;
        let now = self.now;
        self.server.held = self.server.held.filter(|(_, until)| now < *until);
        self.other = self.other.filter(|until| now < *until);
    }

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
            // The oldest one is lost.
            self.requests.remove(0);
        }
    }

    /// Whether no further event can affect this slot.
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
        // Callers that arrive after the drain are refused at once, which adds no states worth checking.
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
            Property::always("a drain ends", |_, state: &State| {
                state
                    .drained
                    .is_none_or(|since| state.now < since + DRAIN || state.slot.slot.is_idle())
            }),
            Property::always(
                "without a fault a drain releases at once",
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
            Property::sometimes("a release's answer is lost", |_, state: &State| {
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

const ONE: &str = "one believer";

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

/// The second caller's attempt is part of the release of the first one's hold, or the caller still waits when the drain
/// begins.
const TWO_CALLERS: Drain = Drain {
    callers: 2,
    late: 1,
    end: 4,
    ..ONE_CALLER
};

/// The process may be suspended for up to a whole ttl, so that answers arrive after the deadline.
const ASLEEP: Drain = Drain {
    late: 1,
    sleep: TTL,
    end: 5,
    ..ONE_CALLER
};

fn assert_sound(model: Drain) {
    let checker = model.checker().threads(2).spawn_bfs().join();
    eprintln!("{} states", checker.unique_state_count());
    checker.assert_properties();
    assert!(checker.unique_state_count() > 10_000);
}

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
