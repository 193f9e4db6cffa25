//! A simulated sidecar: real slots, a minimal engine around them, and the backend under test.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_lock::{
    Backend, BackendError, Key, LeaseRef, LeaseState,
    backend::{AcquireResponse, BackendEvent, EventHandler},
    lease::LeaseGrant,
    name::HoldIdGenerator,
    slot::{
        BackendCall, CallId, CallResponse, NewWaiter, Slot, SlotAction, SlotConfig, SlotEvent,
        WaiterId,
    },
};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    plan::Flaw,
    world::{SimulatedProcess, SimulatedStore, World, chance, random},
};
use crate::cas::CasBackend;

/// How often a sidecar without work tries to disconnect.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often a sidecar checks a backend that is disconnected.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_mins(10);

/// A message from a caller to a slot.
pub(super) enum SlotMessage {
    Event(SlotEvent),
    Acquire(NewWaiter, oneshot::Sender<Option<LeaseGrant>>),
    /// Queries the deadline of a lease. The reply is `None` if the lease is lost.
    GetDeadline(LeaseRef, oneshot::Sender<Option<pawl_lock::Instant>>),
}

pub(super) struct SimulatedSidecar {
    pub(super) process: Arc<SimulatedProcess>,
    pub(super) backend: Arc<CasBackend<SimulatedStore>>,
    slots: SlotSenders,
    usage: Arc<BackendUsage>,
    tasks: Mutex<JoinSet<()>>,
}

/// Whether a sidecar uses its backend.
#[derive(Default)]
struct BackendUsage {
    busy_slots: AtomicUsize,
    slot_became_busy: Notify,
    is_connected: AtomicBool,
}

type SlotSenders = Arc<Mutex<BTreeMap<Key, mpsc::UnboundedSender<SlotMessage>>>>;

/// Forwards the backend's events to the slots.
struct EventForwarder(SlotSenders);

impl EventHandler for EventForwarder {
    fn notify(&self, event: BackendEvent) {
        let slots = self.0.lock();
        let send = |key: &Key, event: SlotEvent| {
            if let Some(slot) = slots.get(key) {
                let _ = slot.send(SlotMessage::Event(event));
            }
        };

        match event {
            BackendEvent::Wanted { key, remote_waiter } => {
                send(&key, SlotEvent::Wanted(remote_waiter));
            }
            BackendEvent::MayBeFree { key } => send(&key, SlotEvent::MayBeFree),
            BackendEvent::Granted { .. } => panic!("a store never hands a key over"),
            BackendEvent::BreakRequested { .. } => panic!("no lease is broken here"),
            BackendEvent::Resync => slots
                .keys()
                .for_each(|key| send(key, SlotEvent::Reconnected)),
            BackendEvent::SessionLost { session } => {
                for key in slots.keys() {
                    send(key, SlotEvent::SessionLost { session });
                }
            }
        }
    }
}

impl SimulatedSidecar {
    pub(super) fn start(
        world: &Arc<World>,
        process: Arc<SimulatedProcess>,
        keys: &[Key],
        config: &SlotConfig,
    ) -> Self {
        let store = SimulatedStore::new(world, &process);
        let mut backend = CasBackend::new(store, process.clock(), crate::Participant::default());
        backend.local.random = random;
        let backend = Arc::new(backend);

        let slots = SlotSenders::default();
        let mut tasks = JoinSet::new();
        let forwarder = Arc::new(EventForwarder(Arc::clone(&slots)));
        let usage = Arc::<BackendUsage>::default();
        tasks.spawn(supervise(
            Arc::clone(&backend),
            forwarder,
            Arc::clone(&usage),
        ));

        let id = random();
        for (number, key) in (1..).zip(keys) {
            let (slot, messages) = mpsc::unbounded_channel();
            slots.lock().insert(key.clone(), slot);
            let slot = Slot::new(
                key.clone(),
                Arc::new(config.clone()),
                HoldIdGenerator::new(id, [0; 16], number),
            );
            let backend = Arc::clone(&backend);
            tasks.spawn(drive_slot(slot, backend, Arc::clone(&usage), messages));
        }

        Self {
            process,
            backend,
            slots,
            usage,
            tasks: Mutex::new(tasks),
        }
    }

