//! Converts etcd's errors to [`BackendError`]s, and decides whether a failed call may have taken
//! effect.

use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use tonic::{Code, Status};

/// etcd's error message when its database has reached the quota.
const NO_SPACE_MESSAGE: &str = "etcdserver: mvcc: database space exceeded";
/// The error message of a member that rejects a call because it has no leader.
const NO_LEADER_MESSAGE: &str = "etcdserver: no leader";
/// The error message of a learner. Its status code depends on etcd's version.
const LEARNER_MESSAGE: &str = "etcdserver: rpc not supported for learner";
/// Part of etcd's error message for a call without an auth token.
const NO_AUTH_TOKEN_MESSAGE: &str = "user name is empty";

/// Returns whether the client must log in again: its auth token has expired, roles have changed
/// since the token was issued, or authentication was enabled after the connection was opened.
pub(super) fn needs_login(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
        || status.message().contains(NO_AUTH_TOKEN_MESSAGE)
        || status.message().contains("revision of auth store is old")
        || status.message().contains("revision in header is old")
}

/// Returns whether an error means that the member cannot serve calls, although another one may.
pub(super) fn is_member_failure(error: &BackendError) -> bool {
    matches!(
        error.category(),
        ErrorCategory::Connection | ErrorCategory::Unavailable
    )
}

/// The status that stands in for the response of an unresponsive member. The call may have taken
/// effect.
pub(super) fn unresponsive_status() -> Status {
    Status::unavailable("the member is not responding")
}

/// Converts the status of a failed call, which comes from either etcd or the connection.
pub(super) fn from_status(server: &str, status: &Status) -> BackendError {
    let text = status.message();
    let message = |what: &str| format!("etcd at {server} {what}: {text}");
    let error = |category, outcome, what| BackendError::new(category, outcome, message(what));

    if text == NO_SPACE_MESSAGE {
        let remedy = "is out of space; compact it, defragment it and disarm the alarm";
        // etcd applies a write that exceeds the quota after it was proposed, and then returns this
        // error too (`quotaApplierV3`).
        return error(ErrorCategory::Full, CallOutcome::Unknown, remedy);
    }
    if [NO_LEADER_MESSAGE, LEARNER_MESSAGE].contains(&text) {
        return error(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "is temporarily unavailable",
        );
    }

    match status.code() {
        Code::PermissionDenied => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "denied access; grant the user readwrite on the pawl/ prefix",
        ),
        Code::Unauthenticated => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "rejected the credentials",
        ),
        Code::InvalidArgument if text.contains(NO_AUTH_TOKEN_MESSAGE) => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "requires authentication; set credentialsSecretRef, or add credentials to the URL in \
             PAWL_BACKEND",
        ),
        Code::InvalidArgument if text.contains("authentication failed") => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "rejected the credentials",
        ),
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition | Code::NotFound => {
            error(
                ErrorCategory::Protocol,
                CallOutcome::NotApplied,
                "rejected the request",
            )
        }
        Code::ResourceExhausted => error(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "is overloaded",
        ),
        Code::DataLoss => error(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "reports inconsistent data between its members; restore the corrupt members",
        ),
        Code::Unavailable if text.starts_with("etcdserver") => error(
            ErrorCategory::Unavailable,
            CallOutcome::Unknown,
            "is temporarily unavailable",
        ),
        Code::Unimplemented => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "does not serve the v3 API",
        )
        .with_reason("VersionUnsupported"),
        _ => BackendError::new(
            ErrorCategory::Connection,
            CallOutcome::Unknown,
            format!("lost the connection to etcd at {server}"),
        )
        .with_source(status.clone()),
    }
}

/// Builds an error that occurred while connecting, so that no call can have taken effect.
pub(super) fn connect_error(category: ErrorCategory, message: String) -> BackendError {
    BackendError::new(category, CallOutcome::NotApplied, message)
}

/// Builds the error for a member that did not respond in time while a connection was being set up.
pub(super) fn connect_timeout(server: &str) -> BackendError {
    let message = format!("etcd at {server} is not responding");
    connect_error(ErrorCategory::Timeout, message)
}

/// Builds the error for a response that is malformed or unexpected.
pub(super) fn protocol_error(message: &str) -> BackendError {
    BackendError::new(
        ErrorCategory::Protocol,
        CallOutcome::Unknown,
        message.to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The code is `Unavailable` up to etcd 3.5, and `FailedPrecondition` from 3.6 on.
    #[test]
    fn a_learner_is_left_for_another_member() {
        for code in [Code::FailedPrecondition, Code::Unavailable] {
            let status = Status::new(code, "etcdserver: rpc not supported for learner");
            let error = from_status("etcd-3:2379", &status);

            assert!(is_member_failure(&error), "{code:?}: {error}");
            assert_eq!(error.outcome(), CallOutcome::NotApplied, "{code:?}");
        }
    }
}
