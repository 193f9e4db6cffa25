//! Tests of what a person on call needs: the record of losses, the overview, and breaking a lease.

use std::time::Duration;

use pawl_lock::{
    FencingToken, LossReason,
    backend::{CallOutcome, ErrorCategory},
    breaks::BrokenLease,
};

use super::harness::{
    Harness, ScriptedResponse, key, poll_once, settings, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseInfo, MAX_LISTED, SignOfLife},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s}, keys: {maxHeld: 2000}}";

fn token(lease: &LeaseInfo) -> FencingToken {
    lease.grants[0].token
}

fn break_lease(
    harness: &Harness,
    name: &str,
    token: FencingToken,
) -> Result<BrokenLease, EngineError> {
    let engine = &harness.engine;
    engine.break_lease(&harness.policy(), &key(name), token, "it hangs")
}

/// Returns the value of the only series of a metric whose line contains `label`.
fn metric(harness: &Harness, name: &str, label: &str) -> f64 {
    let lines = harness.metric_lines(name);
    let line = lines.iter().find(|line| line.contains(label)).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[track_caller]
fn assert_counted_once(harness: &Harness, error: &EngineError, expected: LossReason) {
    assert!(
        matches!(error, EngineError::Lost { reason, .. } if *reason == expected),
        "{error:?}"
    );
    let count = metric(harness, "pawl_leases_lost_total", expected.as_str());
    assert_eq!(count.to_string(), "1");
    let status = harness.status();
    assert_eq!(status["policies"][0]["losses"][expected.as_str()], 1);
}

#[test]
fn a_lease_that_is_given_up_counts_as_lost_with_its_cause_and_frees_its_key() {
    with_harness(SPEC, async |harness| {
        let healthy = harness.grant("healthy").lease_id;
        let error = harness.engine.give_up(&healthy);
        assert_counted_once(&harness, &error, LossReason::GivenUp);
        let repeated = harness.engine.give_up(&healthy);
        assert_counted_once(&harness, &repeated, LossReason::GivenUp);
        harness.grant("healthy");

        let options = AcquireOptions {
            max_hold: Some(Duration::from_secs(20)),
            ..AcquireOptions::default()
        };
        let limited = harness.acquire_now("limited", options).unwrap().lease_id;
        harness.advance_secs(19).await;
        let error = harness.engine.give_up(&limited);
        assert_counted_once(&harness, &error, LossReason::MaxHold);

        let failing = harness.grant("failing").lease_id;
        let failure = ScriptedResponse::Fail(ErrorCategory::Timeout, CallOutcome::Unknown);
        harness.script.set(BackendOperation::Renew, failure);
        harness.advance_secs(4).await;
        let error = harness.engine.give_up(&failing);
        assert_counted_once(&harness, &error, LossReason::Expired);
    });
}

#[test]
fn a_broken_lease_keeps_its_key_closed_until_its_reported_expiry_even_on_a_stream() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s, lockDelay: 3s}}";
    with_harness(spec, async |harness| {
        let lease = harness.grant_on_stream("a");
        let mut next = harness.begin_acquire("a", wait_secs(30)).unwrap();

        let broken = break_lease(&harness, "a", token(&lease)).unwrap();

        let expires_in = lease.deadline.remaining(harness.engine.clock().now());
        assert_eq!(broken.free_in, expires_in + Duration::from_secs(3));
        let error = harness.engine.get_lease(&lease.lease_id).unwrap_err();
        assert_counted_once(&harness, &error, LossReason::Broken);

        harness.advance_secs(12).await;
        assert!(poll_once(&mut next).is_none());
        harness.advance_secs(1).await;
        assert!(token(&poll_once(&mut next).unwrap().unwrap()) > token(&lease));
    });
}

#[test]
fn the_owner_of_a_broken_lease_frees_the_key_by_releasing_it() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a");
        let mut next = harness.begin_acquire("a", wait_secs(30)).unwrap();
        break_lease(&harness, "a", token(&lease)).unwrap();

        harness.release(&lease.lease_id).await.unwrap_err();

        harness.advance(Duration::from_millis(100)).await;
        poll_once(&mut next).unwrap().unwrap();
    });
}

#[test]
fn a_break_never_hits_the_next_holder() {
    with_harness(SPEC, async |harness| {
        let first = harness.grant("a");
        harness.release(&first.lease_id).await.unwrap();
        let result = break_lease(&harness, "a", token(&first));
        assert!(matches!(result, Err(EngineError::NoLease { .. })));

        let second = harness.grant("a");
        let result = break_lease(&harness, "a", token(&first));
        assert!(matches!(result, Err(EngineError::OtherLease { .. })));
        harness.engine.get_lease(&second.lease_id).unwrap();
    });
}

