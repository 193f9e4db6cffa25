//! Lists the keys that may be held, by scanning all nodes side by side.
//!
//! A held key is on a majority of the nodes, so complete scans of any majority find it. A node that
//! fails is left out from then on. The nodes scan in different orders, so a long list repeats keys.
//! All nodes then report the states of the keys that any of them has found.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pawl_lock::{
    BackendError, Key, KeyPrefix,
    backend::{KeyPage, ListedKey},
};
use serde::{Deserialize, Serialize};

use super::{nodes::NodeSet, queries::InspectionVotes};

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

/// Implements [`pawl_lock::Backend::list_keys`].
pub(super) async fn next_page(
    nodes: &Arc<NodeSet>,
    prefix: &KeyPrefix,
    cursor: Option<&str>,
) -> Result<KeyPage, BackendError> {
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
                    .scan(&connection, &prefix, cursor, count)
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
    Ok(KeyPage {
        keys: inspect_keys(nodes, keys.into_iter().collect()).await?,
        next_cursor: (!is_last).then(|| serde_json::json!(next).to_string()),
    })
}

/// Returns each key with the state that a majority of the nodes reports.
async fn inspect_keys(
    nodes: &Arc<NodeSet>,
    keys: Arc<[Key]>,
) -> Result<Vec<ListedKey>, BackendError> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }

    let timeout = nodes.config.timeout_without_ttl();
    let mut responses = nodes.broadcast(timeout + BATCH_ALLOWANCE, |nodes, index| {
        let keys = Arc::clone(&keys);
        async move {
            let call = async {
                let connection = nodes.node(index).connection().await?;
                let inspections = nodes.scripts.inspect_batch(&connection, &keys).await?;
                Ok::<_, BackendError>((inspections, nodes.ineligibility(index, &connection)))
            };
            (index, call.await)
        }
    });

    let mut votes: Vec<_> = keys.iter().map(|_| InspectionVotes::default()).collect();
    let mut responded = 0;
    let mut errors = Vec::new();
    while let Some((_, response)) = responses.next().await {
        match response {
            Ok((inspections, ineligibility)) => {
                responded += 1;
                if responded == nodes.quorum.majority() {
                    responses.reset_timeout(timeout);
                }
                for (key_votes, inspection) in votes.iter_mut().zip(inspections) {
                    key_votes.add(inspection.map(|it| (it, ineligibility.clone())));
                }
            }
            Err(error) => errors.push(error),
        }

        let pending = responses.pending_count();
        if votes.iter().all(|it| it.is_decided(nodes.quorum, pending)) {
            break;
        }
    }
    nodes.read_in_background(responses);

    if !nodes.quorum.is_majority(responded) {
        return Err(nodes.quorum_error(responded, &errors));
    }

    // A key that still lacks a majority has a value that cannot be read.
    let listed = keys.iter().zip(votes).map(|(key, key_votes)| ListedKey {
        key: key.clone(),
        inspection: key_votes.into_inspection(nodes),
    });
    Ok(listed.collect())
}
