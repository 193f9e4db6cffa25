//! Tests of the drain that follows SIGTERM.

use std::time::Duration;

use pawl_lock::LossReason;

use super::harness::{Harness, ScriptedResponse, poll_once, run_tasks, settings, wait_secs};
use crate::{
    engine::{AcquireOptions, EngineError, EngineLimits, LeaseEvent},
    metrics::BackendOperation,
};

/// The default time between the `lost` event and the release.
const NOTICE: Duration = Duration::from_millis(100);

fn harness_with_grace(grace: Duration) -> Harness {
    let harness = Harness::new(EngineLimits::default());
    harness.set_shutdown_options(grace);
    harness.apply_policies(vec![settings(
        "p",
        "{backend: {memory: {}}, lease: {ttl: 30s}}",
    )]);
    harness
}

/// Runs a test without starting the engine, so that the test can start it and wait for it to exit.
fn run_unstarted<T: Future<Output = ()>>(harness: &Harness, test: impl FnOnce(Harness) -> T) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(test(harness.clone())));
}

#[test]
fn a_drain_releases_every_hold_and_fails_every_waiter() {
    run_unstarted(&harness_with_grace(Duration::ZERO), async |harness| {
        let engine = harness.start_engine();
        let held = harness.grant_on_stream("a");
        let mut events = harness.engine.subscribe(&held.lease_id).unwrap();
        let retained = harness.grant("b");
        harness.release(&retained.lease_id).await.unwrap();
        let mut waiter = harness.begin_acquire("a", wait_secs(9)).unwrap();
        run_tasks().await;

        harness.drain.start();
        run_tasks().await;
        assert!(matches!(
            poll_once(&mut waiter),
            Some(Err(EngineError::Draining))
        ));
        assert!(matches!(
            harness.begin_acquire("c", AcquireOptions::default()),
            Err(EngineError::Draining)
        ));

        harness.advance(NOTICE).await;
        engine.await.unwrap().unwrap();
        let reason = LossReason::Draining;
        assert_eq!(events.next().await, Some(LeaseEvent::Lost { reason }));
        let result = harness.release(&held.lease_id).await;
        assert!(
            matches!(
                result,
                Err(EngineError::Lost {
                    reason: LossReason::Draining,
                    ..
                })
            ),
            "{result:?}"
        );

        assert_eq!(
            harness.holder_count("a").await + harness.holder_count("b").await,
            0
        );
        assert!(!harness.readiness.is_ready());
        assert_eq!(harness.status()["isDraining"], true);
    });
}

#[test]
fn a_lapsing_lease_is_valid_until_its_reported_expiry_unless_it_has_a_stream() {
    run_unstarted(&harness_with_grace(Duration::ZERO), async |harness| {
        let engine = harness.start_engine();
        let plain = harness.grant("plain");
        let streamed = harness.grant_on_stream("streamed");
        let mut events = harness.engine.subscribe(&streamed.lease_id).unwrap();
        let retained = harness.grant("retained").lease_id;
        harness.release(&retained).await.unwrap();

        harness.drain.start();
        run_tasks().await;
        let reason = LossReason::Draining;
        assert_eq!(events.next().await, Some(LeaseEvent::Lost { reason }));
        assert_eq!(
            harness.holder_count("streamed").await,
            1,
            "the owner gets a moment to read the event"
        );

        harness.advance(Duration::from_millis(110)).await;
        engine.await.unwrap().unwrap();
        assert_eq!(harness.holder_count("streamed").await, 0);
        assert_eq!(harness.holder_count("retained").await, 0);
        assert_eq!(harness.holder_count("plain").await, 1);

        let until_expiry = plain.deadline.remaining(harness.engine.clock().now());
        harness.advance(until_expiry).await;
        assert_eq!(
            harness.holder_count("plain").await,
            1,
            "the key stays held until the reported expiry"
        );
        harness.advance(Duration::from_secs(1)).await;
        assert_eq!(harness.holder_count("plain").await, 0);
    });
}

