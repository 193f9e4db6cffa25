//! Tests that callers cannot cost a sidecar its leases on a slow server, and that a fast server
//! keeps its throughput (invariant: Bounded resources).

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, future::join_all};
use pawl_lock::{Occurrence, Ttl, backend::BackendProfile, lease::LockMode};

use super::{
    harness::{Harness, ScriptedResponse, key, poll_once, run_tasks, with_harness},
    serial_server::{LatencyPattern, SerialServer},
};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseId, OnceOptions, WaiterHandle},
    metrics::BackendOperation,
};

pub(super) const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s}}";
const STEP: Duration = Duration::from_millis(20);
const STEPS_PER_SECOND: u32 = 50;
const CALLERS: u32 = 200;

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Inspect,
    /// An inspection whose caller leaves after one step.
    ImpatientInspect,
    Cycle,
    /// A cycle whose calls time out after 50 ms.
    ShortCycle,
    /// A cycle on a key that the sidecar already holds for a reader, which needs a new token.
    SharedCycle,
    Run,
}

fn shared() -> AcquireOptions {
    AcquireOptions {
        mode: LockMode::Shared,
        ..AcquireOptions::default()
    }
}

fn run_options() -> AcquireOptions {
    let once = OnceOptions {
        occurrence: Occurrence::try_new("x").unwrap(),
        keep: Some(Duration::from_hours(1)),
    };
    AcquireOptions {
        once: Some(once),
        ..AcquireOptions::default()
    }
}

pub(super) async fn send(
    harness: Harness,
    request: Request,
    number: u32,
) -> Result<(), EngineError> {
    let policy = harness.policy();
    let fresh = key(&format!("new/{number}"));
    let (key, options) = match request {
        Request::Inspect => return harness.engine.inspect(&policy, &fresh).await.map(drop),
        Request::ImpatientInspect => {
            return tokio::select! {
                result = harness.engine.inspect(&policy, &fresh) => result.map(drop),
                () = harness.engine.clock().sleep(STEP) => Ok(()),
            };
        }
        Request::Cycle => (fresh, AcquireOptions::default()),
        Request::ShortCycle => {
            let options = AcquireOptions {
                ttl: Some(Ttl::MIN.as_duration()),
                ..AcquireOptions::default()
            };
            (fresh, options)
        }
        Request::SharedCycle => (key(&format!("held/{}", number % 100)), shared()),
        Request::Run => (fresh, run_options()),
    };

    let lease = harness.engine.acquire(&policy, key, options).await?;
    match request {
        Request::Run => harness.engine.mark_done(&lease.lease_id, None).await,
        _ => harness.release(&lease.lease_id).await,
    }
}

/// Slows the server down, and returns the acquires that then overload it.
pub(super) async fn overload(harness: &Harness) -> Vec<WaiterHandle> {
    slow_down(harness, STEP);
    let acquires = (0..CALLERS).map(|number| {
        let options = AcquireOptions::default();
        harness
            .begin_acquire(&format!("new/{number}"), options)
            .unwrap()
    });
    let acquires = acquires.collect();
    for _ in 0..STEPS_PER_SECOND {
        harness.advance(STEP).await;
    }
    acquires
}

fn slow_down(harness: &Harness, service_time: Duration) -> Arc<SerialServer> {
    let server = SerialServer::new(
        harness.engine.clock(),
        service_time,
        LatencyPattern::default(),
    );
    let response = ScriptedResponse::Serial(Arc::clone(&server));
    harness.script.set_all(&response);
    server
}

pub(super) fn hold(harness: &Harness, count: u32) -> Vec<LeaseId> {
    let hold = |number| harness.acquire_now(&format!("held/{number}"), shared());
    (0..count)
        .map(|number| hold(number).unwrap().lease_id)
        .collect()
}

/// What the callers of a flood have got in its second half.
#[derive(Debug, Default)]
struct Outcomes {
    served: u32,
    refused_at_once: u32,
    failed_later: u32,
    longest_backlog: Duration,
}

