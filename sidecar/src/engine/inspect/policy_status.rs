//! Finds out whether a policy grants locks right now, and how long its recovery pause lasts.
//!
//! The last health check may be minutes old, because an idle backend is disconnected. So whoever
//! needs the truth waits for a new one. Checks never overlap, and concurrent requests share one.

use std::{rc::Rc, time::Duration};

use pawl_backends::{Access, PAUSE_PENDING};
use pawl_lock::{
    BackendError, Instant, Key, PolicyName,
    backend::{ErrorCategory, Finding, status_reasons},
};

use crate::engine::{
    Engine, EngineError, Policy,
    backend::{check_log::CheckTimes, health::BackendHealth},
    calls::window::CallClass,
};

/// How old a health check may be for a list or a status to rely on it.
const MAX_CHECK_AGE: Duration = Duration::from_secs(1);
/// How long a status waits for a health check, so that its response takes less than 10 s.
const STATUS_TIMEOUT: Duration = Duration::from_secs(9);
/// For how long a refused acquire outweighs a check that finds no problem.
const REFUSAL_LIFETIME: Duration = Duration::from_mins(1);
/// The key whose inspection shows a list whether the backend is in a pause.
const PROBE_KEY: &str = "pawl";

/// Whether a policy grants locks.
#[derive(Debug)]
pub struct PolicyStatus {
    /// The name of the policy.
    pub name: PolicyName,
    /// Where the locks are stored, without a password.
    pub server: String,
    /// Why no lock is granted, or `None` if the check has found no reason.
    pub obstacle: Option<String>,
    /// The recovery pause, if there is one.
    pub pause: Option<Pause>,
    /// The findings of the check.
    pub findings: Vec<Finding>,
}

/// A time in which a backend grants nothing, because it may have lost locks.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// When it is expected to end.
    pub until: Instant,
    /// Whether it has yet to begin, so that `until` is an estimate.
    pub is_pending: bool,
}

impl Pause {
    /// Returns the pause that a check has found, or the longest if it has found several.
    fn of(health: &BackendHealth) -> Option<Self> {
        let pauses = health.findings().iter().filter_map(|finding| {
            Some(Self {
                until: finding.recovers_at?,
                is_pending: finding.reason == PAUSE_PENDING,
            })
        });
        pauses.max_by_key(|pause| pause.until)
    }
}

impl Policy {
    /// Returns what the policy's backend may change at its server.
    pub fn access(&self) -> Access {
        self.settings().backend.access
    }
}

impl Engine {
    /// Returns the policies that have a status: those that requests can name, and those that are
    /// being moved. If there are none, it returns the removed ones that still have leases.
    pub fn policies_with_status(&self) -> Vec<Rc<Policy>> {
        let is_current = |it: &Rc<Policy>| it.is_visible() || it.withdrawal_deadline().is_some();
        let mut policies = self.policies();
        if policies.iter().any(is_current) {
            policies.retain(is_current);
        }
        policies
    }

    /// Returns whether a policy grants locks, from a health check that has ended at most a second
    /// before this call. This method takes less than 10 s, and is cancel safe.
    pub async fn policy_status(&self, policy: &Policy) -> PolicyStatus {
        let health = self.health_for_status(policy).await;

        // The policy may have changed meanwhile.
        let backend = policy.serving_backend();
        let is_failing = |finding: &&Finding| finding.fails_acquires;

        let obstacle = match &backend {
            _ if self.state().is_draining() => Some(EngineError::Draining.to_string()),
            Err(EngineError::UnknownPolicy { .. }) => {
                Some("the policy was removed, and waits for its leases to end".to_owned())
            }
            Err(error) => Some(error.to_string()),
            Ok(_) if health.is_ready() != Some(true) => Some(health.to_string()),
            Ok(backend) => {
                // A check only reads on some servers, so it can miss a lack of permissions.
                let since = self.clock().now().saturating_sub(REFUSAL_LIFETIME);
                let refusal = backend.client.refused_acquire_since(since);
                let finding = health.findings().iter().find(is_failing);
                let refusal = refusal.map(|error| format!("the last acquire has failed: {error}"));
                finding.map(|finding| finding.message.clone()).or(refusal)
            }
        };

        let mut findings = health.findings().to_vec();
        let refused_edit = self.inner.reporter.borrow().refusal_error(policy.name());
        if let Some(EngineError::PolicyRefused {
            reason, message, ..
        }) = refused_edit
            && backend.is_ok()
        {
            let message = format!("the previous version is still served, because of {message}");
            findings.push(Finding::warning(reason, message));
        }

        PolicyStatus {
            name: policy.name().clone(),
            server: policy.settings().location.clone(),
            obstacle,
            pause: Pause::of(&health),
            findings,
        }
    }

