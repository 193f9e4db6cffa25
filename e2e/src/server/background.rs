//! Proxies that belong to a server, and so must work in any test's runtime and outside of one.

use std::sync::{LazyLock, mpsc};

use tokio::runtime::Runtime;

use super::proxy::TcpProxy;

/// Runs all of these proxies. It is never dropped, because that would panic inside another runtime.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Runtime::new().expect("a runtime can be created"));

/// Starts a proxy in front of a loopback port. It runs in the background until it is dropped.
pub fn start_proxy(upstream: u16) -> TcpProxy {
    let (sender, started) = mpsc::channel();
    // The caller may be inside another runtime, where `block_on` would panic.
    RUNTIME.spawn(async move { sender.send(TcpProxy::start(upstream).await) });
    started.recv().expect("the proxy starts")
}
