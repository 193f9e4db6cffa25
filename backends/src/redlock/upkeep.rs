//! Renews, releases and abandons holds.

use std::sync::Arc;

use pawl_lock::{
    BackendError, BackendToken,
    backend::{
        AbandonRequest, AbandonResponse, CallOutcome, ErrorCategory, ReleaseRequest,
        ReleaseResponse, RenewRequest, RenewResponse,
    },
    quorum::is_still_valid,
};

use super::{
    attempt::{Claim, Failed, agree},
    nodes::Nodes,
    tally::oldest,
};

/// Extends a hold on the nodes that still have it, which must be a majority.
pub(super) async fn renew(
    nodes: &Arc<Nodes>,
    request: &RenewRequest,
) -> Result<RenewResponse, BackendError> {
    let start = nodes.clock.now();
    let quorum = nodes.quorum;
    nodes.note(request.ttl);

    let request = Arc::new(request.clone());
    let proposed = Some(nodes.proposed());
    let mut answers = nodes.ask(nodes.config.patience(request.ttl), |nodes, index| {
        let request = Arc::clone(&request);
        async move {
            let node = nodes.node(index);
            let renewed = async {
                let connection = node.connection().await?;
                if node.is_doubted(request.hold) {
                    return Err(BackendError::timeout());
                }
                nodes.calls.renew(&connection, &request, proposed).await
            };
            (index, renewed.await)
        }
    });

    let mut extended = 0;
    let mut strangers = 0;
    let mut errors = Vec::new();
    let mut longest = None;
    let mut numbered = Vec::new();
    while let Some((node, answer)) = answers.next().await {
        match answer {
            Ok(RenewResponse::Extended { wanted, token, .. }) => {
                extended += 1;
                numbered.extend(token.map(|token| (node, token)));
                longest = oldest(longest, wanted);
            }
            Ok(RenewResponse::NotOwner) => strangers += 1,
            Err(error) => errors.push(error),
        }

        // Stop as soon as one outcome has a majority, or neither can still reach one.
        let open = answers.open();
        if quorum.is_majority(extended)
            || quorum.is_majority(strangers)
            || !quorum.is_majority(extended + open) && !quorum.is_majority(strangers + open)
        {
            break;
        }
    }
    nodes.leave_rest(answers);

    if quorum.is_majority(strangers) {
        return Ok(RenewResponse::NotOwner);
    }
    if !quorum.is_majority(extended) {
        let error = nodes.unreachable(extended + strangers, &errors);
        return Err(BackendError::new(
            error.category(),
            CallOutcome::Unknown,
            error.to_string(),
        ));
    }
    if !is_still_valid(start, nodes.clock.now(), request.ttl) {
        return Err(BackendError::timeout());
    }

    let token = if request.needs_new_token {
        Some(number(nodes, &request, numbered).await?)
    } else {
        None
    };
    Ok(RenewResponse::Extended {
        wanted: longest,
        token,
        valid_for: None,
    })
}

/// Derives a hold's new token from the tokens that the nodes assigned. Runs the second phase if no
/// majority agrees.
async fn number(
    nodes: &Arc<Nodes>,
    request: &RenewRequest,
    numbered: Vec<(usize, BackendToken)>,
) -> Result<BackendToken, BackendError> {
    let numbers: Vec<BackendToken> = numbered.iter().map(|(_, token)| *token).collect();
    if let Some(agreed) = nodes.quorum.agreed(&numbers) {
        return Ok(agreed);
    }

    let largest = numbers.iter().max().copied().unwrap_or(request.token);
    let claim = Claim {
        key: request.key.clone(),
        hold: request.hold,
        ttl: request.ttl,
    };
    let holding = numbered.into_iter().map(|(node, _)| node).collect();
    agree(nodes, &claim, holding, largest)
        .await
        .map_err(|failed| match failed {
            Failed::Error(error) => error,
            Failed::Busy => BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::Unknown,
                "the Redis servers did not agree on a new token in time",
            ),
        })
}

