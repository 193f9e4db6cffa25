//! Tests of the number of requests to the API server. `docs/development/servers.md` has the same numbers.

use std::{collections::BTreeMap, time::Duration};

use pawl_e2e::{server::kubernetes::Front, sidecar::Sidecar as Process};
use pawl_lock::{
    Key,
    backend::{AcquireRequest, RenewResponse},
    profile::BackendProfile,
};
use tokio::time::sleep;

use crate::backends::kubernetes::{
    bench::{Bench, SHORT, attempt, shared},
    faults::process,
};

/// How long requests are counted.
const COUNTED: Duration = Duration::from_secs(30);

fn sum(counts: &BTreeMap<String, u32>, methods: &[&str]) -> u32 {
    methods
        .iter()
        .filter_map(|method| counts.get(*method))
        .sum()
}

/// An idle sidecar checks its server. A holder beats three times a ttl and reads its record every second time. A waiter writes its place,
/// and reads the record and the heartbeat.
#[tokio::test]
async fn requests_are_few() {
    let server = shared();
    let fronts = [
        Front::start(server).await,
        Front::start(server).await,
        Front::start(server).await,
    ];
    let [idle, holder, waiter] = &fronts;
    let sidecars = [
        process(server, &idle.url()).await,
        process(server, &holder.url()).await,
        process(server, &waiter.url()).await,
    ];
    let path = Process::lock("load");
    let held = sidecars[1]
        .connect()
        .await
        .unwrap()
        .stream(&path, "{}")
        .await
        .unwrap();
    let body = r#"{"wait": "1m"}"#;
    let waits = sidecars[2]
        .connect()
        .await
        .unwrap()
        .stream(&path, body)
        .await
        .unwrap();
    // By then the initial checks and connections are complete.
    sleep(Duration::from_secs(8)).await;
    for front in &fronts {
        front.counts();
    }
    sleep(COUNTED).await;
    let counts: Vec<_> = fronts.iter().map(Front::counts).collect();
    eprintln!(
        "in {COUNTED:?}: idle {:?}, holder {:?}, waiter {:?}",
        counts[0], counts[1], counts[2]
    );
    drop((held, waits));
    assert!(
        sum(&counts[0], &["GET", "PUT", "POST", "WATCH"]) <= 2,
        "idle: {:?}",
        counts[0]
    );
    // A ttl of 5 s with three renewals each, and conflicts between the two writers.
    let writes = sum(&counts[1], &["PUT"]);
    assert!((15..=24).contains(&writes), "holder: {:?}", counts[1]);
    assert!(
        sum(&counts[1], &["GET", "WATCH"]) <= 14,
        "holder: {:?}",
        counts[1]
    );
    assert!(sum(&counts[2], &["PUT"]) <= 8, "waiter: {:?}", counts[2]);
    assert!(
        sum(&counts[2], &["GET", "WATCH"]) <= 24,
        "waiter: {:?}",
        counts[2]
    );
}

/// The cost of a lock is that of `docs/development/servers.md`.
#[tokio::test]
async fn a_cycle_is_two_requests() {
    const CYCLES: usize = 10;
    let server = shared();
    let bench = Bench::new(server).await;
    let front = Front::start(server).await;
    let a = bench.sidecar_behind(&front);
    let cycle = async || {
        let hold = attempt(SHORT);
        let token = a.take(&hold).await;
        assert!(a.release(&hold, token).await);
    };
    cycle().await;
    front.counts();
    for _ in 0..CYCLES {
        cycle().await;
    }
    let counts = front.counts();
    let requests = sum(&counts, &["GET", "PUT", "POST"]) as usize;
    // The checks of the sidecar may run meanwhile.
    let expected = CYCLES * BackendProfile::KUBERNETES.round_trips;
    assert!(
        (expected..expected + 10).contains(&requests),
        "{counts:?} for {CYCLES} cycles"
    );
}

/// Many holds are renewed by one write, watched by one request and read by one list.
#[tokio::test]
async fn many_holds_cost_few_requests() {
    let bench = Bench::new(shared()).await;
    let front = Front::start(bench.server).await;
    let a = bench.sidecar_behind(&front);
    let ttl = Duration::from_secs(15);
    let take = async |number: u32| {
        let hold = AcquireRequest {
            key: Key::try_new(&format!("key/{number}")).unwrap(),
            ..attempt(ttl)
        };
        (a.take(&hold).await, hold)
    };
    let holds = futures::future::join_all((0..100).map(take)).await;
    for round in 0..5 {
        let renewals = holds.iter().map(|(token, hold)| a.renew(hold, *token));
        for renewed in futures::future::join_all(renewals).await {
            assert!(
                matches!(renewed, RenewResponse::Extended { .. }),
                "{renewed:?}"
            );
        }
        if round == 0 {
            front.counts();
        }
        sleep(ttl / 5).await;
    }
    let counts = front.counts();
    assert_eq!(sum(&counts, &["PUT", "POST"]), 4, "{counts:?}");
    assert!(sum(&counts, &["GET", "WATCH"]) <= 6, "{counts:?}");
}
