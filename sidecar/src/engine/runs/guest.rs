//! Prepares the forget of a private sidecar, which must leave no other trace at the server.

use std::time::Duration;

use pawl_backends::Access;
use pawl_lock::{BackendError, Key, backend::BusyReason};

use crate::engine::{Engine, EngineError, Policy};

/// The shortest ttl that a guest requests, so that its calls have time for a distant server.
const MIN_GUEST_TTL: Duration = Duration::from_secs(1);

/// How a request to forget a mark goes on.
pub(super) enum ForgetPlan {
    /// The key is free and has no mark.
    Skip,
    /// It takes a lease with this ttl, or else with the policy's.
    Acquire(Option<Duration>),
}

impl Engine {
    /// Keeps a guest's forget from leaving traces: a record for a mistyped key, the start of a
    /// recovery pause, or a ttl that lengthens the next one.
    pub(super) async fn plan_forget(
        &self,
        policy: &Policy,
        key: &Key,
    ) -> Result<ForgetPlan, EngineError> {
        if policy.access() == Access::Full {
            return Ok(ForgetPlan::Acquire(None));
        }

        let reason = self.inspect(policy, key).await?.reason;
        let backend = policy.serving_backend()?;
        if reason == Some(BusyReason::Recovering) {
            // Waiting would not begin the pause.
            let pause = self.current_pause(policy).await?;
            if pause.is_pending {
                let error = BackendError::recovering(
                    pause.until,
                    backend.health.borrow().latest.to_string(),
                );
                return Err(backend.client.wrap_error(self.clock().now(), error.into()));
            }
        }
        if reason.is_none() && self.last_success(policy, key).await?.is_none() {
            return Ok(ForgetPlan::Skip);
        }

        let own_ttl = policy.settings().ttl.as_duration();
        let covered = backend.client.covered_ttl();
        let ttl = covered.map(|covered| covered.max(MIN_GUEST_TTL).min(own_ttl));
        Ok(ForgetPlan::Acquire(ttl))
    }
}
