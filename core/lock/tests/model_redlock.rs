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
    quorum::{Ballot, Quorum, Vote, VoteResult, assign, is_eligible, is_still_valid, raise},
};
use stateright::{Checker as _, HasDiscoveries, Model, Property};

const NODES: usize = 3;
const CLIENTS: usize = 2;
/// The ttl of all holds, in ticks.
const TTL: u8 = 2;
/// The first tick. By then, all nodes have been up long enough for their votes to count.
const START: u8 = 10;
const END: u8 = 14;
/// The node that restarts. All nodes behave identically, so restarting one of them is enough.
const RESTARTING: usize = 2;
/// The node whose clock jumps. It differs from the node that restarts.
const JUMPING: usize = 0;

#[derive(Clone, Copy)]
struct Redlock {
    /// Whether a restarted node's vote counts only once it has been up for longer than the ttl.
    waits_after_restart: bool,
    /// Whether a clock may jump ahead as well as back.
    jumps_ahead: bool,
    /// The maximum number of clock jumps.
    jumps: u8,
    /// The maximum number of restarts.
    restarts: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    now: u8,
    nodes: [Node; NODES],
    clients: [Client; CLIENTS],
    restarts: u8,
    jumps: u8,
    /// The highest token that has been granted.
    token: u64,
    /// Whether a grant's token failed to exceed all earlier ones. Only checked until a node
    /// restarts.
    has_fallen: bool,
    has_renewed: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Node {
    /// The current hold, as `(client, expiry tick, assigned number)`.
    held: Option<(usize, u8, u64)>,
    up_since: u8,
    /// The last number that the node has assigned.
    last: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Client {
    /// The client has not started yet.
    Fresh,
    /// The client is collecting votes.
    Asking {
        start: u8,
        proposed: u64,
        votes: [Option<Reply>; NODES],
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
enum Reply {
    Granted(u64),
    Refused,
    Silent,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    Tick,
    Begin { client: usize, proposed: u64 },
    Ask { client: usize, node: usize },
    Decide { client: usize },
    Renew { client: usize },
    Extend { client: usize, node: usize },
    Renewed { client: usize },
    Release { client: usize },
    Restart { node: usize },
    JumpBack { node: usize },
    JumpAhead { node: usize },
}

fn ttl() -> Ttl {
    Ttl::try_new(Duration::from_secs(u64::from(TTL))).expect("the ttl is in range")
}

fn at(tick: u8) -> Instant {
    Instant::from_nanos(u64::from(tick) * 1_000_000_000)
}

fn token(number: u64) -> BackendToken {
    BackendToken::try_new(number).expect("numbers are small")
}

fn quorum() -> Quorum {
    Quorum::try_new(NODES).expect("three nodes are a valid quorum")
}

fn verdict(votes: &[Option<Reply>; NODES]) -> VoteResult {
    let mut ballot = Ballot::new(quorum());
    for reply in votes.iter().flatten() {
        ballot.count(match reply {
            Reply::Granted(number) => Vote::Granted(token(*number)),
            Reply::Refused => Vote::Refused,
            Reply::Silent => Vote::Silent,
        });
    }
    ballot.result()
}

impl State {
    /// Returns whether the client considers itself the holder.
    fn believes(&self, client: usize) -> bool {
        match self.clients[client] {
            Client::Granted { since, .. } => {
                !Deadline::after(at(since), ttl()).has_passed(at(self.now))
            }
            _ => false,
        }
    }

    /// Removes the client's holds from all nodes.
    fn let_go(&mut self, client: usize) {
        for node in &mut self.nodes {
            if node.held.is_some_and(|(holder, ..)| holder == client) {
                node.held = None;
            }
        }
        self.clients[client] = Client::Done;
    }

    /// Runs the second phase of an acquire, in which each node that granted the hold is requested
    /// to assign the largest number. Returns the token if a majority then agrees on it.
    fn agree(&mut self, client: usize, wanted: u64) -> Option<BackendToken> {
        let mut numbers = Vec::new();
        for node in &mut self.nodes {
            if let Some((holder, until, own)) = node.held
                && holder == client
            {
                let number = raise(node.last, own, wanted);
                node.last = node.last.max(number);
                node.held = Some((holder, until, number));
                numbers.push(token(number));
            }
        }

        quorum().agreed(&numbers)
    }

    /// Finishes an acquire whose votes are decided. Unless it has won in time, the client releases
    /// its holds.
    fn decide(&mut self, client: usize) {
        let Client::Asking { start, votes, .. } = self.clients[client].clone() else {
            return;
        };

        let token = match verdict(&votes) {
            VoteResult::Granted(token) => Some(token),
            VoteResult::Raise(largest) => self.agree(client, largest.get()),
            _ => None,
        };

        match token {
            Some(token) if is_still_valid(at(start), at(self.now), ttl()) => {
                self.has_fallen |= self.restarts == 0 && token.get() <= self.token;
                self.token = self.token.max(token.get());
                self.clients[client] = Client::Granted {
                    since: start,
                    renewal: None,
                };
            }
            _ => self.let_go(client),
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

        if let Client::Granted {
            renewal: Some((_, votes)),
            ..
        } = &mut self.clients[client]
        {
            votes[node] = Some(is_extended);
        }
    }
}

impl Redlock {
    /// Sends an acquire to one node, and records its vote.
    fn ask(self, state: &mut State, client: usize, index: usize) {
        let now = state.now;
        let node = &mut state.nodes[index];

        // Assume the worst case, in which the node reports an uptime that is a second too long.
        let uptime = Duration::from_secs(u64::from(now - node.up_since) + 1);
        let is_counted = !self.waits_after_restart || is_eligible(uptime, ttl());

        let Client::Asking {
            votes, proposed, ..
        } = &mut state.clients[client]
        else {
            return;
        };

        votes[index] = Some(if !is_counted {
            Reply::Silent
        } else if node.held.is_some() {
            Reply::Refused
        } else {
            node.last = assign(node.last, *proposed);
            node.held = Some((client, now + TTL, node.last));
            Reply::Granted(node.last)
        });
    }
}

impl Model for Redlock {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let node = Node {
            held: None,
            up_since: 0,
            last: 0,
        };
        vec![State {
            now: START,
            nodes: [node.clone(), node.clone(), node],
            clients: [Client::Fresh, Client::Fresh],
            restarts: 0,
            jumps: 0,
            token: 0,
            has_fallen: false,
            has_renewed: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.now < END {
            actions.push(Action::Tick);
        }

        for (client, client_state) in state.clients.iter().enumerate() {
            match client_state {
                // The first client starts only at the first tick, because all that matters is the
                // delay between the two. The second client's wall clock is behind, so it proposes a
                // smaller number.
                Client::Fresh if client == 1 || state.now == START => {
                    actions.push(Action::Begin {
                        client,
                        proposed: [4, 1][client],
                    });
                }
                Client::Asking { votes, .. } => {
                    if verdict(votes) == VoteResult::Undecided {
                        let open = (0..NODES).filter(|node| votes[*node].is_none());
                        actions.extend(open.map(|node| Action::Ask { client, node }));
                    } else {
                        actions.push(Action::Decide { client });
                    }
                }
                Client::Granted { renewal: None, .. } => {
                    actions.push(Action::Release { client });
                    if client == 0 && !state.has_renewed {
                        actions.push(Action::Renew { client });
                    }
                }
                Client::Granted {
                    renewal: Some((_, votes)),
                    ..
                } => {
                    let extended = votes.iter().flatten().filter(|vote| **vote).count();
                    if quorum().is_majority(extended) {
                        actions.push(Action::Renewed { client });
                    } else {
                        let open = (0..NODES).filter(|node| votes[*node].is_none());
                        actions.extend(open.map(|node| Action::Extend { client, node }));
                    }
                }
                Client::Fresh | Client::Lost | Client::Done => {}
            }
        }

        if state.restarts < self.restarts {
            actions.push(Action::Restart { node: RESTARTING });
        }
        if state.jumps < self.jumps && state.nodes[JUMPING].held.is_some() {
            actions.push(Action::JumpBack { node: JUMPING });
            if self.jumps_ahead {
                actions.push(Action::JumpAhead { node: JUMPING });
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();

        match action {
            Action::Tick => {
                state.now += 1;
                for node in &mut state.nodes {
                    if node.held.is_some_and(|(_, until, _)| until <= state.now) {
                        node.held = None;
                    }
                }

                for client in 0..CLIENTS {
                    if matches!(state.clients[client], Client::Granted { .. })
                        && !state.believes(client)
                    {
                        state.clients[client] = Client::Lost;
                    }
                }
            }
            Action::Begin { client, proposed } => {
                state.clients[client] = Client::Asking {
                    start: state.now,
                    proposed,
                    votes: [None; NODES],
                };
            }
            Action::Ask { client, node } => self.ask(&mut state, client, node),
            Action::Decide { client } => state.decide(client),
            Action::Renew { client } => {
                let now = state.now;
                if let Client::Granted { renewal, .. } = &mut state.clients[client] {
                    *renewal = Some((now, [None; NODES]));
                    state.has_renewed = true;
                }
            }
            Action::Extend { client, node } => state.extend(client, node),
            Action::Renewed { client } => {
                if let Client::Granted { since, renewal } = &mut state.clients[client]
                    && let Some((start, _)) = renewal.take()
                {
                    *since = start;
                }
            }
            Action::Release { client } => state.let_go(client),
            Action::Restart { node } => {
                state.restarts += 1;
                state.nodes[node] = Node {
                    held: None,
                    up_since: state.now,
                    last: 0,
                };
            }
            Action::JumpBack { node } => {
                state.jumps += 1;
                if let Some((_, until, _)) = &mut state.nodes[node].held {
                    *until += 1;
                }
            }
            Action::JumpAhead { node } => {
                state.jumps += 1;
                state.nodes[node].held = None;
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("mutual exclusion", |_, state: &State| {
                (0..CLIENTS)
                    .filter(|client| state.believes(*client))
                    .count()
                    <= 1
            }),
            Property::always("tokens increase", |_, state: &State| !state.has_fallen),
            Property::sometimes("a renewed hold is released", |_, state: &State| {
                state.has_renewed && state.clients[0] == Client::Done
            }),
            Property::sometimes(
                "a hold follows an expiry and a restart",
                |_, state: &State| {
                    state.restarts > 0 && state.believes(1) && state.clients[0] == Client::Lost
                },
            ),
        ]
    }
}

const SOUND: Redlock = Redlock {
    waits_after_restart: true,
    jumps_ahead: false,
    jumps: 0,
    restarts: 1,
};

#[test]
fn there_is_one_believer_and_tokens_climb() {
    let checker = SOUND.checker().threads(2).spawn_bfs().join();

    checker.assert_properties();
    eprintln!("{} states", checker.unique_state_count());
    assert!(checker.unique_state_count() > 10_000);
}

#[test]
fn a_clock_that_is_set_back_breaks_no_law() {
    let model = Redlock {
        jumps: 1,
        restarts: 0,
        ..SOUND
    };

    let checker = model.checker().threads(2).spawn_bfs().join();
    checker.assert_no_discovery("mutual exclusion");
    checker.assert_no_discovery("tokens increase");
    checker.assert_any_discovery("a renewed hold is released");
    assert!(checker.unique_state_count() > 10_000);
}

#[test]
fn a_node_that_counts_at_once_after_its_restart_makes_two_believers() {
    let twin = Redlock {
        waits_after_restart: false,
        ..SOUND
    };

    let found = HasDiscoveries::AnyFailures;
    let checker = twin.checker().finish_when(found).spawn_bfs().join();
    checker.assert_any_discovery("mutual exclusion");
}

#[test]
fn a_node_whose_clock_jumps_ahead_makes_two_believers() {
    let twin = Redlock {
        jumps_ahead: true,
        jumps: 1,
        restarts: 0,
        ..SOUND
    };

    let found = HasDiscoveries::AnyFailures;
    let checker = twin.checker().finish_when(found).spawn_bfs().join();
    checker.assert_any_discovery("mutual exclusion");
}
