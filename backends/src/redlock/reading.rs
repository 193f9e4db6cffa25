//! The calls that do not change holds: inspections, marks, fences and health checks.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, FencingToken, Key,
    backend::{
        CallOutcome, ErrorCategory, FenceResult, Finding, Holder, KeyInspection, Mark, NewMark,
    },
};

use super::{nodes::Nodes, tally::held};
use crate::redis::{probe, reply::Probed};

/// The maximum number of rounds in which one call presents a token to the nodes.
const MAX_ROUNDS: u32 = 4;

/// Returns the holders of a key that a majority of the nodes reports, and the highest waiter count
/// that any node reports.
pub(super) async fn inspect(nodes: &Arc<Nodes>, key: &Key) -> Result<KeyInspection, BackendError> {
    let quorum = nodes.quorum;
    let mut answers = nodes.ask(nodes.config.patience_without_ttl(), |nodes, index| {
        let key = key.clone();
        async move {
            let call = async {
                let connection = nodes.node(index).connection().await?;
                nodes.calls.inspect(&connection, &key).await
            };
            (index, call.await)
        }
    });

    let mut answered = 0;
    let mut waiters = 0;
    let mut shown = Vec::new();
    let mut errors = Vec::new();
    while let Some((_, answer)) = answers.next().await {
        match answer {
            Ok(seen) => {
                answered += 1;
                waiters = waiters.max(seen.waiters);
                shown.extend(seen.holders);
            }
            Err(error) => errors.push(error),
        }

        if quorum.is_majority(answered) && !is_open(nodes, &shown, answers.open()) {
            break;
        }
    }
    nodes.leave_rest(answers);

    if !quorum.is_majority(answered) {
        return Err(nodes.unreachable(answered, &errors));
    }
    Ok(KeyInspection {
        holders: held(quorum, shown),
        waiters,
    })
}

/// Returns whether the `pending` responses could give some holder a majority that it does not have
/// yet.
fn is_open(nodes: &Nodes, shown: &[Holder], open: usize) -> bool {
    let quorum = nodes.quorum;
    shown.iter().any(|holder| {
        let is_same = |other: &&Holder| other.token == holder.token && other.mode == holder.mode;
        let count = shown.iter().filter(is_same).count();
        !quorum.is_majority(count) && quorum.is_majority(count + open)
    })
}

/// Reads a mark, or writes a new one to a majority of the nodes.
///
/// For a read, a mark on a single node is enough, because only a finished run writes one. A node
/// may lose its marks in a restart, so a read waits for all nodes before it reports that there is
/// no mark.
pub(super) async fn mark(
    nodes: &Arc<Nodes>,
    key: &Key,
    new: Option<NewMark>,
) -> Result<Option<Mark>, BackendError> {
    let quorum = nodes.quorum;
    let mut answers = nodes.ask(nodes.config.patience_without_ttl(), |nodes, index| {
        let key = key.clone();
        async move {
            let seen = async {
                let connection = nodes.node(index).connection().await?;
                nodes.calls.mark(&connection, &key, new).await
            };
            (index, seen.await)
        }
    });

    let mut with = 0;
    let mut without = 0;
    let mut errors = Vec::new();
    while let Some((_, answer)) = answers.next().await {
        match answer {
            Ok(Some(mark)) if new.is_none_or(|new| new.token == mark.token) => {
                with += 1;
                if new.is_none() || quorum.is_majority(with) {
                    nodes.leave_rest(answers);
                    return Ok(Some(mark));
                }
            }
            Ok(_) => without += 1,
            Err(error) => errors.push(error),
        }
    }
    nodes.leave_rest(answers);

    if quorum.is_majority(without) {
        return Ok(None);
    }
    let error = nodes.unreachable(with.max(without), &errors);
    Err(error.with_outcome(CallOutcome::Unknown))
}

/// Checks whether a token is the newest, which means that no node in a majority has seen a larger
/// one. A larger token is written to a majority before it is returned, so that every later majority
/// knows it.
pub(super) async fn fence(
    nodes: &Arc<Nodes>,
    key: &Key,
    token: FencingToken,
) -> Result<FenceResult, BackendError> {
    let mut presented = token;
    // Each round presents the largest token seen so far. Further rounds are only needed while other
    // callers present even larger ones.
    for _ in 0..MAX_ROUNDS {
        let (answered, highest) = present(nodes, key, presented).await?;
        if highest <= presented {
            return Ok(if presented > token {
                FenceResult::Stale { highest: presented }
            } else {
                FenceResult::Newest
            });
        }
        if nodes.quorum.is_majority(answered) {
            return Ok(FenceResult::Stale { highest });
        }
        presented = highest;
    }

    Err(BackendError::new(
        ErrorCategory::Unavailable,
        CallOutcome::Unknown,
        "the fence's highest token changes too fast to be read: try again",
    ))
}

