//! Tests of when the supervisor checks a backend's health.

use std::time::Duration;

use pawl_lock::backend::{CallOutcome, ErrorCategory, Finding, status_reasons};

use super::harness::{
    Harness, ScriptedResponse, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, retain: 0s}}";
const FAILURE: ScriptedResponse =
    ScriptedResponse::Fail(ErrorCategory::Unavailable, CallOutcome::NotApplied);

fn check_count(harness: &Harness) -> u64 {
    harness.script.calls(BackendOperation::Check)
}

fn is_backend_ready(harness: &Harness) -> bool {
    harness.status()["policies"][0]["conditions"][1]["status"] == "True"
}

/// Starts an acquire of a new key, and lets a second pass.
async fn call_for_a_second(harness: &Harness) {
    let key = format!("k{}", harness.engine.clock().now().as_nanos());
    let _waiter = harness.begin_acquire(&key, AcquireOptions::default());
    // These steps are coarser than those of `advance`, because the tests last for minutes.
    for _ in 0..4 {
        harness.jump_clock(Duration::from_millis(250));
        run_tasks().await;
    }
}

/// Makes a call every second until `condition` holds, and returns how many seconds that took.
async fn seconds_until(harness: &Harness, condition: impl Fn() -> bool) -> u32 {
    for seconds in 0..60 {
        if condition() {
            return seconds;
        }
        call_for_a_second(harness).await;
    }
    panic!("the condition did not hold within a minute");
}

async fn seconds_until_next_check(harness: &Harness) -> u32 {
    let before = check_count(harness);
    seconds_until(harness, || check_count(harness) > before).await
}

async fn count_checks_in_a_minute(harness: &Harness) -> u64 {
    let before = check_count(harness);
    for _ in 0..60 {
        call_for_a_second(harness).await;
    }
    check_count(harness) - before
}

#[test]
fn failed_calls_request_checks_with_a_backoff() {
    with_harness(SPEC, async |harness| {
        harness.script.set(BackendOperation::Acquire, FAILURE);

        let checks = count_checks_in_a_minute(&harness).await;
        assert!((5..=9).contains(&checks), "{checks} checks");
    });
}

#[test]
fn a_slow_check_starts_a_long_backoff() {
    with_harness(SPEC, async |harness| {
        harness.script.set(BackendOperation::Acquire, FAILURE);
        harness.set_latency(BackendOperation::Check, Duration::from_secs(3));

        let checks = count_checks_in_a_minute(&harness).await;
        assert!((2..=5).contains(&checks), "{checks} checks");
    });
}

#[test]
fn successful_calls_request_few_checks_while_all_checks_time_out() {
    with_harness(SPEC, async |harness| {
        harness
            .script
            .set(BackendOperation::Check, ScriptedResponse::Hang);
        count_checks_in_a_minute(&harness).await;

        // Without a backoff there would be ten a minute. The retries are random.
        let mut checks = 0;
        for _ in 0..3 {
            checks += count_checks_in_a_minute(&harness).await;
        }
        assert!(checks <= 22, "{checks} checks");
    });
}

/// The recovery pause on Postgres relies on both times (see the SQL function `lost_until`).
#[test]
fn a_check_runs_every_30_seconds_and_a_failed_one_is_retried_promptly() {
    with_harness(SPEC, async |harness| {
        harness.advance_secs(1).await;
        assert!(seconds_until_next_check(&harness).await <= 30);
        assert_eq!(seconds_until_next_check(&harness).await, 30);

        // The backoff of the requested checks delays neither.
        harness.script.set(BackendOperation::Acquire, FAILURE);
        harness.set_latency(BackendOperation::Check, Duration::from_secs(3));
        seconds_until_next_check(&harness).await;
        harness.script.set_all(&ScriptedResponse::Hang);

        assert!(seconds_until_next_check(&harness).await <= 3 + 30);
        let check_timeout = 5;
        assert!(seconds_until_next_check(&harness).await <= check_timeout + 3);
    });
}

