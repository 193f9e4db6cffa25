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

use super::world::{Process, Wire, World, random};
use crate::cas::CasBackend;

/// A message from a caller to a slot.
pub(super) enum Message {
    Event(SlotEvent),
    Acquire(NewWaiter, oneshot::Sender<Option<LeaseGrant>>),
    /// Queries the deadline of a lease. The reply is `None` if the lease is lost.
    Look(LeaseRef, oneshot::Sender<Option<pawl_lock::Instant>>),
}

pub(super) struct Sidecar {
    pub(super) process: Arc<Process>,
    pub(super) backend: Arc<CasBackend<Wire>>,
    slots: Slots,
    _tasks: JoinSet<()>,
}

type Slots = Arc<Mutex<BTreeMap<Key, mpsc::UnboundedSender<Message>>>>;

/// Forwards the backend's events to the slots.
struct Hints(Slots);

impl EventHandler for Hints {
    fn notify(&self, event: BackendEvent) {
        let slots = self.0.lock();
        let send = |key: &Key, event: SlotEvent| {
            if let Some(slot) = slots.get(key) {
                let _ = slot.send(Message::Event(event));
            }
        };

        match event {
            BackendEvent::Wanted { key, wanted } => send(&key, SlotEvent::Wanted(wanted)),
            BackendEvent::MayBeFree { key } => send(&key, SlotEvent::MayBeFree),
            BackendEvent::Granted {
                key,
                hold,
                sequence,
                granted,
            } => send(
                &key,
                SlotEvent::Granted {
                    hold,
                    sequence,
                    granted,
                },
            ),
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

impl Sidecar {
    pub(super) fn start(
        world: &Arc<World>,
        process: Arc<Process>,
        keys: &[Key],
        terms: &SlotConfig,
    ) -> Self {
        let wire = Wire {
            world: Arc::clone(world),
            process: Arc::clone(&process),
        };
        let mut backend = CasBackend::new(wire, process.clock());
        backend.cache.random = random;
        let backend = Arc::new(backend);

        let slots = Slots::default();
        let mut tasks = JoinSet::new();
        let hints = Arc::new(Hints(Arc::clone(&slots)));
        tasks.spawn(Arc::clone(&backend).run(hints));

        let id = random();
        for (number, key) in (1..).zip(keys) {
            let (slot, messages) = mpsc::unbounded_channel();
            slots.lock().insert(key.clone(), slot);
            let slot = Slot::new(
                key.clone(),
                Arc::new(terms.clone()),
                HoldIdGenerator::new(id, number),
            );
            let backend = Arc::clone(&backend) as Arc<dyn Backend>;
            tasks.spawn(serve(slot, Arc::clone(&process), backend, messages));
        }

        Self {
            process,
            backend,
            slots,
            _tasks: tasks,
        }
    }

    pub(super) fn tell(&self, key: &Key, message: Message) {
        if let Some(slot) = self.slots.lock().get(key) {
            let _ = slot.send(message);
        }
    }
}

/// Drives one slot: feeds it messages, responses and timer ticks, and executes its actions.
async fn serve(
    mut slot: Slot,
    process: Arc<Process>,
    backend: Arc<dyn Backend>,
    mut messages: mpsc::UnboundedReceiver<Message>,
) {
    let mut calls: FuturesUnordered<BoxFuture<'static, (CallId, CallResponse)>> =
        FuturesUnordered::new();
    let mut waiters: BTreeMap<WaiterId, oneshot::Sender<Option<LeaseGrant>>> = BTreeMap::new();

    loop {
        let wake = slot.next_wake().map(|wake| process.truth(wake));
        let tick = async {
            match wake {
                Some(wake) => {
                    sleep_until(wake.max(Instant::now() + Duration::from_millis(1))).await;
                }
                None => std::future::pending().await,
            }
        };

        let mut look = None;
        let event = tokio::select! {
            biased;
            message = messages.recv() => match message {
                None => return,
                Some(Message::Event(event)) => event,
                Some(Message::Acquire(acquire, answer)) => {
                    waiters.insert(acquire.waiter, answer);
                    SlotEvent::Acquire(acquire)
                }
                Some(Message::Look(lease, answer)) => {
                    look = Some((lease, answer));
                    SlotEvent::Touch(lease)
                }
            },
            Some((call, response)) = calls.next() => SlotEvent::CallFinished { call, response },
            () = tick => SlotEvent::Tick,
        };

        process.thaw().await;
        let mut actions = Vec::new();
        slot.handle(process.now(), event, &mut actions);

        if let Some((lease, answer)) = look {
            let view = slot.lease(process.now(), lease);
            let is_held = |state| matches!(state, LeaseState::Held | LeaseState::Uncertain);
            let view = view.filter(|view| is_held(view.state));
            if let Some(view) = &view {
                slot.record_reported_expiry(lease, view.deadline);
            }
            let _ = answer.send(view.map(|view| view.deadline.instant()));
        }

        while let Some(action) = actions.pop() {
            match action {
                SlotAction::Call { id, call, timeout } => {
                    let (backend, process) = (Arc::clone(&backend), Arc::clone(&process));
                    calls.push(Box::pin(async move {
                        let response = make(&*backend, call, timeout).await;
                        process.thaw().await;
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
async fn make(backend: &dyn Backend, call: BackendCall, limit: Duration) -> CallResponse {
    async fn within<T>(
        limit: Duration,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let late = |_| Err(BackendError::timeout());
        timeout(limit, call).await.unwrap_or_else(late)
    }

    match call {
        BackendCall::Acquire(request) => {
            CallResponse::Acquire(within(limit, backend.acquire(&request)).await)
        }
        BackendCall::Renew(request) => {
            CallResponse::Renew(within(limit, backend.renew(&request)).await)
        }
        BackendCall::Release(request) => {
            CallResponse::Release(within(limit, backend.release(&request)).await)
        }
        BackendCall::Abandon(request) => {
            CallResponse::Abandon(within(limit, backend.abandon(&request)).await)
        }
    }
}