#[test]
fn a_long_overview_yields_and_a_key_finds_what_it_leaves_out() {
    with_harness("{backend: {memory: {}}}", async |harness| {
        let (engine, policy) = (&harness.engine, harness.policy());
        for number in 0..2_500 {
            harness.grant(&format!("old/{number}"));
        }
        harness.advance_secs(1).await;
        for name in ["young", "young~1", "younger"] {
            harness.grant(name);
        }

        let mut overview = Box::pin(engine.overview(&policy, None));
        assert!(poll_once(&mut overview).is_none());
        let view = overview.await;
        assert_eq!((view.leases.len(), view.lease_count), (1_000, 2_503));
        assert!(view.leases.iter().all(|it| it.held_for.as_secs() == 1));

        // The list of one key does not visit the others, so it needs a single turn.
        let young = key("young");
        let view = poll_once(&mut Box::pin(engine.overview(&policy, Some(&young)))).unwrap();
        let keys: Vec<_> = view.leases.iter().map(|it| it.key.as_str()).collect();
        assert_eq!((keys, view.lease_count), (vec!["young", "young~1"], 2));
    });
}

#[test]
fn the_overview_and_the_gauges_show_the_oldest_lease_and_waiter() {
    with_harness(SPEC, async |harness| {
        // This key sorts after all others, so a limit by name would cut it off.
        harness.grant("z");
        harness.advance_secs(5).await;
        let _waiter = harness.begin_acquire("z", wait_secs(30)).unwrap();
        for number in 0..MAX_LISTED {
            harness.grant(&format!("k{number}"));
        }
        harness.advance_secs(6).await;

        let view = harness.engine.overview(&harness.policy(), None).await;
        assert_eq!(view.leases.len(), MAX_LISTED);
        let keys = [&view.leases[0].key, &view.keys[0].key, &view.waiters[0].key];
        assert_eq!(keys, [&key("z"); 3]);
        let ago = Duration::from_secs(11);
        assert_eq!(view.leases[0].sign_of_life, SignOfLife::Call { ago });
        assert_eq!(view.waiters[0].waited, Duration::from_secs(6));

        // The gauges are up to five seconds old.
        let lease_age = metric(&harness, "pawl_oldest_lease_age_seconds", "memory");
        let waiter_age = metric(&harness, "pawl_oldest_waiter_age_seconds", "memory");
        assert!((6.0..=11.0).contains(&lease_age), "{lease_age}");
        assert!((lease_age - waiter_age - 5.0).abs() < 0.001, "{waiter_age}");
    });
}

#[test]
fn one_scan_of_the_leases_updates_the_gauges_of_all_policies() {
    for count in [3, 30] {
        with_harness(SPEC, async |harness| {
            let engine = &harness.engine;
            let names: Vec<String> = (0..count).map(|number| format!("p{number}")).collect();
            harness.apply_policies(names.iter().map(|name| settings(name, SPEC)).collect());

            // The first policy has no lease.
            for name in &names[1..] {
                let policy = engine.find_policy(name).unwrap();
                let acquire = engine.begin_acquire(&policy, key("k"), AcquireOptions::default());
                harness.finish(acquire.unwrap()).await.unwrap();
            }

            let before = engine.state().leases.scans.get();
            harness.advance_secs(10).await;
            assert_eq!(engine.state().leases.scans.get() - before, 2);

            let mut ages = harness.metric_lines("pawl_oldest_lease_age_seconds");
            ages.retain(|line| line.ends_with(" 0"));
            assert!(
                matches!(&ages[..], [it] if it.contains(r#""p0""#)),
                "{ages:?}"
            );
        });
    }
}

#[test]
fn a_waiter_is_slow_after_half_of_its_wait_and_a_standby_never() {
    with_harness(SPEC, async |harness| {
        harness.grant("k");
        let mut unlimited = wait_secs(0);
        unlimited.wait = Some(Duration::MAX);
        unlimited.is_attached = true;
        let _standby = harness.begin_acquire("k", unlimited).unwrap();
        let _job = harness.begin_acquire("k", wait_secs(30)).unwrap();

        for expected in [0.0, 1.0, 0.0] {
            harness.advance_secs(13).await;
            let slow = metric(&harness, "pawl_lock_slow_waiters", "memory");
            assert!((slow - expected).abs() < 0.5, "{slow}, not {expected}");
        }
        assert!(metric(&harness, "pawl_lock_waiters", "memory") > 0.5);
    });
}
