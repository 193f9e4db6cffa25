//! Lists the leases and waiters of a policy, oldest first.

use std::{
    cmp::{Ordering, Reverse},
    rc::Rc,
};

use pawl_lock::{Instant, Key, lease::LeaseKind, permit};

use crate::engine::{
    Engine, KeySummary, LeaseSummary, MAX_LISTED, Policy, PolicyView, SlotId, WaiterSummary,
    backend::PolicyBackend, leases::table::LeaseRole, state::EngineState,
};

/// How many slots are listed in one turn of the event loop, during which renewals wait.
const SLOTS_PER_TURN: usize = 1_000;

impl Engine {
    /// Lists the leases, holds and waiters that this sidecar has under a policy. With `only_key`,
    /// the lists and counts cover only that key and its permits.
    ///
    /// A long list takes several turns of the event loop, so it is no snapshot of one instant. This
    /// method is cancel safe.
    pub async fn overview(&self, policy: &Policy, only_key: Option<&Key>) -> PolicyView {
        let mut view = PolicyView {
            name: policy.name().clone(),
            backend: policy.backend_name(),
            host: self.state().identity.clone(),
            leases: Vec::new(),
            lease_count: 0,
            keys: Vec::new(),
            key_count: 0,
            waiters: Vec::new(),
            waiter_count: 0,
        };
        let Some(backend) = policy.backend() else {
            return view;
        };

        // All ages refer to the same instant, so that entries from different turns are comparable.
        let now = self.clock().now();

        let slots = select_slots(&backend, only_key);
        for (turn, slots) in slots.chunks(SLOTS_PER_TURN).enumerate() {
            if turn > 0 {
                tokio::task::yield_now().await;
            }
            self.state().list_slots(now, slots, &mut view);
        }
        view.leases.sort_unstable_by(order_leases);
        view.keys.sort_unstable_by(order_keys);

        // Most keys have no waiters, and need no search among those of all keys.
        if only_key.is_some() && view.keys.iter().all(|key| key.waiters == 0) {
            return view;
        }

        let is_selected =
            |key: &Key| only_key.is_none_or(|only| permit::belongs_to(key.as_str(), only.as_str()));
        let state = self.state();
        let waiters = state.waiters.queued_at(&backend).filter_map(|waiter| {
            let key = &state.slots.get(waiter.slot)?.key;
            is_selected(key).then(|| WaiterSummary {
                key: key.clone(),
                owner: waiter.owner.clone(),
                mode: waiter.mode,
                waited: now.saturating_since(waiter.started_at),
                is_for_permit: waiter.kind != LeaseKind::Lock,
            })
        });
        view.waiters.extend(waiters);
        view.waiter_count = match only_key {
            Some(_) => view.waiters.len() as u64,
            None => backend.shared.waiter_count.get() as u64,
        };

        keep_first(&mut view.waiters, order_waiters);
        view.waiters.sort_unstable_by(order_waiters);
        view
    }
}

/// Returns the slots of a backend and its predecessors: all, or those of one key and its permits.
fn select_slots(backend: &Rc<PolicyBackend>, only_key: Option<&Key>) -> Vec<SlotId> {
    let mut slots = Vec::new();
    if let Some(key) = only_key {
        for related in permit::related_keys(key) {
            slots.extend(backend.slots_of(&related));
        }
    } else {
        for backend in backend.with_predecessors() {
            slots.extend(backend.slots.by_key.borrow().values());
        }
    }
    slots
}

fn order_leases(a: &LeaseSummary, b: &LeaseSummary) -> Ordering {
    (Reverse(a.held_for), &a.key, a.token).cmp(&(Reverse(b.held_for), &b.key, b.token))
}

fn order_keys(a: &KeySummary, b: &KeySummary) -> Ordering {
    (Reverse(a.waiters), &a.key).cmp(&(Reverse(b.waiters), &b.key))
}

fn order_waiters(a: &WaiterSummary, b: &WaiterSummary) -> Ordering {
    (Reverse(a.waited), &a.key).cmp(&(Reverse(b.waited), &b.key))
}

/// Keeps the first [`MAX_LISTED`] items. It does not sort them, because renewals wait in the
/// meantime.
fn keep_first<T>(items: &mut Vec<T>, order: fn(&T, &T) -> Ordering) {
    if items.len() > MAX_LISTED {
        items.select_nth_unstable_by(MAX_LISTED, order);
        items.truncate(MAX_LISTED);
    }
}

impl EngineState {
    /// Adds the keys and leases of these slots to `view`, whose lists stay limited.
    fn list_slots(&self, now: Instant, slots: &[SlotId], view: &mut PolicyView) {
        for &slot in slots {
            let Some(entry) = self.slots.get(slot) else {
                continue;
            };

            view.key_count += 1;
            view.lease_count += u64::from(entry.usage.leases());
            for (id, lease) in self.lease_summaries(now, slot) {
                // The holder of a gate is listed as a waiter for the permits.
                let is_gate = self
                    .leases
                    .get(&id)
                    .is_ok_and(|it| it.role == LeaseRole::Gate);
                if is_gate {
                    view.lease_count -= 1;
                } else {
                    view.leases.push(lease);
                }
            }
            view.keys.push(KeySummary {
                key: entry.key.clone(),
                is_held: entry.slot.view(now).is_held,
                leases: entry.usage.leases(),
                waiters: entry.usage.waiters(),
            });
        }

        keep_first(&mut view.leases, order_leases);
        keep_first(&mut view.keys, order_keys);
    }
}
