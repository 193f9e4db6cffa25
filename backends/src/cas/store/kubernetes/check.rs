//! The health check, which verifies that the API server is reachable and that the service account
//! has the permissions it needs.

use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use pawl_lock::{
    BackendError, Instant,
    backend::{ErrorCategory, Finding},
};
use serde_json::{Value, json};

use super::{
    KubernetesStore,
    errors::{ApiOperation, ROLE_BINDING_REMEDY},
};
use crate::participant::not_checked;

/// How long the result of a permission check is cached, unless a health check fails first.
const PERMISSION_CACHE_TTL: Duration = Duration::from_mins(10);

/// The operations without which no lock can be granted.
const REQUIRED_OPERATIONS: [ApiOperation; 3] = [
    ApiOperation::Get,
    ApiOperation::Create,
    ApiOperation::Update,
];
/// The operations that are needed to notify waiters of changes.
const HINT_OPERATIONS: [ApiOperation; 2] = [ApiOperation::List, ApiOperation::Watch];

/// The time and the findings of the last permission check.
#[derive(Default)]
pub(super) struct PermissionCache(Mutex<Option<(Instant, Vec<Finding>)>>);

impl KubernetesStore {
    /// Reads the floor's Lease, which proves that the server responds and accepts the service
    /// account. Also checks the account's permissions, every ten minutes or after a failure.
    pub(super) async fn check_access(&self) -> Result<Vec<Finding>, BackendError> {
        let now = self.config.clock.now();
        let read_result = self.floor.refresh(self).await;
        if !self.config.participant.has_full_access() {
            let subject = "whether the sidecars' service account may write Leases";
            return read_result.map(|_| vec![not_checked(subject)]);
        }
        if read_result.is_ok()
            && let Some((checked_at, findings)) = &*self.permission_cache.lock()
            && now.saturating_since(*checked_at) < PERMISSION_CACHE_TTL
        {
            return Ok(findings.clone());
        }

        *self.permission_cache.lock() = None;
        // The reviews cannot explain a server that was not reached, and would only delay the error.
        if let Err(error) = &read_result
            && error.category() == ErrorCategory::Connection
        {
            return Err(error.clone());
        }

        let missing = match self.missing_permissions().await {
            Ok(missing) => missing,
            // The account is not allowed to create access reviews, so missing permissions will only
            // show up as failed calls.
            Err(error) if error.category() == ErrorCategory::Config => Vec::new(),
            Err(error) => return Err(error),
        };

        let namespace = self.config.namespace.as_str();
        if let Some(verbs) = missing_verbs(&missing, &REQUIRED_OPERATIONS) {
            let message = format!(
                "the service account cannot {verbs} leases.coordination.k8s.io in namespace \
                 {namespace}: {ROLE_BINDING_REMEDY}"
            );
            let denial = BackendError::not_applied(ErrorCategory::Config, message);
            return Err(self.last_outage.explain_denial(denial));
        }

        // A missing permission explains a failed read better than the read's own error, so that
        // error is reported only now.
        read_result?;
        let findings = permission_findings(&missing, namespace);
        *self.permission_cache.lock() = Some((now, findings.clone()));
        Ok(findings)
    }

    /// Returns whether the service account is allowed to perform `operation` on Leases.
    async fn is_allowed(&self, operation: ApiOperation) -> Result<bool, BackendError> {
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": {
                "namespace": self.config.namespace.as_str(), "verb": operation.verb(),
                "group": "coordination.k8s.io", "resource": "leases",
            }},
        });

        let response: Option<Value> = self.send(ApiOperation::Review, "", Some(review)).await?;
        Ok(response.is_none_or(|response| response["status"]["allowed"] == true))
    }

    /// Returns the operations on Leases that the service account is not allowed to perform.
    async fn missing_permissions(&self) -> Result<Vec<ApiOperation>, BackendError> {
        let operations = REQUIRED_OPERATIONS
            .into_iter()
            .chain(HINT_OPERATIONS)
            .chain([ApiOperation::Delete]);
        let reviews = operations.map(|operation| async move {
            Ok::<_, BackendError>((operation, self.is_allowed(operation).await?))
        });

        let results = try_join_all(reviews).await?;
        Ok(results
            .into_iter()
            .filter(|(_, is_allowed)| !is_allowed)
            .map(|(operation, _)| operation)
            .collect())
    }
}

impl PermissionCache {
    fn lock(&self) -> parking_lot::MutexGuard<'_, Option<(Instant, Vec<Finding>)>> {
        self.0.lock()
    }
}

/// Returns the comma-separated verbs of the `operations` that are in `missing`, or `None` if there
/// are none.
fn missing_verbs(missing: &[ApiOperation], operations: &[ApiOperation]) -> Option<String> {
    let verbs: Vec<_> = operations
        .iter()
        .filter(|operation| missing.contains(operation))
        .map(|operation| operation.verb())
        .collect();
    (!verbs.is_empty()).then(|| verbs.join(", "))
}

/// Returns the findings for missing permissions that are not required to grant locks.
fn permission_findings(missing: &[ApiOperation], namespace: &str) -> Vec<Finding> {
    let finding = |reason, operations: &[ApiOperation], consequence: &str| {
        let verbs = missing_verbs(missing, operations)?;
        Some(Finding::warning(
            reason,
            format!(
                "the service account cannot {verbs} leases.coordination.k8s.io in namespace \
                 {namespace}, so {consequence}"
            ),
        ))
    };

    let hints_finding = finding(
        "HintsForbidden",
        &HINT_OPERATIONS,
        "waiters fall back to polling every few seconds",
    );
    let sweep_finding = finding(
        "SweepForbidden",
        &[ApiOperation::Delete],
        "unused Leases are not removed",
    );
    hints_finding.into_iter().chain(sweep_finding).collect()
}
