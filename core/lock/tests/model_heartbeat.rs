//! A model of the protocol of heartbeats (`pawl_lock::record::heartbeat`): one key that a holder has and a taker wants.
//!
//! Each write may arrive at any later time, or never, and so may its answer. Time is counted in ticks. Both sides read the same
//! clock, because the difference between clocks is the margin of `Deadline`, which the simulation of the backend has.
//!
//! Each variant lacks one safeguard ([`Flaw`]), and the checker must find the violation.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test program")]

use std::collections::BTreeSet;

use stateright::{Checker as _, HasDiscoveries, Model, Property};

const TTL: u8 = 2;

/// The safeguard that is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    None,
    /// The key is taken although the heartbeat can still beat.
    TakesWithoutStopping,
    /// A hold that is written again keeps the number of beats of its first write.
    KeepsOldAnchor,
    /// A hold says how many beats were answered, not how many were sent.
    CountsAnswers,
    /// A beat does not compare the version.
    BeatsAnyVersion,
    /// A stopped heartbeat ends all of its holds at once, whenever they were written.
    EndsAllAtOnce,
    /// A heartbeat is stopped before its ttl has passed.
    StopsEarly,
    /// A missing heartbeat counts as stopped, without a placeholder that must stay silent first.
    TrustsMissingHeartbeat,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    time: u8,
    key: Key,
    heartbeat: Heartbeat,
    wire: BTreeSet<Message>,
    holder: Holder,
    taker: Taker,
    /// Whether somebody may still delete the heartbeat's record.
    may_delete: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Key {
    version: u8,
    is_taken: bool,
    /// How many beats the holder had sent when it wrote the hold; `None` if the hold refers to no heartbeat.
    beats: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Heartbeat {
    version: u8,
    beats: u8,
    is_stopped: bool,
    is_missing: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Message {
    Renew {
        version: u8,
        beats: Option<u8>,
        at: u8,
    },
    Renewed {
        version: u8,
        at: u8,
        is_extended: bool,
    },
    Beat {
        version: u8,
        beats: u8,
        at: u8,
    },
    Beaten {
        version: u8,
        at: u8,
    },
    Stop {
        version: u8,
    },
    Stopped {
        beats: u8,
    },
    /// Creates a placeholder if the heartbeat is missing.
    Placeholder,
    Take {
        version: u8,
        at: u8,
    },
    Taken {
        at: u8,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Holder {
    /// It relies on its hold before this time.
    until: u8,
    /// Whether its heartbeat extends the hold.
    is_extended: bool,
    key: u8,
    heartbeat: u8,
    sent: u8,
    answered: u8,
    /// How often it may still write the hold itself.
    renewals: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Taker {
    /// The key and the heartbeat as they were last seen, and since when.
    key: Option<(Key, u8)>,
    heartbeat: Option<(Heartbeat, u8)>,
    /// The beats of the heartbeat when it was stopped.
    stopped: Option<u8>,
    until: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Action {
    Tick,
    Deliver(Message),
    Renew,
    Beat,
    LookAtKey,
    LookAtHeartbeat,
    Stop,
    Take,
    Delete,
}

struct Heartbeats {
    flaw: Flaw,
    end: u8,
    renewals: u8,
    has_deletion: bool,
}

impl Model for Heartbeats {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            time: 0,
            key: Key {
                version: 1,
                is_taken: false,
                beats: None,
            },
            heartbeat: Heartbeat {
                version: 1,
                beats: 1,
                is_stopped: false,
                is_missing: false,
            },
            may_delete: self.has_deletion,
            wire: BTreeSet::new(),
            holder: Holder {
                until: TTL,
                is_extended: false,
                key: 1,
                heartbeat: 1,
                sent: 1,
                answered: 1,
                renewals: self.renewals,
            },
            taker: Taker {
                key: None,
                heartbeat: None,
                stopped: None,
                until: None,
            },
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let State {
            time,
            holder,
            taker,
            wire,
            ..
        } = state;
        if *time < self.end {
            actions.push(Action::Tick);
        }
        // A message that is never delivered is a lost one.
        actions.extend(wire.iter().copied().map(Action::Deliver));
        if *time < holder.until {
            if holder.renewals > 0 {
                actions.push(Action::Renew);
            }
            if holder.sent < 3 {
                actions.push(Action::Beat);
            }
        }
        if taker.until.is_some() {
            return;
        }
        if state.may_delete {
            actions.push(Action::Delete);
        }
        let is_sent = |is_it: fn(&Message) -> bool| wire.iter().any(is_it);
        if taker.key.map(|(key, _)| key.version) != Some(state.key.version) {
            actions.push(Action::LookAtKey);
        }
        if taker.heartbeat.map(|(heartbeat, _)| heartbeat.version) != Some(state.heartbeat.version)
        {
            actions.push(Action::LookAtHeartbeat);
        }
        let ttl = TTL - u8::from(self.flaw == Flaw::StopsEarly);
        let is_silent = taker
            .heartbeat
            .is_some_and(|(heartbeat, since)| !heartbeat.is_stopped && *time >= since + ttl);
        if is_silent && !is_sent(|message| matches!(message, Message::Stop { .. })) {
            actions.push(Action::Stop);
        }
        let is_over = self.is_over(taker, *time);
        if is_over && !is_sent(|message| matches!(message, Message::Take { .. })) {
            actions.push(Action::Take);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let time = state.time;
        match action {
            Action::Tick => state.time += 1,
            Action::Renew => {
                state.holder.renewals -= 1;
                let beats = match self.flaw {
                    Flaw::KeepsOldAnchor => state.key.beats.or(Some(state.holder.sent)),
                    Flaw::CountsAnswers => Some(state.holder.answered),
                    _ => Some(state.holder.sent),
                };
                state.wire.insert(Message::Renew {
                    version: state.holder.key,
                    beats,
                    at: time,
                });
            }
            Action::Beat => {
                state.holder.sent += 1;
                state.wire.insert(Message::Beat {
                    version: state.holder.heartbeat,
                    beats: state.holder.sent,
                    at: time,
                });
            }
            Action::LookAtKey => state.taker.key = Some((state.key, time)),
            Action::LookAtHeartbeat if state.heartbeat.is_missing => {
                if self.flaw == Flaw::TrustsMissingHeartbeat {
                    state.taker.stopped = Some(0);
                } else {
                    state.wire.insert(Message::Placeholder);
                }
            }
            Action::LookAtHeartbeat => {
                state.taker.heartbeat = Some((state.heartbeat, time));
                if state.heartbeat.is_stopped {
                    state.taker.stopped = Some(state.heartbeat.beats);
                }
            }
            Action::Stop => {
                let version = state.taker.heartbeat?.0.version;
                state.wire.insert(Message::Stop { version });
            }
            Action::Take => {
                let version = state.taker.key?.0.version;
                state.wire.insert(Message::Take { version, at: time });
            }
            Action::Delete => {
                state.may_delete = false;
                state.heartbeat = Heartbeat {
                    version: state.heartbeat.version + 1,
                    beats: 0,
                    is_stopped: false,
                    is_missing: true,
                };
            }
            Action::Deliver(message) => {
                state.wire.remove(&message);
                self.deliver(&mut state, message);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one believer", |_, state: &State| {
                let taker = state.taker.until;
                let is_taker = taker.is_some_and(|until| state.time < until);
                !(state.time < state.holder.until && is_taker)
            }),
            Property::sometimes("the key is taken over", |_, state: &State| {
                state.taker.until.is_some()
            }),
            Property::sometimes("a heartbeat extends a hold", |_, state: &State| {
                let holder = &state.holder;
                holder.until > TTL && holder.is_extended && holder.answered > 1
            }),
        ]
    }
}

impl Heartbeats {
    /// Whether the taker may take the key, by what it has seen.
    fn is_over(&self, taker: &Taker, time: u8) -> bool {
        let Some((key, since)) = taker.key else {
            return false;
        };
        let is_own_over = time >= since + TTL;
        match key.beats {
            _ if key.is_taken => false,
            None => is_own_over,
            Some(_) if self.flaw == Flaw::TakesWithoutStopping => {
                let is_silent = |(_, since)| time >= since + TTL;
                is_own_over && taker.heartbeat.is_some_and(is_silent)
            }
            Some(sent) => taker.stopped.is_some_and(|beats| {
                beats > sent || is_own_over || self.flaw == Flaw::EndsAllAtOnce
            }),
        }
    }

    fn deliver(&self, state: &mut State, message: Message) {
        let time = state.time;
        let State {
            key,
            heartbeat,
            wire,
            holder,
            taker,
            ..
        } = state;
        match message {
            Message::Renew { version, beats, at } if key.version == version => {
                *key = Key {
                    version: version + 1,
                    is_taken: false,
                    beats,
                };
                wire.insert(Message::Renewed {
                    version: version + 1,
                    at,
                    is_extended: beats.is_some(),
                });
            }
            Message::Beat { version, beats, at }
                if heartbeat.version == version || self.flaw == Flaw::BeatsAnyVersion =>
            {
                *heartbeat = Heartbeat {
                    version: heartbeat.version + 1,
                    beats,
                    is_stopped: false,
                    is_missing: false,
                };
                wire.insert(Message::Beaten {
                    version: heartbeat.version,
                    at,
                });
            }
            Message::Stop { version } if heartbeat.version == version => {
                *heartbeat = Heartbeat {
                    version: version + 1,
                    is_stopped: true,
                    ..*heartbeat
                };
                wire.insert(Message::Stopped {
                    beats: heartbeat.beats,
                });
            }
            Message::Placeholder if heartbeat.is_missing => {
                heartbeat.version += 1;
                heartbeat.is_missing = false;
            }
            Message::Take { version, at } if key.version == version => {
                *key = Key {
                    version: version + 1,
                    is_taken: true,
                    beats: None,
                };
                wire.insert(Message::Taken { at });
            }
            // After a conflict the current version is known.
            Message::Renew { .. } if !key.is_taken => holder.key = key.version,
            Message::Beat { .. } if !heartbeat.is_stopped && heartbeat.beats > 0 => {
                holder.heartbeat = heartbeat.version;
            }
            // A lost hold stays lost.
            Message::Renewed {
                version,
                at,
                is_extended,
            } if time < holder.until => {
                holder.key = holder.key.max(version);
                holder.is_extended |= is_extended;
                holder.until = holder.until.max(at + TTL);
            }
            Message::Beaten { version, at } if time < holder.until => {
                holder.heartbeat = holder.heartbeat.max(version);
                holder.answered += 1;
                if holder.is_extended {
                    holder.until = holder.until.max(at + TTL);
                }
            }
            Message::Stopped { beats } => taker.stopped = Some(beats),
            Message::Taken { at } if time < at + TTL => taker.until = Some(at + TTL),
            _ => {}
        }
    }
}

fn is_safe(end: u8, has_deletion: bool) {
    let flaw = Flaw::None;
    let model = Heartbeats {
        flaw,
        end,
        renewals: 1,
        has_deletion,
    };
    let checker = model.checker().threads(2).spawn_bfs().join();
    checker.assert_properties();
}

fn is_found(flaw: Flaw, end: u8) {
    let model = Heartbeats {
        flaw,
        end,
        // Only a hold that is written twice can keep an old number.
        renewals: 1 + u8::from(flaw == Flaw::KeepsOldAnchor),
        has_deletion: flaw == Flaw::TrustsMissingHeartbeat,
    };
    let found = HasDiscoveries::AllOf(["one believer"].into());
    let checker = model.checker().finish_when(found).spawn_bfs().join();
    checker.assert_any_discovery("one believer");
}

#[test]
fn a_hold_on_a_heartbeat_has_one_believer() {
    is_safe(3, false);
}

#[test]
fn a_key_that_is_taken_without_stopping_the_heartbeat_has_two() {
    is_found(Flaw::TakesWithoutStopping, 4);
}

#[test]
fn a_stopped_heartbeat_that_ends_all_holds_at_once_makes_two() {
    is_found(Flaw::EndsAllAtOnce, 4);
}

#[test]
fn a_heartbeat_that_is_stopped_early_makes_two() {
    is_found(Flaw::StopsEarly, 4);
}

#[test]
fn a_missing_heartbeat_that_counts_as_stopped_makes_two_holders() {
    is_found(Flaw::TrustsMissingHeartbeat, 3);
}

/// These take a minute or more.
mod larger_bounds {
    use super::{Flaw, is_found, is_safe};

    #[test]
    fn a_hold_on_a_heartbeat_has_one_believer_for_longer() {
        is_safe(4, false);
    }

    #[test]
    fn a_deleted_heartbeat_makes_no_second_holder() {
        is_safe(3, true);
    }

    #[test]
    fn a_claim_that_keeps_its_first_number_of_beats_has_two() {
        is_found(Flaw::KeepsOldAnchor, 5);
    }

    #[test]
    fn a_claim_that_counts_answered_beats_has_two() {
        is_found(Flaw::CountsAnswers, 5);
    }

    #[test]
    fn a_beat_that_does_not_compare_the_version_makes_two() {
        is_found(Flaw::BeatsAnyVersion, 5);
    }
}
