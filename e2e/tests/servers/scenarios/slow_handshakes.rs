//! TLS handshakes are expensive for a server, so they are slow when all sidecars connect at once.

use std::time::Duration;

use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request},
    server::proxy::TcpProxy,
};

/// Delays the start of each connection to `server_port` by `delay`, which must be too long for the
/// first dial but not for the second. Asserts that the backend that `open` creates for the proxy's
/// port connects, and returns how many connections it has opened.
pub(crate) async fn count_connections(
    server_port: u16,
    delay: Duration,
    open: impl FnOnce(u16) -> BackendHandle,
) -> usize {
    let slow_server = TcpProxy::start_with_first_delay(server_port, delay).await;
    let counter = TcpProxy::start(slow_server.port()).await;

    // A longer ttl would extend the first dial.
    let attempt = acquire_request("k").with_ttl(Duration::from_secs(10));
    open(counter.port()).acquire_until_granted(&attempt).await;
    counter.accepted_count()
}