/// Presents a token to all nodes, and waits for a majority. Returns how many of those nodes have
/// the highest token, and that token.
async fn present(
    nodes: &Arc<Nodes>,
    key: &Key,
    token: FencingToken,
) -> Result<(usize, FencingToken), BackendError> {
    let quorum = nodes.quorum;
    let mut answers = nodes.ask(nodes.config.patience_without_ttl(), |nodes, index| {
        let key = key.clone();
        async move {
            let node = nodes.node(index);
            let call = async {
                let connection = node.connection().await?;
                let verdict = nodes.calls.fence(&connection, &key, token).await?;
                // A node that may not vote still gets the token, so that it knows it later.
                match node.unfit(
                    &connection,
                    nodes.longest.get(),
                    nodes.config.allow_eviction,
                ) {
                    None => Ok(verdict),
                    Some(finding) => Err(BackendError::new(
                        ErrorCategory::Unavailable,
                        CallOutcome::Unknown,
                        finding.message,
                    )),
                }
            };
            (index, call.await)
        }
    });

    let mut tokens = Vec::new();
    let mut errors = Vec::new();
    while !quorum.is_majority(tokens.len()) {
        match answers.next().await {
            Some((_, Ok(FenceResult::Newest))) => tokens.push(token),
            Some((_, Ok(FenceResult::Stale { highest }))) => tokens.push(highest),
            Some((_, Err(error))) => errors.push(error),
            None => break,
        }
    }
    nodes.leave_rest(answers);

    if !quorum.is_majority(tokens.len()) {
        return Err(nodes.unreachable(tokens.len(), &errors));
    }

    let highest = tokens.iter().copied().max().unwrap_or(token);
    let tellers = tokens.iter().filter(|other| **other == highest).count();
    Ok((tellers, highest))
}

/// Checks the health of all nodes.
pub(super) async fn check(nodes: &Arc<Nodes>) -> Result<Vec<Finding>, BackendError> {
    // Allow enough time to dial first.
    let patience = nodes.config.connect_timeout + Duration::from_millis(500);
    let mut answers = nodes.ask(patience, |nodes, index| async move {
        (index, look(&nodes, index).await)
    });

    let mut findings = Vec::new();
    let mut fit = 0;
    let mut answered = 0;
    let mut errors = Vec::new();
    let mut down: Vec<String> = nodes.iter().map(super::node::Node::name).collect();
    while let Some((index, answer)) = answers.next().await {
        match answer {
            Ok((is_fit, found)) => {
                answered += 1;
                fit += usize::from(is_fit);
                let name = nodes.node(index).name();
                down.retain(|other| *other != name);
                findings.extend(found);
            }
            Err(error) => errors.push(error),
        }
    }

    // A misconfiguration that prevents a majority is an error. Nodes that are just down become
    // findings.
    let is_misconfigured = |error: &BackendError| {
        matches!(
            error.category(),
            ErrorCategory::Config | ErrorCategory::Tls | ErrorCategory::Unsafe
        )
    };
    if !nodes.quorum.is_majority(answered) && errors.iter().any(is_misconfigured) {
        return Err(nodes.unreachable(answered, &errors));
    }

    if !down.is_empty() {
        down.sort();
        findings.push(Finding {
            reason: "NodesDown",
            is_fatal: false,
            message: format!(
                "{} of {} Redis servers do not answer: {}",
                down.len(),
                nodes.quorum.nodes(),
                down.join(", ")
            ),
        });
    }

    // As long as a majority may vote, findings about the other nodes are not fatal.
    if nodes.quorum.is_majority(fit) {
        for finding in &mut findings {
            finding.is_fatal = false;
        }
    } else {
        findings.push(quorum_lost(nodes, fit));
    }

    findings.sort_by(|one, other| (one.reason, &one.message).cmp(&(other.reason, &other.message)));
    Ok(findings)
}

/// Returns the finding for when too few nodes may vote to grant any lock.
fn quorum_lost(nodes: &Nodes, fit: usize) -> Finding {
    Finding {
        reason: "QuorumLost",
        is_fatal: true,
        message: format!(
            "{fit} of {} Redis servers count, and {} must: a server counts after it has been running for longer than \
             lease.maxTtl ({} s)",
            nodes.quorum.nodes(),
            nodes.quorum.majority(),
            nodes.longest.get().as_duration().as_secs_f32(),
        ),
    }
}

/// Checks one node. Returns whether it may vote, and its findings.
async fn look(nodes: &Nodes, index: usize) -> Result<(bool, Vec<Finding>), BackendError> {
    let node = nodes.node(index);
    let connection = node.connection().await?;
    connection.refresh().await?;
    let Probed {
        clock_millis,
        can_tell,
    } = nodes.calls.probe(&connection).await?;

    let server = connection.server();
    let unfit = node.unfit(
        &connection,
        nodes.longest.get(),
        nodes.config.allow_eviction,
    );
    let is_fit = unfit.is_none();

    let mut findings: Vec<Finding> = unfit.into_iter().collect();
    findings.extend(probe::clock_finding(clock_millis));
    if server.replicas > Some(0) || server.is_replica {
        findings.push(Finding {
            reason: "NodeReplicated",
            is_fatal: false,
            message: format!(
                "the Redis server {} has replicas or is one: a failover may lose holds without the wait that follows a \
                 restart; use independent servers",
                node.name()
            ),
        });
    }
    if !(can_tell && connection.can_hear()) {
        findings.push(probe::hints_forbidden());
    }

    Ok((is_fit, findings))
}
