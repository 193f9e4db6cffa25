//! Inspects keys and policies, and checks fencing tokens.

use pawl_lock::{
    BackendError, BackendToken, FencingToken, Instant, Key, backend::FenceResult,
    token::LEASES_PER_HOLD,
};

use crate::{
    engine::{
        Engine, EngineError, FieldProblem, HolderInfo, KeyInfo, KeyRow, LeaseRow, MAX_LISTED,
        Policy, PolicyView, SlotId,
        state::{
            EngineState,
            policy_backend::PolicyBackend,
            slots::{Entry, Holding},
        },
    },
    metrics::Operation,
};

/// How far a server's clock may be ahead of this machine's. One day is enough to cover a
/// misconfigured time zone.
const MAX_AHEAD_MS: i64 = 24 * 3_600 * 1_000;

impl Engine {
    /// Returns the holders and waiters of a key. If a lease of this sidecar holds the key, the
    /// result comes from local state. Otherwise the backend is queried.
    ///
    /// # Errors
    /// Returns [`EngineError::KeyNotAllowed`], [`EngineError::Backend`],
    /// [`EngineError::PolicyRefused`] or [`EngineError::PolicyDraining`].
    pub async fn inspect(&self, policy: &Policy, key: &Key) -> Result<KeyInfo, EngineError> {
        let service = policy.serving()?;
        service.settings().admit(key)?;

        let now = self.clock().now();
        if let Some(info) = self.state().local(now, &service, key) {
            return Ok(info);
        }

        let is_retained = self.state().retains(now, &service, key);
        let call = service.backend.backend.inspect(key);
        let mut seen = self.ask(&service, Operation::Inspect, call).await?;

        // Report a key that this sidecar only retains as free, because the next caller would get it
        // immediately.
        if is_retained && seen.holders.len() == 1 {
            seen.holders.clear();
        }

        // Another sidecar may be retaining its hold without a lease, so that the key is not really
        // in use.
        let is_confirmed = !seen.holders.iter().any(|holder| holder.may_be_idle);
        Ok(KeyInfo {
            holders: seen.holders.into_iter().map(HolderInfo::from).collect(),
            waiters: seen.waiters,
            is_local: false,
            is_confirmed,
        })
    }

    /// Lists the leases, holds and waiters that this sidecar has under a policy.
    pub fn overview(&self, policy: &Policy) -> PolicyView {
        let now = self.clock().now();
        let state = self.state();

        let mut view = PolicyView {
            name: policy.name().clone(),
            backend: policy.backend(),
            leases: Vec::new(),
            lease_count: 0,
            keys: Vec::new(),
            key_count: 0,
            waiter_count: 0,
        };
        let Some(service) = policy.service() else {
            return view;
        };

        let mut slots = Vec::from_iter(service.slots.borrow().clone());
        slots.sort_unstable();
        view.waiter_count = service.waiters.get() as u64;

        for (key, slot) in slots {
            let Some(entry) = state.slots.get(slot) else {
                continue;
            };

            view.key_count += 1;
            view.lease_count += u64::from(entry.tally.leases());

            let room = MAX_LISTED - view.leases.len();
            if room > 0 {
                view.leases.extend(state.rows(now, slot, entry).take(room));
            }
            if view.keys.len() < MAX_LISTED {
                view.keys.push(KeyRow {
                    key,
                    is_held: entry.slot.view(now).is_held,
                    leases: entry.tally.leases(),
                    waiters: entry.tally.waiters(),
                });
            }
        }

        view
    }

    /// Compares a fencing token with the highest token presented for the key so far, and stores the
    /// higher of the two. If the future is dropped, the call may still take effect.
    ///
    /// # Errors
    /// Returns [`EngineError::Invalid`] for a token that cannot have been granted. Can also return
    /// [`EngineError::KeyNotAllowed`], [`EngineError::Backend`], [`EngineError::PolicyRefused`] or
    /// [`EngineError::PolicyDraining`].
    pub async fn fence(
        &self,
        policy: &Policy,
        key: &Key,
        token: FencingToken,
    ) -> Result<FenceResult, EngineError> {
        let service = policy.serving()?;
        service.settings().admit(key)?;
        if token > service.newest.get().max(self.newest_elsewhere()) {
            return Err(EngineError::Invalid {
                field: "fencingToken",
                problem: FieldProblem::NeverGranted,
            });
        }

        let call = service.backend.backend.fence(key, token);
        let verdict = self.ask(&service, Operation::Fence, call).await?;
        if matches!(verdict, FenceResult::Stale { .. }) {
            service.metrics.fenced();
        }

        Ok(verdict)
    }

