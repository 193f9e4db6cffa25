//! Copies holds to the nodes that lack them, so that a hold survives the loss of any minority.
//!
//! A node lacks a hold if it voted for another attempt, was unreachable, or has restarted. Each
//! grant and each successful renewal schedules a repair of the nodes outside its majority, which
//! their late responses usually cancel. A repair confirms nothing: only a later renewal counts the
//! copy. `core/lock/tests/model_redlock/repairs.rs` checks the rules.

use std::{collections::HashMap, time::Duration};

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use pawl_lock::{
    BackendToken, HoldId, Instant,
    backend::{AcquireRequest, RenewRequest},
    quorum::{Quorum, accepts_repairs, is_still_valid},
};
use tokio::{
    sync::{Mutex as AsyncMutex, mpsc},
    time::{self, sleep_until, timeout},
};
use tracing::debug;

use super::nodes::NodeSet;
use crate::redis::{calls::ConfirmedHold, connection::BACKGROUND_TIMEOUT, health};

/// The delay before each try of a repair. By then short holds have ended, slow nodes have
/// responded, and the losers of a vote have undone their grants.
const REPAIR_DELAY: Duration = Duration::from_millis(100);
/// How often a repair is tried before it is left to the next renewal. Each poll of a waiter briefly
/// occupies a node that lacks the hold.
const MAX_TRIES: u8 = 5;
/// The maximum number of repairs that wait for one node. Others are left to the next renewal.
const MAX_QUEUED: usize = 65_536;
/// The maximum number of repairs in flight to one node.
const MAX_IN_FLIGHT: usize = 64;

/// The holds that may be repaired, and each node's queue of repairs.
pub(super) struct Repairs {
    holds: Mutex<HashMap<HoldId, TrackedHold>>,
    queues: Vec<RepairQueue>,
}

struct TrackedHold {
    hold: ConfirmedHold,
    /// The nodes that have not reported the hold since its latest confirmation. They are a
    /// minority, so repairs cannot revive a hold that all nodes have lost.
    missing: Vec<usize>,
    /// For each node, the number of repairs that got no response, and so may still arrive.
    unanswered: [u32; Quorum::MAX_NODES],
}

struct RepairQueue {
    sender: mpsc::Sender<QueuedRepair>,
    /// Locked for as long as [`run`] serves the node.
    receiver: AsyncMutex<mpsc::Receiver<QueuedRepair>>,
}

#[derive(Clone, Copy)]
struct QueuedRepair {
    hold: HoldId,
    due_at: time::Instant,
    tries_left: u8,
}

impl TrackedHold {
    fn is_valid(&self, now: Instant) -> bool {
        is_still_valid(self.hold.confirmed_at, now, self.hold.ttl)
    }
}

impl Repairs {
    pub(super) fn new(quorum: Quorum) -> Self {
        let queues = (0..quorum.nodes()).map(|_| {
            let (sender, receiver) = mpsc::channel(MAX_QUEUED);
            let receiver = AsyncMutex::new(receiver);
            RepairQueue { sender, receiver }
        });

        Self {
            holds: Mutex::default(),
            queues: queues.collect(),
        }
    }

    /// Records that the nodes in `majority` have granted a request that was sent at `start`.
    pub(super) fn record_grant(
        &self,
        request: &AcquireRequest,
        token: BackendToken,
        start: Instant,
        majority: &[usize],
    ) {
        let mut holds = self.holds.lock();
        // A hold can expire without a further call. Remove those before the table grows, and leave
        // enough room that this stays rare.
        if holds.len() == holds.capacity() {
            holds.retain(|_, tracked| tracked.is_valid(start));
            let remaining = holds.len();
            holds.reserve(remaining);
        }

        let hold = ConfirmedHold {
            key: request.key.clone(),
            id: request.hold,
            mode: request.mode,
            owner: request.owner.clone(),
            token,
            may_idle: request.may_idle,
            vacancy: None,
            ttl: request.ttl,
            granted_at: start,
            confirmed_at: start,
        };
        let tracked = TrackedHold {
            hold,
            missing: self.schedule_outside(majority, request.hold),
            unanswered: [0; Quorum::MAX_NODES],
        };
        holds.insert(request.hold, tracked);
    }

    /// Records that the nodes in `majority` have confirmed a renewal that was sent at `start`. A
    /// hold whose deadline has passed by `now` stays lost.
    pub(super) fn record_renewal(
        &self,
        request: &RenewRequest,
        new_token: Option<BackendToken>,
        start: Instant,
        now: Instant,
        majority: &[usize],
    ) {
        let mut holds = self.holds.lock();
        let Some(tracked) = holds.get_mut(&request.hold).filter(|it| it.is_valid(now)) else {
            return;
        };

        let hold = &mut tracked.hold;
        hold.owner = request.owner.clone();
        hold.token = new_token.unwrap_or(request.token);
        hold.may_idle &= !request.ends_retention;
        hold.vacancy = request.vacancy.or(hold.vacancy);
        hold.ttl = request.ttl;
        hold.confirmed_at = start;
        tracked.missing = self.schedule_outside(majority, request.hold);
    }

