//! Inspects keys and policies, and checks fencing tokens.

use pawl_lock::{
    BackendError, BackendToken, FencingToken, Instant, Key, backend::FenceResult, slot::SlotView,
    token::LEASES_PER_HOLD,
};

use crate::{
    engine::{
        Engine, EngineError, FieldError, HolderInfo, KeyInfo, KeySummary, LeaseSummary, MAX_LISTED,
        Policy, PolicyView, SlotId, debug_log,
        state::{
            EngineState,
            policy_backend::PolicyBackend,
            slots::{LeaseHolder, SlotEntry},
        },
    },
    metrics::BackendOperation,
};

/// How far a server's clock may be ahead of this machine's. One day is enough to cover a
/// misconfigured time zone.
const MAX_CLOCK_SKEW_MS: i64 = 24 * 3_600 * 1_000;

impl Engine {
    /// Returns the holders and waiters of a key. If a lease of this sidecar holds the key, the
    /// result comes from local state. Otherwise the backend is queried.
    ///
    /// # Errors
    /// Returns [`EngineError::KeyNotAllowed`], [`EngineError::Backend`],
    /// [`EngineError::PolicyRefused`] or [`EngineError::PolicyDraining`].
    pub async fn inspect(&self, policy: &Policy, key: &Key) -> Result<KeyInfo, EngineError> {
        let backend = policy.serving_backend()?;
        backend.settings().check_key_allowed(key)?;

        let now = self.clock().now();
        if let Some(info) = self.state().local_key_info(now, &backend, key) {
            return Ok(info);
        }

        // A hold without a lease either keeps the key closed, or is only retained.
        let view = self.state().slot_view(now, &backend, key);
        let local_reason = view.as_ref().and_then(|view| view.busy_reason);
        let is_retained = local_reason.is_none() && view.is_some_and(|view| view.is_held);

        let call = backend.opened.client.inspect(key);
        let mut inspection = self
            .call_with_timeout(&backend, key, BackendOperation::Inspect, call, |_| "ok")
            .await?;

        // Report a key that this sidecar only retains as free, because the next caller would get it
        // immediately.
        if is_retained && inspection.holders.len() == 1 {
            inspection.holders.clear();
        }

        // If a holder may be idle, it is not certain that the key is in use: that sidecar may only
        // be retaining its hold, without a lease.
        let is_certain = !inspection.holders.iter().any(|holder| holder.may_be_idle);
        let config = &backend.settings().slot_config;
        let reason = inspection.busy_reason(config.lock_delay, config.order);
        Ok(KeyInfo {
            reason: local_reason.or(reason),
            holders: inspection
                .holders
                .into_iter()
                .map(HolderInfo::from)
                .collect(),
            waiters: inspection.waiters,
            is_local: false,
            is_certain,
        })
    }

