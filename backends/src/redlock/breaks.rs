//! Reads and writes [break notes](pawl_lock::breaks).
//!
//! A note is written to a majority of the nodes, so a renewal or a read, which needs a majority
//! too, meets at least one copy.

use std::sync::Arc;

use pawl_lock::{
    BackendError, Key,
    backend::CallOutcome,
    breaks::{BreakWrite, BreakableHold},
};

use super::nodes::NodeSet;

/// Returns the holds that a majority of the nodes may have, each with its latest note.
pub(super) async fn read(
    nodes: &Arc<NodeSet>,
    key: &Key,
) -> Result<Vec<BreakableHold>, BackendError> {
    let responses = call_all(nodes, |nodes, index| async move {
        let connection = nodes.node(index).connection().await?;
        nodes.scripts.read_breaks(&connection, key).await
    });
    let responses = responses.await?;

    // A hold must not count as ended only because some of its nodes are silent.
    let silent_nodes = nodes.quorum.nodes() - responses.len();
    let mut reported: Vec<BreakableHold> = responses.into_iter().flatten().collect();
    reported.sort_by_key(|hold| hold.id);
    Ok(reported
        .chunk_by(|one, other| one.id == other.id)
        .filter(|copies| nodes.quorum.is_majority(copies.len() + silent_nodes))
        .filter_map(merge_copies)
        .collect())
}

/// Writes a note to all nodes that have its hold.
pub(super) async fn write(nodes: &Arc<NodeSet>, write: &BreakWrite) -> Result<(), BackendError> {
    let responses = call_all(nodes, |nodes, index| async move {
        let connection = nodes.node(index).connection().await?;
        nodes.scripts.write_break(&connection, write).await
    });

    let responses = responses.await;
    responses
        .map(drop)
        .map_err(|error| error.with_outcome(CallOutcome::Unknown))
}

/// Combines what several nodes report of one hold. A minority may have given it another token.
fn merge_copies(copies: &[BreakableHold]) -> Option<BreakableHold> {
    let votes = |hold: &&BreakableHold| copies.iter().filter(|it| it.token == hold.token).count();
    let notes = copies.iter().filter_map(|copy| copy.note.as_ref());

    Some(BreakableHold {
        note: notes.max_by_key(|note| note.revision).cloned(),
        ..copies.iter().max_by_key(votes)?.clone()
    })
}

/// Waits for the response of each node, up to the node timeout. Fails without a majority.
async fn call_all<T, F>(
    nodes: &Arc<NodeSet>,
    call: impl Fn(Arc<NodeSet>, usize) -> F,
) -> Result<Vec<T>, BackendError>
where
    F: Future<Output = Result<T, BackendError>>,
{
    let mut pending = nodes.broadcast(nodes.config.timeout_without_ttl(), |nodes, index| {
        let response = call(nodes, index);
        async move { (index, response.await) }
    });

    let mut responses = Vec::new();
    let mut errors = Vec::new();
    while let Some((_, response)) = pending.next().await {
        match response {
            Ok(response) => responses.push(response),
            Err(error) => errors.push(error),
        }
    }

    if nodes.quorum.is_majority(responses.len()) {
        Ok(responses)
    } else {
        Err(nodes.quorum_error(responses.len(), &errors))
    }
}
