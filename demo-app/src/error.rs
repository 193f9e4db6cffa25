//! The errors that end a command. They are only printed, so they differ only in their exit code.

use std::fmt::Display;

/// The reason why a command failed. The text never contains a password.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// An option is wrong.
    #[error("{0}")]
    Usage(String),
    /// The options are right, but the command did not succeed.
    #[error("{0}")]
    Failed(String),
}

/// Makes an error a fault of `option`.
pub fn usage<E: Display>(option: impl Display) -> impl FnOnce(E) -> CommandError {
    move |cause| CommandError::Usage(format!("{option}: {cause}"))
}

/// Makes an error the cause of the failure `what`.
pub fn failed<E: Display>(what: impl Display) -> impl FnOnce(E) -> CommandError {
    move |cause| CommandError::Failed(format!("{what}: {cause}"))
}