    /// Lists the leases, holds and waiters that this sidecar has under a policy.
    pub fn overview(&self, policy: &Policy) -> PolicyView {
        let now = self.clock().now();
        let state = self.state();

        let mut view = PolicyView {
            name: policy.name().clone(),
            backend: policy.backend_name(),
            leases: Vec::new(),
            lease_count: 0,
            keys: Vec::new(),
            key_count: 0,
            waiter_count: 0,
        };
        let Some(backend) = policy.backend() else {
            return view;
        };

        let mut slots = Vec::from_iter(backend.slots.borrow().clone());
        slots.sort_unstable();
        view.waiter_count = backend.waiter_count.get() as u64;

        for (key, slot) in slots {
            let Some(entry) = state.slots.get(slot) else {
                continue;
            };

            view.key_count += 1;
            view.lease_count += u64::from(entry.usage.leases());

            let room = MAX_LISTED - view.leases.len();
            if room > 0 {
                view.leases
                    .extend(state.lease_summaries(now, slot, entry).take(room));
            }
            if view.keys.len() < MAX_LISTED {
                view.keys.push(KeySummary {
                    key,
                    is_held: entry.slot.view(now).is_held,
                    leases: entry.usage.leases(),
                    waiters: entry.usage.waiters(),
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
        let backend = policy.serving_backend()?;
        backend.settings().check_key_allowed(key)?;
        if token > backend.highest_token.get().max(self.max_remote_token()) {
            return Err(EngineError::Invalid {
                field: "fencingToken",
                problem: FieldError::NeverGranted,
            });
        }

        let call = backend.opened.client.fence(key, token);
        let result =
            self.call_with_timeout(&backend, key, BackendOperation::Fence, call, |result| {
                match result {
                    FenceResult::Newest => "newest",
                    FenceResult::Stale { .. } => "stale",
                }
            })
            .await?;
        if matches!(result, FenceResult::Stale { .. }) {
            backend.metrics.record_stale_token();
        }

        Ok(result)
    }

    /// Returns an upper bound for the fencing tokens that other sidecars can have been granted.
    /// Backends derive a hold's token from the wall-clock time in milliseconds. The bound assumes a
    /// hold that is granted [`MAX_CLOCK_SKEW_MS`] from now, and is the highest fencing token that
    /// this hold could issue.
    fn max_remote_token(&self) -> FencingToken {
        let latest = self.clock().wall().unix_millis() + MAX_CLOCK_SKEW_MS;
        let token = u64::try_from(latest).ok().map(BackendToken::try_new);
        token
            .and_then(Result::ok)
            .and_then(|token| token.fencing_token(LEASES_PER_HOLD - 1))
            .unwrap_or(FencingToken::MAX)
    }

    /// Runs a backend call that does not belong to a slot. Applies the policy's call timeout and
    /// records the call in the metrics. `summarize` names the response for the debug log.
    pub(crate) async fn call_with_timeout<T>(
        &self,
        backend: &PolicyBackend,
        key: &Key,
        operation: BackendOperation,
        call: impl Future<Output = Result<T, BackendError>>,
        summarize: impl FnOnce(&T) -> &'static str,
    ) -> Result<T, EngineError> {
        backend.record_use();

        let start = self.clock().now();
        let limited_call = async {
            // The semaphore is never closed.
            let _permit = backend.query_permits.acquire().await;
            call.await
        };
        let result = tokio::select! {
            biased;
            result = limited_call => result,
            () = self.clock().sleep(backend.call_timeout()) => Err(backend.timeout_error()),
        };

        let elapsed = self.clock().now().saturating_since(start);
        let error = result.as_ref().err().map(BackendError::category);
        backend
            .metrics
            .record_backend_call(operation, elapsed, error);
        let summary = result.as_ref().map(summarize);
        debug_log::call(backend, Some(key), operation, elapsed, summary);

        result.map_err(|error| backend.wrap_error(self.clock().now(), error.into()))
    }
}

impl EngineState {
    /// Returns the state of a key from local data, or `None` if no lease of this sidecar holds it.
    fn local_key_info(&self, now: Instant, backend: &PolicyBackend, key: &Key) -> Option<KeyInfo> {
        let slot = *backend.slots.borrow().get(key)?;
        let entry = self.slots.get(slot)?;

        let leases = self.lease_summaries(now, slot, entry);
        let to_holder = |lease: LeaseSummary| HolderInfo {
            owner: lease.owner,
            mode: lease.mode,
            token: Some(lease.token),
            held_for: Some(lease.held_for),
            expires_in: Some(lease.expires_in),
        };
        let holders: Vec<HolderInfo> = leases.map(to_holder).take(MAX_LISTED).collect();

        (!holders.is_empty()).then(|| KeyInfo {
            reason: entry.slot.view(now).busy_reason,
            holders,
            waiters: entry.usage.waiters(),
            is_local: true,
            is_certain: true,
        })
    }

    /// Returns a snapshot of the key's slot, if it has one.
    fn slot_view(&self, now: Instant, backend: &PolicyBackend, key: &Key) -> Option<SlotView> {
        let slot = *backend.slots.borrow().get(key)?;
        Some(self.slots.get(slot)?.slot.view(now))
    }

    /// Returns the leases of a slot that applications hold and that are valid at `now`.
    fn lease_summaries<'a>(
        &'a self,
        now: Instant,
        slot: SlotId,
        entry: &'a SlotEntry,
    ) -> impl Iterator<Item = LeaseSummary> + 'a {
        let leases = entry.slot.view(now).leases.into_iter();
        leases.filter_map(move |(lease, view)| {
            use pawl_lock::lease::LeaseState;

            let is_uncertain = match view.state {
                LeaseState::Held => false,
                LeaseState::Uncertain => true,
                LeaseState::Lost(_) | LeaseState::Released => return None,
            };
            let Some(LeaseHolder::Application(id)) = self.slots.holder(slot, lease) else {
                return None;
            };
            let owner = self.leases.get(&id).ok()?.owner.clone();

            Some(LeaseSummary {
                key: entry.key.clone(),
                owner,
                mode: view.mode,
                token: view.token,
                is_uncertain,
                held_for: now.saturating_since(view.granted_at),
                expires_in: view.deadline.remaining(now),
            })
        })
    }
}
