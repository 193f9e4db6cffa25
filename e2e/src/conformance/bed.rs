//! The environment of a case: a server, sidecars and attempts.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_backends::Scope;
use pawl_lock::{
    Backend, BackendToken, HoldId, Key, Namespace, Owner, PolicyName, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendEvent,
        BackendProfile, BusyInfo, ErrorCategory, EventHandler, Finding, HoldGrant, KeyInspection,
        QueueEntry, ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
    name::HoldIdGenerator,
};
use tokio::{sync::Notify, task::JoinSet};

use super::{Server, Traits};

/// A ttl that cases wait for.
pub(crate) const SHORT: Duration = Duration::from_millis(700);
/// A ttl that never expires within a case.
pub(crate) const LONG: Duration = Duration::from_mins(1);
/// Timeout for expected events, on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);
/// How long a place is kept in cases that do not test its end.
const KEEP: Duration = Duration::from_mins(1);

/// A case's environment, with a scope that no other case uses.
pub struct Bed {
    server: Arc<dyn Server>,
    scope: Scope,
    ids: Mutex<HoldIdGenerator>,
    keys: AtomicU32,
}

/// A sidecar as a backend sees it: its running backend, and the events that it received.
pub struct Sidecar {
    /// The backend.
    pub backend: Arc<dyn Backend>,
    events: Arc<Recorder>,
    /// Runs [`Backend::run`] until the sidecar is dropped.
    _run: JoinSet<()>,
}

#[derive(Default)]
struct Recorder {
    events: Mutex<Vec<BackendEvent>>,
    came: Notify,
}

impl Bed {
    pub(super) fn new(server: Arc<dyn Server>) -> Self {
        let unique: u64 = rand::random();
        let namespace = Namespace::try_new(&format!("case-{unique:x}")).expect("a valid label");
        let policy = PolicyName::try_new("conformance").expect("a valid name");
        Self {
            server,
            scope: Scope::of(&namespace, &policy),
            ids: Mutex::new(HoldIdGenerator::new(unique, 0)),
            keys: AtomicU32::new(0),
        }
    }

    /// The server.
    pub fn server(&self) -> &dyn Server {
        &*self.server
    }

    /// The properties of the server.
    pub fn traits(&self) -> Traits {
        self.server.traits()
    }

    /// A new sidecar in the case's scope.
    pub async fn sidecar(&self) -> Sidecar {
        self.sidecar_in(&self.scope).await
    }

    /// A new sidecar in another scope.
    pub async fn sidecar_in(&self, scope: &Scope) -> Sidecar {
        let backend = self.server.connect(scope).await;
        let events = Arc::new(Recorder::default());
        let mut run = JoinSet::new();
        run.spawn(Arc::clone(&backend).run(Arc::clone(&events) as Arc<dyn EventHandler>));
        Sidecar {
            backend,
            events,
            _run: run,
        }
    }

    /// New sidecars in the case's scope.
    pub async fn sidecars<const N: usize>(&self) -> [Sidecar; N] {
        let mut sidecars = Vec::new();
        for _ in 0..N {
            sidecars.push(self.sidecar().await);
        }
        sidecars
            .try_into()
            .unwrap_or_else(|_| unreachable!("there are N"))
    }

    /// New sidecars that already receive hints: each has received a turn.
    pub async fn hearing_sidecars<const N: usize>(&self) -> [Sidecar; N] {
        let sidecars = self.sidecars::<N>().await;
        let other = self.sidecar().await;
        for sidecar in &sidecars {
            self.until_it_hears(sidecar, &other).await;
        }
        sidecars
    }

    /// Makes `sidecar` wait for `other` until it receives its turn.
    pub async fn until_it_hears(&self, sidecar: &Sidecar, other: &Sidecar) {
        if !self.server.notifies() {
            does_not_apply("it does not notify waiters");
        }
        let start = tokio::time::Instant::now();
        loop {
            let key = self.key();
            let held = self.attempt(&key, &other.profile());
            let token = other.take(&held).await.token;
            let waiting = AcquireRequest {
                queue_entry: waits(Duration::ZERO),
                ..self.attempt(&key, &sidecar.profile())
            };
            sidecar.refused(&waiting).await;
            other.release(&held, token).await;
            let is_told = sidecar
                .hears(Duration::from_millis(200), |event| is_turn(event, &key))
                .await;
            sidecar.abandon(&waiting).await;
            if is_told {
                return;
            }
            assert!(start.elapsed() < PATIENCE, "no hint arrived");
        }
    }