    /// Returns the health of a policy's backend, which is unknown if it has none.
    async fn health_for_status(&self, policy: &Policy) -> BackendHealth {
        let now = self.clock().now();
        let mut since = now.saturating_sub(MAX_CHECK_AGE);

        // A caller that has waited for the end of a pause must not find it again.
        if let Ok(backend) = policy.serving_backend()
            && let Some(pause) = Pause::of(&backend.health.borrow().latest)
            && pause.until <= now
        {
            since = since.max(pause.until);
        }

        // The age counts from the end, so that slow checks do not follow each other without a gap.
        tokio::select! {
            biased;
            health = self.recent_health(policy, |check| check.ended_at >= since) => {
                health.unwrap_or_default()
            }
            () = self.clock().sleep(STATUS_TIMEOUT) => {
                let settings = policy.settings();
                let server = settings.backend.spec.selected().map_or_default(|it| it.to_string());
                BackendHealth::Down {
                    reason: status_reasons::UNREACHABLE,
                    message: format!(
                        "{server} has not responded to the health check within {STATUS_TIMEOUT:?}"
                    ),
                }
            }
        }
    }

    /// Returns the pause that an inspection has just found. It ends now if a check no longer finds
    /// it. This method is cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`Self::find_pause`].
    pub async fn current_pause(&self, policy: &Policy) -> Result<Pause, EngineError> {
        let now = self.clock().now();
        let backend = policy.serving_backend()?;
        if let Some(known) = Pause::of(&backend.health.borrow().latest).filter(|it| it.until > now)
        {
            return Ok(known);
        }

        match self
            .recent_health(policy, |check| check.started_at >= now)
            .await?
        {
            BackendHealth::Down { message, .. } => {
                let error = BackendError::not_applied(ErrorCategory::Unavailable, message);
                Err(backend.client.wrap_error(now, error.into()))
            }
            health => Ok(Pause::of(&health).unwrap_or(Pause {
                until: now,
                is_pending: false,
            })),
        }
    }

    /// Returns the policy's pause, if it has one. A list needs this, because a backend that has
    /// lost its locks lists none. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`EngineError::Backend`], [`EngineError::PolicyRefused`],
    /// [`EngineError::PolicyDraining`] or [`EngineError::Draining`].
    pub async fn find_pause(&self, policy: &Policy) -> Result<Option<Pause>, EngineError> {
        let backend = policy.serving_backend()?;
        let key = Key::try_new(PROBE_KEY).expect("the probe's key is valid");
        let inspection = self
            .query(&backend.client, CallClass::Admitted)
            .inspect(&key)
            .await?;
        if inspection.is_recovering {
            return self.current_pause(policy).await.map(Some);
        }

        // In a Redis Cluster, another node than the key's may be paused.
        let since = self.clock().now().saturating_sub(MAX_CHECK_AGE);
        let health = self.recent_health(policy, |check| check.started_at >= since);
        let pause = Pause::of(&health.await?);
        Ok(pause.filter(|pause| pause.until > self.clock().now()))
    }

    /// Waits for a health check that is recent enough, and returns its result. If an edit closes
    /// the backend first, this waits for its successor.
    async fn recent_health(
        &self,
        policy: &Policy,
        is_recent: impl Fn(CheckTimes) -> bool,
    ) -> Result<BackendHealth, EngineError> {
        loop {
            let backend = policy.serving_backend()?;
            if backend.checks.wait_for(&is_recent).await {
                return Ok(backend.health.borrow().latest.clone());
            }

            // Only the end of the engine closes a backend that still serves its policy.
            if Rc::ptr_eq(&backend, &policy.serving_backend()?) {
                return Err(EngineError::Draining);
            }
        }
    }
}
