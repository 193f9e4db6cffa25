//! The context in which a conformance case runs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use pawl_backends::{Participant, Scope};
use pawl_lock::{
    BackendToken, HoldId, Key, Namespace, PolicyName,
    backend::{AcquireRequest, BackendProfile},
    lease::QueueOrder,
};

use super::{ServerCapabilities, TestServer};
use crate::harness::{
    AcquireRequestExt as _, BackendHandle, acquire_request, is_wakeup, key, owner, wait_for,
};

/// A ttl that is short enough for a case to wait until it expires.
pub(super) const SHORT_TTL: Duration = Duration::from_millis(700);

/// How long the harness's retry loops wait for a response before they resend a call.
pub(super) const RESEND_AFTER: Duration = Duration::from_secs(1);

/// Gives a case its server and a scope that no other case uses, and creates sidecars, keys and
/// attempts in that scope.
pub struct CaseContext {
    server: Arc<dyn TestServer>,
    scope: Scope,
    /// The upper bits of the hold ids.
    unique: u64,
    next_hold: AtomicU32,
    next_key: AtomicU32,
}

impl CaseContext {
    pub(super) fn new(server: Arc<dyn TestServer>) -> Self {
        let unique: u64 = rand::random();
        let namespace = Namespace::try_new(&format!("case-{unique:x}")).expect("a valid label");
        let policy = PolicyName::try_new("conformance").expect("a valid name");

        Self {
            server,
            scope: Scope::for_policy(&namespace, &policy),
            unique,
            next_hold: AtomicU32::new(1),
            next_key: AtomicU32::new(0),
        }
    }

    /// Returns the server, so that a case can inject faults.
    pub fn server(&self) -> &dyn TestServer {
        &*self.server
    }

    /// Returns how the server behaves and which faults it supports.
    pub fn capabilities(&self) -> ServerCapabilities {
        self.server.capabilities()
    }

    /// Returns the scope that separates this case's keys from those of other cases.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Starts a sidecar in the case's scope.
    pub async fn sidecar(&self) -> BackendHandle {
        self.sidecar_in(&self.scope).await
    }

    /// Starts a sidecar in the given scope.
    pub async fn sidecar_in(&self, scope: &Scope) -> BackendHandle {
        let backend = self.server.connect(scope, Participant::default()).await;
        BackendHandle::spawn(backend).resending_after(RESEND_AFTER)
    }

    /// Starts a sidecar in the case's scope that names its pod or host.
    pub async fn sidecar_on(&self, host: &str) -> BackendHandle {
        let participant = Participant::on(owner(host));
        let backend = self.server.connect(&self.scope, participant).await;
        BackendHandle::spawn(backend).resending_after(RESEND_AFTER)
    }

    /// Starts `N` sidecars in the case's scope.
    pub async fn sidecars<const N: usize>(&self) -> [BackendHandle; N] {
        let mut sidecars = Vec::new();
        for _ in 0..N {
            sidecars.push(self.sidecar().await);
        }
        sidecars
            .try_into()
            .unwrap_or_else(|_| unreachable!("exactly N sidecars were started"))
    }

    /// Starts `N` sidecars, and waits until each of them receives hints.
    pub async fn subscribed_sidecars<const N: usize>(&self) -> [BackendHandle; N] {
        let sidecars = self.sidecars::<N>().await;
        let holder = self.sidecar().await;
        for sidecar in &sidecars {
            self.wait_until_subscribed(sidecar, &holder).await;
        }
        sidecars
    }

    /// Repeatedly queues `waiter` behind `holder` and releases the key, until `waiter` receives a
    /// wake-up.
    ///
    /// Skips the case if the server sends no notifications.
    pub async fn wait_until_subscribed(&self, waiter: &BackendHandle, holder: &BackendHandle) {
        if !self.server.sends_notifications() {
            skip_case("it does not notify waiters");
        }

        wait_for("a wake-up")
            .until(async || {
                let (key, hold, token) = self.hold_new_key(holder).await;
                let waiting = self.waiter(&key, &waiter.profile(), Duration::ZERO);
                waiter.expect_busy(&waiting).await;

                holder.expect_released(&hold, token).await;
                let is_woken = waiter
                    .receives_event(Duration::from_millis(200), |event| is_wakeup(event, &key))
                    .await;

                waiter.abandon_until_settled(&waiting).await;
                is_woken
            })
            .await;
    }

    /// Returns a key that the case has not used yet.
    pub fn new_key(&self) -> Key {
        let number = self.next_key.fetch_add(1, Ordering::Relaxed);
        key(&format!("key/{number}"))
    }

    /// Returns a hold id that is larger than all earlier ones of the case. Ids decide between queue
    /// entries of the same millisecond, which thus keep the order of the case.
    pub fn new_hold_id(&self) -> HoldId {
        let number = self.next_hold.fetch_add(1, Ordering::Relaxed);
        HoldId::from_bits(u128::from(self.unique) << 64 | u128::from(number))
    }

    /// Builds an exclusive try-lock with a long ttl and the strictest order that the backend
    /// supports.
    pub fn attempt(&self, key: &Key, profile: &BackendProfile) -> AcquireRequest {
        let order = if profile.has_queue {
            QueueOrder::Fifo
        } else {
            QueueOrder::Any
        };
        AcquireRequest {
            hold: self.new_hold_id(),
            order,
            ..acquire_request(key.as_str())
        }
    }

    /// Builds an attempt that joins the queue, for a caller that has already waited for `age`.
    pub fn waiter(&self, key: &Key, profile: &BackendProfile, age: Duration) -> AcquireRequest {
        self.attempt(key, profile).queued_with_age(age)
    }

    /// Acquires a new key at `sidecar`. Returns the key, the attempt and the hold's token.
    pub async fn hold_new_key(
        &self,
        sidecar: &BackendHandle,
    ) -> (Key, AcquireRequest, BackendToken) {
        let key = self.new_key();
        let hold = self.attempt(&key, &sidecar.profile());
        let token = sidecar.expect_granted(&hold).await.token;
        (key, hold, token)
    }
}

/// The panic payload of [`skip_case`].
pub(super) struct CaseSkipped {
    pub(super) reason: &'static str,
}

/// Aborts a case that does not apply to the backend. The backend's test file must list the case
/// with the same reason.
pub(super) fn skip_case(reason: &'static str) -> ! {
    eprintln!(
        "the case does not apply: {reason}. List it as an exception in the backend's `conformance!`"
    );
    std::panic::resume_unwind(Box::new(CaseSkipped { reason }))
}

/// Skips the case if the backend has no queue.
pub(super) fn require_queue(profile: &BackendProfile) {
    if !profile.has_queue {
        skip_case("it has no queue");
    }
}
