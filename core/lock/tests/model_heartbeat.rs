//! A model check of the design of heartbeats, as `pawl_lock::record::heartbeat` describes it. A
//! *holder* has the key, and a *contender* tries to take it over.
//!
//! The model runs no code of the product, so it cannot find a bug in that code. The simulation in
//! `backends/src/cas/tests.rs` runs the real records.
//!
//! Every write and every response may arrive at any later time, or never. Time is counted in ticks.
//! Both sides read the same clock. Differences between real clocks are covered by the margin of
//! `Deadline`, which is tested by the backend's own simulation.
//!
//! To show that the model can detect bugs, each [`ModelFlaw`] removes one safeguard, and the
//! checker must find the resulting violation.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use std::collections::BTreeSet;

use stateright::{Checker as _, HasDiscoveries, Model, Property};

/// The ttl of the hold and of its heartbeat, in ticks.
const TTL: u8 = 2;

/// The beat count at which the holder stops sending beats, to keep the state space bounded.
const MAX_BEATS: u8 = 3;

/// A safeguard that is deliberately removed from the model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ModelFlaw {
    None,
    /// The contender takes the key without first stopping the heartbeat.
    TakesWithoutStopping,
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
struct ProtocolState {
    time: u8,
    key: StoredKey,
    heartbeat: StoredHeartbeat,
    /// The requests and responses in flight.
    in_flight: BTreeSet<StoreMessage>,
    holder: HolderState,
    contender: ContenderState,
    /// Whether the heartbeat record may still be deleted. This happens at most once.
    may_delete: bool,
}

/// The key's lock record in the store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct StoredKey {
    version: u8,
    /// Whether the contender has taken the key over.
    is_taken: bool,
    /// Whether the hold refers to the heartbeat.
    uses_heartbeat: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct StoredHeartbeat {
    version: u8,
    beats: u8,
    is_stopped: bool,
    is_missing: bool,
}

