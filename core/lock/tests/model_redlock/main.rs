//! A model check of Redlock, using the rules in `pawl_lock::quorum`.
//!
//! Two clients acquire, renew and release a key on three nodes. Meanwhile holds expire, a node
//! restarts without its data, a clock jumps, and clients pause, because time may pass between any
//! two steps. One tick is one second. A client sends its requests to the nodes one at a time, in
//! any order, and evaluates the votes at any later time.
//!
//! In two variants of the model, the checker must find two simultaneous holders: if a node's vote
//! counts immediately after its restart, and if a node's clock jumps ahead. The latter is a known
//! limit of Redlock (see `docs/backends/redlock.md`).

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use std::time::Duration;

use pawl_lock::{
    BackendToken, Deadline, Instant, Ttl,
    quorum::{Ballot, Quorum, Vote, VoteResult, is_eligible, is_still_valid},
};
use stateright::{Checker as _, HasDiscoveries, Model, Property};

use node::{assign, raise};

mod node;
mod repairs;

const NODES: usize = 3;
const CLIENTS: usize = 2;
/// The ttl of all holds, in ticks.
const TTL: u8 = 2;
/// The first tick. By then, all nodes have been up long enough for their votes to count.
const FIRST_TICK: u8 = 10;
const LAST_TICK: u8 = 14;
/// The node that restarts. All nodes behave identically, so restarting one of them is enough.
const RESTARTING_NODE: usize = 2;
/// The node whose clock jumps. It differs from the node that restarts.
const JUMPING_NODE: usize = 0;
/// The number that each client proposes as its token, which stands for its wall clock. The second
/// client's clock is behind.
const PROPOSED_NUMBERS: [u64; CLIENTS] = [4, 1];

