//! A model check of the heartbeat protocol in `pawl_lock::record::heartbeat`. A *holder* has the
//! key, and a *contender* tries to take it over.
//!
//! Every write and every response may arrive at any later time, or never. Time is counted in ticks.
//! Both sides read the same clock: differences between real clocks are covered by the margin of
//! `Deadline`, which the backend's simulation tests.
//!
//! To show that the model can detect bugs, each [`ModelFlaw`] removes one safeguard, and the
//! checker must find the resulting violation.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use std::collections::BTreeSet;

use stateright::{Checker as _, HasDiscoveries, Model, Property};

/// The ttl of the hold and of its heartbeat, in ticks.
const TTL: u8 = 2;

/// A safeguard that is deliberately removed from the model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    None,
    /// The contender takes the key without first stopping the heartbeat.
    TakesWithoutStopping,
    /// When the holder rewrites its hold, it keeps the beat count of the first write.
    KeepsOldAnchor,
    /// A hold stores the number of acknowledged beats instead of the number of beats sent.
    CountsAnswers,
    /// A beat is written without checking the record's version.
    BeatsAnyVersion,
    /// Stopping a heartbeat immediately ends all of its holds, even those written after the last
    /// beat.
    EndsAllAtOnce,
    /// The contender stops a heartbeat before its ttl has passed.
    StopsEarly,
    /// The contender treats a missing heartbeat as stopped, instead of writing a placeholder and
    /// waiting for the ttl.
    TrustsMissingHeartbeat,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    time: u8,
    key: Key,
    heartbeat: Heartbeat,
    /// The requests and responses in flight.
    wire: BTreeSet<Message>,
    holder: Holder,
    taker: Taker,
    /// Whether the heartbeat record may still be deleted. This happens at most once.
    may_delete: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Key {
    version: u8,
    is_taken: bool,
    /// The number of beats that the holder had sent when it wrote the hold, or `None` if the hold
    /// does not refer to a heartbeat.
    beats: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Heartbeat {
    version: u8,
    beats: u8,
    is_stopped: bool,
    is_missing: bool,
}

/// A write to the store, or the response to a successful write. In a write, `version` is the
/// version that the record must have. `sent_at` is the tick at which the write was sent.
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
    /// The holder relies on its hold until this tick.
    until: u8,
    /// Whether the hold refers to the heartbeat, so that beats extend it.
    is_extended: bool,
    key: u8,
    heartbeat: u8,
    sent: u8,
    answered: u8,
    /// How many more times the holder may renew the hold by writing the lock record.
    renewals: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Taker {
    /// The last observed lock record, and the tick at which it was observed.
    key: Option<(Key, u8)>,
    /// The last observed heartbeat, and the tick at which it was observed.
    heartbeat: Option<(Heartbeat, u8)>,
    /// The heartbeat's beat count at the time it was stopped.
    stopped: Option<u8>,
    /// If the contender has taken the key, the tick until which it relies on its hold.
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
    /// The tick at which time stops.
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

        // Lost messages need no action of their own, because a message may never be delivered.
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
            Property::always("mutual exclusion", |_, state: &State| {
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
    /// Returns whether the contender's observations show that the hold has expired.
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
            // If the stopped heartbeat had no beat after the hold was written, the hold lasts for
            // its own ttl.
            Some(sent) => taker.stopped.is_some_and(|beats| {
                beats > sent || is_own_over || self.flaw == Flaw::EndsAllAtOnce
            }),
        }
    }

    /// Applies a write to the store, or passes a response to its recipient.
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
            // Writes succeed only if the record still has the expected version.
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

            // After a conflict, the holder learns the record's current version.
            Message::Renew { .. } if !key.is_taken => holder.key = key.version,
            Message::Beat { .. } if !heartbeat.is_stopped && heartbeat.beats > 0 => {
                holder.heartbeat = heartbeat.version;
            }

            _ => Self::deliver_response(time, holder, taker, message),
        }
    }

    /// Handles the response to a successful write, and ignores any other message.
    fn deliver_response(time: u8, holder: &mut Holder, contender: &mut Taker, message: Message) {
        match message {
            // The holder ignores responses that arrive after its deadline, because a lost hold
            // stays lost.
            Message::Renewed {
                version,
                at: sent_at,
                is_extended: uses_heartbeat,
            } if time < holder.until => {
                holder.key = holder.key.max(version);
                holder.is_extended |= uses_heartbeat;
                holder.until = holder.until.max(sent_at + TTL);
            }
            Message::Beaten {
                version,
                at: sent_at,
            } if time < holder.until => {
                holder.heartbeat = holder.heartbeat.max(version);
                holder.answered += 1;
                if holder.is_extended {
                    holder.until = holder.until.max(sent_at + TTL);
                }
            }
            Message::Stopped { beats } => contender.stopped = Some(beats),
            Message::Taken { at: sent_at } if time < sent_at + TTL => {
                contender.until = Some(sent_at + TTL);
            }
            _ => {}
        }
    }
}

/// Explores the whole state space of the correct protocol, and asserts that all properties hold.
fn is_safe(end: u8, has_deletion: bool) {
    let model = Heartbeats {
        flaw: Flaw::None,
        end,
        renewals: 1,
        has_deletion,
    };

    let checker = model.checker().threads(2).spawn_bfs().join();
    checker.assert_properties();
}

/// Asserts that the checker finds two simultaneous holders in a model with this flaw.
fn is_found(flaw: Flaw, end: u8) {
    let model = Heartbeats {
        flaw,
        end,
        // A stale beat count requires that the hold is written twice.
        renewals: 1 + u8::from(flaw == Flaw::KeepsOldAnchor),
        has_deletion: flaw == Flaw::TrustsMissingHeartbeat,
    };

    let found = HasDiscoveries::AllOf(["mutual exclusion"].into());
    let checker = model.checker().finish_when(found).spawn_bfs().join();
    checker.assert_any_discovery("mutual exclusion");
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

/// Checks with larger state spaces, which take a minute or more.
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
