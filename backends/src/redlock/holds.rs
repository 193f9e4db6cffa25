//! Renews, releases and abandons holds.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, BackendToken,
    backend::{
        AbandonRequest, AbandonResponse, CallOutcome, ErrorCategory, ReleaseRequest,
        ReleaseResponse, RenewRequest, RenewResponse,
    },
    quorum::{Quorum, is_still_valid},
};

use super::{
    attempt::{AttemptError, PendingHold, agree_on_token},
    nodes::NodeSet,
    votes::older_waiter,
};
use crate::redis::connection::RedisConnection;

/// A hold that is being released.
pub(super) struct EndingHold {
    pub(super) request: ReleaseRequest,
    /// The nodes that a repair may reach after the release.
    late_repairs: Vec<usize>,
}

impl EndingHold {
    /// Stops the repairs of the hold.
    pub(super) fn new(nodes: &NodeSet, request: ReleaseRequest) -> Arc<Self> {
        let late_repairs = nodes.repairs.stop(request.hold);
        Arc::new(Self {
            request,
            late_repairs,
        })
    }

    pub(super) fn may_be_repaired_on(&self, node: usize) -> bool {
        self.late_repairs.contains(&node)
    }

    /// Removes the hold from a node so that no delayed call can restore it. What a release has left
    /// for the rest of a `minHold` has another id, and stays.
    pub(super) async fn leave_tombstone(
        &self,
        nodes: &NodeSet,
        connection: &RedisConnection,
    ) -> Result<(), BackendError> {
        let abandon = AbandonRequest {
            key: self.request.key.clone(),
            hold: self.request.hold,
            mode: self.request.mode,
            ttl: nodes.longest_ttl.get(),
        };
        nodes.scripts.abandon(connection, &abandon).await.map(drop)
    }
}

/// Extends a hold on the nodes that still have it, which must be a majority.
///
/// A new token leads to a grant, so it needs a majority of nodes that may vote. A restarted node
/// may have a copy of this hold, but has lost the tokens of the other shared holds.
pub(super) async fn renew(
    nodes: &Arc<NodeSet>,
    request: &RenewRequest,
) -> Result<RenewResponse, BackendError> {
    let start = nodes.clock.now();
    let quorum = nodes.quorum;
    nodes.record_renewal(request.ttl);

    let request = Arc::new(request.clone());
    let proposed_token = Some(nodes.propose_token());
    let mut responses = nodes.broadcast(renewal_timeout(&request), |nodes, index| {
        let request = Arc::clone(&request);
        async move {
            let response = renew_on_node(&nodes, index, &request, proposed_token).await;
            (index, response)
        }
    });

    let lacks_votes = |votes: usize| request.needs_new_token && !quorum.is_majority(votes);
    let mut extended = Vec::new();
    let mut nodes_without_hold = 0;
    let mut errors = Vec::new();
    let mut oldest_waiter = None;
    let mut assigned_tokens = Vec::new();
    while let Some((node, response)) = responses.next().await {
        match response {
            Ok((
                RenewResponse::Extended {
                    remote_waiter,
                    token,
                    ..
                },
                ineligibility,
            )) => {
                extended.push(node);
                oldest_waiter = older_waiter(oldest_waiter, remote_waiter);
                match ineligibility {
                    Some(error) => errors.push(error),
                    None => assigned_tokens.extend(token.map(|token| (node, token))),
                }
            }
            Ok((RenewResponse::NotOwner, _)) => nodes_without_hold += 1,
            Err(error) => errors.push(error),
        }

        if quorum.is_majority(extended.len()) && lacks_votes(assigned_tokens.len()) {
            // A hung node must not use up the time for a renewal without a token.
            responses.reset_timeout(nodes.config.timeout_for(request.ttl));
            continue;
        }

        let outcomes = [extended.len(), nodes_without_hold];
        if is_decided(quorum, outcomes, responses.pending_count()) {
            break;
        }
    }
    nodes.read_in_background(responses);

    if quorum.is_majority(nodes_without_hold) {
        nodes.repairs.stop(request.hold);
        return Ok(RenewResponse::NotOwner);
    }
    if !quorum.is_majority(extended.len()) {
        let responded = extended.len() + nodes_without_hold;
        return Err(no_majority_error(nodes, responded, &errors));
    }
    if !is_still_valid(start, nodes.clock.now(), request.ttl) {
        return Err(BackendError::timeout());
    }
    if lacks_votes(assigned_tokens.len()) {
        let error = nodes.quorum_error(assigned_tokens.len(), &errors);
        return Err(error.with_outcome(CallOutcome::Unknown));
    }

    let token = if request.needs_new_token {
        Some(decide_new_token(nodes, &request, assigned_tokens).await?)
    } else {
        None
    };

    let now = nodes.clock.now();
    nodes
        .repairs
        .record_renewal(&request, token, start, now, &extended);
    Ok(RenewResponse::Extended {
        remote_waiter: oldest_waiter,
        token,
        valid_for: None,
    })
}

