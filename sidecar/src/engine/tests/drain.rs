//! Tests of the drain that follows SIGTERM.

use std::time::Duration;

use pawl_lock::LossReason;

use super::bench::{Answer, Bench, now, settings, turns, wait};
use crate::{
    engine::{AcquireOptions, Connected, EngineError, LeaseEvent, Limits, OnTerm},
    metrics::Operation,
};

/// The minimum time that the engine waits before it releases a lease during the drain.
const AN_APPLICATION_MAY_LIVE: Duration = Duration::from_secs(3);

fn bench(grace: Duration) -> Bench {
    ending(grace, OnTerm::Release)
}

fn ending(grace: Duration, on_term: OnTerm) -> Bench {
    let bench = Bench::new(Limits::default());
    bench.set_ending(grace, on_term);
    bench.apply(vec![settings(
        "p",
        "{backend: {memory: {}}, lease: {ttl: 30s}}",
    )]);
    bench
}

/// Runs a test without starting the engine, so that the test can start it and wait for it to exit.
fn on<T: Future<Output = ()>>(bench: &Bench, test: impl FnOnce(Bench) -> T) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(test(bench.clone())));
}

#[test]
fn a_drain_releases_every_hold_and_answers_every_caller() {
    on(&bench(Duration::ZERO), async |bench| {
        let engine = bench.start();
        let held = bench.grant("a");
        let mut events = bench.engine.subscribe(&held.lease_id).unwrap();
        let retained = bench.grant("b");
        bench
            .engine
            .release(&retained.lease_id, false)
            .await
            .unwrap();
        let mut waiter = bench.begin("a", wait(9)).unwrap();
        turns().await;

        bench.drain.start();
        turns().await;
        assert!(matches!(now(&mut waiter), Some(Err(EngineError::Draining))));
        assert!(matches!(
            bench.begin("c", AcquireOptions::default()),
            Err(EngineError::Draining)
        ));

        bench.pass(AN_APPLICATION_MAY_LIVE).await;
        engine.await.unwrap().unwrap();
        let reason = LossReason::Draining;
        assert_eq!(events.next().await, Some(LeaseEvent::Lost { reason }));
        let told = bench.engine.release(&held.lease_id, false).await;
        assert!(
            matches!(
                told,
                Err(EngineError::Lost {
                    reason: LossReason::Draining
                })
            ),
            "{told:?}"
        );

        assert_eq!(bench.holders("a").await + bench.holders("b").await, 0);
        assert!(!bench.readiness.is_ready());
        assert_eq!(bench.status()["isDraining"], true);
    });
}

#[test]
fn a_lapsing_lease_stands_until_its_promised_expiry_unless_it_has_a_stream() {
    on(&ending(Duration::ZERO, OnTerm::Lapse), async |bench| {
        let engine = bench.start();
        let plain = bench.grant("plain");
        let streamed = bench.grant("streamed");
        let attached = bench.engine.attach(&streamed.lease_id).unwrap();
        let mut events = bench.engine.subscribe(&streamed.lease_id).unwrap();
        let retained = bench.grant("retained").lease_id;
        bench.engine.release(&retained, false).await.unwrap();

        bench.drain.start();
        turns().await;
        let reason = LossReason::Draining;
        assert_eq!(events.next().await, Some(LeaseEvent::Lost { reason }));
        assert_eq!(
            bench.holders("streamed").await,
            1,
            "the owner gets a moment to read the event"
        );

        bench.pass(Duration::from_millis(110)).await;
        engine.await.unwrap().unwrap();
        assert_eq!(bench.holders("streamed").await, 0);
        assert_eq!(bench.holders("retained").await, 0);
        assert_eq!(bench.holders("plain").await, 1);

        let told = plain.deadline.remaining(bench.engine.clock().now());
        bench.pass(told).await;
        assert_eq!(
            bench.holders("plain").await,
            1,
            "the key stays held until the reported expiry"
        );
        bench.pass(Duration::from_secs(1)).await;
        assert_eq!(bench.holders("plain").await, 0);
        drop(attached);
    });
}

