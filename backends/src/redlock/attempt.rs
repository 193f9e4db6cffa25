//! Acquires a hold: collects the votes, agrees on a token, and cleans up after a failure.

use std::{sync::Arc, time::Duration};

use futures::{
    future::{join, join_all},
    stream::{FuturesUnordered, StreamExt as _},
};
use pawl_lock::{
    BackendError, BackendToken, HoldId, Instant, Key, Ttl,
    backend::{
        AcquireRequest, AcquireResponse, CallOutcome, ErrorCategory, HoldGrant, ReleaseRequest,
        ReleaseResponse,
    },
    quorum::{VoteResult, is_still_valid},
};
use tokio::{sync::oneshot, time::timeout};

use super::{
    nodes::{Answers, Nodes},
    tally::Tally,
};
use crate::redis::connection::STALLED_AFTER;

/// The maximum number of rounds in which the nodes try to agree on a token. An exclusive hold needs
/// only one, but shared holds that arrive together may compete for the same token.
const MAX_RAISES: u32 = 8;

/// One node's response to an attempt.
struct Cast {
    /// Whether the node had the hold to be released. `None` if there was no release, or if it
    /// failed.
    was_owner: Option<bool>,
    /// The node's vote on the attempt.
    vote: Result<AcquireResponse, BackendError>,
}

/// Requests a hold from all nodes. If `release` is given, that hold is released in the same step.
///
/// The result of the attempt is in [`ReleaseResponse::next`].
pub(super) async fn attempt(
    nodes: &Arc<Nodes>,
    release: Option<ReleaseRequest>,
    request: &AcquireRequest,
) -> Result<ReleaseResponse, BackendError> {
    let start = nodes.clock.now();
    let proposed = nodes.proposed();
    nodes.note(request.ttl);
    let patience = nodes.config.patience(request.ttl);

    let request = Arc::new(request.clone());
    let release = release.map(Arc::new);
    let mut answers = nodes.ask(patience, |nodes, node| {
        cast(nodes, node, release.clone(), Arc::clone(&request), proposed)
    });

    let mut tally = Tally::new(nodes.quorum);
    let mut owners = 0;
    let mut strangers = 0;
    let mut late = Vec::new();
    while tally.verdict() == VoteResult::Undecided {
        let Some((node, cast)) = answers.next().await else {
            // The remaining nodes have timed out, but the call may still reach them.
            late = tally.close();
            for node in &late {
                nodes.node(*node).may_follow(request.ttl.as_duration());
            }
            break;
        };

        match cast.was_owner {
            Some(true) => owners += 1,
            Some(false) => strangers += 1,
            None => {}
        }
        tally.note(node, cast.vote);
    }

    let next = match settle(nodes, start, &request, &tally).await {
        Ok(token) => {
            finish(nodes, answers, &tally, &request);
            AcquireResponse::Granted(HoldGrant {
                token,
                previous: tally.previous,
                session: 0,
                valid_for: None,
                wanted: tally.wanted(),
            })
        }
        Err(failed) => {
            late.extend(tally.open());
            let is_clean = undo(nodes, &request, &tally, late, answers, patience).await;
            match failed {
                Failed::Busy if is_clean => AcquireResponse::Busy(tally.busy()),
                Failed::Busy => return Err(unsettled()),
                Failed::Error(error) if is_clean => return Err(error),
                Failed::Error(error) => {
                    return Err(BackendError::new(
                        error.category(),
                        CallOutcome::Unknown,
                        error.to_string(),
                    ));
                }
            }
        }
    };

    // The nodes that did not respond may have been part of the released hold's majority.
    let unheard = nodes.quorum.nodes() - owners - strangers;
    Ok(ReleaseResponse {
        was_owner: owners > 0 && nodes.quorum.is_majority(owners + unheard),
        next: Some(next),
    })
}

/// The reason why an attempt did not get a token.
pub(super) enum Failed {
    Busy,
    Error(BackendError),
}

