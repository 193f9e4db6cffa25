//! A model check of fencing tokens. The n-th lease of a hold gets the token `T * 1024 + n`, where
//! `T` is the backend's token for that hold.
//!
//! As long as `T` increases with each hold, the tokens are unique and increase in the order of
//! their grants. If it does not, for example because the backend has lost both its data and its
//! clock, a token can be repeated.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use pawl_lock::token::{BackendToken, LEASES_PER_HOLD};
use stateright::{Checker as _, Model, Property};

/// The maximum number of holds on one path through the model.
const HOLDS: usize = 3;
/// The maximum number of leases on one path through the model.
const GRANTS: usize = 6;

struct Tokens {
    /// Whether the backend's tokens always increase.
    climbs: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    /// The last `T` that the backend assigned.
    last: u64,
    holds: usize,
    /// The `T` of the current hold, and the number of leases that it has served.
    hold: Option<(u64, u16)>,
    /// The tokens of all leases, in the order in which they were granted.
    granted: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    /// Acquires a hold whose `T` exceeds the previous one by this amount.
    Take(u64),
    /// Grants a lease from the hold.
    Serve,
    /// Skips ahead until the hold has only `remaining` tokens left. The tokens in between add no
    /// interesting states.
    ServeMost { left: u16 },
    /// Ends the hold.
    End,
    /// The backend loses its last `T`, and starts again from the initial value.
    Forget,
}

impl Model for Tokens {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            last: 5,
            holds: 0,
            hold: None,
            granted: Vec::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        match state.hold {
            None if state.holds < HOLDS => {
                actions.extend([Action::Take(1), Action::Take(3)]);
                if !self.climbs && state.last != 5 {
                    actions.push(Action::Forget);
                }
            }
            None => {}
            Some((_, served)) => {
                actions.push(Action::End);
                if state.granted.len() < GRANTS {
                    actions.push(Action::Serve);
                    if served < LEASES_PER_HOLD - 2 {
                        actions.push(Action::ServeMost { left: 1 });
                    }
                }
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();

        match action {
            Action::Take(by) => {
                state.last += by;
                state.holds += 1;
                state.hold = Some((state.last, 0));
            }
            Action::Serve => {
                let (token, served) = state.hold?;
                let backend = BackendToken::try_new(token).ok()?;
                // This returns `None` if the hold has run out of tokens, so the model must acquire
                // a new hold.
                let lease = backend.lease(served)?;
                state.granted.push(lease.get());
                state.hold = Some((token, served + 1));
            }
            Action::ServeMost { left } => {
                let (token, _) = state.hold?;
                state.hold = Some((token, LEASES_PER_HOLD - left));
            }
            Action::End => state.hold = None,
            Action::Forget => state.last = 5,
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("tokens increase", |_, state: &State| {
                state.granted.is_sorted_by(|one, next| one < next)
            }),
            Property::sometimes("a hold serves its last lease", |_, state: &State| {
                let last = u64::from(LEASES_PER_HOLD) - 1;
                state.granted.iter().any(|token| token % 1024 == last)
            }),
            Property::sometimes(
                "consecutive holds have adjacent tokens",
                |_, state: &State| {
                    state
                        .granted
                        .windows(2)
                        .any(|pair| pair[0] + 1 == pair[1] && pair[1] % 1024 == 0)
                },
            ),
        ]
    }
}

#[test]
fn tokens_climb_over_changes_of_the_hold() {
    let checker = Tokens { climbs: true }.checker().spawn_bfs().join();
    checker.assert_properties();
    assert!(checker.unique_state_count() > 100);
}

#[test]
fn a_backend_token_that_does_not_increase_breaks_the_order() {
    let checker = Tokens { climbs: false }.checker().spawn_bfs().join();
    checker.assert_any_discovery("tokens increase");
}
