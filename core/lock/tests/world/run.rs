//! The simulated world: sidecars, a network that loses and delays messages, and the reference lock.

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
    Timeout {
        sidecar: usize,
        call: CallId,
    },
    Notified {
        sidecar: usize,
        event: SlotEvent,
    },
    Wake {
        sidecar: usize,
    },
    Resume {
        sidecar: usize,
    },
}

pub(crate) struct Sidecar {
    pub(crate) slot: Slot,
    pub(crate) paused_until: Instant,
    backlog: Vec<SlotEvent>,
    pub(crate) fate: Option<Fate>,
    pub(crate) notices: Notices,
    pub(crate) calls: BTreeMap<CallId, BackendCall>,
    wake: Option<Instant>,
    pub(crate) renewals: BTreeMap<RenewId, LeaseRef>,
    pub(crate) is_draining: bool,
    /// When the last of its callers left or was refused.
    pub(crate) left_at: Instant,
    /// Since when its callers wait while the server has a hold of this sidecar that the slot does not know of. A failed
    /// call resets it.
    pub(crate) unknown_hold_since: Option<Instant>,
}

/// How the notifications of a sidecar arrive.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Notices {
    Prompt,
    Late(Duration),
    Lost,
}

#[derive(Clone, Debug)]
pub(crate) struct Waiting {
    pub(crate) sidecar: usize,
    pub(crate) since: Instant,
    pub(crate) mode: LockMode,
    pub(crate) can_wait: bool,
    /// How long it waits.
    pub(crate) until: Instant,
}

/// The expiry that the owner of a lease relies on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promise {
    pub(crate) mode: LockMode,
    /// The latest expiry that the owner received.
    pub(crate) until: Instant,
    /// The latest expiry that the lease had, whether or not the owner received it.
    pub(crate) reach: Instant,
    /// Whether a stream notifies the owner of a loss at once.
    pub(crate) is_attached: bool,
}

/// The world, and the records that its invariants are checked against.
pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) order: QueueOrder,
    pub(crate) server: Server,
    pub(crate) sidecars: Vec<Sidecar>,
    pub(crate) happenings: BinaryHeap<Reverse<(Instant, u64)>>,
    pub(crate) pending: BTreeMap<u64, Happening>,
    pub(crate) sequence: u64,
    pub(crate) waiters: BTreeMap<WaiterId, Waiting>,
    /// Callers that disconnected while their sidecar was suspended. The registry releases a lease that they are
    /// granted.
    pub(crate) left: BTreeSet<WaiterId>,
    /// Callers whose disconnection the slot has processed. They are granted nothing.
    pub(crate) gone: BTreeSet<WaiterId>,
    pub(crate) made: u64,
    pub(crate) leases: BTreeMap<(usize, LeaseRef), LockMode>,
    pub(crate) lost: BTreeSet<(usize, LeaseRef)>,
    /// The leases that owners rely on and have not released.
    pub(crate) promises: BTreeMap<(usize, LeaseRef), Promise>,
    pub(crate) lock_delay: Duration,
    pub(crate) poll: Duration,
    /// The last instant at which a caller held the key, relied on it or waited for it.
    pub(crate) used: Instant,
    /// The lock delays after losses: the sidecar, the mode of the lost lease, and the end.
    pub(crate) quiet: Vec<(usize, LockMode, Instant)>,
    pub(crate) tokens: BTreeMap<u64, (LockMode, Instant)>,
    /// Whether the order of service is strict, because nothing fails and all requests are exclusive. With shared
    /// requests it is not: a sidecar has one place in the queue, that of its first waiter, so an exclusive waiter
    /// behind a shared one has no place yet.
    pub(crate) is_strict: bool,
    pub(crate) grants: u32,
    pub(crate) refusals: u32,
    pub(crate) losses: u32,
    pub(crate) unknowns: u32,
}

pub(crate) const LATENCY: Duration = Duration::from_millis(2);

impl World {
    pub(crate) fn new(sidecars: usize, terms: SlotConfig) -> Self {
        let (order, lock_delay, poll) = (terms.order, terms.lock_delay, terms.poll_interval);
        let terms = Arc::new(terms);
        let sidecars = (0..sidecars).map(|number| Sidecar {
            slot: Slot::new(
                Key::try_new("key").expect("a key"),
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

    pub(crate) fn at(&mut self, after: Duration, what: Happening) {
        self.sequence += 1;
        self.happenings
            .push(Reverse((self.now.saturating_add(after), self.sequence)));
        self.pending.insert(self.sequence, what);
    }

    /// Runs a plan, then lets the world settle, and checks the invariants throughout.
    pub(crate) fn play(&mut self, plan: Vec<(u64, Do)>) {
        let mut after = Duration::ZERO;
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
        for (ms, what) in plan {
            after += Duration::from_millis(ms);
            self.at(after, Happening::Do(what));
        }
        let end = self.now.saturating_add(after);
        self.run_until(end);
        // From here on there are no new callers and no faults, and every owner releases.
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
            "every waiter is answered: {:?}",
            self.waiters
        );
        for (number, sidecar) in self.sidecars.iter().enumerate() {
            assert!(
                sidecar.slot.is_idle(),
                "sidecar {number} is idle at the end: {:?}",
                sidecar.slot
            );
            assert_eq!(
                sidecar.slot.next_wake(),
                None,
                "an idle slot needs no timer"
            );
            assert!(sidecar.renewals.is_empty(), "each renewal is answered");
        }
        self.server.expire(self.now);
        assert!(
            self.server.is_empty(),
            "no hold or place is left at the backend: {:?}",
            self.server
        );
    }

    fn run_until(&mut self, end: Instant) {
        let mut steps = 0;
        while let Some(Reverse((at, sequence))) = self.happenings.peek().copied() {
            if at > end {
                break;
            }
            steps += 1;
            assert!(
                steps < 5_000,
                "the slots do not loop: {:?}",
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
                .expect("each event has its entry");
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

    fn happen(&mut self, what: Happening) {
        match what {
            Happening::Do(what) => self.act(what),
            Happening::Arrive {
                sidecar,
                call,
                what,
                fate,
            } => self.serve(sidecar, call, &what, fate),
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
                if let Some(what) = self.sidecars[sidecar].calls.remove(&call) {
                    self.sidecars[sidecar].unknown_hold_since = None;
                    self.unknowns += 1;
                    let answer = failed(&what, BackendError::timeout());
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
                    // The events from its suspension are processed in order, before new ones.
                    for event in std::mem::take(&mut self.sidecars[sidecar].backlog) {
                        self.give(sidecar, event);
                    }
                }
            }
        }
    }

    /// Whether a sidecar processes events only later: it is suspended, or resumes at this instant and still has a
    /// backlog.
    pub(crate) fn is_suspended(&self, number: usize) -> bool {
        let sidecar = &self.sidecars[number];
        self.now < sidecar.paused_until || !sidecar.backlog.is_empty()
    }

    /// Sends an event to a sidecar, which processes it now or when it resumes, and carries out the actions of its slot.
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
            // Its applications have ended, so no owner relies on a lease any more.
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

pub(crate) fn sidecar_of(hold: HoldId) -> usize {
    usize::try_from(hold.bits() >> 64).expect("a small number") - 1
}