#[test]
fn the_status_of_a_distant_server_follows_an_outage_and_a_recovery() {
    for outage in [FAILURE, ScriptedResponse::Hang] {
        with_harness(SPEC, async |harness| {
            let serve_from_afar = || {
                let clock = harness.engine.clock().clone();
                let round_trip = ScriptedResponse::Slow(clock, Duration::from_millis(300));
                harness.script.set_all(&round_trip);
                harness.set_latency(BackendOperation::Check, Duration::from_secs(2));
            };
            serve_from_afar();
            seconds_until(&harness, || is_backend_ready(&harness)).await;

            // A call times out after 2 s, and a check after 5 s.
            harness.script.set_all(&outage);
            let seconds = seconds_until(&harness, || !is_backend_ready(&harness)).await;
            assert!(seconds <= 8, "{outage:?} was reported after {seconds} s");

            // Let the backoff of the failed checks grow, and end the outage between two of them.
            count_checks_in_a_minute(&harness).await;
            seconds_until_next_check(&harness).await;
            harness.advance_secs(4).await;

            serve_from_afar();
            let seconds = seconds_until(&harness, || is_backend_ready(&harness)).await;
            assert!(seconds <= 5, "the recovery was reported after {seconds} s");
        });
    }
}

#[test]
fn after_a_slow_check_only_a_broken_connection_requests_one_at_once() {
    with_harness(SPEC, async |harness| {
        harness.advance_secs(1).await;
        harness.set_latency(BackendOperation::Check, Duration::from_secs(2));
        seconds_until_next_check(&harness).await;
        harness.advance_secs(3).await;

        harness.script.set_all(&FAILURE);
        for _ in 0..5 {
            call_for_a_second(&harness).await;
        }
        assert!(is_backend_ready(&harness));

        let refused = ScriptedResponse::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);
        harness.script.set_all(&refused);
        call_for_a_second(&harness).await;
        assert!(!is_backend_ready(&harness));
    });
}

#[test]
fn the_status_follows_a_recovery_without_calls() {
    with_harness(SPEC, async |harness| {
        harness.script.set_all(&ScriptedResponse::Hang);
        while check_count(&harness) < 2 {
            harness.advance_secs(1).await;
        }

        // The second check times out after 5 s, and is retried within 4 s.
        harness.script.set_all(&ScriptedResponse::Forward);
        harness.advance_secs(5 + 4 + 1).await;
        assert!(is_backend_ready(&harness));
    });
}

/// Otherwise all sidecars of a server would check it together from then on.
#[test]
fn the_check_after_a_recovery_comes_at_a_random_time() {
    with_harness(SPEC, async |harness| {
        let mut delays = Vec::new();
        for _ in 0..8 {
            harness.script.set_all(&FAILURE);
            seconds_until(&harness, || !is_backend_ready(&harness)).await;
            harness.script.set_all(&ScriptedResponse::Forward);
            seconds_until(&harness, || is_backend_ready(&harness)).await;

            delays.push(seconds_until_next_check(&harness).await);
        }

        delays.sort_unstable();
        assert!(delays[7] - delays[0] > 1, "{delays:?}");
    });
}

/// The scripted backend refuses no call, as a real one would not see these requests.
#[test]
fn behind_independent_servers_existing_holds_serve_no_new_lease() {
    let spec = "{backend: {memory: {}}, lease: {retain: 1m}, acquire: {maxWait: 1m}}";
    with_harness(spec, async |harness| {
        let held = harness.grant("held");
        let mut waiter = harness.begin_acquire("held", wait_secs(60)).unwrap();
        for _ in 0..3 {
            let lease = harness.grant("retained");
            harness.release(&lease.lease_id).await.unwrap();
        }

        let finding =
            Finding::distrusting_holds(status_reasons::INDEPENDENT_SERVERS, "two servers");
        *harness.script.findings.lock().unwrap() = vec![finding];
        harness.advance_secs(31).await;
        assert!(!is_backend_ready(&harness));
        assert_eq!(harness.holder_count("retained").await, 1);

        let request = harness.acquire_now("retained", AcquireOptions::default());
        for result in [Some(request), poll_once(&mut waiter)] {
            let Some(Err(EngineError::Backend { error, .. })) = result else {
                panic!("expected a refusal, got {result:?}");
            };
            assert_eq!(error.category(), ErrorCategory::Unsafe);
            assert_eq!(error.to_string(), "two servers");
        }

        // A check that fails proves nothing.
        let set_check = |response| harness.script.set(BackendOperation::Check, response);
        set_check(ScriptedResponse::Hang);
        harness.advance_secs(45).await;
        let request = harness.begin_acquire("held", wait_secs(60));
        assert!(matches!(request, Err(EngineError::Backend { .. })));

        set_check(ScriptedResponse::Forward);
        harness.script.findings.lock().unwrap().clear();
        harness.advance_secs(45).await;
        harness.grant("retained");
        harness.release(&held.lease_id).await.unwrap();
    });
}

