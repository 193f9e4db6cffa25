//! One Sentinel returns and names its own empty Redis, under contention. The sidecars then lose
//! their connections, and in every other round a second Sentinel freezes for a while.

use std::time::Duration;

use pawl_e2e::{
    nemesis::steady::{LEADER_KEY, SteadyWorkload},
    server::{proxy::TcpProxy, redis::RedisServer, sentinel::SentinelSet},
};
use pawl_fixtures::evidence::Evidence;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::process::Signal;
use tokio::time::sleep;

use super::sentinel_rounds::{KEYS, SIDECAR_COUNT, TTL, assert_no_violations, start_sidecar};
use crate::scenarios::maintenance::wait_for_grants;

/// This many consecutive seeds cover each kind of round.
pub(super) const ROUND_COUNT: u64 = 2;

/// A failure detection timeout that no round reaches, so that all epochs stay 0.
const NO_FAILOVER: Duration = Duration::from_mins(5);

/// Runs one round on new servers, and panics if it breaks a guarantee.
pub(super) async fn run_round(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let stray_index = rng.random_range(0..3);
    let frozen_index = seed
        .is_multiple_of(ROUND_COUNT)
        .then_some((stray_index + 1) % 3);
    eprintln!("stray Sentinel: seed {seed}: {stray_index} strays, {frozen_index:?} freezes");

    let name = format!("stray-sentinel-{seed}");
    let _evidence = Evidence::collect(&name);

    // Each sidecar hears from another Sentinel last.
    let mut set = SentinelSet::start(NO_FAILOVER, None);
    let mut links = Vec::new();
    let mut sidecars = Vec::new();
    for index in 0..SIDECAR_COUNT {
        let mut ports = set.ports();
        let round_trip = Duration::from_millis(rng.random_range(10..40));
        links.push(TcpProxy::start_with_delay(ports[index], round_trip).await);
        ports[index] = links[index].port();
        sidecars.push(start_sidecar(index, ports).await);
    }

    let workload = SteadyWorkload::start_random(&sidecars, &KEYS, TTL, &mut rng);
    let leaders = SteadyWorkload::start(&sidecars);
    wait_for_grants(&workload, &KEYS, 0).await;
    wait_for_grants(&leaders, &[LEADER_KEY], 0).await;

    let stray = RedisServer::start_new();
    set.restart_sentinel_with_primary(stray_index, &stray);
    sleep(TTL.mul_f64(rng.random())).await;

    let frozen = frozen_index.map(|index| set.sentinel(index));
    frozen.inspect(|sentinel| sentinel.signal(Signal::STOP));
    set.initial_primary().kill_clients();
    sleep(TTL.mul_f64(rng.random_range(2.0..3.0))).await;
    frozen.inspect(|sentinel| sentinel.signal(Signal::CONT));

    wait_for_grants(&workload, &KEYS, workload.now()).await;
    sleep(TTL).await;

    assert_no_violations(&name, workload, leaders);
    let stray_keys: Vec<String> = stray.run(&["KEYS", "*"]);
    assert_eq!(stray_keys, [""; 0], "seed {seed}");
}
