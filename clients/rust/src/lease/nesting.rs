//! Lets re-entrant acquires share a lease.
//!
//! The shares of a lease form a tree. A share leaves it when it is released and has no inner ones,
//! and the keys are free when the root has left (invariant: The work stops before the lock moves).

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Lease, Shared};
use crate::clock::Instant;
use crate::error::{Error, Lost};
use crate::request::{AcquireRequest, Wait};
use crate::transport::Transport;

/// One acquire's part of a lease, which all clones of its [`Lease`] refer to.
pub(super) struct Share {
    pub(super) shared: Arc<Shared>,
    /// The keys and tokens of an inner share, which may be fewer than those of the grant.
    pub(super) subset: Option<(Vec<String>, Vec<u64>)>,
    node: Arc<Node>,
    /// Set when the share is released, to the loss that was known then.
    loss_at_release: OnceLock<Option<Lost>>,
    /// Set right afterwards, to whether this share has to release the lease.
    is_last: OnceLock<bool>,
}

/// A share's place in the tree, which may outlive it.
#[derive(Default)]
struct Node {
    outer: Option<Arc<Self>>,
    is_shared: bool,
    has_turn: AtomicBool,
    state: Mutex<NodeState>,
    /// Notified when the share gets its turn or is released, and when an inner one has left.
    changed: Notify,
}

#[derive(Default)]
struct NodeState {
    stage: Stage,
    /// In the order of their arrival, including those that wait for their turn.
    inner: VecDeque<Arc<Node>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    /// A job waits for its inner shares, and admits no more.
    Closed,
    Released,
}

/// The lease that a re-entrant acquire may share. It does not keep that lease from being dropped.
#[derive(Clone)]
pub(crate) struct OuterLease {
    shared: Weak<Shared>,
    node: Arc<Node>,
}

impl OuterLease {
    pub(crate) fn new(lease: &Lease) -> Self {
        Self {
            shared: Arc::downgrade(&lease.0.shared),
            node: Arc::clone(&lease.0.node),
        }
    }

    /// Returns a lease inside this one, or `None` if the acquire is an ordinary one.
    pub(crate) async fn acquire(
        &self,
        transport: &Transport,
        request: &AcquireRequest,
    ) -> Result<Option<Lease>, Error> {
        let shared = self.shared.upgrade();
        let Some(shared) = shared.filter(|shared| shared.overlaps(transport, request)) else {
            return Ok(None);
        };
        let Some(node) = self.join(&shared, request)? else {
            return Ok(None);
        };
        let lease = Lease(Arc::new(Share::inner(shared, node, request)));

        let clock = transport.clock();
        let turn = lease.wait_until(|| lease.0.node.has_turn.load(Ordering::Acquire));
        let result = match request.wait {
            Wait::Unlimited => Some(turn.await),
            Wait::For(limit) => clock.timeout_at(clock.now() + limit, turn).await,
            Wait::ForDeadHolder => clock.timeout_at(clock.now(), turn).await,
        };

        result.ok_or_else(|| lease.0.node.refusal(request))??;
        Ok(Some(lease))
    }

    /// Queues a node inside this lease, unless that admits no more.
    fn join(&self, shared: &Shared, request: &AcquireRequest) -> Result<Option<Arc<Node>>, Error> {
        let mut state = self.node.state.lock();
        if state.stage != Stage::Open {
            return Ok(None);
        }

        check_covers(shared, &self.node, request)?;
        let node = Arc::new(Node {
            outer: Some(Arc::clone(&self.node)),
            is_shared: request.is_shared,
            ..Node::default()
        });
        state.inner.push_back(Arc::clone(&node));
        state.admit();
        Ok(Some(node))
    }
}

impl fmt::Debug for OuterLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OuterLease")
    }
}

impl Lease {
    /// Admits no more inner leases, and waits until they have ended, or this one has.
    pub(super) async fn wait_for_inner(&self) -> Result<(), Lost> {
        let state = &self.0.node.state;
        self.wait_until(|| state.lock().close()).await
    }
}

impl Share {
    pub(super) fn root(shared: Arc<Shared>, is_shared: bool) -> Self {
        let node = Node {
            is_shared,
            ..Node::default()
        };
        Self::new(shared, Arc::new(node), None)
    }

    fn inner(shared: Arc<Shared>, node: Arc<Node>, request: &AcquireRequest) -> Self {
        let grant = &shared.grant;
        let position = |key| grant.keys.iter().position(|own| own == key);
        let positions = request.keys.iter().filter_map(position);
        let tokens = positions.map(|index| grant.tokens[index]).collect();
        Self::new(shared, node, Some((request.keys.clone(), tokens)))
    }

