//! A model check of [marks](pawl_lock::mark), on a single server and on Redlock.
//!
//! Leases of one key follow each other. The other models show that they do not overlap, and this
//! one assumes it. A lease either runs an occurrence and marks it as done, or forgets the mark. It
//! can end at any step, by a release or by expiry. A change that was sent stays in the network
//! forever, so each node may receive it at any time, several times, or never. On Redlock, the
//! acquire of its hold may be delayed along with it.
//!
//! Entries do not expire here. Each safeguard has a twin without it, which must fail.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use pawl_lock::{
    Occurrence,
    mark::{OccurrenceDigest, OccurrenceList},
};
use stateright::{Checker, Model, Property};

/// How many occurrences a mark lists.
const LIST_BOUND: usize = 2;
/// One more occurrence than a mark can list.
const OCCURRENCES: usize = LIST_BOUND + 1;

const NO_REPEATED_RUN: &str = "an occurrence that is known to be done does not start";
const NO_FALSE_SKIP: &str = "only an occurrence that has succeeded since the last forget is listed";
const NO_LISTED_RUN: &str = "a single server does not list the occurrence that is running";
const NO_FALSE_REFUSAL: &str = "a waiter whose occurrence is known to be done is not refused";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Servers {
    /// One server that keeps its data.
    Single,
    /// Three nodes that keep their data. Any of them may fail to respond to a read.
    RedlockWithSilentNodes,
    /// Three nodes that respond to every read. One of them may restart without its data.
    RedlockWithDataLoss,
}

/// A safeguard that is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    /// A waiter relies on what it read before it queued.
    NoCheckAfterGrant,
    /// A waiter is refused without another read.
    NoCheckBeforeRefusal,
    /// A node adds an occurrence without checking the hold.
    AddIgnoresHold,
    /// A node forgets the mark without checking the hold.
    ForgetIgnoresHold,
    /// The hold of a lease also serves the next lease.
    UnsealedHold,
    /// A node accepts a change although it has applied one with a larger token.
    NoTokenCheck,
    /// One node is enough to confirm an occurrence.
    AddNeedsOneNode,
    /// A majority is enough to confirm a forget.
    ForgetNeedsMajority,
    /// An occurrence is done only if a majority lists it.
    DoneNeedsMajority,
    /// One node is enough to report that an occurrence is not done.
    NotDoneNeedsOneNode,
    /// A read does not wait for the other nodes once a majority has responded.
    ReadStopsAtMajority,
}

