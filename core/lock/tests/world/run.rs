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
    slot::{
        BackendCall, CallId, CallResponse, RenewId, ShutdownMode, Slot, SlotConfig, SlotEvent,
        WaiterId,
    },
};

use crate::{
    network::failed,
    plan::{Do, Fate},
    server::Server,
};

/// An event that is scheduled on the simulated clock.
#[derive(Debug)]
pub(crate) enum Happening {
    Do(Do),
    Arrive {
        sidecar: usize,
        call: CallId,
        what: BackendCall,
        fate: Option<Fate>,
    },
    Answered {
        sidecar: usize,
        call: CallId,
        answer: CallResponse,
    },
    /// A call's timeout has passed. Ignored if the response arrived first.
    Timeout {
        sidecar: usize,
        call: CallId,
    },
    Notified {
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
pub(crate) struct Sidecar {
    pub(crate) slot: Slot,
    pub(crate) paused_until: Instant,
    /// The events that arrived while the sidecar was suspended.
    backlog: Vec<SlotEvent>,
    /// The fault to inject into the next backend call.
    pub(crate) fate: Option<Fate>,
    pub(crate) notices: Notices,
    /// The calls in flight.
    pub(crate) calls: BTreeMap<CallId, BackendCall>,
    wake: Option<Instant>,
    /// The lease renewals that have no response yet.
    pub(crate) renewals: BTreeMap<RenewId, LeaseRef>,
    pub(crate) is_draining: bool,
    /// When one of its waiters last disconnected or was refused.
    pub(crate) left_at: Instant,
    /// Since when the sidecar has had waiters while the server has a hold that the slot does not
    /// know about. A failed call resets this.
    pub(crate) unknown_hold_since: Option<Instant>,
}

/// How the server's notifications reach a sidecar.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Notices {
    Prompt,
    Late(Duration),
    Lost,
}

/// A caller whose acquire has no response yet.
#[derive(Clone, Debug)]
pub(crate) struct Waiting {
    pub(crate) sidecar: usize,
    pub(crate) since: Instant,
    pub(crate) mode: LockMode,
    /// `false` for a try-lock.
    pub(crate) can_wait: bool,
    /// When the caller times out.
    pub(crate) until: Instant,
}

/// The expiry that the owner of a lease relies on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promise {
    pub(crate) mode: LockMode,
    /// The latest expiry that was reported to the owner.
    pub(crate) until: Instant,
    /// The latest deadline that the lease has had, whether or not it was reported.
    pub(crate) reach: Instant,
    /// Whether the owner has a stream open, on which it learns of a loss immediately.
    pub(crate) is_attached: bool,
}

/// The sidecars, the reference lock and the scheduled events, along with the history that the
/// invariants are checked against.
pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) order: QueueOrder,
    pub(crate) server: Server,
    pub(crate) sidecars: Vec<Sidecar>,
    /// The time and sequence number of each scheduled event, earliest first.
    pub(crate) happenings: BinaryHeap<Reverse<(Instant, u64)>>,
    /// The scheduled events, by sequence number.
    pub(crate) pending: BTreeMap<u64, Happening>,
    pub(crate) sequence: u64,
    pub(crate) waiters: BTreeMap<WaiterId, Waiting>,
    /// The callers that disconnected while their sidecar was suspended. If such a caller is granted
    /// a lease, the world releases it, as the engine would.
    pub(crate) left: BTreeSet<WaiterId>,
    /// The callers whose cancellation the slot has processed. They must not be granted a lease.
    pub(crate) gone: BTreeSet<WaiterId>,
    /// The last id that was assigned to a waiter or a renewal.
    pub(crate) made: u64,
    /// The active leases. Like the next two fields, it is keyed by sidecar index and lease.
    pub(crate) leases: BTreeMap<(usize, LeaseRef), LockMode>,
    pub(crate) lost: BTreeSet<(usize, LeaseRef)>,
    /// The leases that their owners still rely on, even if the slot has reported them as lost.
    pub(crate) promises: BTreeMap<(usize, LeaseRef), Promise>,
    pub(crate) lock_delay: Duration,
    pub(crate) poll: Duration,
    /// The last instant at which a caller held the key, relied on it or waited for it.
    pub(crate) used: Instant,
    /// The lock delay of each lost lease, as `(sidecar, mode of the lease, end of the delay)`.
    pub(crate) quiet: Vec<(usize, LockMode, Instant)>,
    /// Every fencing token that was granted, with the mode and the time of its grant.
    pub(crate) tokens: BTreeMap<u64, (LockMode, Instant)>,
    /// Whether waiters must be served strictly in order. This is the case only if nothing fails and
    /// all requests are exclusive.
    ///
    /// Shared requests break the strict order because a sidecar has only one queue entry, which
    /// belongs to its first waiter. An exclusive waiter behind a shared one is therefore not in the
    /// backend's queue yet.
    pub(crate) is_strict: bool,
    pub(crate) grants: u32,
    pub(crate) refusals: u32,
    pub(crate) losses: u32,
    pub(crate) unknowns: u32,
}