#[derive(Clone, Copy)]
struct RedlockModel {
    /// Whether a restarted node's vote counts only once it has been up for longer than the ttl.
    waits_after_restart: bool,
    /// Whether a clock may jump ahead as well as back.
    may_jump_ahead: bool,
    /// The maximum number of clock jumps.
    max_jumps: u8,
    /// The maximum number of restarts.
    max_restarts: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct RedlockState {
    now: u8,
    nodes: [RedisNode; NODES],
    clients: [ClientState; CLIENTS],
    restarts: u8,
    jumps: u8,
    /// The highest token that has been granted.
    highest_token: u64,
    /// Whether a grant's token failed to exceed all earlier ones. Only checked until a node
    /// restarts.
    has_token_regressed: bool,
    has_renewed: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct RedisNode {
    /// The current hold, as `(client, expiry tick, number)`. The number is the node's candidate for
    /// the hold's token.
    held: Option<(usize, u8, u64)>,
    up_since: u8,
    /// The last number that the node has assigned.
    last_number: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum ClientState {
    /// The client has not started yet.
    NotStarted,
    /// The client is collecting votes.
    Acquiring {
        start: u8,
        proposed: u64,
        votes: [Option<NodeReply>; NODES],
    },
    /// The client holds the lock.
    Granted {
        /// The start of the acquire or renewal from which the deadline counts.
        since: u8,
        /// The renewal in progress: its start, and whether each node has extended the hold.
        renewal: Option<(u8, [Option<bool>; NODES])>,
    },
    /// The deadline has passed. The client leaves its holds to expire at the nodes.
    Lost,
    /// The client has released its holds.
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum NodeReply {
    Granted(u64),
    Refused,
    Silent,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RedlockAction {
    Tick,
    StartAcquire { client: usize, proposed: u64 },
    RequestVote { client: usize, node: usize },
    Decide { client: usize },
    StartRenewal { client: usize },
    Extend { client: usize, node: usize },
    FinishRenewal { client: usize },
    Release { client: usize },
    Restart { node: usize },
    JumpBack { node: usize },
    JumpAhead { node: usize },
}

fn ttl() -> Ttl {
    Ttl::try_new(Duration::from_secs(u64::from(TTL))).expect("the ttl is in range")
}

fn instant_at(tick: u8) -> Instant {
    Instant::from_nanos(u64::from(tick) * 1_000_000_000)
}

fn token(number: u64) -> BackendToken {
    BackendToken::try_new(number).expect("numbers are small")
}

fn quorum() -> Quorum {
    Quorum::try_new(NODES).expect("three nodes are a valid quorum")
}

fn vote_result(votes: &[Option<NodeReply>; NODES]) -> VoteResult {
    let mut ballot = Ballot::new(quorum());
    for reply in votes.iter().flatten() {
        ballot.add_vote(match reply {
            NodeReply::Granted(number) => Vote::Granted(token(*number)),
            NodeReply::Refused => Vote::Refused,
            NodeReply::Silent => Vote::Silent,
        });
    }
    ballot.result()
}

impl RedlockState {
    /// Returns whether the client considers itself the holder.
    fn is_holder(&self, client: usize) -> bool {
        match self.clients[client] {
            ClientState::Granted { since, .. } => {
                !Deadline::after(instant_at(since), ttl()).has_passed(instant_at(self.now))
            }
            _ => false,
        }
    }

    /// Removes the client's holds from all nodes.
    fn release(&mut self, client: usize) {
        for node in &mut self.nodes {
            if node.held.is_some_and(|(holder, ..)| holder == client) {
                node.held = None;
            }
        }
        self.clients[client] = ClientState::Done;
    }

    /// Runs the second phase of an acquire, which is needed if the nodes assigned different
    /// numbers. Each node that granted the hold is requested to raise its number to `requested`.
    /// Returns the token if a majority then agrees on it.
    fn raise_token(&mut self, client: usize, requested: u64) -> Option<BackendToken> {
        let mut numbers = Vec::new();
        for node in &mut self.nodes {
            if let Some((holder, until, current)) = node.held
                && holder == client
            {
                let number = raise(node.last_number, current, requested);
                node.last_number = node.last_number.max(number);
                node.held = Some((holder, until, number));
                numbers.push(token(number));
            }
        }

        quorum().agreed_token(&numbers)
    }

    /// Finishes an acquire whose votes are decided. The client becomes the holder if it has a
    /// majority and its deadline has not passed. Otherwise it releases its holds.
    fn decide(&mut self, client: usize) {
        let ClientState::Acquiring { start, votes, .. } = self.clients[client].clone() else {
            return;
        };

        let token = match vote_result(&votes) {
            VoteResult::Granted(token) => Some(token),
            VoteResult::TokensDiffer(largest) => self.raise_token(client, largest.millis()),
            _ => None,
        };

        match token {
            Some(token) if is_still_valid(instant_at(start), instant_at(self.now), ttl()) => {
                self.has_token_regressed |=
                    self.restarts == 0 && token.millis() <= self.highest_token;
                self.highest_token = self.highest_token.max(token.millis());
                self.clients[client] = ClientState::Granted {
                    since: start,
                    renewal: None,
                };
            }
            _ => self.release(client),
        }
    }

    /// Sends a renewal to one node, and records the response.
    fn extend(&mut self, client: usize, node: usize) {
        let is_extended = match &mut self.nodes[node].held {
            Some((holder, until, _)) if *holder == client => {
                *until = (*until).max(self.now + TTL);
                true
            }
            _ => false,
        };

        if let ClientState::Granted {
            renewal: Some((_, votes)),
            ..
        } = &mut self.clients[client]
        {
            votes[node] = Some(is_extended);
        }
    }
}

impl RedlockModel {
    /// Sends an acquire to one node, and records its vote.
    fn request_vote(self, state: &mut RedlockState, client: usize, index: usize) {
        let now = state.now;
        let node = &mut state.nodes[index];

        // Assume the worst case, in which the node reports an uptime that is a second too long.
        let uptime = Duration::from_secs(u64::from(now - node.up_since) + 1);
        let is_counted = !self.waits_after_restart || is_eligible(uptime, ttl());

        let ClientState::Acquiring {
            votes, proposed, ..
        } = &mut state.clients[client]
        else {
            return;
        };

        votes[index] = Some(if !is_counted {
            NodeReply::Silent
        } else if node.held.is_some() {
            NodeReply::Refused
        } else {
            node.last_number = assign(node.last_number, *proposed);
            node.held = Some((client, now + TTL, node.last_number));
            NodeReply::Granted(node.last_number)
        });
    }
}

impl Model for RedlockModel {
    type State = RedlockState;
    type Action = RedlockAction;

    fn init_states(&self) -> Vec<RedlockState> {
        let node = RedisNode {
            held: None,
            up_since: 0,
            last_number: 0,
        };
        vec![RedlockState {
            now: FIRST_TICK,
            nodes: [node.clone(), node.clone(), node],
            clients: [ClientState::NotStarted, ClientState::NotStarted],
            restarts: 0,
            jumps: 0,
            highest_token: 0,
            has_token_regressed: false,
            has_renewed: false,
        }]
    }

    fn actions(&self, state: &RedlockState, actions: &mut Vec<RedlockAction>) {
        if state.now < LAST_TICK {
            actions.push(RedlockAction::Tick);
        }

        for (client, client_state) in state.clients.iter().enumerate() {
            match client_state {
                // The first client starts only at the first tick, because all that matters is the
                // delay between the two clients.
                ClientState::NotStarted if client == 1 || state.now == FIRST_TICK => {
                    actions.push(RedlockAction::StartAcquire {
                        client,
                        proposed: PROPOSED_NUMBERS[client],
                    });
                }
                ClientState::Acquiring { votes, .. } => {
                    if vote_result(votes) == VoteResult::Undecided {
                        let pending = (0..NODES).filter(|node| votes[*node].is_none());
                        actions.extend(
                            pending.map(|node| RedlockAction::RequestVote { client, node }),
                        );
                    } else {
                        actions.push(RedlockAction::Decide { client });
                    }
                }
                ClientState::Granted { renewal: None, .. } => {
                    actions.push(RedlockAction::Release { client });
                    if client == 0 && !state.has_renewed {
                        actions.push(RedlockAction::StartRenewal { client });
                    }
                }
                ClientState::Granted {
                    renewal: Some((_, votes)),
                    ..
                } => {
                    let extended = votes.iter().flatten().filter(|vote| **vote).count();
                    if quorum().is_majority(extended) {
                        actions.push(RedlockAction::FinishRenewal { client });
                    } else {
                        let pending = (0..NODES).filter(|node| votes[*node].is_none());
                        actions.extend(pending.map(|node| RedlockAction::Extend { client, node }));
                    }
                }
                ClientState::NotStarted | ClientState::Lost | ClientState::Done => {}
            }
        }

        if state.restarts < self.max_restarts {
            actions.push(RedlockAction::Restart {
                node: RESTARTING_NODE,
            });
        }
        if state.jumps < self.max_jumps && state.nodes[JUMPING_NODE].held.is_some() {
            actions.push(RedlockAction::JumpBack { node: JUMPING_NODE });
            if self.may_jump_ahead {
                actions.push(RedlockAction::JumpAhead { node: JUMPING_NODE });
            }
        }
    }

    fn next_state(&self, last: &RedlockState, action: RedlockAction) -> Option<RedlockState> {
        let mut state = last.clone();

        match action {
            RedlockAction::Tick => {
                state.now += 1;
                for node in &mut state.nodes {
                    if node.held.is_some_and(|(_, until, _)| until <= state.now) {
                        node.held = None;
                    }
                }

                for client in 0..CLIENTS {
                    if matches!(state.clients[client], ClientState::Granted { .. })
                        && !state.is_holder(client)
                    {
                        state.clients[client] = ClientState::Lost;
                    }
                }
            }
            RedlockAction::StartAcquire { client, proposed } => {
                state.clients[client] = ClientState::Acquiring {
                    start: state.now,
                    proposed,
                    votes: [None; NODES],
                };
            }
            RedlockAction::RequestVote { client, node } => {
                self.request_vote(&mut state, client, node);
            }
            RedlockAction::Decide { client } => state.decide(client),
            RedlockAction::StartRenewal { client } => {
                let now = state.now;
                if let ClientState::Granted { renewal, .. } = &mut state.clients[client] {
                    *renewal = Some((now, [None; NODES]));
                    state.has_renewed = true;
                }
            }
            RedlockAction::Extend { client, node } => state.extend(client, node),
            RedlockAction::FinishRenewal { client } => {
                if let ClientState::Granted { since, renewal } = &mut state.clients[client]
                    && let Some((start, _)) = renewal.take()
                {
                    *since = start;
                }
            }
            RedlockAction::Release { client } => state.release(client),
            RedlockAction::Restart { node } => {
                state.restarts += 1;
                state.nodes[node] = RedisNode {
                    held: None,
                    up_since: state.now,
                    last_number: 0,
                };
            }
            RedlockAction::JumpBack { node } => {
                state.jumps += 1;
                // With its clock set back, the node keeps the hold for longer.
                if let Some((_, until, _)) = &mut state.nodes[node].held {
                    *until += 1;
                }
            }
            RedlockAction::JumpAhead { node } => {
                state.jumps += 1;
                // With its clock set ahead, the node considers the hold expired.
                state.nodes[node].held = None;
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("mutual exclusion", |_, state: &RedlockState| {
                (0..CLIENTS)
                    .filter(|client| state.is_holder(*client))
                    .count()
                    <= 1
            }),
            Property::always("tokens increase", |_, state: &RedlockState| {
                !state.has_token_regressed
            }),
            Property::sometimes("a renewed hold is released", |_, state: &RedlockState| {
                state.has_renewed && state.clients[0] == ClientState::Done
            }),
            Property::sometimes(
                "a hold follows an expiry and a restart",
                |_, state: &RedlockState| {
                    state.restarts > 0
                        && state.is_holder(1)
                        && state.clients[0] == ClientState::Lost
                },
            ),
        ]
    }
}

const BASE_MODEL: RedlockModel = RedlockModel {
    waits_after_restart: true,
    may_jump_ahead: false,
    max_jumps: 0,
    max_restarts: 1,
};

#[test]
fn mutual_exclusion_holds_and_tokens_increase() {
    let checker = BASE_MODEL.checker().threads(2).spawn_bfs().join();

    checker.assert_properties();
    eprintln!("{} states", checker.unique_state_count());
    assert!(checker.unique_state_count() > 10_000);
}

#[test]
fn invariants_hold_if_a_clock_jumps_back() {
    let model = RedlockModel {
        max_jumps: 1,
        max_restarts: 0,
        ..BASE_MODEL
    };

    let checker = model.checker().threads(2).spawn_bfs().join();
    checker.assert_no_discovery("mutual exclusion");
    checker.assert_no_discovery("tokens increase");
    checker.assert_any_discovery("a renewed hold is released");
    assert!(checker.unique_state_count() > 10_000);
}

#[test]
fn counting_a_node_right_after_its_restart_breaks_mutual_exclusion() {
    let model = RedlockModel {
        waits_after_restart: false,
        ..BASE_MODEL
    };

    let stop_condition = HasDiscoveries::AnyFailures;
    let checker = model
        .checker()
        .finish_when(stop_condition)
        .spawn_bfs()
        .join();
    checker.assert_any_discovery("mutual exclusion");
}

#[test]
fn clock_that_jumps_ahead_breaks_mutual_exclusion() {
    let model = RedlockModel {
        may_jump_ahead: true,
        max_jumps: 1,
        max_restarts: 0,
        ..BASE_MODEL
    };

    let stop_condition = HasDiscoveries::AnyFailures;
    let checker = model
        .checker()
        .finish_when(stop_condition)
        .spawn_bfs()
        .join();
    checker.assert_any_discovery("mutual exclusion");
}