struct MarkModel {
    servers: Servers,
    flaw: Option<Flaw>,
    /// How many changes may be sent. Leases that send none are not limited.
    max_changes: usize,
    digests: [OccurrenceDigest; OCCURRENCES],
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct MarkState {
    /// The nodes are interchangeable, so they are kept sorted to reduce the number of states.
    nodes: Vec<Node>,
    /// The changes that were sent. The index of a change serves as the token of its lease.
    changes: Vec<Change>,
    lease: Lease,
    /// The occurrence of the caller that waits for the key.
    waiter: Option<usize>,
    /// The property that the last step has violated.
    violation: Option<&'static str>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
struct Node {
    /// The id of the current lease's hold, if this node has granted it.
    hold: Option<usize>,
    list: OccurrenceList<LIST_BOUND>,
    /// The token of the last change that this node has applied.
    last_token: usize,
    /// The changes that this node has confirmed to their senders, as a bit set.
    confirmed: u8,
    /// If the node has restarted, how many changes had been sent by then. They can no longer reach
    /// it, because its connections have ended.
    restarted_after: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Change {
    Add(usize),
    Forget,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Lease {
    None,
    /// The lease was granted, and its occurrence has not been checked yet.
    Granted(usize),
    Running(usize),
    /// The lease has sent its change.
    Changing,
}

/// A step of the model. `nodes` is a bit set of the nodes that take part in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MarkAction {
    /// A caller reads the mark, finds that its occurrence is not done, and queues.
    Queue {
        occurrence: usize,
        nodes: u8,
    },
    /// The waiter's time is up, and it is refused unless the mark lists its occurrence.
    Refuse {
        nodes: u8,
    },
    Grant {
        nodes: u8,
    },
    /// The lease reads the mark, and starts its run if the occurrence is not done.
    Start {
        nodes: u8,
    },
    /// The run succeeds, and its lease sends the change.
    Succeed,
    /// Another caller acquires the key, and sends a forget.
    Forget {
        nodes: u8,
    },
    Deliver {
        token: usize,
        node: usize,
    },
    /// The lease ends, and so does its hold.
    EndLease,
    /// A node restarts without its data. It takes part in no hold that it may have forgotten, so
    /// the model restarts it only between two leases.
    Restart {
        node: usize,
    },
}

impl MarkModel {
    fn new(servers: Servers, flaw: Option<Flaw>) -> Self {
        Self {
            servers,
            flaw,
            max_changes: match servers {
                Servers::Single => 4,
                Servers::RedlockWithSilentNodes => 3,
                Servers::RedlockWithDataLoss => 2,
            },
            digests: std::array::from_fn(|index| {
                OccurrenceDigest::of(&Occurrence::try_new(&index.to_string()).unwrap())
            }),
        }
    }

    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn node_count(&self) -> usize {
        if self.servers == Servers::Single {
            1
        } else {
            3
        }
    }

    fn majority(&self) -> usize {
        self.node_count() / 2 + 1
    }

    /// Returns every set of at least `min` nodes.
    fn node_sets(&self, min: usize) -> impl Iterator<Item = u8> + Clone {
        (1..1_u8 << self.node_count()).filter(move |set| set.count_ones() as usize >= min)
    }

    /// Returns the sets of nodes on whose responses a read may be decided.
    fn read_sets(&self) -> impl Iterator<Item = u8> + Clone {
        self.node_sets(match self.servers {
            Servers::RedlockWithSilentNodes => 1,
            _ if self.has(Flaw::ReadStopsAtMajority) => self.majority(),
            _ => self.node_count(),
        })
    }

    /// Returns the id of the hold that serves the lease with this token.
    fn hold_of(&self, token: usize) -> usize {
        if self.has(Flaw::UnsealedHold) {
            0
        } else {
            token
        }
    }

    fn is_listed(&self, node: &Node, occurrence: usize) -> bool {
        node.list.contains(self.digests[occurrence], 0)
    }

    /// Returns whether a read reports that the occurrence is not done. Otherwise it reports that
    /// the occurrence is done, or it fails.
    fn reads_not_done(&self, state: &MarkState, occurrence: usize, nodes: u8) -> bool {
        let listing = (0..self.node_count())
            .filter(|index| nodes & 1 << index != 0)
            .filter(|index| self.is_listed(&state.nodes[*index], occurrence))
            .count();
        let is_done = if self.has(Flaw::DoneNeedsMajority) {
            listing >= self.majority()
        } else {
            listing > 0
        };

        let has_majority = nodes.count_ones() as usize >= self.majority();
        !is_done && (has_majority || self.has(Flaw::NotDoneNeedsOneNode))
    }

    /// Returns whether enough nodes have confirmed a change for its caller to get a 204.
    fn is_acknowledged(&self, state: &MarkState, token: usize) -> bool {
        let needed = match state.changes[token] {
            Change::Add(_) if self.has(Flaw::AddNeedsOneNode) => 1,
            Change::Forget if !self.has(Flaw::ForgetNeedsMajority) => self.node_count(),
            _ => self.majority(),
        };

        let nodes = state.nodes.iter();
        nodes
            .filter(|node| node.confirmed & 1 << token != 0)
            .count()
            >= needed
    }

    /// Returns whether the occurrence must be skipped: it was acknowledged, nobody has tried to
    /// forget it, and it is among the last [`LIST_BOUND`] successes.
    fn is_known_done(&self, state: &MarkState, occurrence: usize) -> bool {
        let newest_first = state.changes.iter().enumerate().rev();
        newest_first
            .take(LIST_BOUND)
            .take_while(|(_, change)| **change != Change::Forget)
            .any(|(token, change)| {
                *change == Change::Add(occurrence) && self.is_acknowledged(state, token)
            })
    }

    /// Returns whether the occurrence may be skipped: it has succeeded, and no later forget was
    /// acknowledged.
    fn may_be_done(&self, state: &MarkState, occurrence: usize) -> bool {
        let newest_first = state.changes.iter().enumerate().rev();
        newest_first
            .take_while(|(token, change)| {
                **change != Change::Forget || !self.is_acknowledged(state, *token)
            })
            .any(|(_, change)| *change == Change::Add(occurrence))
    }

    /// Grants the next lease's hold on a set of nodes.
    fn grant(&self, state: &mut MarkState, nodes: u8) {
        let hold = self.hold_of(state.changes.len());
        for (index, node) in state.nodes.iter_mut().enumerate() {
            node.hold = (nodes & 1 << index != 0).then_some(hold);
        }
    }

    /// Applies a change on one node. Returns `None` if the node does not accept it.
    fn deliver(&self, node: &mut Node, token: usize, change: Change) -> Option<()> {
        let is_redlock = self.servers != Servers::Single;
        let has_hold = match node.hold {
            Some(hold) => hold == self.hold_of(token),
            // The other nodes may have granted the hold long ago, while its acquire reaches this
            // node only now.
            None => is_redlock,
        };
        let ignores_hold = self.has(match change {
            Change::Add(_) => Flaw::AddIgnoresHold,
            Change::Forget => Flaw::ForgetIgnoresHold,
        });
        let is_stale = is_redlock && token < node.last_token && !self.has(Flaw::NoTokenCheck);
        let is_cut_off = node.restarted_after.is_some_and(|sent| token < sent);
        if !(has_hold || ignores_hold) || is_stale || is_cut_off {
            return None;
        }

        match change {
            Change::Add(occurrence) => node.list.add(self.digests[occurrence], i64::MAX),
            Change::Forget => node.list = OccurrenceList::default(),
        }
        node.last_token = token;
        node.confirmed |= 1 << token;
        Some(())
    }
}

impl Model for MarkModel {
    type State = MarkState;
    type Action = MarkAction;

    fn init_states(&self) -> Vec<MarkState> {
        vec![MarkState {
            nodes: vec![Node::default(); self.node_count()],
            changes: Vec::new(),
            lease: Lease::None,
            waiter: None,
            violation: None,
        }]
    }

    fn actions(&self, state: &MarkState, actions: &mut Vec<MarkAction>) {
        let reads = self.read_sets();
        let majorities = self.node_sets(self.majority());
        let may_change = state.changes.len() < self.max_changes;

        if state.waiter.is_some() {
            actions.extend(reads.clone().map(|nodes| MarkAction::Refuse { nodes }));
        } else {
            // The occurrences are interchangeable, so each change introduces at most one.
            for occurrence in 0..OCCURRENCES.min(state.changes.len() + 1) {
                let queue = |nodes| MarkAction::Queue { occurrence, nodes };
                actions.extend(reads.clone().map(queue));
            }
        }

        match state.lease {
            Lease::None => {
                actions.extend(majorities.clone().map(|nodes| MarkAction::Grant { nodes }));
                if may_change {
                    actions.extend(majorities.map(|nodes| MarkAction::Forget { nodes }));
                }
            }
            Lease::Granted(_) => actions.extend(reads.map(|nodes| MarkAction::Start { nodes })),
            Lease::Running(_) if may_change => actions.push(MarkAction::Succeed),
            Lease::Running(_) | Lease::Changing => {}
        }
        if state.lease != Lease::None {
            actions.push(MarkAction::EndLease);
        }

        let may_restart = self.servers == Servers::RedlockWithDataLoss
            && state.lease == Lease::None
            && state
                .nodes
                .iter()
                .all(|node| node.restarted_after.is_none());
        for node in 0..self.node_count() {
            actions
                .extend((0..state.changes.len()).map(|token| MarkAction::Deliver { token, node }));
            if may_restart {
                actions.push(MarkAction::Restart { node });
            }
        }
    }

    fn next_state(&self, last: &MarkState, action: MarkAction) -> Option<MarkState> {
        let mut state = last.clone();
        match (action, last.lease) {
            (MarkAction::Queue { occurrence, nodes }, _) => {
                self.reads_not_done(last, occurrence, nodes).then_some(())?;
                state.waiter = Some(occurrence);
            }
            (MarkAction::Refuse { nodes }, _) => {
                let occurrence = state.waiter.take()?;
                let is_refused = self.has(Flaw::NoCheckBeforeRefusal)
                    || self.reads_not_done(last, occurrence, nodes);
                if is_refused && self.is_known_done(last, occurrence) {
                    state.violation = Some(NO_FALSE_REFUSAL);
                }
            }
            (MarkAction::Grant { nodes }, _) => {
                state.lease = Lease::Granted(state.waiter.take()?);
                self.grant(&mut state, nodes);
            }
            (MarkAction::Start { nodes }, Lease::Granted(occurrence)) => {
                let may_start = self.has(Flaw::NoCheckAfterGrant)
                    || self.reads_not_done(last, occurrence, nodes);
                may_start.then_some(())?;

                state.lease = Lease::Running(occurrence);
                if self.is_known_done(last, occurrence) {
                    state.violation = Some(NO_REPEATED_RUN);
                }
            }
            (MarkAction::Succeed, Lease::Running(occurrence)) => {
                state.changes.push(Change::Add(occurrence));
                state.lease = Lease::Changing;
            }
            (MarkAction::Start { .. } | MarkAction::Succeed, _) => return None,
            (MarkAction::Forget { nodes }, _) => {
                self.grant(&mut state, nodes);
                state.changes.push(Change::Forget);
                state.lease = Lease::Changing;
            }
            (MarkAction::Deliver { token, node }, _) => {
                self.deliver(&mut state.nodes[node], token, last.changes[token])?;
            }
            (MarkAction::EndLease, _) => {
                let no_nodes = 0;
                self.grant(&mut state, no_nodes);
                state.lease = Lease::None;
            }
            (MarkAction::Restart { node }, _) => {
                state.nodes[node] = Node {
                    confirmed: last.nodes[node].confirmed,
                    restarted_after: Some(last.changes.len()),
                    ..Node::default()
                };
            }
        }

        state.nodes.sort_unstable();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_REPEATED_RUN, |_, state: &MarkState| {
                state.violation != Some(NO_REPEATED_RUN)
            }),
            Property::always(NO_FALSE_REFUSAL, |_, state: &MarkState| {
                state.violation != Some(NO_FALSE_REFUSAL)
            }),
            Property::always(NO_FALSE_SKIP, |model: &Self, state: &MarkState| {
                (0..OCCURRENCES).all(|occurrence| {
                    let mut nodes = state.nodes.iter();
                    !nodes.any(|node| model.is_listed(node, occurrence))
                        || model.may_be_done(state, occurrence)
                })
            }),
            // On Redlock, a node that is not part of the runner's hold may list its occurrence, for
            // an earlier run that had not been acknowledged when this one started.
            Property::always(NO_LISTED_RUN, |model: &Self, state: &MarkState| {
                match (state.lease, &state.nodes[..]) {
                    (Lease::Running(occurrence), [server]) => !model.is_listed(server, occurrence),
                    _ => true,
                }
            }),
            // The following states must be reachable, or the model would prove nothing.
            Property::sometimes("a forgotten occurrence runs again", |model, state| {
                runs_again_after(model, state, &[Change::Add(0), Change::Forget])
            }),
            Property::sometimes(
                "a displaced occurrence runs again",
                |model: &Self, state| {
                    model.max_changes < OCCURRENCES
                        || runs_again_after(model, state, &[0, 1, 2].map(Change::Add))
                },
            ),
        ]
    }
}

/// Returns whether occurrence 0 is running after exactly these changes were acknowledged.
fn runs_again_after(model: &MarkModel, state: &MarkState, changes: &[Change]) -> bool {
    state.lease == Lease::Running(0)
        && state.changes == changes
        && (0..changes.len()).all(|token| model.is_acknowledged(state, token))
}

fn assert_holds(servers: Servers) {
    let checker = MarkModel::new(servers, None).checker().spawn_bfs().join();
    checker.assert_properties();

    let states = checker.unique_state_count();
    assert!(states > 1_000, "{states}");
}

#[test]
fn marks_hold_on_a_single_server() {
    assert_holds(Servers::Single);
}

#[test]
fn marks_hold_on_redlock_with_silent_nodes() {
    assert_holds(Servers::RedlockWithSilentNodes);
}

#[test]
fn marks_hold_on_redlock_if_one_node_loses_its_data() {
    assert_holds(Servers::RedlockWithDataLoss);
}

#[test]
fn each_missing_safeguard_breaks_a_property() {
    use Servers::{RedlockWithDataLoss, RedlockWithSilentNodes, Single};

    for (flaw, servers, property) in [
        (Flaw::NoCheckAfterGrant, Single, NO_REPEATED_RUN),
        (Flaw::NoCheckBeforeRefusal, Single, NO_FALSE_REFUSAL),
        (Flaw::AddIgnoresHold, Single, NO_LISTED_RUN),
        (Flaw::AddIgnoresHold, Single, NO_FALSE_SKIP),
        (Flaw::ForgetIgnoresHold, Single, NO_REPEATED_RUN),
        (Flaw::UnsealedHold, Single, NO_LISTED_RUN),
        (Flaw::NoTokenCheck, RedlockWithSilentNodes, NO_FALSE_SKIP),
        (Flaw::NoTokenCheck, RedlockWithSilentNodes, NO_REPEATED_RUN),
        (
            Flaw::AddNeedsOneNode,
            RedlockWithSilentNodes,
            NO_REPEATED_RUN,
        ),
        (
            Flaw::ForgetNeedsMajority,
            RedlockWithSilentNodes,
            NO_FALSE_SKIP,
        ),
        (
            Flaw::DoneNeedsMajority,
            RedlockWithSilentNodes,
            NO_REPEATED_RUN,
        ),
        (
            Flaw::NotDoneNeedsOneNode,
            RedlockWithSilentNodes,
            NO_REPEATED_RUN,
        ),
        (
            Flaw::ReadStopsAtMajority,
            RedlockWithDataLoss,
            NO_REPEATED_RUN,
        ),
    ] {
        // Two changes are enough to expose each flaw.
        let model = MarkModel {
            max_changes: 2,
            ..MarkModel::new(servers, Some(flaw))
        };

        let checker = model.checker().spawn_bfs().join();

        assert!(
            checker.discovery(property).is_some(),
            "{flaw:?} does not break this property: {property}"
        );
    }
}
