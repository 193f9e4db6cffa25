//! The work that remains after a request has been parsed and dispatched.

use futures::future::LocalBoxFuture;

use super::{acquire::Caller, error::ApiError, process::Ended, response::Response, stream::Stream};
use crate::engine::WaiterHandle;

/// The result of a verb's handler.
pub(super) type Verdict = Result<Response, ApiError>;

/// A future that produces a response.
pub(super) type Work = LocalBoxFuture<'static, Verdict>;

/// What a connection must do next to complete a request. It does not borrow from the request, so a
/// waiting caller does not tie up a buffer.
pub(super) enum Step {
    /// Send this response immediately.
    Done(Response),
    /// Wait for a lease and, if a process is given, bind the lease to it. Cancelled if the caller
    /// disconnects.
    Acquire(WaiterHandle, Caller, Option<Ended>),
    /// Await a future that is cancelled if the caller disconnects.
    Cancellable(Work),
    /// Await a future that runs to completion even if the caller disconnects.
    Run(Work),
    /// Respond with an event stream.
    Stream(Box<Stream>),
}
