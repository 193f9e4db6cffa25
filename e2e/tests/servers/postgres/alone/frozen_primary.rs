//! A failover from a primary that hangs, with a ttl that leaves time for only one reconnect.

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::{
    server::{
        postgres::multi_host_url,
        proxy::{ProxyFault, TcpProxy},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::json;
use tokio::time::sleep;

use crate::postgres::fixture::{
    MODES, declare_lossless, spec, start_synchronous_pair, wait_for_sessions,
};

const PODS: u8 = 6;
const TTL: Duration = Duration::from_secs(3);

/// Each pod only renews one lease, so its main connection is idle, and does not notice the freeze.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_promotion_costs_no_lease() {
    for mode in MODES {
        let [primary, standby] = start_synchronous_pair();
        declare_lossless(&primary);
        let proxy = TcpProxy::start(primary.port()).await;

        let mut spec = spec(&multi_host_url([proxy.port(), standby.port()]), mode);
        spec["lease"] = json!({"ttl": format!("{}s", TTL.as_secs())});
        let pods = join_all((0..PODS).map(|_| SidecarProcess::start(&spec))).await;

        // The outcome depends on the moment within the renewal period, so the pods are staggered.
        let leases = join_all(pods.iter().zip(0..).map(async |(pod, number)| {
            sleep(TTL / 3 * number / u32::from(PODS)).await;
            let (lease, _) = acquire(pod, &format!("k{number}"), "").await;
            lease
        }))
        .await;
        wait_for_sessions(&primary, 2 * usize::from(PODS)).await;

        // The promotion must end before the first reconnect, which is a sixth of the ttl away.
        proxy.set_fault(ProxyFault::DelayAll);
        standby.promote();
        sleep(3 * TTL).await;

        for (pod, lease) in pods.iter().zip(&leases) {
            let state = call(pod, "GET", lease, "").await;
            assert_eq!(state.status, 200, "{mode:?}: {state:?}\n{}", pod.log());
        }
    }
}
