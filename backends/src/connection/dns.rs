//! Resolves the host names of servers.
//!
//! Every backend resolves a name here before it connects, so that a look-up that fails or hangs is
//! reported as a DNS problem, and not as a server that is down.

use std::{
    io,
    net::SocketAddr,
    task::{Context, Poll},
    time::Duration,
    vec,
};

use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::dns::Name;
use pawl_lock::{BackendError, backend::ErrorCategory};
use tokio::{net::lookup_host, time::timeout};

/// The most time that a look-up is given. A health check waits for 5 s, and must still learn the
/// cause.
const MAX_LOOKUP_TIMEOUT: Duration = Duration::from_millis(4_500);

/// A host name could not be resolved.
#[derive(Debug, thiserror::Error)]
#[error(
    "the host name {host} cannot be resolved ({cause}): check the name and DNS; a name that ends \
     in a dot skips the search domains"
)]
pub(crate) struct LookupError {
    host: String,
    cause: String,
}

impl From<&LookupError> for BackendError {
    fn from(error: &LookupError) -> Self {
        Self::not_applied(ErrorCategory::Connection, error.to_string())
    }
}

/// Returns the addresses of `host`, which is a DNS name or an IP address without brackets.
///
/// `dial_timeout` is the time that the caller has for the whole connection. The look-up gives up
/// shortly before, so that its error is reported instead of the caller's timeout.
pub(crate) async fn resolve(
    host: &str,
    port: u16,
    dial_timeout: Duration,
) -> Result<Vec<SocketAddr>, LookupError> {
    let limit = (dial_timeout / 10 * 9).min(MAX_LOOKUP_TIMEOUT);
    let cause = match timeout(limit, lookup_host((host, port))).await {
        Ok(Ok(addresses)) => return Ok(addresses.collect()),
        Ok(Err(error)) => resolver_message(&error),
        Err(_) => format!("no response from DNS within {limit:?}"),
    };

    let host = host.to_owned();
    Err(LookupError { host, cause })
}

/// Returns the system resolver's own message, without the standard library's introduction.
fn resolver_message(error: &io::Error) -> String {
    let message = error.to_string();
    let introduction = "failed to lookup address information: ";
    message.trim_start_matches(introduction).to_owned()
}

/// Adapts [`resolve`] to hyper's connector.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HttpResolver;

impl tower::Service<Name> for HttpResolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = LookupError;
    type Future = BoxFuture<'static, Result<Self::Response, LookupError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), LookupError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        // The connector sets the port itself, and its timeout starts only after the look-up.
        Box::pin(async move { Ok(resolve(name.as_str(), 0, Duration::MAX).await?.into_iter()) })
    }
}
