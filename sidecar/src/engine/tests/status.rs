//! Tests of the health checks that requests start (invariant: Bounded resources).

use std::time::Duration;

use futures::future::join_all;
use pawl_lock::backend::{Finding, status_reasons};
use tokio::task::{JoinHandle, spawn_local};

use super::harness::{Harness, ScriptedResponse, run_tasks, settings, with_harness};
use crate::{engine::PolicyStatus, metrics::BackendOperation};

/// With this ttl, a check times out only after a minute.
const SPEC: &str = "{backend: {redis: {url: 'redis://cache'}}, lease: {ttl: 5m, maxTtl: 5m}}";
const ROUND_TRIP: Duration = Duration::from_millis(100);

fn check_count(harness: &Harness) -> u64 {
    harness.script.calls(BackendOperation::Check)
}

/// Starts a request for the status of all policies.
async fn request_status(harness: &Harness) -> JoinHandle<Vec<PolicyStatus>> {
    let engine = harness.engine.clone();
    let request = spawn_local(async move {
        let policies = engine.policies_with_status();
        join_all(policies.iter().map(|it| engine.policy_status(it))).await
    });
    run_tasks().await;
    request
}

/// Returns the obstacle of each policy, from a request that must have finished.
async fn obstacles(request: JoinHandle<Vec<PolicyStatus>>) -> Vec<Option<String>> {
    assert!(request.is_finished());
    let statuses = request.await.unwrap().into_iter();
    statuses.map(|status| status.obstacle).collect()
}

/// Serves 16 policies, and lets them be idle for `seconds`.
async fn serve_16_policies(harness: &Harness, seconds: u32) {
    let policies = (0..16).map(|number| settings(&format!("p{number}"), SPEC));
    harness.apply_policies(policies.collect());
    for _ in 0..seconds {
        run_tasks().await;
        harness.jump_clock(Duration::from_secs(1));
    }
    run_tasks().await;
}

#[test]
fn callers_who_leave_share_one_check() {
    with_harness(SPEC, async |harness| {
        harness.advance_secs(2).await;
        harness.set_latency(BackendOperation::Check, Duration::from_secs(2));

        let before = check_count(&harness);
        for _ in 0..25 {
            let request = request_status(&harness).await;
            harness.advance(ROUND_TRIP).await;
            request.abort();
        }
        assert_eq!(check_count(&harness) - before, 1);
    });
}

#[test]
fn only_the_status_reuses_a_check_of_the_last_second() {
    with_harness(SPEC, async |harness| {
        let before = check_count(&harness);
        for _ in 0..35 {
            harness.advance(ROUND_TRIP).await;
            assert_eq!(obstacles(request_status(&harness).await).await, [None]);
        }
        assert_eq!(check_count(&harness) - before, 3);

        let policy = harness.policy();
        harness.engine.current_pause(&policy).await.unwrap();
        assert_eq!(check_count(&harness) - before, 4);
    });
}

#[test]
fn the_status_does_not_reuse_a_pause_that_has_ended() {
    with_harness(SPEC, async |harness| {
        harness.advance_secs(2).await;
        let until = harness.engine.clock().now().saturating_add(ROUND_TRIP);
        let pause = Finding::recovering(status_reasons::RECOVERING, until, "restarted");
        *harness.script.findings.lock().unwrap() = vec![pause];
        assert_ne!(obstacles(request_status(&harness).await).await, [None]);

        harness.script.findings.lock().unwrap().clear();
        harness.advance(ROUND_TRIP).await;
        assert_eq!(obstacles(request_status(&harness).await).await, [None]);
    });
}

#[test]
fn four_policies_are_checked_at_a_time_whether_they_are_connected_or_not() {
    for idle_seconds in [2, 80] {
        with_harness(SPEC, async |harness| {
            serve_16_policies(&harness, idle_seconds).await;
            harness.set_latency(BackendOperation::Check, ROUND_TRIP);

            let before = check_count(&harness);
            let requests = join_all([(); 5].map(|()| request_status(&harness))).await;
            for expected in [4, 8, 12, 16] {
                assert_eq!(check_count(&harness) - before, expected);
                harness.advance(ROUND_TRIP).await;
            }

            for request in requests {
                assert_eq!(obstacles(request).await, vec![None; 16]);
            }
            assert_eq!(check_count(&harness) - before, 16);
        });
    }
}

#[test]
fn the_status_names_the_frozen_servers_within_10_s_and_reports_the_others() {
    with_harness(SPEC, async |harness| {
        serve_16_policies(&harness, 2).await;

        harness.script.set_all(&ScriptedResponse::Hang);
        let request = request_status(&harness).await;
        harness.script.set_all(&ScriptedResponse::Forward);
        harness.advance(Duration::from_millis(9_500)).await;

        let obstacles = Vec::from_iter(obstacles(request).await.into_iter().flatten());
        let expected = "redis at redis://cache has not responded to the health check within 9s";
        assert_eq!(obstacles, [expected; 4]);

        // The checks have not timed out.
        assert!(harness.metric_lines("pawl_backend_errors").is_empty());
    });
}

#[test]
fn a_request_follows_its_policy_when_the_backend_closes() {
    let edited = settings("p", &SPEC.replace("//cache", "//app@cache"));
    let removal = "the policy was removed, and waits for its leases to end".to_owned();

    for (policies, expected) in [(vec![edited], None), (Vec::new(), Some(removal))] {
        with_harness(SPEC, async |harness| {
            harness.advance_secs(2).await;
            harness.script.set_all(&ScriptedResponse::Hang);
            let request = request_status(&harness).await;

            harness.script.set_all(&ScriptedResponse::Forward);
            harness.apply_policies(policies);
            run_tasks().await;
            assert_eq!(obstacles(request).await, [expected]);
        });
    }
}