/// Releases a hold on all nodes.
pub(super) async fn release(
    nodes: &Arc<Nodes>,
    request: &ReleaseRequest,
) -> Result<ReleaseResponse, BackendError> {
    let quorum = nodes.quorum;
    let request = Arc::new(request.clone());
    let patience = nodes.config.patience_without_ttl();
    let mut answers = nodes.ask(patience, |nodes, index| {
        let request = Arc::clone(&request);
        async move { (index, let_go(&nodes, index, &request).await) }
    });

    let mut owners = 0;
    let mut strangers = 0;
    let mut unsure = 0;
    let mut errors = Vec::new();
    while let Some((_, answer)) = answers.next().await {
        match answer {
            Ok(Some(true)) => owners += 1,
            Ok(Some(false)) => strangers += 1,
            Ok(None) => unsure += 1,
            Err(error) => errors.push(error),
        }

        if quorum.is_majority(owners) || quorum.is_majority(strangers) {
            break;
        }
    }
    nodes.leave_rest(answers);

    let ended = owners + strangers + unsure;
    if !quorum.is_majority(ended) {
        let error = nodes.unreachable(ended, &errors);
        return Err(BackendError::new(
            error.category(),
            CallOutcome::Unknown,
            error.to_string(),
        ));
    }

    // The nodes that did not report ownership may have been part of the hold's majority.
    let silent = quorum.nodes() - owners - strangers;
    Ok(ReleaseResponse {
        was_owner: owners > 0 && quorum.is_majority(owners + silent),
        next: None,
    })
}

/// Releases a hold on one node, and returns whether the node had it, if that is known.
///
/// If a timed-out call may still take effect, this leaves a tombstone so that the hold cannot be
/// granted again.
async fn let_go(
    nodes: &Nodes,
    index: usize,
    request: &ReleaseRequest,
) -> Result<Option<bool>, BackendError> {
    let node = nodes.node(index);
    let connection = node.connection().await?;

    let ended = if !request.remaining_min_hold.is_zero() {
        Some(nodes.calls.rest(&connection, request).await?.was_owner)
    } else if node.may_be_late() || node.is_doubted(request.hold) {
        let abandon = AbandonRequest {
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            ttl: nodes.longest.get(),
        };
        nodes.calls.abandon(&connection, &abandon).await?;
        None
    } else {
        let released = nodes
            .calls
            .release(&connection, (&request.key, request.hold), None, None)
            .await?;
        Some(released.was_owner)
    };

    node.trust(request.hold);
    Ok(ended)
}

/// Abandons an attempt on all nodes.
///
/// The attempt is settled once a majority has a tombstone. A delayed call can then take effect on
/// at most a minority, which does not make a hold. A node that loses its tombstone in a restart
/// also loses the connection that carries such a call.
pub(super) async fn abandon(
    nodes: &Arc<Nodes>,
    request: &AbandonRequest,
) -> Result<AbandonResponse, BackendError> {
    let quorum = nodes.quorum;
    let request = Arc::new(request.clone());
    let mut answers = nodes.ask(nodes.config.patience(request.ttl), |nodes, index| {
        let request = Arc::clone(&request);
        async move {
            let node = nodes.node(index);
            let result = async {
                let connection = node.connection().await?;
                nodes.calls.abandon(&connection, &request).await
            }
            .await;
            if result.is_ok() {
                node.trust(request.hold);
            }
            (index, result)
        }
    });

    let mut settled = 0;
    let mut errors = Vec::new();
    while !quorum.is_majority(settled) {
        match answers.next().await {
            Some((_, Ok(AbandonResponse::Settled))) => settled += 1,
            Some((_, Ok(AbandonResponse::Unsettled))) => {}
            Some((_, Err(error))) => errors.push(error),
            None => break,
        }
    }
    nodes.leave_rest(answers);

    if quorum.is_majority(settled) {
        return Ok(AbandonResponse::Settled);
    }
    if errors
        .iter()
        .any(|error| error.category() == ErrorCategory::Config)
    {
        return Err(nodes.unreachable(settled, &errors));
    }
    Ok(AbandonResponse::Unsettled)
}