/// A write to the store, or the response to a successful write. In a write, `version` is the
/// version that the record must have. `sent_at` is the tick at which the write was sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum StoreMessage {
    Renew {
        version: u8,
        sent_at: u8,
    },
    Renewed {
        version: u8,
        sent_at: u8,
        uses_heartbeat: bool,
    },
    Beat {
        version: u8,
        beats: u8,
        sent_at: u8,
    },
    BeatAcknowledged {
        version: u8,
        sent_at: u8,
    },
    Stop {
        version: u8,
    },
    Stopped,
    /// Creates a placeholder if the heartbeat is missing.
    Placeholder,
    Take {
        version: u8,
        sent_at: u8,
    },
    Taken {
        sent_at: u8,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct HolderState {
    /// The holder relies on its hold until this tick.
    valid_until: u8,
    /// Whether the hold refers to the heartbeat, so that beats extend it.
    uses_heartbeat: bool,
    key_version: u8,
    heartbeat_version: u8,
    beats_sent: u8,
    beats_acknowledged: u8,
    /// How many more times the holder may renew the hold by writing the lock record.
    remaining_renewals: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct ContenderState {
    /// The last observed lock record, and the tick at which it was observed.
    key: Option<(StoredKey, u8)>,
    /// The last observed heartbeat, and the tick at which it was observed.
    heartbeat: Option<(StoredHeartbeat, u8)>,
    /// Whether the contender knows that the heartbeat is stopped.
    is_heartbeat_stopped: bool,
    /// If the contender has taken the key, the tick until which it relies on its hold.
    valid_until: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ProtocolAction {
    Tick,
    Deliver(StoreMessage),
    Renew,
    Beat,
    ReadKey,
    ReadHeartbeat,
    Stop,
    Take,
    Delete,
}

struct HeartbeatModel {
    flaw: ModelFlaw,
    /// The tick at which time stops.
    last_tick: u8,
    /// How many times the holder may renew the hold by writing the lock record.
    max_renewals: u8,
    /// Whether the heartbeat record may be deleted, as a sweep would do.
    allows_deletion: bool,
}

impl Model for HeartbeatModel {
    type State = ProtocolState;
    type Action = ProtocolAction;

    fn init_states(&self) -> Vec<ProtocolState> {
        vec![ProtocolState {
            time: 0,
            key: StoredKey {
                version: 1,
                is_taken: false,
                uses_heartbeat: false,
            },
            heartbeat: StoredHeartbeat {
                version: 1,
                beats: 1,
                is_stopped: false,
                is_missing: false,
            },
            may_delete: self.allows_deletion,
            in_flight: BTreeSet::new(),
            holder: HolderState {
                valid_until: TTL,
                uses_heartbeat: false,
                key_version: 1,
                heartbeat_version: 1,
                beats_sent: 1,
                beats_acknowledged: 1,
                remaining_renewals: self.max_renewals,
            },
            contender: ContenderState {
                key: None,
                heartbeat: None,
                is_heartbeat_stopped: false,
                valid_until: None,
            },
        }]
    }

    fn actions(&self, state: &ProtocolState, actions: &mut Vec<ProtocolAction>) {
        let ProtocolState {
            time,
            holder,
            contender,
            in_flight,
            ..
        } = state;

        if *time < self.last_tick {
            actions.push(ProtocolAction::Tick);
        }

        // Lost messages need no action of their own, because a message may never be delivered.
        actions.extend(in_flight.iter().copied().map(ProtocolAction::Deliver));

        if *time < holder.valid_until {
            if holder.remaining_renewals > 0 {
                actions.push(ProtocolAction::Renew);
            }
            if holder.beats_sent < MAX_BEATS {
                actions.push(ProtocolAction::Beat);
            }
        }

        if contender.valid_until.is_some() {
            return;
        }
        if state.may_delete {
            actions.push(ProtocolAction::Delete);
        }

        let is_in_flight = |predicate: fn(&StoreMessage) -> bool| in_flight.iter().any(predicate);
        if contender.key.map(|(key, _)| key.version) != Some(state.key.version) {
            actions.push(ProtocolAction::ReadKey);
        }
        if contender.heartbeat.map(|(heartbeat, _)| heartbeat.version)
            != Some(state.heartbeat.version)
        {
            actions.push(ProtocolAction::ReadHeartbeat);
        }

        let ttl = TTL - u8::from(self.flaw == ModelFlaw::StopsEarly);
        let is_stale = contender
            .heartbeat
            .is_some_and(|(heartbeat, since)| !heartbeat.is_stopped && *time >= since + ttl);
        if is_stale && !is_in_flight(|message| matches!(message, StoreMessage::Stop { .. })) {
            actions.push(ProtocolAction::Stop);
        }

        let is_expired = self.is_hold_expired(contender, *time);
        if is_expired && !is_in_flight(|message| matches!(message, StoreMessage::Take { .. })) {
            actions.push(ProtocolAction::Take);
        }
    }

    fn next_state(&self, last: &ProtocolState, action: ProtocolAction) -> Option<ProtocolState> {
        let mut state = last.clone();
        let time = state.time;

        match action {
            ProtocolAction::Tick => state.time += 1,
            ProtocolAction::Renew => {
                state.holder.remaining_renewals -= 1;
                state.in_flight.insert(StoreMessage::Renew {
                    version: state.holder.key_version,
                    sent_at: time,
                });
            }
            ProtocolAction::Beat => {
                state.holder.beats_sent += 1;
                state.in_flight.insert(StoreMessage::Beat {
                    version: state.holder.heartbeat_version,
                    beats: state.holder.beats_sent,
                    sent_at: time,
                });
            }
            ProtocolAction::ReadKey => state.contender.key = Some((state.key, time)),
            ProtocolAction::ReadHeartbeat if state.heartbeat.is_missing => {
                if self.flaw == ModelFlaw::TrustsMissingHeartbeat {
                    state.contender.is_heartbeat_stopped = true;
                } else {
                    state.in_flight.insert(StoreMessage::Placeholder);
                }
            }
            ProtocolAction::ReadHeartbeat => {
                state.contender.heartbeat = Some((state.heartbeat, time));
                if state.heartbeat.is_stopped {
                    state.contender.is_heartbeat_stopped = true;
                }
            }
            ProtocolAction::Stop => {
                let (heartbeat, _) = state.contender.heartbeat?;
                let version = heartbeat.version;
                state.in_flight.insert(StoreMessage::Stop { version });
            }
            ProtocolAction::Take => {
                let (key, _) = state.contender.key?;
                let version = key.version;
                state.in_flight.insert(StoreMessage::Take {
                    version,
                    sent_at: time,
                });
            }
            ProtocolAction::Delete => {
                state.may_delete = false;
                state.heartbeat = StoredHeartbeat {
                    version: state.heartbeat.version + 1,
                    beats: 0,
                    is_stopped: false,
                    is_missing: true,
                };
            }
            ProtocolAction::Deliver(message) => {
                state.in_flight.remove(&message);
                self.deliver(&mut state, message);
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("mutual exclusion", |_, state: &ProtocolState| {
                let contender_until = state.contender.valid_until;
                let is_contender_holding = contender_until.is_some_and(|until| state.time < until);
                !(state.time < state.holder.valid_until && is_contender_holding)
            }),
            Property::sometimes("the key is taken over", |_, state: &ProtocolState| {
                state.contender.valid_until.is_some()
            }),
            Property::sometimes("a heartbeat extends a hold", |_, state: &ProtocolState| {
                let holder = &state.holder;
                holder.valid_until > TTL && holder.uses_heartbeat && holder.beats_acknowledged > 1
            }),
        ]
    }
}

impl HeartbeatModel {
    /// Returns whether the contender's observations show that the hold has expired.
    fn is_hold_expired(&self, contender: &ContenderState, time: u8) -> bool {
        let Some((key, since)) = contender.key else {
            return false;
        };

        let has_own_ttl_passed = time >= since + TTL;
        if key.is_taken {
            return false;
        }
        if !key.uses_heartbeat {
            return has_own_ttl_passed;
        }

        match self.flaw {
            ModelFlaw::TakesWithoutStopping => {
                let is_stale = |(_, since)| time >= since + TTL;
                has_own_ttl_passed && contender.heartbeat.is_some_and(is_stale)
            }
            ModelFlaw::EndsAllAtOnce => contender.is_heartbeat_stopped,
            _ => has_own_ttl_passed && contender.is_heartbeat_stopped,
        }
    }

    /// Applies a write to the store, or passes a response to its recipient.
    fn deliver(&self, state: &mut ProtocolState, message: StoreMessage) {
        let time = state.time;
        let ProtocolState {
            key,
            heartbeat,
            in_flight,
            holder,
            contender,
            ..
        } = state;

        match message {
            // Writes succeed only if the record still has the expected version.
            StoreMessage::Renew { version, sent_at } if key.version == version => {
                *key = StoredKey {
                    version: version + 1,
                    is_taken: false,
                    uses_heartbeat: true,
                };
                in_flight.insert(StoreMessage::Renewed {
                    version: version + 1,
                    sent_at,
                    uses_heartbeat: true,
                });
            }
            StoreMessage::Beat {
                version,
                beats,
                sent_at,
            } if heartbeat.version == version || self.flaw == ModelFlaw::BeatsAnyVersion => {
                *heartbeat = StoredHeartbeat {
                    version: heartbeat.version + 1,
                    beats,
                    is_stopped: false,
                    is_missing: false,
                };
                in_flight.insert(StoreMessage::BeatAcknowledged {
                    version: heartbeat.version,
                    sent_at,
                });
            }
            StoreMessage::Stop { version } if heartbeat.version == version => {
                *heartbeat = StoredHeartbeat {
                    version: version + 1,
                    is_stopped: true,
                    ..*heartbeat
                };
                in_flight.insert(StoreMessage::Stopped);
            }
            StoreMessage::Placeholder if heartbeat.is_missing => {
                heartbeat.version += 1;
                heartbeat.is_missing = false;
            }
            StoreMessage::Take { version, sent_at } if key.version == version => {
                *key = StoredKey {
                    version: version + 1,
                    is_taken: true,
                    uses_heartbeat: false,
                };
                in_flight.insert(StoreMessage::Taken { sent_at });
            }

            // After a conflict, the holder learns the record's current version.
            StoreMessage::Renew { .. } if !key.is_taken => holder.key_version = key.version,
            StoreMessage::Beat { .. } if !heartbeat.is_stopped && heartbeat.beats > 0 => {
                holder.heartbeat_version = heartbeat.version;
            }

            _ => Self::deliver_response(time, holder, contender, message),
        }
    }

    /// Handles the response to a successful write, and ignores any other message.
    fn deliver_response(
        time: u8,
        holder: &mut HolderState,
        contender: &mut ContenderState,
        message: StoreMessage,
    ) {
        match message {
            // The holder ignores responses that arrive after its deadline, because a lost hold
            // stays lost.
            StoreMessage::Renewed {
                version,
                sent_at,
                uses_heartbeat,
            } if time < holder.valid_until => {
                holder.key_version = holder.key_version.max(version);
                holder.uses_heartbeat |= uses_heartbeat;
                holder.valid_until = holder.valid_until.max(sent_at + TTL);
            }
            StoreMessage::BeatAcknowledged { version, sent_at } if time < holder.valid_until => {
                holder.heartbeat_version = holder.heartbeat_version.max(version);
                holder.beats_acknowledged += 1;
                if holder.uses_heartbeat {
                    holder.valid_until = holder.valid_until.max(sent_at + TTL);
                }
            }
            StoreMessage::Stopped => contender.is_heartbeat_stopped = true,
            StoreMessage::Taken { sent_at } if time < sent_at + TTL => {
                contender.valid_until = Some(sent_at + TTL);
            }
            _ => {}
        }
    }
}

const BASE_MODEL: HeartbeatModel = HeartbeatModel {
    flaw: ModelFlaw::None,
    last_tick: 3,
    max_renewals: 1,
    allows_deletion: false,
};

/// Explores the whole state space, and asserts that all properties hold.
fn assert_properties_hold(model: HeartbeatModel) {
    let checker = model.checker().threads(2).spawn_bfs().join();
    checker.assert_properties();
}

/// Asserts that the checker finds two simultaneous holders by `last_tick`, in a model with this
/// flaw.
fn assert_violation_found(flaw: ModelFlaw, last_tick: u8) {
    let model = HeartbeatModel {
        flaw,
        last_tick,
        max_renewals: 1,
        allows_deletion: flaw == ModelFlaw::TrustsMissingHeartbeat,
    };

    let stop_condition = HasDiscoveries::AllOf(["mutual exclusion"].into());
    let checker = model
        .checker()
        .finish_when(stop_condition)
        .spawn_bfs()
        .join();
    checker.assert_any_discovery("mutual exclusion");
}

#[test]
fn heartbeats_preserve_mutual_exclusion() {
    assert_properties_hold(BASE_MODEL);
}

#[test]
fn taking_the_key_without_stopping_the_heartbeat_breaks_mutual_exclusion() {
    assert_violation_found(ModelFlaw::TakesWithoutStopping, 4);
}

#[test]
fn ending_all_holds_of_a_stopped_heartbeat_breaks_mutual_exclusion() {
    assert_violation_found(ModelFlaw::EndsAllAtOnce, 4);
}

#[test]
fn stopping_a_heartbeat_early_breaks_mutual_exclusion() {
    assert_violation_found(ModelFlaw::StopsEarly, 4);
}

#[test]
fn treating_a_missing_heartbeat_as_stopped_breaks_mutual_exclusion() {
    assert_violation_found(ModelFlaw::TrustsMissingHeartbeat, 3);
}

/// Checks with larger state spaces, which take a minute or more.
mod larger_bounds {
    use super::{
        BASE_MODEL, HeartbeatModel, ModelFlaw, assert_properties_hold, assert_violation_found,
    };

    #[test]
    #[ignore = "takes a minute or more"]
    fn heartbeats_preserve_mutual_exclusion_over_more_ticks() {
        assert_properties_hold(HeartbeatModel {
            last_tick: 4,
            ..BASE_MODEL
        });
    }

    #[test]
    #[ignore = "takes a minute or more"]
    fn deleting_a_heartbeat_preserves_mutual_exclusion() {
        assert_properties_hold(HeartbeatModel {
            allows_deletion: true,
            ..BASE_MODEL
        });
    }

    #[test]
    #[ignore = "takes a minute or more"]
    fn beating_without_a_version_check_breaks_mutual_exclusion() {
        assert_violation_found(ModelFlaw::BeatsAnyVersion, 5);
    }
}
