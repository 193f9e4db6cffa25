//! The driver, which is the engine's main task. It polls backend calls, backend events, timers and
//! supervisors, and carries out the shutdown.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::{FutureExt, LocalBoxFuture};
use pawl_crds::Purpose;
use pawl_kit::drain::DrainSignal;
use pawl_lock::{
    Instant, LossReason,
    backend::BackendEvent,
    slot::{ShutdownMode, SlotEvent},
};
use tokio::task::JoinSet;

use super::{
    Engine, EngineError, OnTerm, ShutdownOptions,
    state::{EngineState, Stage, policy_backend::PolicyBackend, timers::Due},
};

mod executor;
mod settle;
mod supervisor;

/// How long the shutdown waits for the backends to confirm releases.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The only runtime timer that the driver uses. It fires at or before the earliest deadline.
type Sleep = LocalBoxFuture<'static, ()>;

/// The error returned when one of the engine's tasks panics.
#[derive(Debug, thiserror::Error)]
#[error("a task of the engine failed: {0}")]
pub struct EngineFailure(#[from] tokio::task::JoinError);

impl Engine {
    /// Runs the engine until it has drained. It must be polled in a
    /// [`tokio::runtime::LocalRuntime`] or a [`tokio::task::LocalSet`]. This is an essential task:
    /// all backend calls and timers depend on it, so no lease is renewed without it.
    ///
    /// Once `drain` fires, new acquires are refused and waiting ones fail. Existing leases stay
    /// valid for at most the grace period, and are then lost with the reason `draining`. Depending
    /// on [`OnTerm`], their holds are either released at the backends within 5 s or left to expire
    /// there.
    ///
    /// # Errors
    /// Returns [`EngineTaskError`] if a task panicked. That is a bug, and the process must exit.
    pub async fn run(
        &self,
        drain: DrainSignal,
        ending: ShutdownOptions,
    ) -> Result<(), EngineFailure> {
        let mut keepers = JoinSet::new();
        let mut sleep = pending().boxed_local();

        let result = {
            let mut drain = pin!(drain.draining());
            poll_fn(|cx| {
                self.inner.bell.engine.register(cx.waker());
                if !self.state().is_draining() && drain.as_mut().poll(cx).is_ready() {
                    self.drain(ending);
                }
                self.turn(cx, &mut keepers, &mut sleep)
            })
            .await
        };

        keepers.shutdown().await;
        result
    }

    /// Begins the drain: fails all waiters, releases the holds without leases, and sets the
    /// shutdown timers.
    fn drain(&self, ShutdownOptions { grace, on_term }: ShutdownOptions) {
        let now = self.clock().now();
        let mut state = self.state();
        tracing::info!(
            leases = state.leases.len(),
            waiters = state.waiters.len(),
            ?grace,
            ?on_term,
            "draining the locks"
        );

        state.stage = Stage::Draining(on_term);
        state.fail_all(None, &EngineError::Draining);
        state.drain_unused(None, LossReason::Draining);

        let end = now.saturating_add(grace);
        state.timers.set(end, Due::Drain);
        let stop = end.saturating_add(RELEASE_TIMEOUT);
        state.timers.set(stop, Due::Stop);

        state.settle(now);
        self.inner.is_stale.set(true);
    }

    /// Runs one iteration of the event loop. Returns `Ready` once the engine has drained or a
    /// supervisor has panicked.
    fn turn(
        &self,
        cx: &mut Context<'_>,
        keepers: &mut JoinSet<()>,
        sleep: &mut Sleep,
    ) -> Poll<Result<(), EngineFailure>> {
        let mut state = self.state();
        if self.inner.bell.rang() {
            state.read_mail();
        }

        let now = self.clock().now();
        state.settle(now);
        state.release_bound(cx, now);
        let now = state.poll_calls(now);
        state.tick(now);
        state.settle(now);
        state.set_alarm(cx, now, sleep);

        if state.close_emptied(&self.inner.metrics) {
            self.inner.is_stale.set(true);
        }
        for service in std::mem::take(&mut state.opened) {
            keepers.spawn_local(supervisor::keep(self.clone(), service));
        }
        self.report(&state);

        let is_over = match state.stage {
            Stage::Serving => false,
            Stage::Draining(_) => state.slots.is_empty(),
            Stage::Stopped => true,
        };
        let left = state.slots.len();
        drop(state);

        while let Poll::Ready(Some(ended)) = keepers.poll_join_next(cx) {
            if let Err(error) = ended {
                return Poll::Ready(Err(error.into()));
            }
        }

        if !is_over {
            return Poll::Pending;
        }
        if left > 0 {
            tracing::warn!(
                keys = left,
                "the backends did not confirm every release; the remaining keys expire with their ttl"
            );
        }
        Poll::Ready(Ok(()))
    }
}

impl EngineState {
    /// Schedules a wake-up of the driver no later than the earliest timer or call timeout.
    fn set_alarm(&mut self, cx: &mut Context<'_>, now: Instant, sleep: &mut Sleep) {
        let timeout = self.calls.first().map(|(end, _)| end);
        let next = self.timers.next().into_iter().chain(timeout).min();

        // Keep the current sleep unless it has elapsed or would end too late.
        let alarm = &mut self.timers.alarm;
        alarm.take_if(|alarm| *alarm <= now);
        if let Some(next) = next
            && alarm.is_none_or(|alarm| next < alarm)
        {
            let clock = self.clock.clone();
            *sleep = Box::pin(async move { clock.sleep_until(next).await });
            *alarm = Some(next);
        }

        if alarm.is_some() && sleep.poll_unpin(cx).is_ready() {
            *alarm = None;
            cx.waker().wake_by_ref();
        }
    }

    /// Takes the events from the mailbox of every backend and queues them for their slots.
    fn read_mail(&mut self) {
        let services: Vec<_> = self
            .policies
            .values()
            .filter_map(|policy| policy.service())
            .collect();

        for service in services {
            for event in service.mailbox.take() {
                self.pass_on(&service, event);
            }
        }
    }

    /// Queues a backend event for the slot of its key, or for all slots of the backend if it has no
    /// key.
    fn pass_on(&mut self, service: &PolicyBackend, event: BackendEvent) {
        let (key, event) = match event {
            BackendEvent::Wanted { key, wanted } => (key, SlotEvent::Wanted(wanted)),
            BackendEvent::MayBeFree { key } => (key, SlotEvent::MayBeFree),
            BackendEvent::Granted {
                key,
                hold,
                sequence,
                granted,
            } => (
                key,
                SlotEvent::Granted {
                    hold,
                    sequence,
                    granted,
                },
            ),
            BackendEvent::Resync => return self.slots.push_all(service, || SlotEvent::Reconnected),
            BackendEvent::SessionLost { session } => {
                return self
                    .slots
                    .push_all(service, || SlotEvent::SessionLost { session });
            }
        };

        if let Some(slot) = service.slots.borrow().get(&key) {
            self.slots.push(*slot, event);
        }
    }

    /// Shuts down every slot, which ends the leases that are still active after the grace period. A
    /// hold is released only if [`OnTerm::Release`] allows it.
    pub(crate) fn end_leases(&mut self) {
        let is_releasing = self.stage == Stage::Draining(OnTerm::Release);
        let alive = self.slots_of_living_owners();

        for id in self.slots.ids() {
            let is_efficiency = self.slots.get(id).is_some_and(|entry| {
                entry.service.settings.borrow().purpose == Purpose::Efficiency
            });
            let farewell = if is_releasing && is_efficiency && !alive.contains(&id) {
                ShutdownMode::Release
            } else {
                ShutdownMode::Expire
            };
            self.slots.push(id, SlotEvent::Shutdown(farewell));
        }
    }
}