    pub(super) fn send(&self, key: &Key, message: SlotMessage) {
        if let Some(slot) = self.slots.lock().get(key) {
            let _ = slot.send(message);
        }
    }

    /// Requests a lease. Returns `None` if it is refused or the sidecar dies.
    pub(super) async fn acquire(&self, key: &Key, waiter: NewWaiter) -> Option<LeaseGrant> {
        let (reply, response) = oneshot::channel();
        self.send(key, SlotMessage::Acquire(waiter, reply));
        response.await.ok()?
    }

    pub(super) fn is_connected(&self) -> bool {
        self.usage.is_connected.load(Ordering::Relaxed)
    }

    pub(super) fn kill(&self) {
        self.process.is_dead.store(true, Ordering::Relaxed);
        self.tasks.lock().abort_all();
    }
}

impl BackendUsage {
    fn is_idle(&self) -> bool {
        self.busy_slots.load(Ordering::Relaxed) == 0
    }

    /// Accounts for a slot that has handled an event. `was_busy` is its state before that.
    fn update(&self, was_busy: &mut bool, slot: &Slot) {
        let is_busy = !slot.has_no_work();
        if is_busy && !*was_busy {
            self.busy_slots.fetch_add(1, Ordering::Relaxed);
            self.slot_became_busy.notify_one();
        } else if *was_busy && !is_busy {
            self.busy_slots.fetch_sub(1, Ordering::Relaxed);
        }
        *was_busy = is_busy;
    }
}