    /// The case's scope.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// A new key.
    pub fn key(&self) -> Key {
        let n = self.keys.fetch_add(1, Ordering::Relaxed);
        Key::try_new(&format!("key/{n}")).expect("a valid key")
    }

    /// A new id.
    pub fn id(&self) -> HoldId {
        self.ids.lock().next_id()
    }

    /// An attempt that has been waiting for `age`.
    pub fn waiter(&self, key: &Key, profile: &BackendProfile, age: Duration) -> AcquireRequest {
        AcquireRequest {
            queue_entry: waits(age),
            ..self.attempt(key, profile)
        }
    }

    /// An exclusive attempt that does not wait, with a long ttl and the strictest order that the backend supports.
    pub fn attempt(&self, key: &Key, profile: &BackendProfile) -> AcquireRequest {
        AcquireRequest {
            key: key.clone(),
            hold: self.id(),
            mode: LockMode::Exclusive,
            ttl: ttl(LONG),
            order: if profile.has_queue {
                QueueOrder::Fifo
            } else {
                QueueOrder::Any
            },
            queue_entry: None,
            lock_delay: Duration::ZERO,
            may_idle: false,
            owner: owner("somebody"),
        }
    }

    /// A new key, held by `sidecar`: the key, the attempt and the hold's token.
    pub async fn held_by(&self, sidecar: &Sidecar) -> (Key, AcquireRequest, BackendToken) {
        let key = self.key();
        let hold = self.attempt(&key, &sidecar.profile());
        let token = sidecar.take(&hold).await.token;
        (key, hold, token)
    }
}

