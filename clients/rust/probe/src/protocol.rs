//! The lines that the probe reads and writes.

use std::time::Duration;

use pawl_client::{Error, Lease, Lost, RunError};
use serde_json::{Value, json};

/// The field `error` of a reply.
pub(crate) struct Failure(pub(crate) Value);

impl Failure {
    pub(crate) fn new(kind: &str, message: &str) -> Self {
        Self(json!({"kind": kind, "message": message}))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (kind, holder) = match &error {
            Error::Held { holder, .. } => ("Held", holder.as_ref()),
            Error::Lost(_) => ("Lost", None),
            Error::Unavailable { .. } => ("Unavailable", None),
            Error::Invalid { .. } => ("Invalid", None),
        };

        Self(json!({
            "kind": kind,
            "message": error.to_string(),
            "code": error.code(),
            "reason": error.reason(),
            "retryAfterMs": error.retry_after().map(|delay| delay.as_millis()),
            "holder": holder.map(|holder| &holder.owner),
        }))
    }
}

impl From<Lost> for Failure {
    fn from(lost: Lost) -> Self {
        Error::from(lost).into()
    }
}

impl From<RunError<String>> for Failure {
    fn from(error: RunError<String>) -> Self {
        let (mut failure, work_error) = match error {
            RunError::Lock(error) => (error.into(), None),
            RunError::Work(text) => (Self::new("Work", &text), Some(text)),
            RunError::Lost { lost, work_error } => (lost.into(), work_error),
        };
        failure.0["workError"] = work_error.into();
        failure
    }
}

/// Writes a reply or an event of the command `id`.
pub(crate) fn write(id: u64, mut message: Value) {
    message["id"] = id.into();
    println!("{message}");
}

pub(crate) fn describe_lease(lease: &Lease) -> Value {
    let tokens = lease.keys().iter().zip(lease.tokens().iter().copied());
    json!({
        "token": lease.token(),
        "tokens": tokens.collect::<Value>(),
        "permit": lease.permit(),
        "text": format!("{lease:#?}"),
    })
}

/// Converts a number of milliseconds, which may be absent.
pub(crate) fn duration(millis: &Value) -> Result<Option<Duration>, Failure> {
    let convert = |millis: f64| Duration::try_from_secs_f64(millis / 1000.0);
    let duration = millis.as_f64().map(convert).transpose();
    duration.map_err(|error| Failure::new("Invalid", &error.to_string()))
}

/// Calls the setter of a builder if the option is present.
pub(crate) fn set<B, T>(builder: B, option: Option<T>, setter: impl FnOnce(B, T) -> B) -> B {
    match option {
        Some(value) => setter(builder, value),
        None => builder,
    }
}
