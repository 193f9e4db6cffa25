//! A simulated sidecar: real slots, a minimal engine around them, and the backend under test.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_lock::{
    Backend, BackendError, Key, LeaseRef, LeaseState,
    backend::{BackendEvent, EventHandler},
    lease::LeaseGrant,
    name::HoldIdGenerator,
    slot::{
        BackendCall, CallId, CallResponse, NewWaiter, Slot, SlotAction, SlotConfig, SlotEvent,
        WaiterId,
    },
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use super::world::{SimulatedProcess, SimulatedStore, World, random};
use crate::cas::CasBackend;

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
    _tasks: JoinSet<()>,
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
        let store = SimulatedStore {
            world: Arc::clone(world),
            process: Arc::clone(&process),
        };
        let mut backend = CasBackend::new(store, process.clock());
        backend.local.random = random;
        let backend = Arc::new(backend);

        let slots = SlotSenders::default();
        let mut tasks = JoinSet::new();
        let forwarder = Arc::new(EventForwarder(Arc::clone(&slots)));
        tasks.spawn(Arc::clone(&backend).run(forwarder));

        let id = random();
        for (number, key) in (1..).zip(keys) {
            let (slot, messages) = mpsc::unbounded_channel();
            slots.lock().insert(key.clone(), slot);
            let slot = Slot::new(
                key.clone(),
                Arc::new(config.clone()),
                HoldIdGenerator::new(id, number),
            );
            let backend = Arc::clone(&backend) as Arc<dyn Backend>;
            tasks.spawn(drive_slot(slot, Arc::clone(&process), backend, messages));
        }

        Self {
            process,
            backend,
            slots,
            _tasks: tasks,
        }
    }

    pub(super) fn send(&self, key: &Key, message: SlotMessage) {
        if let Some(slot) = self.slots.lock().get(key) {
            let _ = slot.send(message);
        }
    }
}

/// Drives one slot: feeds it messages, responses and timer ticks, and executes its actions.
async fn drive_slot(
    mut slot: Slot,
    process: Arc<SimulatedProcess>,
    backend: Arc<dyn Backend>,
    mut messages: mpsc::UnboundedReceiver<SlotMessage>,
) {
    let mut calls: FuturesUnordered<BoxFuture<'static, (CallId, CallResponse)>> =
        FuturesUnordered::new();
    let mut waiters: BTreeMap<WaiterId, oneshot::Sender<Option<LeaseGrant>>> = BTreeMap::new();

    loop {
        let wake = slot.next_wake().map(|wake| process.to_true_time(wake));
        let tick = async {
            match wake {
                Some(wake) => {
                    sleep_until(wake.max(Instant::now() + Duration::from_millis(1))).await;
                }
                None => std::future::pending().await,
            }
        };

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
                    let process = Arc::clone(&process);
                    calls.push(Box::pin(async move {
                        let response = execute_call(&*backend, call, timeout).await;
                        process.wait_until_running().await;
                        (id, response)
                    }));
                }
                SlotAction::Grant { waiter, grant } => {
                    let lease = grant.lease;
                    let waiter = waiters.remove(&waiter);
                    if waiter.is_none_or(|waiter| waiter.send(Some(grant)).is_err()) {
                        let release = SlotEvent::Release {
                            lease,
                            confirm: false,
                        };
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

/// Executes a backend call with a timeout.
async fn execute_call(backend: &dyn Backend, call: BackendCall, limit: Duration) -> CallResponse {
    async fn with_timeout<T>(
        limit: Duration,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let timed_out = |_| Err(BackendError::timeout());
        timeout(limit, call).await.unwrap_or_else(timed_out)
    }

    match call {
        BackendCall::Acquire(request) => {
            CallResponse::Acquire(with_timeout(limit, backend.acquire(&request)).await)
        }
        BackendCall::Renew(request) => {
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