impl Sidecar {
    /// Waits until the server can be used again after its connections were closed. A backend with several nodes may
    /// reach the first before it has a majority.
    pub async fn until_it_answers(&self) {
        let start = tokio::time::Instant::now();
        loop {
            let checked = self.backend.check().await;
            let is_well = |findings: &Vec<Finding>| !findings.iter().any(|found| found.is_fatal);
            if checked.as_ref().is_ok_and(is_well) {
                return;
            }
            assert!(
                start.elapsed() < PATIENCE,
                "it is not reached again: {checked:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The profile of the backend.
    pub fn profile(&self) -> BackendProfile {
        self.backend.profile()
    }

    /// Sends an acquire and expects an answer.
    pub async fn acquire(&self, request: &AcquireRequest) -> AcquireResponse {
        answer("acquire", self.backend.acquire(request)).await
    }

    /// Sends an acquire and expects a grant.
    pub async fn take(&self, request: &AcquireRequest) -> HoldGrant {
        match self.acquire(request).await {
            AcquireResponse::Granted(granted) => granted,
            AcquireResponse::Busy(busy) => panic!("{} is not granted: {busy:?}", request.key),
        }
    }

    /// Sends an acquire and expects that the key is busy.
    pub async fn refused(&self, request: &AcquireRequest) -> BusyInfo {
        match self.acquire(request).await {
            AcquireResponse::Busy(busy) => busy,
            AcquireResponse::Granted(granted) => panic!("{} is granted: {granted:?}", request.key),
        }
    }

    /// Repeats the acquire until it is granted.
    pub async fn take_in_the_end(&self, request: &AcquireRequest, within: Duration) -> HoldGrant {
        let start = tokio::time::Instant::now();
        loop {
            match self.acquire(request).await {
                AcquireResponse::Granted(granted) => return granted,
                AcquireResponse::Busy(busy) => {
                    assert!(start.elapsed() < within, "still busy: {busy:?}");
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Renews the hold of `request`.
    pub async fn renew(&self, request: &AcquireRequest, token: BackendToken) -> RenewResponse {
        answer("renew", self.backend.renew(&renewal(request, token))).await
    }

    /// Releases the hold of `request`, and expects that it was still held.
    pub async fn release(&self, request: &AcquireRequest, token: BackendToken) {
        let released = self.let_go(request, token, None).await;
        assert!(
            released.was_owner,
            "{} was not its own any more",
            request.key
        );
    }

    /// Releases the hold, with a next attempt.
    pub async fn let_go(
        &self,
        request: &AcquireRequest,
        token: BackendToken,
        next: Option<AcquireRequest>,
    ) -> ReleaseResponse {
        let release = ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            token,
            next,
        };
        let released = answer("release", self.backend.release(&release)).await;
        assert_eq!(released.next.is_some(), release.next.is_some());
        released
    }

    /// Repeats the abandonment until it is settled, for at most the attempt's ttl and some tolerance.
    pub async fn abandon(&self, request: &AcquireRequest) {
        let abandon = AbandonRequest {
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            ttl: request.ttl,
        };
        let start = tokio::time::Instant::now();
        let most = request.ttl.as_duration() + PATIENCE;
        loop {
            let answer = tokio::time::timeout(PATIENCE, self.backend.abandon(&abandon)).await;
            match answer.expect("abandon is answered") {
                Ok(AbandonResponse::Settled) => return,
                Ok(AbandonResponse::Unsettled) => {}
                // A slot asks again too, for example during an election.
                Err(error) => assert_eq!(error.category(), ErrorCategory::Unavailable, "{error}"),
            }
            assert!(start.elapsed() < most, "an abandonment is never settled");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The holders of the key.
    pub async fn inspect(&self, key: &Key) -> KeyInspection {
        answer("inspect", self.backend.inspect(key)).await
    }

    /// Whether an event arrives in time, or has arrived since [`Sidecar::forget`].
    pub async fn hears(&self, within: Duration, is_it: impl Fn(&BackendEvent) -> bool) -> bool {
        let deadline = tokio::time::Instant::now() + within;
        loop {
            let came = self.events.came.notified();
            if self.events.lock().iter().any(&is_it) {
                return true;
            }
            if tokio::time::timeout_at(deadline, came).await.is_err() {
                return self.events.lock().iter().any(&is_it);
            }
        }
    }

    /// The attempt and the grant, if the backend granted the key to a place of this sidecar.
    pub fn granted(&self, key: &Key) -> Option<(HoldId, HoldGrant)> {
        self.events.lock().iter().find_map(|event| match event {
            BackendEvent::Granted {
                key: of,
                hold,
                granted,
                ..
            } if of == key => Some((*hold, *granted)),
            _ => None,
        })
    }

    /// Forgets all events so far.
    pub fn forget(&self) {
        self.events.lock().clear();
    }
}

impl Recorder {
    fn lock(&self) -> parking_lot::MutexGuard<'_, Vec<BackendEvent>> {
        self.events.lock()
    }
}

impl EventHandler for Recorder {
    fn notify(&self, event: BackendEvent) {
        self.lock().push(event);
        self.came.notify_waiters();
    }
}

/// Expects an answer in time that is not an error.
pub(crate) async fn answer<T>(
    call: &str,
    future: impl Future<Output = Result<T, pawl_lock::BackendError>>,
) -> T {
    let answered = tokio::time::timeout(PATIENCE, future).await;
    answered
        .unwrap_or_else(|_| panic!("{call} was not answered"))
        .unwrap_or_else(|error| panic!("{call} failed: {error} ({error:?})"))
}

/// The renewal of the hold of `request`.
pub(crate) fn renewal(request: &AcquireRequest, token: BackendToken) -> RenewRequest {
    RenewRequest {
        needs_new_token: false,
        is_confirming: false,
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        token,
        ttl: request.ttl,
        owner: request.owner.clone(),
    }
}

/// A ttl.
pub(crate) fn ttl(ttl: Duration) -> Ttl {
    Ttl::try_new(ttl).expect("cases use possible ttls")
}

/// An owner.
pub(crate) fn owner(name: &str) -> Owner {
    Owner::try_new(name).expect("cases use possible owners")
}

/// A place whose caller has been waiting for `age`.
#[expect(
    clippy::unnecessary_wraps,
    reason = "it is written where an optional place stands"
)]
pub(crate) fn waits(age: Duration) -> Option<QueueEntry> {
    Some(QueueEntry {
        age,
        ttl: KEEP,
        sequence: 0,
    })
}

/// Whether the event announces the turn of a waiter for `key`, or grants it the key. The next request succeeds in both cases.
pub(crate) fn is_turn(event: &BackendEvent, key: &Key) -> bool {
    match event {
        BackendEvent::MayBeFree { key: turn } | BackendEvent::Granted { key: turn, .. } => {
            turn == key
        }
        _ => false,
    }
}

/// Ends a case that does not apply to the backend. The backend's test file must list it with the same reason.
pub(crate) fn does_not_apply(why: &'static str) -> ! {
    eprintln!("does not apply: {why}. List the case so in the backend's `conformance!`");
    std::panic::resume_unwind(Box::new(DoesNotApply(why)))
}

/// Ends a case that needs a queue, if the backend has none.
pub(super) fn needs_queue(profile: &BackendProfile) {
    if !profile.has_queue {
        does_not_apply("it has no queue");
    }
}

/// The panic payload of [`does_not_apply`].
pub(super) struct DoesNotApply(pub(super) &'static str);
