//! Acquires a hold: collects the votes, and agrees on a token.

use std::{sync::Arc, time::Duration};

use futures::future::join;
use pawl_lock::{
    BackendError, BackendToken, HoldId, Instant, Key,
    backend::{
        AcquireRequest, AcquireResponse, CallOutcome, ErrorCategory, HoldGrant, ReleaseRequest,
        ReleaseResponse,
    },
    quorum::{VoteResult, are_votes_fresh, is_still_valid},
};

use super::{
    holds::EndingHold,
    nodes::{NodeResponses, NodeSet},
    undo::undo_grants,
    votes::VoteCounter,
};
use crate::redis::connection::BACKGROUND_TIMEOUT;

/// The maximum number of rounds in which the nodes try to agree on a token. An exclusive hold needs
/// at most two, but shared holds that arrive together may compete for the same token.
const MAX_AGREEMENT_ROUNDS: u32 = 8;

/// One node's response to an attempt.
pub(super) struct NodeVote {
    /// Whether the released hold existed on this node. `None` if the attempt included no release,
    /// or if the release failed.
    was_owner: Option<bool>,
    /// The node's vote on the attempt.
    pub(super) vote: Result<AcquireResponse, BackendError>,
}

/// Requests a hold from all nodes. If `release` is given, that hold is released in the same step.
///
/// Returns whether the released hold still existed, and the result of the attempt.
pub(super) async fn run_attempt(
    nodes: &Arc<NodeSet>,
    release: Option<ReleaseRequest>,
    request: &AcquireRequest,
) -> Result<(bool, AcquireResponse), BackendError> {
    let start = nodes.clock.now();
    let proposed_token = nodes.propose_token();
    nodes.record_ttl(request.ttl);
    let node_timeout = nodes.config.timeout_for(request.ttl);

    let request = Arc::new(request.clone());
    let release = release.map(|release| EndingHold::new(nodes, release));
    let mut responses = nodes.broadcast(node_timeout, |nodes, node| {
        request_vote(
            nodes,
            node,
            release.clone(),
            Arc::clone(&request),
            proposed_token,
        )
    });

    let mut votes = VoteCounter::new(nodes.quorum);
    let mut nodes_with_hold = 0;
    let mut nodes_without_hold = 0;
    let mut pending_nodes = Vec::new();
    while !votes.is_decided() {
        let Some((node, response)) = responses.next().await else {
            // The remaining nodes have timed out, but the call may still reach them.
            pending_nodes = votes.time_out_pending();
            for node in &pending_nodes {
                nodes
                    .node(*node)
                    .record_timed_out_call(request.ttl.as_duration());
            }
            break;
        };

        match response.was_owner {
            Some(true) => nodes_with_hold += 1,
            Some(false) => nodes_without_hold += 1,
            None => {}
        }
        votes.record(node, response.vote);
    }

    let next = match decide_token(nodes, start, &request, &votes).await {
        Ok(token) => {
            let majority = votes.granting_nodes();
            nodes
                .repairs
                .record_grant(&request, token, start, &majority);
            finish_in_background(nodes, responses, &votes, &request);
            AcquireResponse::Granted(HoldGrant {
                token,
                previous: votes.previous_token,
                session: 0,
                valid_for: None,
                remote_waiter: votes.oldest_waiter(),
            })
        }
        Err(failure) => {
            pending_nodes.extend(votes.pending_nodes());
            let is_undone = undo_grants(
                nodes,
                &request,
                votes.granting_nodes(),
                pending_nodes,
                responses,
                node_timeout,
            )
            .await;
            match failure {
                AttemptError::Busy if is_undone => AcquireResponse::Busy(votes.busy_info()),
                AttemptError::Busy => return Err(unconfirmed_undo_error()),
                AttemptError::Backend(error) if is_undone => return Err(error),
                AttemptError::Backend(error) => {
                    return Err(error.with_outcome(CallOutcome::Unknown));
                }
            }
        }
    };

    // A node that did not say whether it had the hold may have been part of the hold's majority, so
    // assume that it had the hold.
    let unknown = nodes.quorum.nodes() - nodes_with_hold - nodes_without_hold;
    let was_owner = nodes_with_hold > 0 && nodes.quorum.is_majority(nodes_with_hold + unknown);
    Ok((was_owner, next))
}

/// The reason why an attempt did not get a token.
pub(super) enum AttemptError {
    /// Another hold has the key, or other attempts kept the nodes from agreeing on a token.
    Busy,
    /// Too few nodes could vote, or they responded too late.
    Backend(BackendError),
}

/// Sends the attempt, and the release if there is one, to a single node. A node that may not vote
/// only gets the release.
async fn request_vote(
    nodes: Arc<NodeSet>,
    index: usize,
    release: Option<Arc<EndingHold>>,
    request: Arc<AcquireRequest>,
    proposed_token: u64,
) -> (usize, NodeVote) {
    let node = nodes.node(index);
    let failed_vote = |error| NodeVote {
        was_owner: None,
        vote: Err(error),
    };

    let connection = match node.connection().await {
        Ok(connection) => connection,
        Err(error) => return (index, failed_vote(error)),
    };

    let ineligibility = nodes
        .ineligibility(index, &connection)
        .or_else(|| node.pending_undo_error(request.hold));

    let scripts = &nodes.scripts;
    let response = match (release, ineligibility) {
        (None, Some(error)) => failed_vote(error),
        (None, None) => NodeVote {
            was_owner: None,
            vote: scripts
                .acquire(&connection, &request, Some(proposed_token))
                .await,
        },
        (Some(release), ineligibility) => {
            let next = ineligibility.is_none().then_some(&*request);
            let released = scripts.release_and_acquire(
                &connection,
                &release.request,
                next,
                Some(proposed_token),
            );
            let tombstone = async {
                if release.may_be_repaired_on(index) {
                    // The vote does not depend on this. A copy that it fails to prevent expires.
                    drop(release.leave_tombstone(&nodes, &connection).await);
                }
            };

            let (released, ()) = join(released, tombstone).await;
            match released {
                Err(error) => failed_vote(error),
                Ok(ReleaseResponse { was_owner, next }) => NodeVote {
                    was_owner: Some(was_owner),
                    vote: match (next, ineligibility) {
                        (Some(acquired), _) => Ok(acquired),
                        (None, Some(error)) => Err(error),
                        (None, None) => Err(BackendError::timeout()),
                    },
                },
            }
        }
    };

    (index, response)
}

