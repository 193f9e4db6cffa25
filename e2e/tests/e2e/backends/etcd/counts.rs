//! The number of calls for each operation, counted by the server.

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::server::etcd::EtcdServer;
use pawl_lock::{
    backend::{BackendEvent, RenewResponse},
    profile::BackendProfile,
};
use tokio::time::sleep;

use super::bench::{Sidecar, attempt, on_key};

/// The calls for keys that the server has answered.
async fn calls(server: &EtcdServer) -> usize {
    let mut sum = 0;
    for method in ["Txn", "Range", "Put", "DeleteRange"] {
        let name = format!("grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"{method}\"");
        sum += server.counter(&name).await;
    }
    usize::try_from(sum).unwrap()
}

/// The cost of a lock for a fresh key is that of `docs/development/servers.md`.
#[tokio::test]
async fn a_cold_cycle_is_two_calls() {
    const CYCLES: usize = 50;
    let server = EtcdServer::start();
    let sidecar = Sidecar::at(server.url());
    let cycle = async |number: usize| {
        let hold = on_key(&format!("fresh/{number}"), attempt(60));
        let granted = sidecar.take(&hold).await;
        sidecar.let_go(&hold, granted).await;
    };
    cycle(0).await;
    let before = calls(&server).await;
    for number in 1..=CYCLES {
        cycle(number).await;
    }
    let counted = calls(&server).await - before;
    // A cycle that takes longer than 20 ms begins a watch, which may read the record.
    assert_eq!(
        counted / CYCLES,
        BackendProfile::ETCD.round_trips,
        "{counted} calls"
    );
}

/// Each hold is written once when it is first renewed. From then on the renewals of all are one write, and a few reads.
#[tokio::test]
async fn renewals_of_many_holds_are_few_calls() {
    const HOLDS: usize = 300;
    let server = EtcdServer::start();
    let a = Sidecar::at(server.url());
    let mut holds = Vec::new();
    for number in 0..HOLDS {
        let hold = on_key(&format!("held/{number}"), attempt(60));
        let granted = a.take(&hold).await;
        holds.push((hold, granted));
    }
    let mut before = 0;
    for round in 0..5 {
        if round == 1 {
            before = calls(&server).await;
        }
        let renewals = holds.iter().map(|(hold, granted)| a.renew(hold, *granted));
        for renewed in join_all(renewals).await {
            let renewed = renewed.unwrap();
            assert!(
                matches!(renewed, RenewResponse::Extended { .. }),
                "{renewed:?}"
            );
        }
    }
    let counted = calls(&server).await - before;
    assert!(counted <= 8, "{counted} calls");
}

/// The changes of a lock are sent to the sidecars that use it, and to no others.
#[tokio::test]
async fn locks_of_others_cost_a_sidecar_nothing() {
    let server = EtcdServer::start();
    let sidecars = [(); 6].map(|()| Sidecar::at(server.url()));
    for sidecar in &sidecars {
        sidecar.hears(|event| *event == BackendEvent::Resync).await;
        // Each has a lock of its own.
        sidecar
            .take(&on_key(&format!("{}", rand::random::<u64>()), attempt(60)))
            .await;
    }
    // The watches of these locks begin.
    sleep(Duration::from_millis(300)).await;
    let events = async || server.counter("etcd_debugging_mvcc_events_total").await;
    let before = events().await;
    for number in 0..100 {
        let hold = on_key(&format!("fresh/{number}"), attempt(60));
        let granted = sidecars[0].take(&hold).await;
        sidecars[0].let_go(&hold, granted).await;
    }
    let told = events().await - before;
    assert!(told < 50, "{told} events");
}
