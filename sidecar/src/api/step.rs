//! The work that is left for a request after its bytes were read.

use futures::future::LocalBoxFuture;

use super::{acquire::Caller, error::ApiError, process::Ended, response::Response, stream::Stream};
use crate::engine::WaiterHandle;

/// The result of a verb.
pub(super) type Verdict = Result<Response, ApiError>;
/// Work that ends with an answer.
pub(super) type Work = LocalBoxFuture<'static, Verdict>;

/// The work that is left for a request. It refers to none of the request's bytes, so that a caller that waits keeps no
/// buffer.
pub(super) enum Step {
    /// None.
    Done(Response),
    /// Wait for a lease, and bind it to the process whose end is given; ends when the caller leaves.
    Acquire(WaiterHandle, Caller, Option<Ended>),
    /// Wait for something else; ends when the caller leaves.
    Cancellable(Work),
    /// Wait for something that goes on when the caller leaves.
    Run(Work),
    /// Answer with an event stream.
    Stream(Box<Stream>),
}
