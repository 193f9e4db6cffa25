//! The calls that involve no hold: inspections and health checks.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, Key,
    backend::{ErrorCategory, Finding, Holder, KeyInspection, status_reasons},
    quorum::Quorum,
};

use super::{
    nodes::NodeSet,
    votes::{majority_holders, may_gain_majority},
};
use crate::{participant::not_checked, redis::health};

/// What the nodes have reported about one key.
#[derive(Default)]
pub(super) struct InspectionVotes {
    responded: usize,
    voters: usize,
    waiters: u32,
    reported: Vec<Holder>,
    /// For each node that may vote and has no hold, how long ago it lost one.
    free_nodes: Vec<Option<Duration>>,
    errors: Vec<BackendError>,
}

impl InspectionVotes {
    /// Adds a node's response: its view of the key, and why it may not vote, if that is so.
    pub(super) fn add(
        &mut self,
        response: Result<(KeyInspection, Option<BackendError>), BackendError>,
    ) {
        let (inspection, ineligibility) = match response {
            Ok(response) => response,
            Err(error) => return self.errors.push(error),
        };

        self.responded += 1;
        self.waiters = self.waiters.max(inspection.waiters);
        if ineligibility.is_none() {
            self.voters += 1;
            let is_free = inspection.holders.is_empty();
            self.free_nodes
                .extend(is_free.then_some(inspection.lost_for));
        }
        self.errors.extend(ineligibility);
        self.reported.extend(inspection.holders);
    }

    /// Returns whether the `pending` responses are no longer needed.
    pub(super) fn is_decided(&self, quorum: Quorum, pending: usize) -> bool {
        let is_held = || !majority_holders(quorum, self.reported.clone()).is_empty();
        quorum.is_majority(self.voters)
            && (is_held() || quorum.is_majority(self.free_nodes.len()))
            && !may_gain_majority(quorum, &self.reported, pending)
    }

    /// Returns the state of the key as a majority of the nodes reports it, and the highest waiter
    /// count that any node reports.
    pub(super) fn into_inspection(
        mut self,
        nodes: &NodeSet,
    ) -> Result<KeyInspection, BackendError> {
        let quorum = nodes.quorum;
        if !quorum.is_majority(self.responded) {
            return Err(nodes.quorum_error(self.voters, &self.errors));
        }

        // The lock delay ends once it has passed on a majority.
        let free_nodes = &mut self.free_nodes;
        free_nodes.sort_by_key(|lost_for| Reverse(lost_for.unwrap_or(Duration::MAX)));
        let deciding_node = free_nodes.get(quorum.majority() - 1).or(free_nodes.last());
        let holders = majority_holders(quorum, self.reported);
        Ok(KeyInspection {
            waiters: self.waiters,
            lost_for: deciding_node.copied().flatten(),
            is_contended: holders.is_empty()
                && quorum.is_majority(self.voters)
                && !quorum.is_majority(free_nodes.len()),
            is_recovering: nodes.recovery_error(self.voters, &self.errors).is_some(),
            holders,
        })
    }
}

/// Returns the state of a key as a majority of the nodes reports it.
pub(super) async fn inspect(
    nodes: &Arc<NodeSet>,
    key: &Key,
) -> Result<KeyInspection, BackendError> {
    let mut responses = nodes.broadcast(nodes.config.timeout_without_ttl(), |nodes, index| {
        let key = key.clone();
        async move {
            let call = async {
                let connection = nodes.node(index).connection().await?;
                let inspection = nodes.scripts.inspect(&connection, &key).await?;
                Ok((inspection, nodes.ineligibility(index, &connection)))
            };
            (index, call.await)
        }
    });

    let mut votes = InspectionVotes::default();
    while let Some((_, response)) = responses.next().await {
        votes.add(response);
        if votes.is_decided(nodes.quorum, responses.pending_count()) {
            break;
        }
    }
    nodes.read_in_background(responses);

    votes.into_inspection(nodes)
}