#[test]
fn the_status_reports_a_refused_acquire_that_the_check_does_not_find() {
    with_harness(SPEC, async |harness| {
        let policy = harness.policy();
        let obstacle = async || harness.engine.policy_status(&policy).await.obstacle;
        let forbidden = ScriptedResponse::Fail(ErrorCategory::Config, CallOutcome::NotApplied);
        let full = ScriptedResponse::Fail(ErrorCategory::Full, CallOutcome::NotApplied);

        for (response, is_refused) in [
            (FAILURE, false),
            (forbidden.clone(), true),
            (ScriptedResponse::Forward, false),
            (full, true),
            (FAILURE, false),
            (forbidden, true),
        ] {
            harness.script.set(BackendOperation::Acquire, response);
            call_for_a_second(&harness).await;
            assert_eq!(obstacle().await.is_some(), is_refused);
        }

        // Nobody may send another acquire to a sidecar whose status fails.
        harness.jump_clock(Duration::from_mins(1));
        assert_eq!(obstacle().await, None);
    });
}

/// Returns the reasons that `pawl_backend_finding` has.
fn exported_findings(harness: &Harness) -> Vec<String> {
    let lines = harness.metric_lines("pawl_backend_finding");
    let reason = |line: &String| {
        let labels = line.strip_prefix(r#"pawl_backend_finding{backend="memory",fatal="#)?;
        let (_, reason) = labels.split_once(r#",policy="p",reason=""#)?;
        Some(reason.strip_suffix(r#""} 1"#)?.to_owned())
    };
    lines.iter().map(|line| reason(line).expect(line)).collect()
}

/// Makes the checks find warnings with these reasons.
fn set_warnings(harness: &Harness, reasons: &[&'static str]) {
    let findings = reasons.iter().map(|reason| Finding::warning(reason, ""));
    *harness.script.findings.lock().unwrap() = findings.collect();
}

#[test]
fn the_findings_of_the_last_check_are_exported() {
    with_harness(SPEC, async |harness| {
        assert!(exported_findings(&harness).is_empty());

        set_warnings(&harness, &["NodesDown", "NodesDown", "ReconnectFails"]);
        seconds_until_next_check(&harness).await;
        assert_eq!(exported_findings(&harness), ["NodesDown", "ReconnectFails"]);

        set_warnings(&harness, &["ReconnectFails"]);
        seconds_until_next_check(&harness).await;
        assert_eq!(exported_findings(&harness), ["ReconnectFails"]);

        harness.script.set(BackendOperation::Check, FAILURE);
        seconds_until_next_check(&harness).await;
        assert_eq!(exported_findings(&harness), ["Unreachable"]);

        harness.apply_policies(Vec::new());
        harness.advance_secs(1).await;
        assert!(exported_findings(&harness).is_empty());
    });
}

/// The alert for lasting findings relies on this time.
#[test]
fn the_findings_of_an_idle_policy_are_at_most_11_minutes_old() {
    with_harness(SPEC, async |harness| {
        for reasons in [&["NodesDown"][..], &[], &["LosslessUnsafe"]] {
            set_warnings(&harness, reasons);
            for _ in 0..66 {
                harness.jump_clock(Duration::from_secs(10));
                run_tasks().await;
            }
            assert_eq!(exported_findings(&harness), reasons);
        }
    });
}

/// Its lease may keep it open for weeks, with a login that has been revoked on purpose.
#[test]
fn a_replaced_backend_exports_no_findings() {
    let spec = "{backend: {redis: {url: 'redis://cache'}}, lease: {idle: 1h}}";
    with_harness(spec, async |harness| {
        harness.grant("leader");
        harness.advance_secs(10).await;
        harness.apply_policies(vec![settings("p", &spec.replace("//", "//app@"))]);
        harness.advance_secs(1).await;

        // The old backend's check is the next one.
        set_warnings(&harness, &["ReconnectFails"]);
        seconds_until_next_check(&harness).await;
        assert!(exported_findings(&harness).is_empty());
        seconds_until_next_check(&harness).await;
        assert_eq!(exported_findings(&harness), ["ReconnectFails"]);
    });
}