/// SIGTERM does not prove that the application has exited.
#[test]
fn release_frees_after_three_seconds_what_no_living_owner_has() {
    on(&ending(Duration::ZERO, OnTerm::Release), async |bench| {
        let engine = bench.start();
        let [ended, connected, bound, released] =
            ["ended", "connected", "bound", "released"].map(|key| bench.grant(key));
        let connection = Connected::default();
        bench.engine.delivered(&connected.lease_id, &connection);
        bench
            .engine
            .delivered(&ended.lease_id, &Connected::default());
        let process = std::future::pending();
        bench.engine.release_when(&bound.lease_id, process).unwrap();
        turns().await;

        bench.drain.start();
        turns().await;

        bench
            .engine
            .release(&released.lease_id, false)
            .await
            .unwrap();
        turns().await;
        assert_eq!(bench.holders("released").await, 0, "its owner released it");

        bench.pass(Duration::from_millis(2_999)).await;
        assert_eq!(bench.holders("ended").await, 1, "its owner may be alive");
        assert!(bench.engine.lease(&ended.lease_id).is_ok());

        bench.pass(Duration::from_millis(1)).await;
        engine.await.unwrap().unwrap();
        assert_eq!(bench.holders("ended").await, 0);
        assert_eq!(bench.holders("connected").await, 1);
        assert_eq!(bench.holders("bound").await, 1);
        drop(connection);
    });
}

#[test]
fn a_policy_for_correctness_releases_nothing_that_its_owner_did_not() {
    let bench = ending(Duration::ZERO, OnTerm::Release);
    let mut policy = settings("p", "{backend: {memory: {}}, lease: {ttl: 30s}}");
    // Set the purpose directly, because validation rejects it for the memory backend.
    policy.purpose = pawl_crds::Purpose::Correctness;
    bench.apply(vec![policy]);

    on(&bench, async |bench| {
        let engine = bench.start();
        let plain = bench.grant("plain");

        bench.drain.start();
        turns().await;
        bench.pass(AN_APPLICATION_MAY_LIVE).await;
        engine.await.unwrap().unwrap();

        let told = plain.deadline.remaining(bench.engine.clock().now());
        bench.pass(told).await;
        assert_eq!(bench.holders("plain").await, 1);
        bench.pass_secs(4).await;
        assert_eq!(bench.holders("plain").await, 0, "the hold has expired");
    });
}

#[test]
fn leases_live_on_for_the_grace_of_the_drain() {
    on(&bench(Duration::from_secs(5)), async |bench| {
        let engine = bench.start();
        let quick = bench.grant("quick");
        let slow = bench.grant("slow");
        let mut waiter = bench.begin("slow", wait(9)).unwrap();

        bench.drain.start();
        turns().await;
        assert!(matches!(now(&mut waiter), Some(Err(EngineError::Draining))));
        assert!(matches!(
            bench.begin("c", AcquireOptions::default()),
            Err(EngineError::Draining)
        ));

        bench.pass_secs(4).await;
        bench.engine.release(&quick.lease_id, false).await.unwrap();
        turns().await;
        assert_eq!(
            bench.holders("quick").await,
            0,
            "nothing is retained in a drain"
        );
        assert!(bench.engine.lease(&slow.lease_id).is_ok());
        assert!(!engine.is_finished());

        bench.pass(Duration::from_millis(1_100)).await;
        assert!(engine.is_finished());
        assert!(matches!(
            bench.engine.lease(&slow.lease_id),
            Err(EngineError::Lost {
                reason: LossReason::Draining
            })
        ));
    });
}

#[test]
fn it_ends_as_soon_as_nothing_is_left() {
    on(&bench(Duration::from_hours(1)), async |bench| {
        let engine = bench.start();
        let lease = bench.grant("a").lease_id;

        bench.drain.start();
        turns().await;
        assert!(!engine.is_finished());

        bench.engine.release(&lease, false).await.unwrap();
        turns().await;
        assert!(engine.is_finished());
    });
}

#[test]
fn a_backend_that_does_not_answer_holds_the_end_up_for_five_seconds() {
    on(&bench(Duration::ZERO), async |bench| {
        let engine = bench.start();
        let _held = bench.grant("a");
        bench.script.set_all(&Answer::Silence);

        bench.drain.start();
        bench.pass(AN_APPLICATION_MAY_LIVE).await;
        bench.pass(Duration::from_millis(4_900)).await;
        assert!(!engine.is_finished());
        assert!(bench.script.calls(Operation::Release) > 0);

        bench.pass(Duration::from_millis(200)).await;
        assert!(engine.is_finished());
        engine.await.unwrap().unwrap();
    });
}