/// Returns whether one of two outcomes has a majority, or neither can still reach one.
fn is_decided(quorum: Quorum, [first, second]: [usize; 2], pending: usize) -> bool {
    let leading = first.max(second);
    quorum.is_majority(leading) || !quorum.is_majority(leading + pending)
}

/// Creates the error for a call without a majority, which some nodes may have applied.
fn no_majority_error(nodes: &NodeSet, responded: usize, errors: &[BackendError]) -> BackendError {
    let error = nodes.quorum_error(responded, errors);
    BackendError::new(error.category(), CallOutcome::Unknown, error.to_string())
}

/// Returns the longest timeout that a slot gives a call, so that the slot's own timeout applies.
/// The node timeout is for attempts, whose votes block others. Giving up on a renewal helps nobody.
fn renewal_timeout(request: &RenewRequest) -> Duration {
    request.ttl.as_duration() / 2
}

/// Extends a hold on one node, on a new connection if the current one fails. If the request needs
/// a new token and the node may not vote, also returns the reason.
async fn renew_on_node(
    nodes: &NodeSet,
    index: usize,
    request: &RenewRequest,
    proposed_token: Option<u64>,
) -> Result<(RenewResponse, Option<BackendError>), BackendError> {
    let node = nodes.node(index);
    if node.has_pending_undo(request.hold) {
        return Err(BackendError::timeout());
    }

    let call = node.manager().call(|connection| async move {
        let ineligibility = if request.needs_new_token {
            nodes.ineligibility(index, &connection)
        } else {
            None
        };
        let renewal = nodes.scripts.renew(&connection, request, proposed_token);
        let response = renewal.await?;
        Ok((response, ineligibility))
    });
    let (response, ineligibility) = call.await?.response;

    if response != RenewResponse::NotOwner {
        nodes.repairs.cancel(request.hold, index);
    }
    Ok((response, ineligibility))
}

/// Derives a hold's new token from the tokens that the nodes assigned, with [`agree_on_token`] if
/// no majority assigned the same one.
async fn decide_new_token(
    nodes: &Arc<NodeSet>,
    request: &RenewRequest,
    assigned_tokens: Vec<(usize, BackendToken)>,
) -> Result<BackendToken, BackendError> {
    let tokens: Vec<BackendToken> = assigned_tokens.iter().map(|(_, token)| *token).collect();
    if let Some(agreed) = nodes.quorum.agreed_token(&tokens) {
        return Ok(agreed);
    }

    let largest = tokens.iter().max().copied().unwrap_or(request.token);
    let pending_hold = PendingHold {
        key: request.key.clone(),
        hold: request.hold,
        timeout: renewal_timeout(request),
    };
    let granting_nodes = assigned_tokens.into_iter().map(|(node, _)| node).collect();
    agree_on_token(nodes, &pending_hold, granting_nodes, largest)
        .await
        .map_err(|failure| match failure {
            AttemptError::Backend(error) => error,
            AttemptError::Busy => BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::Unknown,
                "the Redis servers did not agree on a new token in time",
            ),
        })
}

