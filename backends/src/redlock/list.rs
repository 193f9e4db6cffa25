//! Lists the keys that may be held or have a mark, by scanning all nodes side by side.
//!
//! A hold or a mark is on a majority of the nodes, so complete scans of any majority find it. A
//! node that fails is left out from then on. The nodes scan in different orders, so a long list
//! repeats keys. All nodes then report the states of the keys that any of them has found.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pawl_lock::{
    BackendError, Key, KeyPrefix,
    backend::{KeyInspection, KeyPage, ListedKey},
    mark::ListedMark,
};
use serde::{Deserialize, Serialize};

use super::{nodes::NodeSet, queries::InspectionVotes};
use crate::redis::scan::ListedState;

/// About how many keys the scans of one page look at together. Each node reads their states in one
/// script.
const KEYS_PER_PAGE: usize = 500;

/// How much longer than the node timeout, which suits one key, a majority may take to read a page.
const BATCH_ALLOWANCE: Duration = Duration::from_secs(1);

/// How far the scans have come.
#[derive(Default, Serialize, Deserialize)]
struct Cursor {
    /// The next cursor of each unfinished scan, by the index of its node.
    running: BTreeMap<usize, Option<String>>,
    /// The number of scans that are complete.
    complete: usize,
}

impl Cursor {
    fn parse(text: Option<&str>, node_count: usize) -> Option<Self> {
        let Some(text) = text else {
            return Some(Self {
                running: (0..node_count).map(|index| (index, None)).collect(),
                complete: 0,
            });
        };

        let cursor: Self = serde_json::from_str(text).ok()?;
        let is_valid = cursor.running.keys().all(|index| *index < node_count);
        is_valid.then_some(cursor)
    }
}

/// The state of a key on one node, or why it cannot be read.
type NodeState<T> = Result<T, BackendError>;

/// Implements [`pawl_lock::Backend::list_keys`]. Each key has the state that a majority of the
/// nodes reports.
pub(super) async fn held_keys(
    nodes: &Arc<NodeSet>,
    prefix: &KeyPrefix,
    cursor: Option<&str>,
) -> Result<KeyPage<KeyInspection>, BackendError> {
    let (keys, next_cursor) = scan::<KeyInspection>(nodes, prefix, cursor).await?;

    let is_decided = |votes: &InspectionVotes, pending| votes.is_decided(nodes.quorum, pending);
    let votes = read_states(nodes, &keys, InspectionVotes::add, is_decided).await?;

    // A key that still lacks a majority has a value that cannot be read.
    let keys = keys.iter().zip(votes).map(|(key, votes)| ListedKey {
        key: key.clone(),
        state: votes.into_inspection(nodes),
    });
    Ok(KeyPage {
        keys: keys.collect(),
        next_cursor,
    })
}

/// Implements [`pawl_lock::Backend::list_marks`]. As in [a read](super::marks::read), a mark on any
/// node counts, so this waits for all of them.
pub(super) async fn marked_keys(
    nodes: &Arc<NodeSet>,
    prefix: &KeyPrefix,
    cursor: Option<&str>,
) -> Result<KeyPage<ListedMark>, BackendError> {
    let (keys, next_cursor) = scan::<Option<ListedMark>>(nodes, prefix, cursor).await?;

    let add = |marks: &mut Vec<NodeState<ListedMark>>, state: NodeState<(Option<_>, _)>| {
        marks.extend(state.map(|(mark, _)| mark).transpose());
    };
    let marks = read_states(nodes, &keys, add, |_, _| false).await?;

    // The newest run wins, and an error is reported only if no node has a readable mark.
    let rank = |state: &NodeState<ListedMark>| {
        let mark = state.as_ref().ok()?;
        Some((mark.last_success.token, mark.is_done))
    };
    let keys = keys.iter().zip(marks).filter_map(|(key, marks)| {
        Some(ListedKey {
            key: key.clone(),
            state: marks.into_iter().max_by_key(rank)?,
        })
    });
    Ok(KeyPage {
        keys: keys.collect(),
        next_cursor,
    })
}