/// The ttl is a minute, so a key that was left to expire stays held until the end of the test.
#[test]
fn the_drain_waits_for_a_notice_or_the_release_but_not_for_ever() {
    // The notice, whether the owner releases its lost lease, when the engine stops, and how many
    // holders the key has then. Times are in seconds.
    for (notice, releases, stops_at, holders) in
        [(8, false, 8, 0), (200, true, 7, 0), (200, false, 35, 1)]
    {
        let harness = harness_with_grace(Duration::ZERO);
        run_unstarted(&harness, async |harness| {
            let engine = harness.start_engine();
            let options = AcquireOptions {
                ttl: Some(Duration::from_mins(1)),
                is_attached: true,
                ..AcquireOptions::default()
            };
            let lease = harness.acquire_now("a", options).unwrap().lease_id;
            harness
                .engine
                .extend_notice(&lease, Duration::from_secs(notice));

            harness.drain.start();
            run_tasks().await;
            // This is what the stream does after it has sent `lost`.
            harness.engine.release_now(&lease);

            harness.advance_secs(stops_at - 1).await;
            assert_eq!(harness.holder_count("a").await, 1);
            assert!(!engine.is_finished());

            harness.advance_secs(1).await;
            if releases {
                let result = harness.release(&lease).await;
                assert!(matches!(result, Err(EngineError::Lost { .. })));
                run_tasks().await;
            }
            assert!(engine.is_finished(), "{notice} s, {releases}");
            assert_eq!(harness.holder_count("a").await, holders);
        });
    }
}

#[test]
fn leases_stay_valid_during_the_grace_period() {
    run_unstarted(
        &harness_with_grace(Duration::from_secs(5)),
        async |harness| {
            let engine = harness.start_engine();
            let quick = harness.grant("quick");
            let slow = harness.grant("slow");
            let mut waiter = harness.begin_acquire("slow", wait_secs(9)).unwrap();

            harness.drain.start();
            run_tasks().await;
            assert!(matches!(
                poll_once(&mut waiter),
                Some(Err(EngineError::Draining))
            ));
            assert!(matches!(
                harness.begin_acquire("c", AcquireOptions::default()),
                Err(EngineError::Draining)
            ));

            harness.advance_secs(4).await;
            harness.release(&quick.lease_id).await.unwrap();
            run_tasks().await;
            assert_eq!(
                harness.holder_count("quick").await,
                0,
                "nothing is retained in a drain"
            );
            assert!(harness.engine.get_lease(&slow.lease_id).is_ok());
            assert!(!engine.is_finished());

            harness.advance(Duration::from_millis(1_100)).await;
            assert!(engine.is_finished());
            assert!(matches!(
                harness.engine.get_lease(&slow.lease_id),
                Err(EngineError::Lost {
                    reason: LossReason::Draining,
                    ..
                })
            ));
        },
    );
}

#[test]
fn the_engine_exits_as_soon_as_the_last_lease_is_released() {
    run_unstarted(
        &harness_with_grace(Duration::from_hours(1)),
        async |harness| {
            let engine = harness.start_engine();
            let lease = harness.grant("a").lease_id;

            harness.drain.start();
            run_tasks().await;
            assert!(!engine.is_finished());

            harness.release(&lease).await.unwrap();
            run_tasks().await;
            assert!(engine.is_finished());
        },
    );
}

#[test]
fn an_unresponsive_backend_delays_the_exit_by_five_seconds() {
    run_unstarted(&harness_with_grace(Duration::ZERO), async |harness| {
        let engine = harness.start_engine();
        let _held = harness.grant_on_stream("a");
        harness.script.set_all(&ScriptedResponse::Hang);

        harness.drain.start();
        run_tasks().await;
        harness.advance(NOTICE).await;
        harness.advance(Duration::from_millis(4_900)).await;
        assert!(!engine.is_finished());
        assert!(harness.script.calls(BackendOperation::Release) > 0);

        harness.advance(Duration::from_millis(200)).await;
        assert!(engine.is_finished());
        engine.await.unwrap().unwrap();
    });
}
