//! Scripted scenarios for the finding `SweepFails` (invariant: No silent failure).

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pawl_lock::Backend as _;
use tokio::time::sleep;

use super::{
    plan::{Flaw, StorePlan},
    scenarios::{new_backend, run_in_background},
    world::{SimulatedStore, World},
};
use crate::{
    ConditionalWrite,
    cas::{
        CasBackend,
        store::{RecordName, Store as _},
    },
};

async fn count_findings(backends: &[Arc<CasBackend<SimulatedStore>>]) -> usize {
    let mut count = 0;
    for backend in backends {
        let findings = backend.check().await.unwrap();
        count += usize::from(findings.iter().any(|it| it.reason == "SweepFails"));
    }
    count
}

/// The finding must end even in a sidecar that would not win another sweep for hours.
#[tokio::test(start_paused = true)]
async fn a_sweep_that_keeps_failing_is_a_finding_until_one_succeeds() {
    for unused_after in [Duration::from_mins(2), Duration::from_hours(1)] {
        let plan = StorePlan {
            unused_after,
            ..StorePlan::PLAIN
        };
        let world = World::new(plan, Flaw::None);
        let fleet = [(); 20].map(|()| new_backend(&world));
        let _running = fleet
            .each_ref()
            .map(|backend| run_in_background(backend, Arc::default()));
        sleep(unused_after).await;
        assert_eq!(count_findings(&fleet).await, 0);

        world.fails_lists.store(true, Ordering::Relaxed);
        sleep(unused_after / 2 + Duration::from_mins(7)).await;
        for _ in 0..60 {
            assert_ne!(count_findings(&fleet).await, 0);
            sleep(Duration::from_mins(1)).await;
        }

        world.fails_lists.store(false, Ordering::Relaxed);
        sleep(Duration::from_mins(8)).await;
        assert_eq!(count_findings(&fleet).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn one_failure_is_no_finding_but_delays_the_disconnect_until_the_retry() {
    let world = World::new(StorePlan::PLAIN, Flaw::None);
    world.fails_lists.store(true, Ordering::Relaxed);
    let fleet = [new_backend(&world)];
    let _running = run_in_background(&fleet[0], Arc::default());

    sleep(Duration::from_secs(5)).await;
    assert_eq!(count_findings(&fleet).await, 0);
    assert!(!fleet[0].disconnect());

    world.fails_lists.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(100)).await;
    assert!(fleet[0].disconnect());
}

#[tokio::test(start_paused = true)]
async fn a_sweep_record_that_cannot_be_parsed_is_a_finding_and_is_left_alone() {
    let world = World::new(StorePlan::PLAIN, Flaw::None);
    let fleet = [new_backend(&world)];
    let store = &fleet[0].store;
    let floor = store.floor().await.unwrap();
    let write = ConditionalWrite::new(&RecordName::Sweep, b"?".into(), None, floor);
    store.write(write).await.unwrap();

    let _running = run_in_background(&fleet[0], Arc::default());
    sleep(Duration::from_mins(5)).await;

    assert_eq!(count_findings(&fleet).await, 1);
    let stored = store.read(&RecordName::Sweep).await.unwrap();
    assert_eq!(stored.unwrap().value, b"?");
}
