//! Servers often stall before they fail, so a stall must not delay the next failover.

use std::time::Duration;

use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request},
    server::proxy::{ProxyFault, TcpProxy},
    stalls::StallMeter,
};
use tokio::time::{Instant, sleep};

/// Long enough for a connection to go silent, and short enough for the next dial to succeed.
pub(crate) const STALL: Duration = Duration::from_millis(2_700);

const TTL: Duration = Duration::from_secs(10);

/// Stalls the server once, and then silences the connection that `sidecar` has through `proxy`.
/// Asserts that the next grant comes well within the ttl.
pub(crate) async fn assert_silence_is_noticed_promptly(proxy: &TcpProxy, sidecar: &BackendHandle) {
    let acquire = async |key| {
        let attempt = acquire_request(key).with_ttl(TTL);
        sidecar.acquire_until_granted(&attempt).await
    };
    acquire("before").await;

    proxy.set_fault(ProxyFault::DelayAll);
    let end_stall = async {
        sleep(STALL).await;
        proxy.set_fault(ProxyFault::None);
    };
    tokio::join!(acquire("during"), end_stall);
    // The last call may have succeeded on the old connection. This one waits for the dial.
    acquire("connected").await;

    proxy.set_fault(ProxyFault::StallExisting);
    let start = Instant::now();
    let stalls = StallMeter::start();
    acquire("after").await;

    let took = start.elapsed();
    assert!(took < TTL * 2 / 3 + stalls.total(), "{took:?}");
}
