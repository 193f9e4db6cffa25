//! What the rounds with divided Sentinels share.

use std::time::Duration;

use pawl_e2e::{
    history::count_events, nemesis::steady::SteadyWorkload, server::sentinel::SentinelSet,
    sidecar::SidecarProcess,
};
use serde_json::json;

use crate::scenarios::maintenance::violations_except_losses;

pub(super) const SIDECAR_COUNT: usize = 3;
pub(super) const KEYS: [&str; 4] = ["a", "b", "c", "d"];
pub(super) const TTL: Duration = Duration::from_secs(2);

/// Starts the sidecar with this index, which reaches the Sentinels at `ports`.
pub(super) async fn start_sidecar(
    index: usize,
    ports: impl IntoIterator<Item = u16>,
) -> SidecarProcess {
    let spec = json!({
        "backend": SentinelSet::backend_at(ports),
        "lease": {"ttl": format!("{}ms", TTL.as_millis())},
    });
    SidecarProcess::start_with_identity(&format!("pod-{index}"), &spec).await
}

/// Ends both workloads of a round, and checks their histories. Leases may be lost.
pub(super) fn assert_no_violations(round: &str, keys: SteadyWorkload, leaders: SteadyWorkload) {
    for (name, workload) in [("keys", keys), ("leaders", leaders)] {
        let history = workload.finish();
        let name = format!("{round}-{name}");

        let stats = count_events(&history);
        eprintln!("{name}: {} grants, {} lost", stats.granted, stats.lost);
        assert_eq!(violations_except_losses(&history), [], "{name}");
    }
}
