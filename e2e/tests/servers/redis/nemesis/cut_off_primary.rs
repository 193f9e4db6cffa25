//! Cuts off the primary together with a Sentinel and some sidecars, under contention. The other
//! Sentinels replace it, and the partition heals later.

use std::time::Duration;

use pawl_e2e::{
    nemesis::steady::{LEADER_KEY, SteadyWorkload},
    server::{
        proxy::{ProxyFault, TcpProxy},
        sentinel::SentinelSet,
    },
};
use pawl_fixtures::evidence::Evidence;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;

use super::sentinel_rounds::{KEYS, SIDECAR_COUNT, TTL, assert_no_violations, start_sidecar};
use crate::scenarios::maintenance::{grants, wait_for_grants};

/// This many consecutive seeds cover each kind of round.
pub(super) const ROUND_COUNT: u64 = 4;

/// The shortest `down-after-milliseconds` that leaves the recovery pause as it is.
const DOWN_AFTER: Duration = Duration::from_secs(5);
/// With this one, the Sentinels fail over before the sidecar that is cut off has stopped.
const SHORT_DOWN_AFTER: Duration = Duration::from_millis(1_500);

/// What becomes of the data that would cross the partition.
#[derive(Clone, Copy, Debug)]
enum PartitionKind {
    /// It arrives when the partition heals.
    Delayed,
    /// Its connection is closed.
    Reset,
}

/// The proxies from one sidecar to the three Sentinels, the primary and the replica.
struct SidecarLinks(Vec<TcpProxy>);

impl SidecarLinks {
    async fn start(set: &SentinelSet) -> Self {
        let mut ports = set.ports();
        ports.extend([set.initial_primary().port(), set.initial_replica().port()]);

        let mut proxies = Vec::new();
        for port in &ports {
            proxies.push(TcpProxy::start(*port).await);
        }
        for sentinel in &proxies[..3] {
            let proxy_ports = proxies.iter().map(TcpProxy::port);
            sentinel.rewrite_ports(ports.iter().copied().zip(proxy_ports));
        }
        Self(proxies)
    }

    fn sentinel_ports(&self) -> impl Iterator<Item = u16> {
        self.0[..3].iter().map(TcpProxy::port)
    }

    /// Cuts the links to the other side of the partition.
    fn cut(&self, kind: PartitionKind, is_with_primary: bool) {
        let other_side: &[usize] = if is_with_primary { &[1, 2, 4] } else { &[0, 3] };
        for link in other_side.iter().map(|&index| &self.0[index]) {
            match kind {
                PartitionKind::Delayed => link.set_fault(ProxyFault::DelayAll),
                PartitionKind::Reset => {
                    link.set_fault(ProxyFault::CloseOnResponse);
                    link.close_connections();
                }
            }
        }
    }

    fn heal(&self) {
        for link in &self.0 {
            link.set_fault(ProxyFault::None);
        }
    }
}

/// Runs one round on new servers, and panics if it breaks a guarantee.
pub(super) async fn run_round(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let (kind, down_after) = match seed % ROUND_COUNT {
        0 => (PartitionKind::Delayed, DOWN_AFTER),
        1 => (PartitionKind::Reset, DOWN_AFTER),
        2 => (PartitionKind::Delayed, SHORT_DOWN_AFTER),
        _ => (PartitionKind::Reset, SHORT_DOWN_AFTER),
    };
    eprintln!("cut-off primary: seed {seed}: {kind:?}, down after {down_after:?}");

    let name = format!("cut-off-primary-{seed}");
    let _evidence = Evidence::collect(&name);
    let set = SentinelSet::start_for_partition(down_after);
    let mut links = Vec::new();
    let mut sidecars = Vec::new();
    for index in 0..SIDECAR_COUNT {
        links.push(SidecarLinks::start(&set).await);
        sidecars.push(start_sidecar(index, links[index].sentinel_ports()).await);
    }

    let workload = SteadyWorkload::start_random(&sidecars, &KEYS, TTL, &mut rng);
    let leaders = SteadyWorkload::start(&sidecars);
    wait_for_grants(&workload, &KEYS, 0).await;
    wait_for_grants(&leaders, &[LEADER_KEY], 0).await;
    sleep(TTL.mul_f64(rng.random())).await;

    // The leader's sidecar stays with the primary, and so may another one.
    let history = leaders.history();
    let leader = grants(&history, LEADER_KEY).last().unwrap().sidecar;
    let stranded_count = rng.random_range(1..SIDECAR_COUNT);
    for offset in 0..SIDECAR_COUNT {
        links[(leader + offset) % SIDECAR_COUNT].cut(kind, offset < stranded_count);
    }
    set.cut_off_primary();

    // The next leader starts while the former primary still accepts writes.
    wait_for_grants(&leaders, &[LEADER_KEY], leaders.now()).await;
    sleep(TTL.mul_f64(rng.random_range(1.0..2.0))).await;
    let info: String = set.initial_primary().run(&["INFO", "replication"]);
    assert!(info.contains("role:master"), "{info}");

    // The sidecars can reach the other Sentinels before the former primary is demoted.
    links.iter().for_each(SidecarLinks::heal);
    sleep(TTL.mul_f64(rng.random())).await;
    set.end_partition();
    wait_for_grants(&workload, &KEYS, workload.now()).await;
    sleep(TTL).await;

    assert_no_violations(&name, workload, leaders);
}