/// Lets all callers send a request at the start of each second, for two ttls.
async fn flood(harness: &Harness, server: &SerialServer, request: Request) -> Outcomes {
    let mut outcomes = Outcomes::default();
    let mut pending = Vec::new();

    for second in 0..20 {
        if second == 10 {
            outcomes = Outcomes::default();
        }
        for caller in 0..CALLERS {
            let mut response =
                send(harness.clone(), request, second * CALLERS + caller).boxed_local();
            match poll_once(&mut response) {
                Some(Err(EngineError::Overloaded { .. })) => outcomes.refused_at_once += 1,
                Some(result) => {
                    result.unwrap();
                    outcomes.served += 1;
                }
                None => pending.push(tokio::task::spawn_local(response)),
            }
        }
        for _ in 0..STEPS_PER_SECOND {
            harness.advance(STEP).await;
            outcomes.longest_backlog = outcomes.longest_backlog.max(server.backlog());
        }
        for finished in pending.extract_if(.., |response| response.is_finished()) {
            match finished.await.unwrap() {
                Ok(()) => outcomes.served += 1,
                Err(_) => outcomes.failed_later += 1,
            }
        }
    }
    outcomes
}

/// Floods a server that takes `service_time` for a call, and asserts that the leases survive.
async fn flood_slow_server(
    harness: &Harness,
    lease_count: u32,
    service_time: Duration,
    request: Request,
) -> Outcomes {
    let leases = hold(harness, lease_count);
    let server = slow_down(harness, service_time);

    let outcomes = flood(harness, &server, request).await;
    for lease in &leases {
        let lease = harness.engine.get_lease(lease);
        assert!(lease.is_ok(), "{request:?}: {lease:?}, {outcomes:?}");
    }
    outcomes
}

#[test]
fn a_flood_on_a_slow_server_costs_no_lease_and_the_excess_is_refused() {
    // The server completes 500 calls in the second half, of which 60 are renewals. Some others are
    // the first calls of runs that are refused later.
    for (request, calls_per_request) in [
        (Request::Inspect, 1),
        (Request::Cycle, 2),
        (Request::Run, 5),
    ] {
        with_harness(SPEC, async |harness| {
            let outcomes = flood_slow_server(&harness, 20, STEP, request).await;

            let context = format!("{request:?}: {outcomes:?}");
            assert!(outcomes.served * calls_per_request > 220, "{context}");
            // At most every second burst finds an older one in the queue, and each of the three
            // rounds of renewals can interrupt the saturation.
            assert!(outcomes.refused_at_once >= 2 * CALLERS, "{context}");
            assert!(
                outcomes.longest_backlog < Duration::from_secs(1),
                "{context}"
            );
        });
    }
}

#[test]
fn a_server_that_can_hardly_carry_the_renewals_keeps_its_leases() {
    for request in [Request::Inspect, Request::Cycle] {
        with_harness(SPEC, async |harness| {
            flood_slow_server(&harness, 6, Duration::from_millis(300), request).await;
        });
    }
}

#[test]
fn calls_that_nobody_waits_for_any_more_keep_their_places() {
    for request in [Request::ImpatientInspect, Request::ShortCycle] {
        with_harness(SPEC, async |harness| {
            let outcomes = flood_slow_server(&harness, 5, 4 * STEP, request).await;
            assert!(
                outcomes.longest_backlog < Duration::from_secs(1),
                "{request:?}: {outcomes:?}"
            );
        });
    }
}

#[test]
fn a_steady_stream_of_calls_that_time_out_builds_no_backlog() {
    with_harness(SPEC, async |harness| {
        let server = slow_down(&harness, 4 * STEP);
        for number in 0..10 * STEPS_PER_SECOND {
            tokio::task::spawn_local(send(harness.clone(), Request::ShortCycle, number));
            harness.advance(STEP).await;
            assert!(server.backlog() < Duration::from_secs(1), "{number}");
        }
    });
}

#[test]
fn a_short_ttl_does_not_throttle_a_distant_server() {
    with_harness(SPEC, async |harness| {
        let round_trip = 2 * STEP;
        harness.set_latency(BackendOperation::Inspect, round_trip);
        let options = AcquireOptions {
            ttl: Some(Ttl::MIN.as_duration()),
            ..AcquireOptions::default()
        };
        let _lease = harness.acquire_now("short", options).unwrap();

        assert!(count_round_trips(&harness, round_trip, 1_000).await <= 12);
    });
}