/// Takes one step of each node's scan. Returns the keys that any of them has found, and the next
/// cursor.
async fn scan<T: ListedState>(
    nodes: &Arc<NodeSet>,
    prefix: &KeyPrefix,
    cursor: Option<&str>,
) -> Result<(Arc<[Key]>, Option<String>), BackendError> {
    let cursor = Cursor::parse(cursor, nodes.quorum.nodes());
    let Cursor { running, complete } = cursor.ok_or_else(BackendError::stale_cursor)?;

    let count = KEYS_PER_PAGE / nodes.quorum.nodes();
    let timeout = nodes.config.timeout_without_ttl();
    let mut responses = nodes.send_to(running.keys().copied(), timeout, |nodes, index| {
        let cursor = running[&index].clone();
        let prefix = prefix.clone();
        async move {
            let call = async {
                let connection = nodes.node(index).connection().await?;
                let cursor = cursor.as_deref();
                nodes
                    .scripts
                    .scan::<T>(&connection, &prefix, cursor, count)
                    .await
            };
            (index, call.await)
        }
    });

    let mut keys = BTreeSet::new();
    let mut next = Cursor {
        complete,
        ..Cursor::default()
    };
    let mut errors = Vec::new();
    while let Some((index, response)) = responses.next().await {
        match response {
            Ok(step) => {
                keys.extend(step.keys);
                match step.next_cursor {
                    None => next.complete += 1,
                    cursor => drop(next.running.insert(index, cursor)),
                }
            }
            Err(error) => errors.push(error),
        }
    }
    nodes.read_in_background(responses);

    let remaining = next.complete + next.running.len();
    if !nodes.quorum.is_majority(remaining) {
        return Err(nodes.quorum_error(remaining, &errors));
    }

    let is_last = next.running.is_empty();
    let next_cursor = (!is_last).then(|| serde_json::json!(next).to_string());
    Ok((keys.into_iter().collect(), next_cursor))
}

/// Reads the keys on all nodes, and returns what `add` has collected of each key. It gets each
/// state with the reason why its node may not vote, if there is one. The wait ends early once
/// `is_decided`, which also gets the number of pending nodes, is true for all keys.
async fn read_states<T: ListedState, V: Default>(
    nodes: &Arc<NodeSet>,
    keys: &Arc<[Key]>,
    add: impl Fn(&mut V, NodeState<(T, Option<BackendError>)>),
    is_decided: impl Fn(&V, usize) -> bool,
) -> Result<Vec<V>, BackendError> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }

    let timeout = nodes.config.timeout_without_ttl();
    let mut responses = nodes.broadcast(timeout + BATCH_ALLOWANCE, |nodes, index| {
        let keys = Arc::clone(keys);
        async move {
            let call = async {
                let connection = nodes.node(index).connection().await?;
                let states = nodes.scripts.read_states::<T>(&connection, &keys).await?;
                Ok::<_, BackendError>((states, nodes.ineligibility(index, &connection)))
            };
            (index, call.await)
        }
    });

    let mut votes: Vec<_> = keys.iter().map(|_| V::default()).collect();
    let mut responded = 0;
    let mut errors = Vec::new();
    while let Some((_, response)) = responses.next().await {
        match response {
            Ok((states, ineligibility)) => {
                responded += 1;
                if responded == nodes.quorum.majority() {
                    responses.reset_timeout(timeout);
                }
                for (key_votes, state) in votes.iter_mut().zip(states) {
                    add(key_votes, state.map(|it| (it, ineligibility.clone())));
                }
            }
            Err(error) => errors.push(error),
        }

        let pending = responses.pending_count();
        if votes.iter().all(|it| is_decided(it, pending)) {
            break;
        }
    }
    nodes.read_in_background(responses);

    if !nodes.quorum.is_majority(responded) {
        return Err(nodes.quorum_error(responded, &errors));
    }
    Ok(votes)
}