/// Sends the attempt, and the release if there is one, to a single node. A node that may not vote
/// only gets the release.
async fn cast(
    nodes: Arc<Nodes>,
    index: usize,
    release: Option<Arc<ReleaseRequest>>,
    request: Arc<AcquireRequest>,
    proposed: u64,
) -> (usize, Cast) {
    let node = nodes.node(index);
    let unheard = |error| Cast {
        was_owner: None,
        vote: Err(error),
    };

    let connection = match node.connection().await {
        Ok(connection) => connection,
        Err(error) => return (index, unheard(error)),
    };

    let refused = node.refuse(
        &connection,
        nodes.longest.get(),
        nodes.config.allow_eviction,
        request.hold,
    );

    let calls = &nodes.calls;
    let cast = match (release, refused) {
        (None, Some(error)) => unheard(error),
        (None, None) => Cast {
            was_owner: None,
            vote: calls.acquire(&connection, &request, Some(proposed)).await,
        },
        (Some(release), refused) => {
            let next = refused.is_none().then_some(&*request);
            match calls
                .release(
                    &connection,
                    (&release.key, release.hold),
                    next,
                    Some(proposed),
                )
                .await
            {
                Err(error) => unheard(error),
                Ok(ReleaseResponse { was_owner, next }) => Cast {
                    was_owner: Some(was_owner),
                    vote: match (next, refused) {
                        (Some(acquired), _) => Ok(acquired),
                        (None, Some(error)) => Err(error),
                        (None, None) => Err(BackendError::timeout()),
                    },
                },
            }
        }
    };

    (index, cast)
}

/// Turns the votes into a token, running the second phase if necessary. Fails if the ttl has run
/// out by then.
async fn settle(
    nodes: &Arc<Nodes>,
    start: Instant,
    request: &Arc<AcquireRequest>,
    tally: &Tally,
) -> Result<BackendToken, Failed> {
    let token = match tally.verdict() {
        VoteResult::Granted(token) => token,
        VoteResult::Raise(largest) => {
            let granted = tally.granted.iter().map(|(node, _)| *node).collect();
            agree(nodes, &Claim::of(request), granted, largest).await?
        }
        VoteResult::Busy => return Err(Failed::Busy),
        VoteResult::Undecided | VoteResult::Unreachable => {
            let error = nodes.unreachable(tally.answered(), &tally.errors);
            return Err(Failed::Error(error));
        }
    };

    if is_still_valid(start, nodes.clock.now(), request.ttl) {
        return Ok(token);
    }
    Err(Failed::Error(BackendError::new(
        ErrorCategory::Timeout,
        CallOutcome::NotApplied,
        "the Redis servers answered too late: nothing of the ttl is left",
    )))
}

/// A hold whose token the nodes must agree on.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) key: Key,
    pub(super) hold: HoldId,
    pub(super) ttl: Ttl,
}

impl Claim {
    fn of(request: &AcquireRequest) -> Self {
        Self {
            key: request.key.clone(),
            hold: request.hold,
            ttl: request.ttl,
        }
    }
}

/// The second phase: requests the same token from all nodes that granted the hold, until a majority
/// has assigned it.
pub(super) async fn agree(
    nodes: &Arc<Nodes>,
    claim: &Claim,
    holding: Vec<usize>,
    largest: BackendToken,
) -> Result<BackendToken, Failed> {
    let mut wanted = largest;
    for _ in 0..MAX_RAISES {
        let patience = nodes.config.patience(claim.ttl);
        let mut answers = nodes.ask_some(holding.iter().copied(), patience, |nodes, index| {
            let claim = claim.clone();
            async move {
                let raised = async {
                    let connection = nodes.node(index).connection().await?;
                    let hold = (&claim.key, claim.hold);
                    nodes.calls.raise(&connection, hold, wanted).await
                };
                (index, raised.await)
            }
        });

        let mut numbers = Vec::new();
        let mut errors = Vec::new();
        while nodes.quorum.agreed(&numbers).is_none() {
            match answers.next().await {
                Some((_, Ok(Some(number)))) => numbers.push(number),
                // The node has lost the hold, because it restarted or its clock jumped.
                Some((_, Ok(None))) => {}
                Some((_, Err(error))) => errors.push(error),
                None => break,
            }
        }

        if let Some(agreed) = nodes.quorum.agreed(&numbers) {
            nodes.leave_rest(answers);
            return Ok(agreed);
        }
        if !nodes.quorum.is_majority(numbers.len()) {
            return Err(Failed::Error(nodes.unreachable(numbers.len(), &errors)));
        }

        // Some nodes had already used this token. Retry with the largest one that they assigned.
        wanted = numbers.into_iter().max().unwrap_or(wanted);
    }

    Err(Failed::Busy)
}

