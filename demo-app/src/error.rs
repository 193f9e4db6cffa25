//! Errors that abort a command. They are only ever printed, so the variants differ only in their
//! exit code.

use std::fmt::Display;

use tokio_util::sync::CancellationToken;

/// The reason why a command failed. The message never contains a password.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// An option is invalid. The exit code is 64.
    #[error("{0}")]
    Usage(String),
    /// The options are valid, but the command failed. The exit code is 1.
    #[error("{0}")]
    Failed(String),
}

/// Returns a closure for `map_err` that reports an error as an invalid value for `option`.
pub fn usage_error<E: Display>(option: impl Display) -> impl FnOnce(E) -> CommandError {
    move |cause| CommandError::Usage(format!("{option}: {cause}"))
}

/// Returns a closure for `map_err` that reports an error as a failed command, prefixed with
/// `context`.
pub fn command_error<E: Display>(context: impl Display) -> impl FnOnce(E) -> CommandError {
    move |cause| CommandError::Failed(format!("{context}: {cause}"))
}

/// Runs `work`, but fails if `stop` is cancelled first.
pub(crate) async fn run_until_stopped<T>(
    stop: &CancellationToken,
    work: impl Future<Output = Result<T, CommandError>>,
) -> Result<T, CommandError> {
    let stopped = || {
        Err(CommandError::Failed(
            "interrupted before completion".to_owned(),
        ))
    };
    stop.run_until_cancelled(work).await.unwrap_or_else(stopped)
}