    fn new(shared: Arc<Shared>, node: Arc<Node>, subset: Option<(Vec<String>, Vec<u64>)>) -> Self {
        Self {
            shared,
            subset,
            node,
            loss_at_release: OnceLock::new(),
            is_last: OnceLock::new(),
        }
    }

    pub(super) fn changed(&self) -> &Notify {
        &self.node.changed
    }

    /// Returns the deadline if the share is held at this instant, and otherwise why it is not.
    pub(super) fn deadline(&self) -> Result<Instant, Lost> {
        let current = self.shared.deadline();
        match self.loss_at_release.get() {
            None => current,
            // The response to the release may report a loss.
            Some(_) if current.is_err() && self.is_last.get() == Some(&true) => current,
            Some(Some(lost)) => Err(lost.clone()),
            Some(None) => Err(Lost::released(&self.shared.grant.keys)),
        }
    }

    /// Releases the share, and returns whether the caller has to release the lease. Otherwise it
    /// reports a loss itself. It may be repeated.
    pub(super) fn leave(&self) -> Result<bool, Lost> {
        let loss = self.shared.refresh()?.loss.clone();
        let loss = self.loss_at_release.get_or_init(|| loss);

        match (self.is_last.get_or_init(|| self.node.leave()), loss) {
            (false, Some(lost)) => Err(lost.clone()),
            (is_last, _) => Ok(*is_last),
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.is_last.get().is_none() && !self.shared.creator.has_forked() && self.node.leave() {
            self.shared.release_in_background();
        }
    }
}

impl Node {
    /// Leaves the tree, with the outer nodes that only this one has kept there. Returns whether no
    /// node is left. It must be called once.
    fn leave(self: &Arc<Self>) -> bool {
        let mut node = self;
        let mut state = node.state.lock();
        state.stage = Stage::Released;
        node.changed.notify_waiters();

        while state.stage == Stage::Released && state.inner.is_empty() {
            drop(state);
            let Some(outer) = &node.outer else {
                return true;
            };

            state = outer.state.lock();
            state.inner.retain(|other| !Arc::ptr_eq(other, node));
            state.admit();
            outer.changed.notify_waiters();
            node = outer;
        }
        false
    }

    /// Returns the error of an inner node that has not got its turn.
    fn refusal(&self, request: &AcquireRequest) -> Error {
        // A reader that finds readers at the front is only behind a writer that waits for them.
        let has_readers = |outer: &Arc<Self>| {
            let state = outer.state.lock();
            state.inner.front().is_some_and(|first| first.is_shared)
        };
        let is_behind_writer = self.is_shared && self.outer.as_ref().is_some_and(has_readers);

        let keys = request.keys.join(", ");
        Error::Held {
            reason: if is_behind_writer { "reserved" } else { "held" }.to_owned(),
            holder: None,
            detail: format!("the key {keys} is busy with another call inside the same outer lease"),
            retry_after: None,
        }
    }
}

impl NodeState {
    /// Admits no more inner nodes, and returns whether none is left.
    fn close(&mut self) -> bool {
        if self.stage == Stage::Open {
            self.stage = Stage::Closed;
        }
        self.inner.is_empty()
    }

    /// Gives the turn to the first inner node, or to all shared ones at the front.
    fn admit(&self) {
        let readers = self.inner.iter().take_while(|node| node.is_shared).count();
        for node in self.inner.iter().take(readers.max(1)) {
            if !node.has_turn.swap(true, Ordering::AcqRel) {
                node.changed.notify_waiters();
            }
        }
    }
}

impl Shared {
    /// Returns whether this process holds a key of the request through this lease.
    fn overlaps(&self, transport: &Transport, request: &AcquireRequest) -> bool {
        !self.creator.has_forked()
            && self.transport.is_same_sidecar(transport)
            && self.policy == request.policy
            && request.keys.iter().any(|key| self.grant.keys.contains(key))
    }
}

/// Refuses a request for more than the outer lease has, which would wait for that lease.
fn check_covers(shared: &Shared, outer: &Node, request: &AcquireRequest) -> Result<(), Error> {
    let mut keys = request.keys.iter();
    let detail = if let Some(key) = keys.find(|key| !shared.grant.keys.contains(key)) {
        format!(
            "the outer lease has only some of the keys, and not {key:?}; add it to the outer \
             acquire, or acquire it on its own"
        )
    } else if outer.is_shared && !request.is_shared {
        let keys = request.keys.join(", ");
        format!(
            "cannot lock {keys} exclusively inside a shared lease; make the outer lease exclusive"
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid("nested_lock", detail))
}
