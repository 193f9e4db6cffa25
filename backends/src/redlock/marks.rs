//! Reads and changes [marks](pawl_lock::mark).
//!
//! Each node keeps a list of its own, and changes it in one step with its check of the hold. The
//! lists may differ, and are never reconciled. `core/lock/tests/model_marks.rs` checks the rules.

use std::sync::Arc;

use pawl_lock::{
    BackendError, Key, Occurrence,
    backend::{CallOutcome, ErrorCategory},
    mark::{Mark, MarkRequest, MarkResponse},
};

use super::nodes::NodeSet;

/// Reads a key's mark from all nodes.
///
/// An occurrence is done if any node lists it, because only a successful run adds one. To report
/// that it is not done takes a majority. A node may have lost its marks in a restart, so the call
/// also waits for all other nodes first. The mark is a burst if it is one on any node, because that
/// node may be the last to list its oldest occurrence.
pub(super) async fn read(
    nodes: &Arc<NodeSet>,
    key: &Key,
    occurrence: Option<&Occurrence>,
) -> Result<Option<Mark>, BackendError> {
    let mut responses = nodes.broadcast(nodes.config.timeout_without_ttl(), |nodes, index| {
        let key = key.clone();
        let occurrence = occurrence.cloned();
        async move {
            let call = async {
                let connection = nodes.node(index).connection().await?;
                let occurrence = occurrence.as_ref();
                nodes.scripts.read_mark(&connection, &key, occurrence).await
            };
            (index, call.await)
        }
    });

    let mut responded = 0;
    let mut is_done = false;
    let mut occurrence_count = 0;
    let mut burst_remaining = None;
    let mut successes = Vec::new();
    let mut errors = Vec::new();
    while !is_done && let Some((_, response)) = responses.next().await {
        responded += usize::from(response.is_ok());
        match response {
            Ok(Some(mark)) => {
                is_done = mark.is_done;
                occurrence_count = mark.occurrence_count.max(occurrence_count);
                burst_remaining = mark.burst_remaining.max(burst_remaining);
                successes.push(mark.last_success);
            }
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
    }
    nodes.read_in_background(responses);

    if !is_done && !nodes.quorum.is_majority(responded) {
        return Err(nodes.quorum_error(responded, &errors));
    }

    let newest = successes.into_iter().max_by_key(|success| success.token);
    Ok(newest.map(|last_success| Mark {
        is_done,
        occurrence_count,
        last_success,
        burst_remaining,
    }))
}

/// Changes a key's mark on all nodes.
///
/// Adding an occurrence needs a majority, which every later read overlaps. Forgetting needs every
/// node, because a single one that still lists an occurrence makes it done.
pub(super) async fn change(
    nodes: &Arc<NodeSet>,
    request: &MarkRequest,
) -> Result<MarkResponse, BackendError> {
    let is_forget = request.change.is_removal();
    let needed = if is_forget {
        nodes.quorum.nodes()
    } else {
        nodes.quorum.majority()
    };

    let request = Arc::new(request.clone());
    let mut responses = nodes.broadcast(nodes.config.timeout_without_ttl(), |nodes, index| {
        let request = Arc::clone(&request);
        async move { (index, change_on_node(&nodes, index, &request).await) }
    });

    let mut applied = Vec::new();
    let mut refused = 0;
    let mut errors = Vec::new();
    while applied.len() < needed
        && let Some((index, response)) = responses.next().await
    {
        match response {
            Ok(MarkResponse::Applied) => applied.push(index),
            Ok(MarkResponse::NotOwner) => refused += 1,
            Err(error) => errors.push(error),
        }
    }
    nodes.read_in_background(responses);

    if applied.len() == needed {
        return Ok(MarkResponse::Applied);
    }
    if nodes.quorum.nodes() - refused < needed {
        return Ok(MarkResponse::NotOwner);
    }
    if is_forget {
        return Err(incomplete_forget_error(nodes, &applied, &errors));
    }
    let error = nodes.quorum_error(applied.len(), &errors);
    Err(error.with_outcome(CallOutcome::Unknown))
}

/// Sends a change to one node.
async fn change_on_node(
    nodes: &NodeSet,
    index: usize,
    request: &MarkRequest,
) -> Result<MarkResponse, BackendError> {
    let node = nodes.node(index);
    let connection = node.connection().await?;
    let response = nodes.scripts.change_mark(&connection, request).await?;

    // A node that may not vote gets no holds. That prevents forgetting until it may vote again, so
    // the caller needs to know the reason.
    let longest_ttl = nodes.longest_ttl.get();
    if request.change.is_removal()
        && response == MarkResponse::NotOwner
        && let Some(finding) = node.ineligibility_finding(&connection, longest_ttl)
    {
        let category = ErrorCategory::Unavailable;
        return Err(BackendError::not_applied(category, finding.message));
    }

    Ok(response)
}

/// Creates the error for a forget that only the nodes with the indices in `applied` have confirmed.
fn incomplete_forget_error(
    nodes: &NodeSet,
    applied: &[usize],
    errors: &[BackendError],
) -> BackendError {
    let missing: Vec<String> = (0..nodes.quorum.nodes())
        .filter(|index| !applied.contains(index))
        .map(|index| nodes.node(index).name())
        .collect();
    let cause = errors
        .first()
        .cloned()
        .unwrap_or_else(BackendError::timeout);

    let message = format!(
        "removing a mark requires all {} Redis servers, so it may be only partly removed; retry \
         when {} can be reached: {cause}",
        nodes.quorum.nodes(),
        missing.join(", "),
    );
    BackendError::new(cause.category(), CallOutcome::Unknown, message)
}