#[test]
fn new_readers_of_held_keys_are_new_work() {
    with_harness(SPEC, async |harness| {
        let outcomes = flood_slow_server(&harness, 100, STEP, Request::SharedCycle).await;
        assert!(outcomes.refused_at_once > 0, "{outcomes:?}");
    });
}

/// Sends `count` requests at once, and returns how many round trips they took.
async fn count_round_trips(harness: &Harness, round_trip: Duration, count: u32) -> u32 {
    let requests = (0..count).map(|number| send(harness.clone(), Request::Inspect, number));
    let responses = tokio::task::spawn_local(join_all(requests));
    run_tasks().await;

    let mut round_trips = 0;
    while !responses.is_finished() {
        harness.advance(round_trip).await;
        round_trips += 1;
    }
    for response in responses.await.unwrap() {
        response.unwrap();
    }
    round_trips
}

#[test]
fn a_distant_server_keeps_its_bursts_and_its_throughput() {
    let round_trip = Duration::from_millis(100);
    let max_calls = u32::try_from(BackendProfile::MEMORY.max_calls).unwrap();

    with_harness(SPEC, async |harness| {
        harness.set_latency(BackendOperation::Inspect, round_trip);
        assert!(count_round_trips(&harness, round_trip, 16 * max_calls).await <= 12);
        assert_eq!(count_round_trips(&harness, round_trip, max_calls).await, 1);

        // After a pause, the first responses confirm that the server is still that fast.
        harness.advance_secs(5).await;
        assert_eq!(count_round_trips(&harness, round_trip, max_calls).await, 2);
    });
}

#[test]
fn a_server_that_has_slowed_down_during_a_pause_gets_no_large_burst() {
    with_harness(SPEC, async |harness| {
        harness.set_latency(BackendOperation::Inspect, STEP);
        count_round_trips(&harness, STEP, 1_000).await;
        harness.advance_secs(1).await;

        let server = slow_down(&harness, 4 * STEP);
        let requests = (0..CALLERS).map(|number| send(harness.clone(), Request::Inspect, number));
        let _responses = tokio::task::spawn_local(join_all(requests));
        for _ in 0..2 * STEPS_PER_SECOND {
            harness.advance(STEP).await;
            assert!(server.backlog() < Duration::from_millis(1_500));
        }
    });
}

#[test]
fn a_frozen_server_gets_few_calls_and_serves_again_at_once() {
    with_harness(SPEC, async |harness| {
        let calls = || harness.script.calls(BackendOperation::Inspect);
        harness.set_latency(BackendOperation::Inspect, STEP);
        count_round_trips(&harness, STEP, 1_000).await;
        harness.advance_secs(1).await;

        let before = calls();
        harness.script.set_all(&ScriptedResponse::Hang);
        for _ in 0..4 {
            let requests =
                (0..CALLERS).map(|number| send(harness.clone(), Request::Inspect, number));
            let responses = tokio::task::spawn_local(join_all(requests));
            run_tasks().await;
            harness.advance_secs(4).await;
            for response in responses.await.unwrap() {
                assert!(
                    matches!(response, Err(EngineError::Backend { .. })),
                    "{response:?}"
                );
            }
        }
        assert!(calls() - before < 25, "{}", calls() - before);

        harness.set_latency(BackendOperation::Inspect, STEP);
        assert!(count_round_trips(&harness, STEP, CALLERS).await <= 3);
    });
}

#[test]
fn a_run_whose_mark_cannot_be_read_does_not_end_as_held() {
    with_harness(SPEC, async |harness| {
        let run = harness.acquire_now("job", run_options()).unwrap();
        harness.engine.mark_done(&run.lease_id, None).await.unwrap();
        let _next_holder = harness.grant("job");

        harness
            .script
            .set(BackendOperation::Mark, ScriptedResponse::Hang);
        let repeated = harness.begin_acquire("job", run_options()).unwrap();
        let result = harness.finish(repeated).await;
        assert!(
            matches!(result, Err(EngineError::Backend { .. })),
            "{result:?}"
        );
    });
}
