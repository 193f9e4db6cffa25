//! The state of the simulated world, and the event loop that drives it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    sync::Arc,
    time::Duration,
};

use pawl_lock::{
    BackendError, HoldId, Instant, Key, LeaseRef,
    lease::{LockMode, QueueOrder},
    name::HoldIdGenerator,
    slot::{BackendCall, CallId, CallResponse, RenewId, Slot, SlotConfig, SlotEvent, WaiterId},
};

use crate::{
    invariants::check_no_busy_loop,
    network::error_response,
    plan::{CallFault, PlanStep},
    server::ReferenceLock,
};

/// An event that is scheduled on the simulated clock.
#[derive(Debug)]
pub(crate) enum WorldEvent {
    Step(PlanStep),
    RequestArrives {
        sidecar: usize,
        call: CallId,
        request: BackendCall,
        fault: Option<CallFault>,
    },
    ResponseArrives {
        sidecar: usize,
        call: CallId,
        response: CallResponse,
    },
    /// A call's timeout has passed. Ignored if the response arrived first.
    Timeout {
        sidecar: usize,
        call: CallId,
    },
    NotificationArrives {
        sidecar: usize,
        event: SlotEvent,
    },
    /// A slot's timer fires.
    Wake {
        sidecar: usize,
    },
    /// A suspension ends.
    Resume {
        sidecar: usize,
    },
}

/// A slot, along with the state of its driver and its injected faults.
pub(crate) struct SimulatedSidecar {
    pub(crate) slot: Slot,
    pub(crate) suspended_until: Instant,
    /// The events that arrived while the sidecar was suspended.
    backlog: Vec<SlotEvent>,
    /// The fault to inject into the next backend call.
    pub(crate) next_fault: Option<CallFault>,
    pub(crate) delivery: NotificationDelivery,
    /// The calls in flight.
    pub(crate) calls: BTreeMap<CallId, BackendCall>,
    wake_at: Option<Instant>,
    /// The lease renewals that have no response yet.
    pub(crate) renewals: BTreeMap<RenewId, LeaseRef>,
    pub(crate) is_draining: bool,
    /// Until when the response to a break has to stay with the sidecar's hold.
    pub(crate) response_kept_until: Instant,
    /// When one of the sidecar's waiters last disconnected or was refused.
    pub(crate) waiter_left_at: Instant,
    /// Since when the sidecar has had waiters while the server has a hold that the slot does not
    /// know about. A call that fails or is delayed resets this.
    pub(crate) unknown_hold_since: Option<Instant>,
    /// Whether a fault was injected into the latest call.
    pub(crate) is_last_call_faulty: bool,
}

/// How the server's notifications reach a sidecar.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NotificationDelivery {
    Prompt,
    Late(Duration),
    Lost,
}

/// A caller whose acquire has no response yet.
#[derive(Clone, Debug)]
pub(crate) struct WaitingCaller {
    pub(crate) sidecar: usize,
    pub(crate) arrived_at: Instant,
    pub(crate) mode: LockMode,
    /// `false` for a try-lock.
    pub(crate) can_wait: bool,
    /// When the caller times out.
    pub(crate) wait_until: Instant,
}

/// The expiry that the owner of a lease relies on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReportedExpiry {
    pub(crate) mode: LockMode,
    /// The latest expiry that was reported to the owner.
    pub(crate) until: Instant,
    /// The latest deadline that the lease has had, whether or not it was reported.
    pub(crate) max_deadline: Instant,
    /// Whether the owner has a stream open, on which it learns of a loss immediately.
    pub(crate) is_attached: bool,
}

/// The sidecars, the reference lock and the scheduled events, along with the history that the
/// invariants are checked against.
pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) order: QueueOrder,
    pub(crate) server: ReferenceLock,
    pub(crate) sidecars: Vec<SimulatedSidecar>,
    /// The time and sequence number of each scheduled event, earliest first.
    pub(crate) event_queue: BinaryHeap<Reverse<(Instant, u64)>>,
    /// The scheduled events, by sequence number.
    pub(crate) pending_events: BTreeMap<u64, WorldEvent>,
    /// The sequence number of the last scheduled event.
    pub(crate) sequence: u64,
    pub(crate) waiters: BTreeMap<WaiterId, WaitingCaller>,
    /// The callers that disconnected while their sidecar was suspended. If such a caller is granted
    /// a lease, the world releases it, as the engine would.
    pub(crate) racing_cancellations: BTreeSet<WaiterId>,
    /// The callers whose cancellation the slot has processed. They must not be granted a lease.
    pub(crate) cancelled: BTreeSet<WaiterId>,
    /// The last id that was assigned to a waiter or a renewal.
    pub(crate) last_id: u64,
    /// The active leases. Like the next two fields, it is keyed by sidecar index and lease.
    pub(crate) leases: BTreeMap<(usize, LeaseRef), LockMode>,
    pub(crate) lost_leases: BTreeSet<(usize, LeaseRef)>,
    /// The leases that their owners still rely on, even if the slot has reported them as lost.
    pub(crate) reported_expiries: BTreeMap<(usize, LeaseRef), ReportedExpiry>,
    pub(crate) lock_delay: Duration,
    pub(crate) poll_interval: Duration,
    /// The last instant at which a caller held the key, relied on it or waited for it.
    pub(crate) last_used_at: Instant,
    /// The lock delay of each lost lease, as `(sidecar, mode of the lease, end of the delay)`.
    pub(crate) lock_delays: Vec<(usize, LockMode, Instant)>,
    /// Every fencing token that was granted, with the mode and the time of its grant.
    pub(crate) tokens: BTreeMap<u64, (LockMode, Instant)>,
    /// Whether waiters must be served strictly in order. This is the case only if nothing fails and
    /// all requests are exclusive.
    ///
    /// Shared requests break the strict order because a sidecar has only one queue entry, which
    /// belongs to its first waiter. An exclusive waiter behind a shared one is therefore not in the
    /// backend's queue yet.
    pub(crate) is_order_strict: bool,
    pub(crate) grant_count: u32,
    pub(crate) refusal_count: u32,
    pub(crate) loss_count: u32,
    pub(crate) timeout_count: u32,
}