    /// Returns an upper bound for the tokens that other sidecars can have been granted. Backends
    /// derive their tokens from the wall-clock time in milliseconds.
    fn newest_elsewhere(&self) -> FencingToken {
        let latest = self.clock().wall().unix_millis() + MAX_AHEAD_MS;
        let token = u64::try_from(latest).ok().map(BackendToken::try_new);
        token
            .and_then(Result::ok)
            .and_then(|token| token.lease(LEASES_PER_HOLD - 1))
            .unwrap_or(FencingToken::MAX)
    }

    /// Runs a backend call that does not belong to a slot. Applies the policy's call timeout and
    /// records the call in the metrics.
    pub(crate) async fn ask<T>(
        &self,
        service: &PolicyBackend,
        operation: Operation,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, EngineError> {
        service.note_use();

        let start = self.clock().now();
        let timeout = service.settings().terms.call_timeout;
        let result = tokio::select! {
            biased;
            result = call => result,
            () = self.clock().sleep(timeout) => Err(BackendError::timeout()),
        };

        let took = self.clock().now().saturating_since(start);
        let error = result.as_ref().err().map(BackendError::category);
        service.metrics.called(operation, took, error);

        result.map_err(|error| service.failure(error.into()))
    }
}

impl EngineState {
    /// Returns the state of a key from local data, or `None` if no lease of this sidecar holds it.
    fn local(&self, now: Instant, service: &PolicyBackend, key: &Key) -> Option<KeyInfo> {
        let slot = *service.slots.borrow().get(key)?;
        let entry = self.slots.get(slot)?;

        let rows = self.rows(now, slot, entry);
        let info = |row: LeaseRow| HolderInfo {
            owner: row.owner,
            mode: row.mode,
            token: Some(row.token),
            held_for: Some(row.held_for),
            expires_in: Some(row.expires_in),
        };
        let holders: Vec<HolderInfo> = rows.map(info).take(MAX_LISTED).collect();

        (!holders.is_empty()).then_some(KeyInfo {
            holders,
            waiters: entry.tally.waiters(),
            is_local: true,
            is_confirmed: true,
        })
    }

    /// Returns whether this sidecar retains a key, which means that it holds the key at the backend
    /// without a lease.
    fn retains(&self, now: Instant, service: &PolicyBackend, key: &Key) -> bool {
        let slot = service.slots.borrow().get(key).copied();
        let entry = slot.and_then(|slot| self.slots.get(slot));
        entry.is_some_and(|entry| {
            let view = entry.slot.view(now);
            entry.tally.leases() == 0 && view.is_held && !view.is_reserved
        })
    }

    /// Returns the leases of a slot that applications hold and that are valid at `now`.
    fn rows<'a>(
        &'a self,
        now: Instant,
        slot: SlotId,
        entry: &'a Entry,
    ) -> impl Iterator<Item = LeaseRow> + 'a {
        let leases = entry.slot.view(now).leases.into_iter();
        leases.filter_map(move |(lease, view)| {
            use pawl_lock::lease::LeaseState;

            let is_uncertain = match view.state {
                LeaseState::Held => false,
                LeaseState::Uncertain => true,
                LeaseState::Lost(_) | LeaseState::Released => return None,
            };
            let Some(Holding::Lease(id)) = self.slots.holding(slot, lease) else {
                return None;
            };
            let owner = self.leases.get(&id).ok()?.owner.clone();

            Some(LeaseRow {
                key: entry.key.clone(),
                owner,
                mode: view.mode,
                token: view.token,
                is_uncertain,
                held_for: now.saturating_since(view.granted),
                expires_in: view.deadline.remaining(now),
            })
        })
    }
}