/// The one-way network delay of a message that no fault affects.
pub(crate) const LATENCY: Duration = Duration::from_millis(2);

impl World {
    pub(crate) fn new(sidecars: usize, terms: SlotConfig) -> Self {
        let order = terms.order;
        let lock_delay = terms.lock_delay;
        let poll = terms.poll_interval;

        let terms = Arc::new(terms);
        let sidecars = (0..sidecars).map(|number| Sidecar {
            slot: Slot::new(
                Key::try_new("key").expect("the key is valid"),
                Arc::clone(&terms),
                HoldIdGenerator::new(number as u64 + 1, 1),
            ),
            paused_until: Instant::default(),
            backlog: Vec::new(),
            fate: None,
            notices: Notices::Prompt,
            calls: BTreeMap::new(),
            wake: None,
            renewals: BTreeMap::new(),
            is_draining: false,
            left_at: Instant::default(),
            unknown_hold_since: None,
        });

        Self {
            now: Instant::from_nanos(1_000_000_000_000),
            order,
            server: Server::default(),
            sidecars: sidecars.collect(),
            happenings: BinaryHeap::new(),
            pending: BTreeMap::new(),
            sequence: 0,
            waiters: BTreeMap::new(),
            left: BTreeSet::new(),
            gone: BTreeSet::new(),
            made: 0,
            leases: BTreeMap::new(),
            lost: BTreeSet::new(),
            promises: BTreeMap::new(),
            lock_delay,
            poll,
            used: Instant::default(),
            quiet: Vec::new(),
            tokens: BTreeMap::new(),
            is_strict: true,
            grants: 0,
            refusals: 0,
            losses: 0,
            unknowns: 0,
        }
    }

    /// Schedules an event to occur after `delay`.
    pub(crate) fn at(&mut self, after: Duration, what: Happening) {
        self.sequence += 1;
        self.happenings
            .push(Reverse((self.now.saturating_add(after), self.sequence)));
        self.pending.insert(self.sequence, what);
    }

