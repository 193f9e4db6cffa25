//! Cuts off the primary together with a Sentinel and some sidecars, under contention. The other
//! Sentinels replace it, and the partition heals later.

use std::time::Duration;

use pawl_e2e::{
    history::count_events,
    nemesis::{
        steady::{LEADER_KEY, SteadyWorkload},
        write_history,
    },
    server::{
        proxy::{ProxyFault, TcpProxy},
        sentinel::{PRIMARY_NAME, SentinelSet},
    },
    sidecar::SidecarProcess,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::json;
use tokio::time::sleep;

use crate::scenarios::{
    maintenance::{grants, violations_except_losses, wait_for_grants},
    nemesis::history_directory,
};

/// This many consecutive seeds cover each kind of round.
pub(super) const ROUND_COUNT: u64 = 2;

const SIDECAR_COUNT: usize = 3;
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const TTL: Duration = Duration::from_secs(2);
/// The shortest `down-after-milliseconds` that the docs allow.
const DOWN_AFTER: Duration = Duration::from_secs(5);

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

    async fn start_sidecar(&self, identity: &str) -> SidecarProcess {
        let address = |proxy: &TcpProxy| format!("127.0.0.1:{}", proxy.port());
        let nodes: Vec<_> = self.0[..3].iter().map(address).collect();
        let spec = json!({
            "backend": {"redis": {"sentinel": {"masterName": PRIMARY_NAME, "nodes": nodes}}},
            "lease": {"ttl": format!("{}ms", TTL.as_millis())},
        });
        SidecarProcess::start_with_identity(identity, &spec).await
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
    let kind = if seed.is_multiple_of(ROUND_COUNT) {
        PartitionKind::Delayed
    } else {
        PartitionKind::Reset
    };
    eprintln!("cut-off primary: seed {seed}: {kind:?}");

    let set = SentinelSet::start_for_partition(DOWN_AFTER);
    let mut links = Vec::new();
    let mut sidecars = Vec::new();
    for index in 0..SIDECAR_COUNT {
        links.push(SidecarLinks::start(&set).await);
        sidecars.push(links[index].start_sidecar(&format!("pod-{index}")).await);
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

    for (name, workload) in [("keys", workload), ("leaders", leaders)] {
        let history = workload.finish();
        let name = format!("cut-off-primary-{seed}-{name}");
        write_history(&history_directory(), &name, &history);

        let stats = count_events(&history);
        eprintln!("{name}: {} grants, {} lost", stats.granted, stats.lost);
        assert_eq!(violations_except_losses(&history), [], "seed {seed}");
    }
}