/// Checks the health of all nodes.
pub(super) async fn check(nodes: &Arc<NodeSet>) -> Result<Vec<Finding>, BackendError> {
    // Allow enough time to dial first.
    let timeout = nodes.config.connect_timeout + Duration::from_millis(500);
    let mut responses = nodes.broadcast(timeout, |nodes, index| async move {
        (index, check_node(&nodes, index).await)
    });

    let mut findings = Vec::new();
    let mut eligible = 0;
    let mut writable = 0;
    let mut responded = 0;
    let mut errors = Vec::new();
    let mut ineligible = Vec::new();
    let mut down: Vec<String> = nodes.iter().map(super::node::QuorumNode::name).collect();
    while let Some((index, response)) = responses.next().await {
        match response {
            Ok((ineligibility, node_findings)) => {
                responded += 1;
                eligible += usize::from(ineligibility.is_none());
                let refuses = node_findings.iter().any(|it| it.fails_acquires);
                writable += usize::from(ineligibility.is_none() && !refuses);
                ineligible.extend(ineligibility);
                let name = nodes.node(index).name();
                down.retain(|other| *other != name);
                findings.extend(node_findings);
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
    if !nodes.quorum.is_majority(responded) && errors.iter().any(is_misconfigured) {
        return Err(nodes.quorum_error(responded, &errors));
    }

    if !down.is_empty() {
        down.sort();
        let cause = errors.iter().map(|error| format!("; {error}")).min();
        findings.push(Finding::warning(
            status_reasons::NODES_DOWN,
            format!(
                "{} of {} Redis servers are not responding: {}{}",
                down.len(),
                nodes.quorum.nodes(),
                down.join(", "),
                cause.unwrap_or_default()
            ),
        ));
    }

    // As long as a majority may vote, or soon will, findings about single nodes are not fatal.
    let recovery = nodes.recovery_error(eligible, &ineligible);
    let recovers_at = recovery.and_then(BackendError::recovers_at);
    if nodes.quorum.is_majority(eligible) || recovers_at.is_some() {
        for finding in &mut findings {
            finding.is_fatal = false;
            finding.fails_acquires &= !nodes.quorum.is_majority(writable);
        }
        findings.extend(recovers_at.map(|until| {
            let message = quorum_lost_finding(nodes, eligible).message;
            Finding::recovering(status_reasons::RECOVERING, until, message)
        }));
    } else if nodes.quorum.is_majority(responded) {
        findings.push(quorum_lost_finding(nodes, eligible));
    } else {
        // Waiting for `maxTtl` does not help nodes that cannot be reached, so report why.
        findings.push(Finding {
            message: nodes.quorum_error(responded, &errors).to_string(),
            ..quorum_lost_finding(nodes, eligible)
        });
    }

    if !nodes.config.participant.has_full_access() {
        findings.push(not_checked(
            "whether the servers accept the sidecars' writes, and whether the sidecars have \
             another lease.maxTtl, which sets the pause after a restart",
        ));
    }

    findings.sort_by(|one, other| (one.reason, &one.message).cmp(&(other.reason, &other.message)));
    Ok(findings)
}

/// Returns the finding for when too few nodes may vote to grant any lock.
fn quorum_lost_finding(nodes: &NodeSet, eligible: usize) -> Finding {
    Finding::fatal(
        status_reasons::QUORUM_LOST,
        format!(
            "no Redlock quorum: {eligible} of {} servers are eligible, and {} are required; a \
             server becomes eligible once it has been up for longer than lease.maxTtl ({} s)",
            nodes.quorum.nodes(),
            nodes.quorum.majority(),
            nodes.longest_ttl.get().as_duration().as_secs_f32(),
        ),
    )
}

/// Checks one node. Returns why it may not vote, if that is so, and its findings.
async fn check_node(
    nodes: &NodeSet,
    index: usize,
) -> Result<(Option<BackendError>, Vec<Finding>), BackendError> {
    let node = nodes.node(index);
    let connection = node.connection().await?;
    connection.refresh_server_info().await?;
    let probe = if nodes.config.participant.has_full_access() {
        Some(nodes.scripts.probe(&connection).await?)
    } else {
        None
    };

    let server = connection.server_info();
    let ineligibility = node.ineligibility_finding(&connection, nodes.longest_ttl.get());

    let mut findings: Vec<Finding> = ineligibility.into_iter().collect();
    findings.extend(
        probe
            .as_ref()
            .and_then(|it| health::clock_finding(it.clock_millis)),
    );
    findings.extend(health::refusal_finding(&connection).await);
    if server.replicas > Some(0) || server.is_replica {
        findings.push(Finding::warning(
            status_reasons::NODE_REPLICATED,
            format!(
                "the Redis server {} has replicas or is a replica: a failover may lose locks \
                 without triggering the delay that follows a restart; use independent servers",
                node.name()
            ),
        ));
    }
    if probe.is_some_and(|it| !(it.can_publish && connection.receives_hints())) {
        findings.push(health::hints_forbidden_finding());
    }

    Ok((nodes.ineligibility(index, &connection), findings))
}