/// Turns the votes into a token, with [`agree_on_token`] if no majority assigned the same one or
/// the votes were slow. Fails if the ttl has run out by then.
async fn decide_token(
    nodes: &Arc<NodeSet>,
    start: Instant,
    request: &Arc<AcquireRequest>,
    votes: &VoteCounter,
) -> Result<BackendToken, AttemptError> {
    let token = match votes.result() {
        VoteResult::Granted(token) if are_votes_fresh(start, nodes.clock.now()) => token,
        VoteResult::Granted(largest) | VoteResult::TokensDiffer(largest) => {
            let pending_hold = PendingHold {
                key: request.key.clone(),
                hold: request.hold,
                timeout: nodes.config.timeout_for(request.ttl),
            };
            agree_on_token(nodes, &pending_hold, votes.granting_nodes(), largest).await?
        }
        VoteResult::Busy => return Err(AttemptError::Busy),
        VoteResult::Undecided | VoteResult::Unreachable => {
            let error = nodes.quorum_error(votes.vote_count(), &votes.errors);
            return Err(AttemptError::Backend(error));
        }
    };

    if is_still_valid(start, nodes.clock.now(), request.ttl) {
        return Ok(token);
    }
    Err(AttemptError::Backend(BackendError::new(
        ErrorCategory::Timeout,
        CallOutcome::NotApplied,
        "the Redis servers responded too late: the ttl had already run out",
    )))
}

/// A hold whose token the nodes must agree on.
#[derive(Clone)]
pub(super) struct PendingHold {
    pub(super) key: Key,
    pub(super) hold: HoldId,
    /// How long the nodes may take to respond to one round.
    pub(super) timeout: Duration,
}

/// The second phase: requests the same token from all nodes that granted the hold, until a majority
/// has assigned it.
pub(super) async fn agree_on_token(
    nodes: &Arc<NodeSet>,
    pending_hold: &PendingHold,
    granting_nodes: Vec<usize>,
    largest_token: BackendToken,
) -> Result<BackendToken, AttemptError> {
    let mut requested_token = largest_token;
    for _ in 0..MAX_AGREEMENT_ROUNDS {
        let mut responses = nodes.send_to(
            granting_nodes.iter().copied(),
            pending_hold.timeout,
            |nodes, index| {
                let pending_hold = pending_hold.clone();
                async move {
                    let raised = async {
                        let connection = nodes.node(index).connection().await?;
                        let hold = (&pending_hold.key, pending_hold.hold);
                        nodes
                            .scripts
                            .raise_token(&connection, hold, requested_token)
                            .await
                    };
                    (index, raised.await)
                }
            },
        );

        let mut tokens = Vec::new();
        let mut errors = Vec::new();
        while nodes.quorum.agreed_token(&tokens).is_none() {
            match responses.next().await {
                Some((_, Ok(Some(token)))) => tokens.push(token),
                // The node has lost the hold, because it restarted or its clock jumped.
                Some((_, Ok(None))) => {}
                Some((_, Err(error))) => errors.push(error),
                None => break,
            }
        }

        if let Some(agreed) = nodes.quorum.agreed_token(&tokens) {
            nodes.read_in_background(responses);
            return Ok(agreed);
        }
        if !nodes.quorum.is_majority(tokens.len()) {
            return Err(AttemptError::Backend(
                nodes.quorum_error(tokens.len(), &errors),
            ));
        }

        // Some nodes had already used this token. Retry with the largest one that they assigned.
        requested_token = tokens.into_iter().max().unwrap_or(requested_token);
    }

    Err(AttemptError::Busy)
}

/// After a majority has granted the hold, waits in the background for the remaining nodes. If
/// one times out, that is recorded, because the call may still take effect there later and the
/// release must then leave a tombstone.
fn finish_in_background<F>(
    nodes: &Arc<NodeSet>,
    mut remaining: NodeResponses<F>,
    votes: &VoteCounter,
    request: &AcquireRequest,
) where
    F: Future<Output = (usize, NodeVote)> + Send + 'static,
{
    if remaining.pending_count() == 0 {
        return;
    }

    let mut pending_nodes = votes.pending_nodes();
    let hold = request.hold;
    let ttl = request.ttl.as_duration();
    let task = {
        let nodes = Arc::clone(nodes);
        async move {
            while let Some((node, response)) = remaining.next().await {
                pending_nodes.retain(|other| *other != node);
                if matches!(response.vote, Ok(AcquireResponse::Granted(_))) {
                    nodes.repairs.cancel(hold, node);
                }
            }

            for node in &pending_nodes {
                nodes.node(*node).record_timed_out_call(ttl);
            }

            remaining.reset_timeout(BACKGROUND_TIMEOUT);
            while remaining.next().await.is_some() {}
        }
    };
    nodes.spawn_background(task);
}

fn unconfirmed_undo_error() -> BackendError {
    BackendError::new(
        ErrorCategory::Timeout,
        CallOutcome::Unknown,
        "the Redlock vote was split, and not all Redis servers confirmed the rollback of their \
         grant",
    )
}