    /// Cancels the repair of a node that turns out to have the hold.
    pub(super) fn cancel(&self, hold: HoldId, node: usize) {
        if let Some(tracked) = self.holds.lock().get_mut(&hold) {
            tracked.missing.retain(|other| *other != node);
        }
    }

    /// Ensures that no further repair of a hold starts. Returns the nodes that an earlier one may
    /// still reach, on which a release must leave a tombstone.
    pub(super) fn stop(&self, hold: HoldId) -> Vec<usize> {
        let Some(tracked) = self.holds.lock().remove(&hold) else {
            return Vec::new();
        };

        let nodes = 0..self.queues.len();
        nodes.filter(|node| tracked.unanswered[*node] > 0).collect()
    }

    /// Schedules a repair of each node that is not in `majority`, and returns those nodes.
    fn schedule_outside(&self, majority: &[usize], hold: HoldId) -> Vec<usize> {
        let nodes = 0..self.queues.len();
        let others: Vec<_> = nodes.filter(|node| !majority.contains(node)).collect();
        for node in &others {
            self.schedule(hold, *node, MAX_TRIES);
        }
        others
    }

    fn schedule(&self, hold: HoldId, node: usize, tries_left: u8) {
        let repair = QueuedRepair {
            hold,
            due_at: time::Instant::now() + REPAIR_DELAY,
            tries_left,
        };
        if self.queues[node].sender.try_send(repair).is_err() {
            debug!(%hold, node, "the repair queue is full");
        }
    }

    fn is_missing(&self, hold: HoldId, node: usize) -> bool {
        let holds = self.holds.lock();
        holds
            .get(&hold)
            .is_some_and(|it| it.missing.contains(&node))
    }

    /// Returns the hold to copy, unless it has ended. The repair counts as unanswered from this
    /// step on, so [`Self::stop`] either prevents it or reports it.
    fn begin(&self, hold: HoldId, node: usize, now: Instant) -> Option<ConfirmedHold> {
        let mut holds = self.holds.lock();
        let tracked = holds.get_mut(&hold)?;
        if !tracked.is_valid(now) || !tracked.missing.contains(&node) {
            return None;
        }

        tracked.unanswered[node] += 1;
        Some(tracked.hold.clone())
    }

    fn record_response(&self, hold: HoldId, node: usize) {
        if let Some(tracked) = self.holds.lock().get_mut(&hold) {
            tracked.unanswered[node] = tracked.unanswered[node].saturating_sub(1);
        }
    }
}

/// Sends the repairs of one node when they are due. Never returns. Cancel safe.
pub(super) async fn run(nodes: &NodeSet, index: usize) {
    let mut receiver = nodes.repairs.queues[index].receiver.lock().await;

    // Most repairs are cancelled while an earlier one is awaited, and so need no timer.
    let due =
        stream::poll_fn(|context| receiver.poll_recv(context)).filter_map(|queued| async move {
            if !nodes.repairs.is_missing(queued.hold, index) {
                return None;
            }
            sleep_until(queued.due_at).await;
            Some(queued)
        });
    due.for_each_concurrent(MAX_IN_FLIGHT, |queued| repair(nodes, index, queued))
        .await;
}

/// Copies a hold to a node, if the rules allow that now.
async fn repair(nodes: &NodeSet, index: usize, queued: QueuedRepair) {
    let node = nodes.node(index);
    let Some(connection) = node.manager().current() else {
        return;
    };
    if !accepts_repairs(connection.uptime())
        || node.has_pending_undo(queued.hold)
        || health::eviction_risk(&connection.server_info()).is_some()
    {
        return;
    }

    let now = nodes.clock.now();
    let Some(hold) = nodes.repairs.begin(queued.hold, index, now) else {
        return;
    };
    let call = nodes.scripts.repair(&connection, &hold, now);
    let result = timeout(BACKGROUND_TIMEOUT, call).await;
    debug!(hold = %hold.id, server = %node.name(), ?result, "sent a repair");

    let Ok(Ok(has_hold)) = result else {
        return;
    };
    nodes.repairs.record_response(hold.id, index);
    if !has_hold && queued.tries_left > 1 {
        nodes
            .repairs
            .schedule(hold.id, index, queued.tries_left - 1);
    }
}