/// Runs the backend's background work, and disconnects it while it is idle. Never returns.
async fn supervise(
    backend: Arc<CasBackend<SimulatedStore>>,
    events: Arc<dyn EventHandler>,
    usage: Arc<BackendUsage>,
) {
    loop {
        usage.is_connected.store(true, Ordering::Relaxed);
        let disconnect_when_idle = async {
            sleep(IDLE_POLL_INTERVAL).await;
            while !(usage.is_idle() && backend.disconnect()) {
                sleep(IDLE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = Arc::clone(&backend).run(Arc::clone(&events)) => {}
            () = disconnect_when_idle => {}
        }

        usage.is_connected.store(false, Ordering::Relaxed);
        while usage.is_idle() {
            tokio::select! {
                biased;
                () = usage.slot_became_busy.notified() => {}
                () = sleep(IDLE_CHECK_INTERVAL) => backend.store.measure_server_clock(),
            }
        }
    }
}

/// Drives one slot: feeds it messages, responses and timer ticks, and executes its actions.
async fn drive_slot(
    mut slot: Slot,
    backend: Arc<CasBackend<SimulatedStore>>,
    usage: Arc<BackendUsage>,
    mut messages: mpsc::UnboundedReceiver<SlotMessage>,
) {
    let SimulatedStore { world, process, .. } = &backend.store;
    let mut is_busy = false;
    let mut calls: FuturesUnordered<BoxFuture<'static, (CallId, CallResponse)>> =
        FuturesUnordered::new();
    let mut waiters: BTreeMap<WaiterId, oneshot::Sender<Option<LeaseGrant>>> = BTreeMap::new();

    loop {
        usage.update(&mut is_busy, &slot);
        let tick = sleep_until_wake(process, slot.next_wake());

        let mut deadline_query = None;
        let event = tokio::select! {
            biased;
            message = messages.recv() => match message {
                None => return,
                Some(SlotMessage::Event(event)) => event,
                Some(SlotMessage::Acquire(acquire, reply)) => {
                    waiters.insert(acquire.waiter, reply);
                    SlotEvent::Acquire(acquire)
                }
                Some(SlotMessage::GetDeadline(lease, reply)) => {
                    deadline_query = Some((lease, reply));
                    SlotEvent::Touch(lease)
                }
            },
            Some((call, response)) = calls.next() => SlotEvent::CallFinished { call, response },
            () = tick => SlotEvent::Tick,
        };

        process.wait_until_running().await;
        let mut actions = Vec::new();
        slot.handle(process.now(), event, &mut actions);

        if let Some((lease, reply)) = deadline_query {
            let view = slot.lease(process.now(), lease);
            let is_held = |state| matches!(state, LeaseState::Held | LeaseState::Uncertain);
            let view = view.filter(|view| is_held(view.state));
            if let Some(view) = &view {
                slot.record_reported_expiry(lease, view.deadline);
            }
            let _ = reply.send(view.map(|view| view.deadline.instant()));
        }

        while let Some(action) = actions.pop() {
            match action {
                SlotAction::Call { id, call, timeout } => {
                    let backend = Arc::clone(&backend);
                    calls.push(Box::pin(async move {
                        let response = execute_call(&backend, call, timeout).await;
                        backend.store.process.wait_until_running().await;
                        (id, response)
                    }));
                }
                SlotAction::Grant { waiter, grant } => {
                    check_grant(world, process, &grant);
                    let lease = grant.lease;
                    let waiter = waiters.remove(&waiter);
                    if waiter.is_none_or(|waiter| waiter.send(Some(grant)).is_err()) {
                        let release = SlotEvent::Release(lease);
                        slot.handle(process.now(), release, &mut actions);
                    }
                }
                SlotAction::Refuse { waiter, .. } => {
                    if let Some(waiter) = waiters.remove(&waiter) {
                        let _ = waiter.send(None);
                    }
                }
                _ => {}
            }
        }
    }
}

async fn sleep_until_wake(process: &SimulatedProcess, wake: Option<pawl_lock::Instant>) {
    let Some(wake) = wake else {
        return std::future::pending().await;
    };
    let earliest = Instant::now() + Duration::from_millis(1);
    sleep_until(process.to_true_time(wake).max(earliest)).await;
}

/// Checks that a grant has at least half of what a renewal gives. That is at least nine tenths of
/// the ttl, because a renewal may rely on a recent beat.
fn check_grant(world: &World, process: &SimulatedProcess, grant: &LeaseGrant) {
    let remaining = grant.deadline.remaining(process.now());
    let ttl = grant.ttl.as_duration();
    if remaining < ttl * 9 / 10 / 2 {
        world.report_violation(format!(
            "a grant with a ttl of {ttl:?} has {remaining:?} left"
        ));
    }
}

/// Executes a backend call with a timeout.
async fn execute_call(
    backend: &CasBackend<SimulatedStore>,
    call: BackendCall,
    limit: Duration,
) -> CallResponse {
    async fn with_timeout<T>(
        limit: Duration,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let timed_out = |_| Err(BackendError::timeout());
        timeout(limit, call).await.unwrap_or_else(timed_out)
    }

    match call {
        BackendCall::Acquire(request) => {
            let mut result = with_timeout(limit, backend.acquire(&request)).await;
            if backend.store.world.flaw == Flaw::HandsOver
                && let Ok(AcquireResponse::Granted(granted)) = &mut result
                && let Some(entry) = request.queue_entry.filter(|entry| entry.sequence > 0)
            {
                granted.valid_for = Some(entry.ttl);
            }
            CallResponse::Acquire(result)
        }
        BackendCall::Renew(mut request) => {
            // A slot does this for a `minHold`, which the simulated applications do not use.
            let is_random_world = backend.store.world.is_faulty.load(Ordering::Relaxed);
            request.bypasses_heartbeat |= is_random_world && chance(10);
            CallResponse::Renew(with_timeout(limit, backend.renew(&request)).await)
        }
        BackendCall::Release(request) => {
            CallResponse::Release(with_timeout(limit, backend.release(&request)).await)
        }
        BackendCall::Abandon(request) => {
            CallResponse::Abandon(with_timeout(limit, backend.abandon(&request)).await)
        }
    }
}