/// After a majority has granted the hold, waits in the background for the remaining nodes. The
/// nodes that time out are flagged, because the call may still take effect there later.
fn finish<F>(nodes: &Arc<Nodes>, mut rest: Answers<F>, tally: &Tally, request: &AcquireRequest)
where
    F: Future<Output = (usize, Cast)> + Send + 'static,
{
    if rest.open() == 0 {
        return;
    }

    let mut open = tally.open();
    let ttl = request.ttl.as_duration();
    let task = {
        let nodes = Arc::clone(nodes);
        async move {
            while let Some((node, _)) = rest.next().await {
                open.retain(|other| *other != node);
            }

            for node in &open {
                nodes.node(*node).may_follow(ttl);
            }

            rest.extend(STALLED_AFTER);
            while rest.next().await.is_some() {}
        }
    };
    nodes.leave(task);
}

/// Undoes the grants of a failed attempt: immediately on the nodes that have granted it, and in the
/// background on slow nodes that grant it later.
///
/// Returns whether all nodes in the first group confirmed this within `node_timeout`. A node cannot
/// vote on the attempt again until it has confirmed.
async fn undo<F>(
    nodes: &Arc<Nodes>,
    request: &Arc<AcquireRequest>,
    tally: &Tally,
    silent: Vec<usize>,
    mut rest: Answers<F>,
    patience: Duration,
) -> bool
where
    F: Future<Output = (usize, Cast)> + Send + 'static,
{
    let granted: Vec<usize> = tally.granted.iter().map(|(node, _)| *node).collect();
    if granted.is_empty() && rest.open() == 0 {
        return true;
    }

    for node in granted.iter().chain(&silent) {
        nodes.node(*node).doubt(request.hold);
    }

    let (done, is_done) = oneshot::channel();
    let task = {
        let nodes = Arc::clone(nodes);
        let request = Arc::clone(request);
        async move {
            let now = async {
                let taken = granted
                    .iter()
                    .map(|node| take_back(&nodes, *node, &request));
                let is_clean = join_all(taken).await.into_iter().all(|is_taken| is_taken);
                let _ = done.send(is_clean);
            };

            let later = async {
                rest.extend(STALLED_AFTER);
                let mut taken = FuturesUnordered::new();
                let mut is_open = true;
                while is_open || !taken.is_empty() {
                    tokio::select! {
                        response = rest.next(), if is_open => match response {
                            None => is_open = false,
                            Some((node, cast))
                                if matches!(cast.vote, Ok(AcquireResponse::Granted(_))) =>
                            {
                                taken.push(take_back(&nodes, node, &request));
                            }
                            // The node did not grant the attempt, so no undo is sent that could
                            // affect a later grant.
                            Some((node, _)) => nodes.node(node).settled(request.hold),
                        },
                        _ = taken.next(), if !taken.is_empty() => {}
                    }
                }
            };

            join(now, later).await;
        }
    };

    nodes.leave(task);
    matches!(timeout(patience, is_done).await, Ok(Ok(true)))
}

/// Undoes one node's grant, and returns whether the node confirmed that.
async fn take_back(nodes: &Nodes, index: usize, request: &AcquireRequest) -> bool {
    let node = nodes.node(index);
    let taken = async {
        let connection = node.connection().await?;
        nodes.calls.take_back(&connection, request).await
    };

    let is_taken = matches!(timeout(STALLED_AFTER, taken).await, Ok(Ok(())));
    if is_taken {
        node.settled(request.hold);
    }
    is_taken
}

fn unsettled() -> BackendError {
    BackendError::new(
        ErrorCategory::Timeout,
        CallOutcome::Unknown,
        "the vote was split, and not all Redis servers confirmed that their grant was undone",
    )
}
