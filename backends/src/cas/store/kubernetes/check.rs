//! Checks the API server and the permissions of this account.

use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use pawl_lock::{
    BackendError, Instant,
    backend::{CallOutcome, ErrorCategory, Finding},
};
use serde_json::{Value, json};

use super::{KubernetesStore, errors::Operation};

/// How long the result of a permission check is reused while nothing fails.
const RIGHTS_FOR: Duration = Duration::from_mins(10);

/// Permissions without which no lock can be granted.
const NEEDED: [Operation; 3] = [Operation::Get, Operation::Create, Operation::Update];
/// Permissions to notify waiters.
const HINTS: [Operation; 2] = [Operation::List, Operation::Watch];

/// The result of the last permission check.
#[derive(Default)]
pub(super) struct Rights(Mutex<Option<(Instant, Vec<Finding>)>>);

impl KubernetesStore {
    /// Reads an object, which shows that the server answers and accepts the account. Also checks the account's
    /// permissions, every ten minutes or after a failure.
    pub(super) async fn findings(&self) -> Result<Vec<Finding>, BackendError> {
        let now = self.config.clock.now();
        let read = self.floor.read(self).await;
        if read.is_ok()
            && let Some((since, findings)) = &*self.rights.known()
            && now.saturating_since(*since) < RIGHTS_FOR
        {
            return Ok(findings.clone());
        }
        *self.rights.known() = None;
        let missing = match self.missing().await {
            Ok(missing) => missing,
            // The account may not create access reviews, so missing permissions show only in failed calls.
            Err(error) if error.category() == ErrorCategory::Config => Vec::new(),
            Err(error) => return Err(error),
        };
        let namespace = self.config.namespace.as_str();
        if let Some(verbs) = verbs(&missing, &NEEDED) {
            let message = format!(
                "the service account may not {verbs} leases.coordination.k8s.io in namespace {namespace}: bind it to \
                 a Role that allows get, list, watch, create, update and delete"
            );
            return Err(BackendError::new(
                ErrorCategory::Config,
                CallOutcome::NotApplied,
                message,
            ));
        }
        read?;
        let findings = findings(&missing, namespace);
        *self.rights.known() = Some((now, findings.clone()));
        Ok(findings)
    }

    /// Whether this account has the permission.
    async fn may(&self, operation: Operation) -> Result<bool, BackendError> {
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": {
                "namespace": self.config.namespace.as_str(), "verb": operation.verb(),
                "group": "coordination.k8s.io", "resource": "leases",
            }},
        });
        let answer: Option<Value> = self.send(Operation::Review, "", Some(review)).await?;
        Ok(answer.is_none_or(|answer| answer["status"]["allowed"] == true))
    }

    /// The missing permissions.
    async fn missing(&self) -> Result<Vec<Operation>, BackendError> {
        let all = NEEDED.into_iter().chain(HINTS).chain([Operation::Delete]);
        let asked = all.map(|operation| async move {
            Ok::<_, BackendError>((operation, self.may(operation).await?))
        });
        let answers = try_join_all(asked).await?;
        Ok(answers
            .into_iter()
            .filter(|(_, may)| !may)
            .map(|(operation, _)| operation)
            .collect())
    }
}

impl Rights {
    fn known(&self) -> parking_lot::MutexGuard<'_, Option<(Instant, Vec<Finding>)>> {
        self.0.lock()
    }
}

fn verbs(missing: &[Operation], of: &[Operation]) -> Option<String> {
    let verbs: Vec<_> = of
        .iter()
        .filter(|operation| missing.contains(operation))
        .map(|operation| operation.verb())
        .collect();
    (!verbs.is_empty()).then(|| verbs.join(", "))
}

/// Findings for missing permissions that grants do not need.
fn findings(missing: &[Operation], namespace: &str) -> Vec<Finding> {
    let finding = |reason, of: &[Operation], so: &str| {
        let verbs = verbs(missing, of)?;
        Some(Finding {
            reason,
            is_fatal: false,
            message: format!(
                "the service account may not {verbs} leases.coordination.k8s.io in namespace {namespace}, so {so}"
            ),
        })
    };
    let told = finding(
        "HintsForbidden",
        &HINTS,
        "waiters learn of a free key only when they poll, every few seconds",
    );
    let swept = finding(
        "SweepForbidden",
        &[Operation::Delete],
        "unused Leases are not removed",
    );
    told.into_iter().chain(swept).collect()
}
