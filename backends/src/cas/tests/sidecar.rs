//! A sidecar: the real slots, a small engine around them, and the backend under test.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_lock::{
    Backend, BackendError, Key, LeaseRef, LeaseState,
    backend::{BackendEvent, Events},
    lease::Grant,
    name::HoldIds,
    slot::{Action, Call, CallAnswer, CallId, Event, NewWaiter, Slot, Terms, WaiterId},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use super::world::{Process, Wire, World, random};
use crate::cas::Recorded;

/// A message of a caller to a slot.
pub(super) enum Message {
    Event(Event),
    Acquire(NewWaiter, oneshot::Sender<Option<Grant>>),
    /// Asks for the deadline of a lease; `None` if it is lost.
    Look(LeaseRef, oneshot::Sender<Option<pawl_lock::Instant>>),
}

pub(super) struct Sidecar {
    pub(super) process: Arc<Process>,
    pub(super) backend: Arc<Recorded<Wire>>,
    slots: Slots,
    _tasks: JoinSet<()>,
}

type Slots = Arc<Mutex<BTreeMap<Key, mpsc::UnboundedSender<Message>>>>;

struct Hints(Slots);

impl Events for Hints {
    fn notify(&self, event: BackendEvent) {
        let slots = self.0.lock();
        let send = |key: &Key, event: Event| {
            if let Some(slot) = slots.get(key) {
                let _ = slot.send(Message::Event(event));
            }
        };
        match event {
            BackendEvent::Wanted { key, wanted } => send(&key, Event::Wanted(wanted)),
            BackendEvent::Turn { key } => send(&key, Event::Turn),
            BackendEvent::Granted {
                key,
                hold,
                request,
                granted,
            } => send(
                &key,
                Event::Granted {
                    hold,
                    request,
                    granted,
                },
            ),
            BackendEvent::Resync => slots.keys().for_each(|key| send(key, Event::Reconnected)),
            BackendEvent::SessionLost { session } => {
                for key in slots.keys() {
                    send(key, Event::SessionLost { session });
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
        terms: &Terms,
    ) -> Self {
        let wire = Wire {
            world: Arc::clone(world),
            process: Arc::clone(&process),
        };
        let mut backend = Recorded::new(wire, process.clock());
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
                HoldIds::new(id, number),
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

/// Runs one slot.
async fn serve(
    mut slot: Slot,
    process: Arc<Process>,
    backend: Arc<dyn Backend>,
    mut messages: mpsc::UnboundedReceiver<Message>,
) {
    let mut calls: FuturesUnordered<BoxFuture<'static, (CallId, CallAnswer)>> =
        FuturesUnordered::new();
    let mut waiters: BTreeMap<WaiterId, oneshot::Sender<Option<Grant>>> = BTreeMap::new();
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
                    Event::Acquire(acquire)
                }
                Some(Message::Look(lease, answer)) => {
                    look = Some((lease, answer));
                    Event::Touch(lease)
                }
            },
            Some((call, answer)) = calls.next() => Event::CallAnswer { call, answer },
            () = tick => Event::Tick,
        };
        process.thaw().await;
        let mut actions = Vec::new();
        slot.on(process.now(), event, &mut actions);
        if let Some((lease, answer)) = look {
            let view = slot.lease(process.now(), lease);
            let is_held = |state| matches!(state, LeaseState::Held | LeaseState::Uncertain);
            let view = view.filter(|view| is_held(view.state));
            if let Some(view) = &view {
                slot.record_promise(lease, view.deadline);
            }
            let _ = answer.send(view.map(|view| view.deadline.instant()));
        }
        while let Some(action) = actions.pop() {
            match action {
                Action::Call { id, call, timeout } => {
                    let (backend, process) = (Arc::clone(&backend), Arc::clone(&process));
                    calls.push(Box::pin(async move {
                        let answer = make(&*backend, call, timeout).await;
                        process.thaw().await;
                        (id, answer)
                    }));
                }
                Action::Grant { waiter, grant } => {
                    let lease = grant.lease;
                    let waiter = waiters.remove(&waiter);
                    if waiter.is_none_or(|waiter| waiter.send(Some(grant)).is_err()) {
                        let release = Event::Release {
                            lease,
                            confirm: false,
                        };
                        slot.on(process.now(), release, &mut actions);
                    }
                }
                Action::Refuse { waiter, .. } => {
                    if let Some(waiter) = waiters.remove(&waiter) {
                        let _ = waiter.send(None);
                    }
                }
                _ => {}
            }
        }
    }
}

async fn make(backend: &dyn Backend, call: Call, limit: Duration) -> CallAnswer {
    async fn within<T>(
        limit: Duration,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let late = |_| Err(BackendError::timeout());
        timeout(limit, call).await.unwrap_or_else(late)
    }
    match call {
        Call::Acquire(request) => {
            CallAnswer::Acquire(within(limit, backend.acquire(&request)).await)
        }
        Call::Renew(request) => CallAnswer::Renew(within(limit, backend.renew(&request)).await),
        Call::Release(request) => {
            CallAnswer::Release(within(limit, backend.release(&request)).await)
        }
        Call::Abandon(request) => {
            CallAnswer::Abandon(within(limit, backend.abandon(&request)).await)
        }
    }
}
