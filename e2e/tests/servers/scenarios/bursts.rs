//! A healthy server on an imperfect network grants every lock of a burst (invariant: Bounded
//! resources). [`super::floods`] has the other half.

use std::time::Duration;

use futures::future::join_all;
use hyper::StatusCode;
use pawl_e2e::{
    server::proxy::{Impairment, TcpProxy},
    sidecar::requests::{acquire, call},
};
use tokio::time::sleep;

use super::floods::{Holder, Request};

const NEARBY: Duration = Duration::from_millis(10);
const DELAY: Duration = Duration::from_millis(200);

const BURSTS: u32 = 8;
const BURST_SIZE: usize = 200;
/// No multiple of a second, so that the bursts meet the stalls in every phase.
const BURST_INTERVAL: Duration = Duration::from_millis(2_300);
/// The time between the cycles that run beside the bursts.
const STEADY_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn stalls_cause_no_refusal(backend: &str) {
    assert_no_refusal(&start(backend, NEARBY, Some(Impairment::Stalls(DELAY))).await).await;
}

pub(crate) async fn late_packets_cause_no_refusal(backend: &str) {
    assert_no_refusal(&start(backend, NEARBY, Some(Impairment::LatePackets(DELAY))).await).await;
}

/// A round trip takes 5 to 100 ms.
pub(crate) async fn jitter_causes_no_refusal(backend: &str) {
    let jitter = Impairment::Jitter(Duration::from_micros(47_500));
    assert_no_refusal(&start(backend, NEARBY / 2, Some(jitter)).await).await;
}

/// A round trip takes 5 to 200 ms. That is beyond the limit of Postgres, where a call also waits
/// for the batch before it.
pub(crate) async fn large_jitter_refuses_a_minority(backend: &str) {
    let jitter = Impairment::Jitter(Duration::from_micros(97_500));
    for (burst_size, max_refused) in [(BURST_SIZE / 10, 200), (BURST_SIZE, 800)] {
        let holder = start(backend, NEARBY / 2, Some(jitter)).await;
        let refused = count_refusals(&holder, burst_size).await;
        assert!(refused < max_refused, "{refused} in bursts of {burst_size}");
    }
}

pub(crate) async fn distance_causes_no_refusal(backend: &str) {
    assert_no_refusal(&start(backend, DELAY, None).await).await;
}

/// On Postgres, a call also waits for the batch before it, which doubles its latency.
pub(crate) async fn distance_causes_few_refusals(backend: &str) {
    let refused = count_refusals(&start(backend, DELAY, None).await, BURST_SIZE).await;
    assert!(refused < BURST_SIZE, "{refused}");
}

pub(crate) async fn lists_of_all_keys_cause_no_refusal(backend: &str) {
    let holder = start(backend, NEARBY, None).await;
    for group in 0..10 {
        let keys = (0..100).map(|number| format!("bursts/listed/{group}/{number}"));
        join_all(keys.map(async |key| acquire(&holder.sidecar, &key, "").await)).await;
    }

    let list_again_and_again = async {
        loop {
            let page = call(&holder.sidecar, "GET", "/v1/keys/-", "").await;
            assert_eq!(page.status, 200, "{page:?}");
        }
    };
    tokio::select! {
        () = assert_no_refusal(&holder) => {}
        () = list_again_and_again => {}
    }
}

async fn start(backend: &str, round_trip: Duration, impairment: Option<Impairment>) -> Holder {
    let start_proxy = async |port| TcpProxy::start_impaired(port, round_trip, impairment).await;
    Holder::start(backend, start_proxy).await
}

async fn assert_no_refusal(holder: &Holder) {
    assert_eq!(count_refusals(holder, BURST_SIZE).await, 0);
}

/// Runs the cycles, and asserts that they cost no lease.
async fn count_refusals(holder: &Holder, burst_size: usize) -> usize {
    let bursts = (0..BURSTS).flat_map(|burst| vec![BURST_INTERVAL * burst; burst_size]);
    let steady = (0..).map(|cycle| STEADY_INTERVAL * cycle);
    let steady = steady.take_while(|start| *start < BURST_INTERVAL * BURSTS);

    let cycles = bursts.chain(steady).map(|start| async move {
        sleep(start).await;
        holder.send(Request::Cycle).await.unwrap()
    });
    let statuses = join_all(cycles).await;

    assert_eq!(holder.count_lost_leases().await, 0);
    let is_refused = |status: &&StatusCode| **status != StatusCode::OK;
    let refused = statuses.iter().filter(is_refused).count();
    eprintln!("{refused} of {} cycles were refused", statuses.len());
    refused
}