/// Releases a hold on all nodes.
pub(super) async fn release(
    nodes: &Arc<NodeSet>,
    request: &ReleaseRequest,
) -> Result<ReleaseResponse, BackendError> {
    let quorum = nodes.quorum;
    let hold = EndingHold::new(nodes, request.clone());
    let node_timeout = nodes.config.timeout_without_ttl();
    let mut responses = nodes.broadcast(node_timeout, |nodes, index| {
        let hold = Arc::clone(&hold);
        async move { (index, release_on_node(&nodes, index, &hold).await) }
    });

    let mut nodes_with_hold = 0;
    let mut nodes_without_hold = 0;
    let mut abandoned = 0;
    let mut errors = Vec::new();
    while let Some((_, response)) = responses.next().await {
        match response {
            Ok(Some(true)) => nodes_with_hold += 1,
            Ok(Some(false)) => nodes_without_hold += 1,
            Ok(None) => abandoned += 1,
            Err(error) => errors.push(error),
        }

        if quorum.is_majority(nodes_with_hold) || quorum.is_majority(nodes_without_hold) {
            break;
        }
    }
    nodes.read_in_background(responses);

    let responded = nodes_with_hold + nodes_without_hold + abandoned;
    if !quorum.is_majority(responded) {
        return Err(no_majority_error(nodes, responded, &errors));
    }

    // A node that did not say whether it had the hold may have been part of the hold's majority, so
    // assume that it had the hold.
    let unknown = quorum.nodes() - nodes_with_hold - nodes_without_hold;
    Ok(ReleaseResponse {
        was_owner: nodes_with_hold > 0 && quorum.is_majority(nodes_with_hold + unknown),
        next: None,
    })
}

/// Releases a hold on one node, and returns whether the node had it.
///
/// If an earlier call may still take effect on the node, the hold gets a tombstone. Without a
/// `minHold`, that replaces the release, and the result is `None`.
async fn release_on_node(
    nodes: &NodeSet,
    index: usize,
    hold: &EndingHold,
) -> Result<Option<bool>, BackendError> {
    let request = &hold.request;
    let node = nodes.node(index);
    let connection = node.connection().await?;
    let needs_tombstone = hold.may_be_repaired_on(index)
        || node.may_receive_late_call()
        || node.has_pending_undo(request.hold);

    let scripts = &nodes.scripts;
    let released = if !request.remaining_min_hold.is_zero() {
        Some(scripts.release_with_min_hold(&connection, request).await?)
    } else if needs_tombstone {
        None
    } else {
        Some(scripts.release(&connection, request).await?)
    };
    // Not after a failed release: the tombstone would remove the hold before its `minHold` ends.
    if needs_tombstone {
        hold.leave_tombstone(nodes, &connection).await?;
    }

    node.clear_pending_undos(request.hold);
    Ok(released.map(|released| released.was_owner))
}

/// Abandons an attempt on all nodes.
///
/// The attempt is settled once a majority has a tombstone. A delayed call can then take effect on
/// at most a minority, which does not make a hold. A node that loses its tombstone in a restart
/// also loses the connection that carries such a call.
pub(super) async fn abandon(
    nodes: &Arc<NodeSet>,
    request: &AbandonRequest,
) -> Result<AbandonResponse, BackendError> {
    nodes.repairs.stop(request.hold);

    let quorum = nodes.quorum;
    let request = Arc::new(request.clone());
    let mut responses = nodes.broadcast(nodes.config.timeout_for(request.ttl), |nodes, index| {
        let request = Arc::clone(&request);
        async move {
            let node = nodes.node(index);
            let result = async {
                let connection = node.connection().await?;
                nodes.scripts.abandon(&connection, &request).await
            }
            .await;
            if result.is_ok() {
                node.clear_pending_undos(request.hold);
            }
            (index, result)
        }
    });

    let mut settled = 0;
    let mut errors = Vec::new();
    while !quorum.is_majority(settled) {
        match responses.next().await {
            Some((_, Ok(AbandonResponse::Settled))) => settled += 1,
            Some((_, Ok(AbandonResponse::Unsettled))) => {}
            Some((_, Err(error))) => errors.push(error),
            None => break,
        }
    }
    nodes.read_in_background(responses);

    if quorum.is_majority(settled) {
        return Ok(AbandonResponse::Settled);
    }
    if errors
        .iter()
        .any(|error| error.category() == ErrorCategory::Config)
    {
        return Err(nodes.quorum_error(settled, &errors));
    }
    Ok(AbandonResponse::Unsettled)
}
