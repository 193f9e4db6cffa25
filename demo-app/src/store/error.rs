//! The errors that the store returns.

/// The reason why the store could not be read or written. Nothing was written, except possibly in
/// the case of [`StoreError::Unconfirmed`].
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store's URL is invalid. The message does not repeat the URL, because it may contain a
    /// password.
    #[error("invalid store; expected a file path, sqlite:PATH or postgres://USER@HOST/DATABASE")]
    InvalidUrl,
    /// The server is not running, refused the connection, or closed it. The message does not
    /// contain the password.
    #[error("cannot reach the store: {0}")]
    Unreachable(String),
    /// The connection was lost during the commit, so it is unknown whether the transaction was
    /// committed.
    #[error("the store did not confirm the write: {0}")]
    Unconfirmed(String),
    /// The statement waited too long for a connection or for another transaction.
    #[error("the store was busy for too long")]
    Busy,
    /// The balance or the sum of deductions would overflow.
    #[error("the amount would overflow the account")]
    Overflow,
    /// The certificates in the CA file are invalid.
    #[error("cannot use the CA file: {0}")]
    CaFile(String),
    /// The fence refused the write.
    #[error(
        "the fencing token {token} is stale: {highest} has already been used; nothing was written"
    )]
    StaleToken {
        /// The token that the write carried.
        token: i64,
        /// The highest token that the fence has seen.
        highest: i64,
    },
    /// Another request changed the row or reset the account between the read and the write.
    #[error("another request modified the row after it was read; nothing was written")]
    ConcurrentChange,
    /// A row does not have the expected columns.
    #[error("a table has unexpected columns: {0}")]
    UnexpectedColumns(#[from] serde_json::Error),
    /// The database rejected a statement.
    #[error("{0}")]
    Failed(String),
}