/// The one-way network delay of a message that no fault affects.
pub(crate) const LATENCY: Duration = Duration::from_millis(2);

impl World {
    pub(crate) fn new(sidecars: usize, config: SlotConfig) -> Self {
        let order = config.order;
        let lock_delay = config.lock_delay;
        let poll_interval = config.poll_interval;

        let config = Arc::new(config);
        let sidecars = (0..sidecars).map(|index| SimulatedSidecar {
            slot: Slot::new(
                Key::try_new("key").expect("the key is valid"),
                Arc::clone(&config),
                HoldIdGenerator::new(index as u64 + 1, [0; 16], 1),
            ),
            suspended_until: Instant::default(),
            backlog: Vec::new(),
            next_fault: None,
            delivery: NotificationDelivery::Prompt,
            calls: BTreeMap::new(),
            wake_at: None,
            renewals: BTreeMap::new(),
            is_draining: false,
            response_kept_until: Instant::default(),
            waiter_left_at: Instant::default(),
            unknown_hold_since: None,
            is_last_call_faulty: false,
        });

        Self {
            now: Instant::from_nanos(1_000_000_000_000),
            order,
            server: ReferenceLock::default(),
            sidecars: sidecars.collect(),
            event_queue: BinaryHeap::new(),
            pending_events: BTreeMap::new(),
            sequence: 0,
            waiters: BTreeMap::new(),
            racing_cancellations: BTreeSet::new(),
            cancelled: BTreeSet::new(),
            last_id: 0,
            leases: BTreeMap::new(),
            lost_leases: BTreeSet::new(),
            reported_expiries: BTreeMap::new(),
            lock_delay,
            poll_interval,
            last_used_at: Instant::default(),
            lock_delays: Vec::new(),
            tokens: BTreeMap::new(),
            is_order_strict: true,
            grant_count: 0,
            refusal_count: 0,
            loss_count: 0,
            timeout_count: 0,
        }
    }

    /// Schedules an event to occur after `delay`.
    pub(crate) fn schedule(&mut self, delay: Duration, event: WorldEvent) {
        self.sequence += 1;
        self.event_queue
            .push(Reverse((self.now.saturating_add(delay), self.sequence)));
        self.pending_events.insert(self.sequence, event);
    }

    /// Runs a plan while checking the invariants. Afterwards, checks that all slots become idle and
    /// that nothing is left at the server.
    pub(crate) fn run_plan(&mut self, plan: Vec<(u64, PlanStep)>) {
        self.is_order_strict = plan.iter().all(|(_, step)| {
            !matches!(
                step,
                PlanStep::Acquire { shared: true, .. }
                    | PlanStep::Suspend { .. }
                    | PlanStep::InjectFault { .. }
                    | PlanStep::SetDelivery { .. }
                    | PlanStep::Drain { .. }
                    | PlanStep::Shutdown { .. }
                    | PlanStep::Revoke { .. }
                    | PlanStep::RemoteBreak { .. }
                    | PlanStep::Reconnect { .. }
            )
        });

        let mut offset = Duration::ZERO;
        for (delay_ms, step) in plan {
            offset += Duration::from_millis(delay_ms);
            self.schedule(offset, WorldEvent::Step(step));
        }
        let end = self.now.saturating_add(offset);
        self.run_until(end);

        // From here on, there are no new callers and no new faults, and all owners release their
        // leases.
        self.run_until(end.saturating_add(Duration::from_secs(1)));
        for _ in 0..200 {
            let held: Vec<_> = self.leases.keys().copied().collect();
            for (sidecar, lease) in held {
                self.leases.remove(&(sidecar, lease));
                self.reported_expiries.remove(&(sidecar, lease));
                self.send_event(sidecar, SlotEvent::Release(lease));
            }

            let next = self.now.saturating_add(Duration::from_secs(1));
            self.run_until(next);
        }

        assert!(
            self.waiters.is_empty(),
            "every waiter must get a response: {:?}",
            self.waiters
        );
        for (index, sidecar) in self.sidecars.iter().enumerate() {
            assert!(
                sidecar.slot.has_no_state(),
                "sidecar {index} must be idle at the end: {:?}",
                sidecar.slot
            );
            assert_eq!(
                sidecar.slot.next_wake(),
                None,
                "an idle slot must not have a timer"
            );
            assert!(
                sidecar.renewals.is_empty(),
                "every renewal must get a response"
            );
        }

        self.server.expire(self.now);
        assert!(
            self.server.is_empty(),
            "no hold or queue entry may be left at the backend: {:?}",
            self.server
        );
    }

