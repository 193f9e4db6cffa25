//! Undoes the grants of an attempt that got no majority.
//!
//! A waiter repeats its attempt with the same id, so a delayed undo could remove a later grant. A
//! node is therefore barred from the attempt for as long as an undo may be sent or may arrive.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt as _},
};
use pawl_lock::backend::{AcquireRequest, AcquireResponse};
use tokio::time::timeout;

use super::{
    attempt::NodeVote,
    nodes::{NodeResponses, NodeSet},
};
use crate::redis::connection::BACKGROUND_TIMEOUT;

/// Bars a node from an attempt until it is dropped, and longer if its undo may still arrive.
struct UndoGuard {
    nodes: Arc<NodeSet>,
    index: usize,
    request: Arc<AcquireRequest>,
    stage: UndoStage,
}

enum UndoStage {
    /// The node has the grant, or may still get it.
    Unsent,
    /// The undo is on its way.
    Sent,
    /// The node has confirmed the undo, or has reported no grant.
    Settled,
}

impl UndoGuard {
    fn new(nodes: &Arc<NodeSet>, index: usize, request: &Arc<AcquireRequest>) -> Self {
        nodes.node(index).begin_undo(request.hold);
        Self {
            nodes: Arc::clone(nodes),
            index,
            request: Arc::clone(request),
            stage: UndoStage::Unsent,
        }
    }

    /// Undoes the node's grant, and returns whether the node confirmed that. Cancel safe.
    async fn undo(mut self) -> bool {
        let undo = async {
            let connection = self.nodes.node(self.index).connection().await?;
            self.stage = UndoStage::Sent;
            let scripts = &self.nodes.scripts;
            scripts.undo_grant(&connection, &self.request).await
        };

        let is_undone = matches!(timeout(BACKGROUND_TIMEOUT, undo).await, Ok(Ok(())));
        if is_undone {
            self.settle();
        }
        is_undone
    }

    fn settle(mut self) {
        self.stage = UndoStage::Settled;
    }
}

impl Drop for UndoGuard {
    fn drop(&mut self) {
        let node = self.nodes.node(self.index);
        match self.stage {
            UndoStage::Unsent => node.record_timed_out_call(self.request.ttl.as_duration()),
            UndoStage::Sent => node.record_unconfirmed_undo(self.request.hold),
            UndoStage::Settled => {}
        }
        node.finish_undo(self.request.hold);
    }
}

/// Undoes the grants of a failed attempt: immediately on the nodes that have granted it, and in the
/// background on slow nodes that grant it later.
///
/// Returns whether all `granting_nodes` confirmed the undo within `node_timeout`.
pub(super) async fn undo_grants<F>(
    nodes: &Arc<NodeSet>,
    request: &Arc<AcquireRequest>,
    granting_nodes: Vec<usize>,
    pending_nodes: Vec<usize>,
    remaining: NodeResponses<F>,
    node_timeout: Duration,
) -> bool
where
    F: Future<Output = (usize, NodeVote)> + Send + 'static,
{
    let guard = |node| UndoGuard::new(nodes, node, request);
    if remaining.pending_count() > 0 {
        let pending = pending_nodes.into_iter().map(|node| (node, guard(node)));
        nodes.spawn_background(undo_late_grants(remaining, pending.collect()));
    }

    // These undos are not left to a background task, because the calls to one silent node can use
    // up all of those.
    let granted = granting_nodes.into_iter().map(guard);
    let mut undos = Box::pin(join_all(granted.map(UndoGuard::undo)));
    if let Ok(results) = timeout(node_timeout, &mut undos).await {
        return results.into_iter().all(|is_undone| is_undone);
    }

    // A late confirmation still lets the node vote on the attempt again, whereas dropping this task
    // would bar it for a minute. The engine's limit of calls in flight bounds these tasks: a call
    // leaves at most one, only after `node_timeout`, and it ends within `BACKGROUND_TIMEOUT`.
    nodes.spawn_without_limit(async move { drop(undos.await) });
    false
}

/// Waits for the remaining votes, and undoes those that are grants.
async fn undo_late_grants<F>(mut remaining: NodeResponses<F>, mut guards: HashMap<usize, UndoGuard>)
where
    F: Future<Output = (usize, NodeVote)>,
{
    remaining.reset_timeout(BACKGROUND_TIMEOUT);
    let mut undos = FuturesUnordered::new();

    while !guards.is_empty() || !undos.is_empty() {
        tokio::select! {
            response = remaining.next(), if !guards.is_empty() => match response {
                None => guards.clear(),
                Some((node, response)) => match (guards.remove(&node), response.vote) {
                    (Some(guard), Ok(AcquireResponse::Granted(_))) => undos.push(guard.undo()),
                    (Some(guard), _) => guard.settle(),
                    (None, _) => {}
                },
            },
            _ = undos.next(), if !undos.is_empty() => {}
        }
    }
}
