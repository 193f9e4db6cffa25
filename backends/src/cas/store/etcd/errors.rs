//! Errors of etcd, and whether the call may have taken effect.

use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use tonic::{Code, Status};

/// The answer of etcd when its database has reached the quota.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// The answer of a member without a leader, to a call that it does not serve therefore.
const NO_LEADER: &str = "etcdserver: no leader";

/// The answer of etcd to a call without a token.
const NO_LOGIN: &str = "user name is empty";

/// Whether the login must be repeated: the token expired, roles changed since it was issued, or the cluster asks for logins only since
/// the connection was made.
pub(super) fn is_login_old(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
        || status.message().contains(NO_LOGIN)
        || status.message().contains("revision of auth store is old")
        || status.message().contains("revision in header is old")
}

/// The answer in place of that of a member which is silent. Its calls may have taken effect.
pub(super) fn silence() -> Status {
    Status::unavailable("the member does not answer")
}

/// The error of a call that etcd, or the connection to it, refused.
pub(super) fn of_call(server: &str, status: &Status) -> BackendError {
    let text = status.message();
    let message = |what: &str| format!("etcd at {server} {what}: {text}");
    let error = |category, outcome, what| BackendError::new(category, outcome, message(what));
    if text == NO_SPACE {
        let remedy = "is out of space and grants nothing until it is compacted, defragmented and its alarm disarmed";
        return error(ErrorCategory::Full, CallOutcome::NotApplied, remedy);
    }
    if text == NO_LEADER {
        return error(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "cannot serve now",
        );
    }
    match status.code() {
        Code::PermissionDenied => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "refuses the user: grant readwrite on the prefix pawl/",
        ),
        Code::Unauthenticated => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "refuses the login",
        ),
        Code::InvalidArgument if text.contains(NO_LOGIN) => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "needs a login: set credentialsSecretRef",
        ),
        Code::InvalidArgument if text.contains("authentication failed") => error(
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "refuses the login",
        ),
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition | Code::NotFound => {
            error(
                ErrorCategory::Protocol,
                CallOutcome::NotApplied,
                "refuses the call",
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
            "serves nothing, because the data of its members differs: restore the members that are wrong",
        ),
        Code::Unavailable if text.starts_with("etcdserver") => error(
            ErrorCategory::Unavailable,
            CallOutcome::Unknown,
            "cannot serve now",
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
            format!("the connection to etcd at {server} broke"),
        )
        .with_source(status.clone()),
    }
}

/// The error of a connection that could not be made.
pub(super) fn connecting(category: ErrorCategory, message: String) -> BackendError {
    BackendError::new(category, CallOutcome::NotApplied, message)
}

/// The error of a member that did not answer in time while a connection to it was made.
pub(super) fn silent(server: &str) -> BackendError {
    let message = format!("etcd at {server} does not answer");
    connecting(ErrorCategory::Timeout, message)
}

/// An answer, or a stored record, that cannot be parsed.
pub(super) fn not_understood(what: &str) -> BackendError {
    BackendError::new(
        ErrorCategory::Protocol,
        CallOutcome::Unknown,
        what.to_owned(),
    )
}