    /// Handles all events that are scheduled up to `end`, and checks the invariants after each one.
    fn run_until(&mut self, end: Instant) {
        let mut steps = 0;
        while let Some(Reverse((at, sequence))) = self.event_queue.peek().copied() {
            if at > end {
                break;
            }

            steps += 1;
            assert!(
                steps < 5_000,
                "the slots seem to be in a busy loop: {:?}",
                self.sidecars
                    .iter()
                    .map(|sidecar| &sidecar.slot)
                    .collect::<Vec<_>>()
            );

            self.event_queue.pop();
            self.now = self.now.max(at);
            let event = self
                .pending_events
                .remove(&sequence)
                .expect("every scheduled event is stored");
            self.handle_event(event);

            self.check_mutual_exclusion();
            self.check_unknown_holds();

            let is_waited_for = self.waiters.values().any(|caller| caller.can_wait);
            if is_waited_for || !self.reported_expiries.is_empty() {
                self.last_used_at = self.last_used_at.max(self.now);
            }
        }

        self.now = self.now.max(end);
    }

    fn handle_event(&mut self, event: WorldEvent) {
        match event {
            WorldEvent::Step(step) => self.execute_step(step),
            WorldEvent::RequestArrives {
                sidecar,
                call,
                request,
                fault,
            } => self.serve_request(sidecar, call, &request, fault),
            WorldEvent::ResponseArrives {
                sidecar,
                call,
                response,
            } => {
                if self.sidecars[sidecar].calls.remove(&call).is_some() {
                    self.send_event(sidecar, SlotEvent::CallFinished { call, response });
                }
            }
            WorldEvent::Timeout { sidecar, call } => {
                if let Some(request) = self.sidecars[sidecar].calls.remove(&call) {
                    self.sidecars[sidecar].unknown_hold_since = None;
                    self.timeout_count += 1;
                    let response = error_response(&request, BackendError::timeout());
                    self.send_event(sidecar, SlotEvent::CallFinished { call, response });
                }
            }
            WorldEvent::NotificationArrives { sidecar, event } => self.send_event(sidecar, event),
            WorldEvent::Wake { sidecar } => {
                if self.sidecars[sidecar]
                    .wake_at
                    .is_some_and(|wake| wake <= self.now)
                {
                    self.sidecars[sidecar].wake_at = None;
                    self.send_event(sidecar, SlotEvent::Tick);
                }
            }
            WorldEvent::Resume { sidecar } => {
                if self.sidecars[sidecar].suspended_until <= self.now {
                    // Process the events that arrived during the suspension, in order and before
                    // any new ones.
                    for event in std::mem::take(&mut self.sidecars[sidecar].backlog) {
                        self.send_event(sidecar, event);
                    }
                }
            }
        }
    }

    /// Returns whether a sidecar cannot process events now. This includes the instant at which it
    /// resumes, until it has taken its backlog.
    pub(crate) fn is_suspended(&self, index: usize) -> bool {
        let sidecar = &self.sidecars[index];
        self.now < sidecar.suspended_until || !sidecar.backlog.is_empty()
    }

    /// Passes an event to a sidecar's slot, executes the resulting actions, and updates the slot's
    /// timer. If the sidecar is suspended, the event goes to its backlog instead.
    pub(crate) fn send_event(&mut self, index: usize, event: SlotEvent) {
        let now = self.now;
        let is_suspended = self.is_suspended(index);
        let sidecar = &mut self.sidecars[index];
        if is_suspended {
            sidecar.backlog.push(event);
            return;
        }

        sidecar.is_draining |= matches!(event, SlotEvent::Drain(_) | SlotEvent::Shutdown);
        if let SlotEvent::PostponeRelease { until } = event {
            sidecar.response_kept_until = until;
        }

        check_no_busy_loop(&sidecar.slot, now, &event);

        let mut actions = Vec::new();
        sidecar.slot.handle(now, event, &mut actions);
        for action in actions {
            self.execute_action(index, action);
        }

        let sidecar = &mut self.sidecars[index];
        let wake = sidecar.slot.next_wake();
        if wake != sidecar.wake_at {
            sidecar.wake_at = wake;
            if let Some(wake) = wake {
                let delay = wake.saturating_since(now).max(Duration::from_micros(1));
                self.schedule(delay, WorldEvent::Wake { sidecar: index });
            }
        }
    }
}

/// Returns the index of the sidecar that generated a hold id. The upper 64 bits of the id are the
/// process number, which is the index plus one.
pub(crate) fn sidecar_index(hold: HoldId) -> usize {
    usize::try_from(hold.bits() >> 64).expect("process numbers are small") - 1
}