    /// Runs a plan while checking the invariants, and then checks that the world comes to rest.
    pub(crate) fn play(&mut self, plan: Vec<(u64, Do)>) {
        self.is_strict = plan.iter().all(|(_, what)| {
            !matches!(
                what,
                Do::Acquire { shared: true, .. }
                    | Do::Pause { .. }
                    | Do::Fate { .. }
                    | Do::Notices { .. }
                    | Do::Drain { .. }
                    | Do::Shutdown { .. }
                    | Do::Revoke { .. }
                    | Do::Reconnect { .. }
            )
        });

        let mut after = Duration::ZERO;
        for (ms, what) in plan {
            after += Duration::from_millis(ms);
            self.at(after, Happening::Do(what));
        }
        let end = self.now.saturating_add(after);
        self.run_until(end);

        // From here on, there are no new callers and no new faults, and all owners release their
        // leases.
        self.run_until(end.saturating_add(Duration::from_secs(1)));
        for _ in 0..200 {
            let held: Vec<_> = self.leases.keys().copied().collect();
            for (sidecar, lease) in held {
                self.leases.remove(&(sidecar, lease));
                self.promises.remove(&(sidecar, lease));
                self.give(
                    sidecar,
                    SlotEvent::Release {
                        lease,
                        confirm: false,
                    },
                );
            }

            let next = self.now.saturating_add(Duration::from_secs(1));
            self.run_until(next);
        }

        assert!(
            self.waiters.is_empty(),
            "every waiter must get a response: {:?}",
            self.waiters
        );
        for (number, sidecar) in self.sidecars.iter().enumerate() {
            assert!(
                sidecar.slot.is_idle(),
                "sidecar {number} must be idle at the end: {:?}",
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
        while let Some(Reverse((at, sequence))) = self.happenings.peek().copied() {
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

            self.happenings.pop();
            self.now = self.now.max(at);
            let what = self
                .pending
                .remove(&sequence)
                .expect("every scheduled event is stored");
            self.happen(what);

            self.check();
            self.check_unknown_holds();

            let is_waited_for = self.waiters.values().any(|waiting| waiting.can_wait);
            if is_waited_for || !self.promises.is_empty() {
                self.used = self.used.max(self.now);
            }
        }

        self.now = self.now.max(end);
    }

    fn happen(&mut self, event: Happening) {
        match event {
            Happening::Do(step) => self.act(step),
            Happening::Arrive {
                sidecar,
                call,
                what: request,
                fate,
            } => self.serve(sidecar, call, &request, fate),
            Happening::Answered {
                sidecar,
                call,
                answer,
            } => {
                if self.sidecars[sidecar].calls.remove(&call).is_some() {
                    self.give(
                        sidecar,
                        SlotEvent::CallFinished {
                            call,
                            response: answer,
                        },
                    );
                }
            }
            Happening::Timeout { sidecar, call } => {
                if let Some(request) = self.sidecars[sidecar].calls.remove(&call) {
                    self.sidecars[sidecar].unknown_hold_since = None;
                    self.unknowns += 1;
                    let answer = failed(&request, BackendError::timeout());
                    self.give(
                        sidecar,
                        SlotEvent::CallFinished {
                            call,
                            response: answer,
                        },
                    );
                }
            }
            Happening::Notified { sidecar, event } => self.give(sidecar, event),
            Happening::Wake { sidecar } => {
                if self.sidecars[sidecar]
                    .wake
                    .is_some_and(|wake| wake <= self.now)
                {
                    self.sidecars[sidecar].wake = None;
                    self.give(sidecar, SlotEvent::Tick);
                }
            }
            Happening::Resume { sidecar } => {
                if self.sidecars[sidecar].paused_until <= self.now {
                    // Process the events that arrived during the suspension, in order and before
                    // any new ones.
                    for event in std::mem::take(&mut self.sidecars[sidecar].backlog) {
                        self.give(sidecar, event);
                    }
                }
            }
        }
    }

    /// Returns whether a sidecar cannot process events now. This includes the instant at which it
    /// resumes, until it has taken its backlog.
    pub(crate) fn is_suspended(&self, number: usize) -> bool {
        let sidecar = &self.sidecars[number];
        self.now < sidecar.paused_until || !sidecar.backlog.is_empty()
    }

    /// Passes an event to a sidecar's slot, executes the resulting actions, and updates the slot's
    /// timer. If the sidecar is suspended, the event goes to its backlog instead.
    pub(crate) fn give(&mut self, number: usize, event: SlotEvent) {
        let now = self.now;
        let is_suspended = self.is_suspended(number);
        let sidecar = &mut self.sidecars[number];
        if is_suspended {
            sidecar.backlog.push(event);
            return;
        }

        sidecar.is_draining |= matches!(event, SlotEvent::Drain(_) | SlotEvent::Shutdown(_));
        if matches!(event, SlotEvent::Shutdown(ShutdownMode::Release)) {
            // The sidecar's applications have exited, so no owner relies on a lease any more.
            self.promises.retain(|(of, _), _| *of != number);
        }

        let mut actions = Vec::new();
        sidecar.slot.handle(now, event, &mut actions);
        for action in actions {
            self.carry_out(number, action);
        }

        let sidecar = &mut self.sidecars[number];
        let wake = sidecar.slot.next_wake();
        if wake != sidecar.wake {
            sidecar.wake = wake;
            if let Some(wake) = wake {
                let after = wake.saturating_since(now).max(Duration::from_micros(1));
                self.at(after, Happening::Wake { sidecar: number });
            }
        }
    }
}

/// Returns the index of the sidecar that generated a hold id. The upper 64 bits of the id are the
/// process number, which is the index plus one.
pub(crate) fn sidecar_of(hold: HoldId) -> usize {
    usize::try_from(hold.bits() >> 64).expect("process numbers are small") - 1
}
