//! A model check of fencing tokens. The n-th lease of a hold, counting from 0, gets the token
//! `backend_token * 1024 + n`, where `backend_token` is the backend's token for that hold.
//!
//! As long as the backend token increases with each hold, the fencing tokens are unique and
//! increase in the order of their grants. If it does not, for example because the backend has lost
//! both its data and its clock, a fencing token can be repeated.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use pawl_lock::token::{BackendToken, TOKENS_PER_MILLISECOND};
use stateright::{Checker as _, Model, Property};

/// The maximum number of holds on one path through the model.
const MAX_HOLDS: usize = 3;
/// The maximum number of leases on one path through the model.
const MAX_GRANTS: usize = 6;
/// The backend's last token at the start, and again after it has lost its data.
const INITIAL_BACKEND_TOKEN: u64 = 5;

struct TokenModel {
    /// Whether the backend's tokens always increase.
    backend_tokens_increase: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct TokenState {
    /// The last token that the backend assigned.
    last_backend_token: u64,
    hold_count: usize,
    /// The backend token of the current hold, and the number of leases that the hold has served.
    hold: Option<(u64, u16)>,
    /// The tokens of all leases, in the order in which they were granted.
    granted: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TokenAction {
    /// Acquires a hold whose backend token exceeds the previous one by this amount.
    Acquire(u64),
    /// Grants a lease from the hold.
    GrantLease,
    /// Skips ahead until the hold has only `remaining` tokens left. The tokens in between add no
    /// interesting states.
    SkipTokens { remaining: u16 },
    /// Ends the hold.
    Release,
    /// The backend loses its last token, and starts again from [`INITIAL_BACKEND_TOKEN`].
    LoseData,
}

impl Model for TokenModel {
    type State = TokenState;
    type Action = TokenAction;

    fn init_states(&self) -> Vec<TokenState> {
        vec![TokenState {
            last_backend_token: INITIAL_BACKEND_TOKEN,
            hold_count: 0,
            hold: None,
            granted: Vec::new(),
        }]
    }

    fn actions(&self, state: &TokenState, actions: &mut Vec<TokenAction>) {
        match state.hold {
            None if state.hold_count < MAX_HOLDS => {
                actions.extend([TokenAction::Acquire(1), TokenAction::Acquire(3)]);
                if !self.backend_tokens_increase
                    && state.last_backend_token != INITIAL_BACKEND_TOKEN
                {
                    actions.push(TokenAction::LoseData);
                }
            }
            None => {}
            Some((_, served)) => {
                actions.push(TokenAction::Release);
                if state.granted.len() < MAX_GRANTS {
                    actions.push(TokenAction::GrantLease);
                    if served < TOKENS_PER_MILLISECOND - 2 {
                        actions.push(TokenAction::SkipTokens { remaining: 1 });
                    }
                }
            }
        }
    }

    fn next_state(&self, last: &TokenState, action: TokenAction) -> Option<TokenState> {
        let mut state = last.clone();

        match action {
            TokenAction::Acquire(increment) => {
                state.last_backend_token += increment;
                state.hold_count += 1;
                state.hold = Some((state.last_backend_token, 0));
            }
            TokenAction::GrantLease => {
                let (token, served) = state.hold?;
                let backend_token = BackendToken::try_new(token).ok()?;
                // If the hold has run out of tokens, this action is impossible, and the model must
                // acquire a new hold.
                let fencing_token = backend_token.fencing_token(served)?;
                state.granted.push(fencing_token.get());
                state.hold = Some((token, served + 1));
            }
            TokenAction::SkipTokens { remaining } => {
                let (token, _) = state.hold?;
                state.hold = Some((token, TOKENS_PER_MILLISECOND - remaining));
            }
            TokenAction::Release => state.hold = None,
            TokenAction::LoseData => state.last_backend_token = INITIAL_BACKEND_TOKEN,
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("tokens increase", |_, state: &TokenState| {
                state.granted.is_sorted_by(|one, next| one < next)
            }),
            Property::sometimes("a hold serves its last lease", |_, state: &TokenState| {
                let last = u64::from(TOKENS_PER_MILLISECOND) - 1;
                state.granted.iter().any(|token| token % 1024 == last)
            }),
            Property::sometimes(
                "consecutive holds have adjacent tokens",
                |_, state: &TokenState| {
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
fn tokens_increase_across_holds() {
    let checker = TokenModel {
        backend_tokens_increase: true,
    }
    .checker()
    .spawn_bfs()
    .join();
    checker.assert_properties();
    assert!(checker.unique_state_count() > 100);
}

#[test]
fn non_increasing_backend_token_breaks_the_order() {
    let checker = TokenModel {
        backend_tokens_increase: false,
    }
    .checker()
    .spawn_bfs()
    .join();
    checker.assert_any_discovery("tokens increase");
}
