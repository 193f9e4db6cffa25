//! A model check of fenced writes. Clients increment a value under a lock, while their leases
//! expire, they pause, and their writes arrive late.
//!
//! If the resource checks fencing tokens, no accepted write is lost. If it does not, a client that
//! read an older value can overwrite a newer one.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use stateright::{Checker as _, Model, Property};

const CLIENTS: usize = 2;
/// The number of leases that each client may acquire.
const LEASES_PER_CLIENT: u8 = 2;

struct FenceModel {
    /// Whether the resource checks fencing tokens.
    checks_tokens: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct FenceState {
    /// The holder according to the lock service. The lease can expire there without the client
    /// noticing.
    holder: Option<usize>,
    /// The last token that was granted.
    last_token: u8,
    clients: [Client; CLIENTS],
    /// The value of the resource, which each write is meant to increment.
    value: u8,
    /// The highest token that the resource has seen.
    highest_token: u8,
    /// The number of accepted writes.
    accepted_writes: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Client {
    remaining_leases: u8,
    step: ClientStep,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ClientStep {
    Idle,
    Holding {
        token: u8,
    },
    /// The client has read the value. It may pause for any time before it writes the incremented
    /// one.
    Read {
        token: u8,
        value: u8,
    },
    /// The write is in flight.
    Sent {
        token: u8,
        value: u8,
    },
}

/// A step of the model. The number is the index of the client that takes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FenceAction {
    Acquire(usize),
    Read(usize),
    SendWrite(usize),
    ApplyWrite(usize),
    /// The lease expires at the lock service.
    Expire,
}

impl Model for FenceModel {
    type State = FenceState;
    type Action = FenceAction;

    fn init_states(&self) -> Vec<FenceState> {
        let client = Client {
            remaining_leases: LEASES_PER_CLIENT,
            step: ClientStep::Idle,
        };
        vec![FenceState {
            holder: None,
            last_token: 0,
            clients: [client.clone(), client],
            value: 0,
            highest_token: 0,
            accepted_writes: 0,
        }]
    }

    fn actions(&self, state: &FenceState, actions: &mut Vec<FenceAction>) {
        for (id, client) in state.clients.iter().enumerate() {
            match client.step {
                ClientStep::Idle if state.holder.is_none() && client.remaining_leases > 0 => {
                    actions.push(FenceAction::Acquire(id));
                }
                ClientStep::Idle => {}
                ClientStep::Holding { .. } => actions.push(FenceAction::Read(id)),
                ClientStep::Read { .. } => actions.push(FenceAction::SendWrite(id)),
                ClientStep::Sent { .. } => actions.push(FenceAction::ApplyWrite(id)),
            }
        }

        if state.holder.is_some() {
            actions.push(FenceAction::Expire);
        }
    }

    fn next_state(&self, last: &FenceState, action: FenceAction) -> Option<FenceState> {
        let mut state = last.clone();
        match action {
            FenceAction::Acquire(id) => {
                state.last_token += 1;
                state.holder = Some(id);
                state.clients[id].remaining_leases -= 1;
                state.clients[id].step = ClientStep::Holding {
                    token: state.last_token,
                };
            }
            FenceAction::Read(id) => {
                let ClientStep::Holding { token } = state.clients[id].step else {
                    return None;
                };
                // A read also presents its token, so that the resource rejects writes with older
                // tokens from then on.
                if self.checks_tokens && token < state.highest_token {
                    state.clients[id].step = ClientStep::Idle;
                } else {
                    state.highest_token = state.highest_token.max(token);
                    let value = state.value;
                    state.clients[id].step = ClientStep::Read { token, value };
                }
            }
            FenceAction::SendWrite(id) => {
                let ClientStep::Read { token, value } = state.clients[id].step else {
                    return None;
                };

                state.clients[id].step = ClientStep::Sent {
                    token,
                    value: value + 1,
                };
            }
            FenceAction::ApplyWrite(id) => {
                let ClientStep::Sent { token, value } = state.clients[id].step else {
                    return None;
                };

                if !self.checks_tokens || token >= state.highest_token {
                    state.highest_token = state.highest_token.max(token);
                    state.value = value;
                    state.accepted_writes += 1;
                }

                state.clients[id].step = ClientStep::Idle;
                if state.holder == Some(id) {
                    state.holder = None;
                }
            }
            FenceAction::Expire => state.holder = None,
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no update is lost", |_, state: &FenceState| {
                state.value == state.accepted_writes
            }),
            // The following states must be reachable, or the model would prove nothing.
            Property::sometimes("all leases are used", |_, state: &FenceState| {
                state
                    .clients
                    .iter()
                    .all(|client| client.remaining_leases == 0)
                    && state
                        .clients
                        .iter()
                        .all(|client| client.step == ClientStep::Idle)
            }),
            Property::sometimes(
                "a lease ends without an accepted write",
                |_, state: &FenceState| {
                    state.last_token > state.accepted_writes
                        && state
                            .clients
                            .iter()
                            .all(|client| client.step == ClientStep::Idle)
                },
            ),
        ]
    }
}

#[test]
fn no_update_is_lost_with_fencing() {
    let checker = FenceModel {
        checks_tokens: true,
    }
    .checker()
    .spawn_bfs()
    .join();
    checker.assert_properties();
    assert!(
        checker.unique_state_count() > 100,
        "{}",
        checker.unique_state_count()
    );
}

#[test]
fn an_update_is_lost_without_fencing() {
    let checker = FenceModel {
        checks_tokens: false,
    }
    .checker()
    .spawn_bfs()
    .join();
    checker.assert_any_discovery("no update is lost");
}
