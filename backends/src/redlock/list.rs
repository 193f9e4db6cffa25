//! Lists the keys that may be held, by scanning all nodes side by side.
//!
//! A held key is on a majority of the nodes, so complete scans of any majority find it. A node that
//! fails is left out from then on. The nodes scan in different orders, so a long list repeats keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pawl_lock::{
    BackendError, KeyPrefix,
    backend::{KeyPage, ListedKey},
};
use serde::{Deserialize, Serialize};

use super::nodes::NodeSet;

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

    let timeout = nodes.config.timeout_without_ttl();
    let mut responses = nodes.send_to(running.keys().copied(), timeout, |nodes, index| {
        let cursor = running[&index].clone();
        let prefix = prefix.clone();
        async move {
            let call = async {
                let connection = nodes.node(index).connection().await?;
                let cursor = cursor.as_deref();
                nodes.scripts.scan(&connection, &prefix, cursor).await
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
            Ok(page) => {
                keys.extend(page.keys.into_iter().map(|listed| listed.key));
                match page.next_cursor {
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
        keys: keys.into_iter().map(ListedKey::name_only).collect(),
        next_cursor: (!is_last).then(|| serde_json::json!(next).to_string()),
    })
}
