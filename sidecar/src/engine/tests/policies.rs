//! Tests of policies that are added, changed and removed while locks are held.

use std::time::Duration;

use pawl_lock::{LossReason, lease::LockMode};

use super::harness::{key, poll_once, run_tasks, settings, wait_secs, with_harness};
use crate::engine::{AcquireOptions, ApplyResult, EngineError, WITHDRAWAL_TIMEOUT};

const MEMORY_SPEC: &str = "{backend: {memory: {}}}";

/// A different key prefix changes the scope, which counts as a different backend.
const OTHER_BACKEND_SPEC: &str =
    "{backend: {memory: {}}, lease: {ttl: 10s}, keys: {prefix: elsewhere}}";

#[test]
fn new_settings_apply_to_later_grants() {
    with_harness(MEMORY_SPEC, async |harness| {
        let old = harness.grant("a");

        let shorter =
            "{backend: {memory: {}}, lease: {ttl: 10s, maxHold: 10s}, keys: {allow: [\"b\"]}}";
        assert_eq!(
            harness.apply_policies(vec![settings("p", shorter)]),
            [ApplyResult::Serving]
        );

        assert!(harness.engine.get_lease(&old.lease_id).is_ok());
        assert!(matches!(
            harness.begin_acquire("a", AcquireOptions::default()),
            Err(EngineError::KeyNotAllowed { .. })
        ));

        let new = harness.grant("b");
        harness.advance_secs(11).await;
        assert!(
            harness.engine.get_lease(&old.lease_id).is_ok(),
            "the lease keeps the old settings"
        );
        assert!(matches!(
            harness.engine.get_lease(&new.lease_id),
            Err(EngineError::Lost {
                reason: LossReason::MaxHold,
                ..
            })
        ));
    });
}

#[test]
fn a_removed_policy_is_unknown_immediately_and_its_leases_stay_valid() {
    with_harness(MEMORY_SPEC, async |harness| {
        let policy = harness.policy();
        let held = harness.grant("a");
        let retained = harness.grant("b");
        harness.release(&retained.lease_id).await.unwrap();
        let mut waiter = harness.begin_acquire("a", wait_secs(9)).unwrap();

        harness.apply_policies(vec![]);
        assert!(matches!(
            poll_once(&mut waiter),
            Some(Err(EngineError::UnknownPolicy { .. }))
        ));
        assert!(harness.engine.find_policy("p").is_err());
        let late = harness.engine.begin_acquire(
            &policy,
            super::harness::key("c"),
            AcquireOptions::default(),
        );
        assert!(matches!(late, Err(EngineError::UnknownPolicy { .. })));

        run_tasks().await;
        assert_eq!(harness.holder_count("b").await, 0);
        harness.advance_secs(20).await;
        assert!(
            harness.engine.get_lease(&held.lease_id).is_ok(),
            "the lease is still renewed"
        );
        assert_eq!(harness.status()["policies"][0]["state"], "Removed");
        assert!(!harness.metric_lines("pawl_lock").is_empty());

        harness.release(&held.lease_id).await.unwrap();
        run_tasks().await;
        assert_eq!(harness.status()["policies"].as_array().unwrap().len(), 0);
        let mut policy_series = harness.metric_lines("pawl_");
        policy_series.retain(|line| line.contains("policy="));
        assert_eq!(
            policy_series,
            Vec::<String>::new(),
            "all series of the policy are removed"
        );
    });
}

#[test]
fn a_restored_policy_keeps_its_leases() {
    with_harness(MEMORY_SPEC, async |harness| {
        let held = harness.grant("a");

        harness.apply_policies(vec![]);
        assert_eq!(
            harness.apply_policies(vec![settings("p", MEMORY_SPEC)]),
            [ApplyResult::Serving]
        );

        assert!(harness.engine.get_lease(&held.lease_id).is_ok());
        harness.release(&held.lease_id).await.unwrap();
        harness.grant("a");
    });
}

/// Changing the ttls does not wait for any lease. Active leases keep their ttl, and later grants
/// get the new one.
#[test]
fn a_new_ttl_applies_without_waiting_for_active_leases() {
    with_harness(MEMORY_SPEC, async |harness| {
        let held = harness.grant("a");

        let longer = "{backend: {memory: {}}, lease: {ttl: 25s, maxTtl: 9m}}";
        assert_eq!(
            harness.apply_policies(vec![settings("p", longer)]),
            [ApplyResult::Serving]
        );

        assert!(harness.engine.get_lease(&held.lease_id).is_ok());
        let new = harness.grant("b");
        assert_eq!(new.ttl.as_duration(), Duration::from_secs(25));
        assert_eq!(held.ttl.as_duration(), Duration::from_secs(10));
    });
}

#[test]
fn a_policy_gets_to_another_location_only_after_it_has_drained() {
    with_harness(MEMORY_SPEC, async |harness| {
        let apply_move = || harness.apply_policies(vec![settings("p", OTHER_BACKEND_SPEC)]);
        let policy = harness.policy();
        let held = harness.grant("a");
        let mut waiter = harness.begin_acquire("a", wait_secs(9)).unwrap();
        assert!(matches!(apply_move()[..], [ApplyResult::KeptPrevious(_)]));

        harness.withdraw();
        assert!(matches!(
            poll_once(&mut waiter),
            Some(Err(EngineError::PolicyDraining { .. }))
        ));
        assert!(matches!(
            harness
                .engine
                .begin_acquire(&policy, key("b"), AcquireOptions::default()),
            Err(EngineError::PolicyDraining { .. })
        ));

        harness.advance_secs(20).await;
        assert!(matches!(apply_move()[..], [ApplyResult::KeptPrevious(_)]));
        assert_eq!(harness.holder_count("a").await, 1);

        harness.release(&held.lease_id).await.unwrap();
        run_tasks().await;
        assert_eq!(apply_move(), [ApplyResult::Serving]);

        harness.grant("a");
        assert_eq!(
            harness.holder_count("a").await,
            0,
            "the key is held on the new backend"
        );
        assert_eq!(
            harness.metric_lines("pawl_locks_held"),
            [r#"pawl_locks_held{backend="memory",policy="p"} 1"#]
        );
    });
}

#[test]
fn the_leases_of_a_withdrawn_policy_are_revoked_after_the_timeout() {
    with_harness(MEMORY_SPEC, async |harness| {
        let held = harness.grant("a");
        harness.withdraw();

        harness
            .advance(WITHDRAWAL_TIMEOUT.saturating_sub(Duration::from_secs(1)))
            .await;
        assert!(harness.engine.get_lease(&held.lease_id).is_ok());

        harness.advance_secs(2).await;
        let lost = harness.engine.get_lease(&held.lease_id);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::PolicyRemoved,
                    ..
                })
            ),
            "{lost:?}"
        );

        run_tasks().await;
        assert_eq!(
            harness.holder_count("a").await,
            1,
            "the reported expiry has not passed"
        );
        harness.advance_secs(9).await;
        assert_eq!(harness.holder_count("a").await, 0);
    });
}

#[test]
fn an_open_error_refuses_a_new_policy_and_no_other() {
    const ZOOKEEPER_SPEC: &str = "{backend: {zookeeper: {servers: [\"zk:2181\"]}}}";
    with_harness(MEMORY_SPEC, async |harness| {
        let applied = harness.apply_policies(vec![
            settings("p", MEMORY_SPEC),
            settings("q", ZOOKEEPER_SPEC),
        ]);
        let [ApplyResult::Serving, ApplyResult::Refused(refused)] = &applied[..] else {
            panic!("{applied:?}");
        };
        assert_eq!(refused.reason, "SecretMissing");

        harness.grant("a");
        let q = harness.engine.find_policy("q").unwrap();
        let refused =
            harness
                .engine
                .begin_acquire(&q, super::harness::key("a"), AcquireOptions::default());
        assert!(
            matches!(
                refused,
                Err(EngineError::PolicyRefused {
                    reason: "SecretMissing",
                    ..
                })
            ),
            "{refused:?}"
        );

        let status = &harness.status()["policies"][1];
        assert_eq!(
            (&status["name"], &status["state"]),
            (&"q".into(), &"Refused".into())
        );
        assert_eq!(status["backend"], "zookeeper");

        assert_eq!(
            harness.apply_policies(vec![settings("q", MEMORY_SPEC)]),
            [ApplyResult::Serving],
            "a corrected policy is served"
        );
    });
}

#[test]
fn the_timeout_restarts_after_a_withdrawal_that_was_undone() {
    with_harness(MEMORY_SPEC, async |harness| {
        let held = harness.grant("a");
        harness.withdraw();
        harness.advance_secs(30).await;

        harness.apply_policies(vec![settings("p", MEMORY_SPEC)]);
        harness.withdraw();

        // The first timeout would have expired by now, but not the second.
        harness.advance_secs(40).await;
        assert!(harness.engine.get_lease(&held.lease_id).is_ok());

        harness.advance_secs(25).await;
        assert!(harness.engine.get_lease(&held.lease_id).is_err());
    });
}

/// The `memory` backend responds at once, so a slot that retried without a pause would never yield.
#[test]
fn a_try_lock_and_a_waiter_in_the_other_mode_do_not_hang_the_engine() {
    let spec = "{backend: {memory: {}}, keys: {prefix: common}}";
    with_harness(spec, async |harness| {
        harness.apply_policies(vec![settings("p", spec), settings("q", spec)]);
        let other = harness.engine.find_policy("q").unwrap();
        let acquire = harness.engine.acquire(&other, key("a"), wait_secs(0));
        let held = acquire.await.unwrap();

        let shared = AcquireOptions {
            mode: LockMode::Shared,
            ..wait_secs(9)
        };
        let try_lock = harness.begin_acquire("a", wait_secs(0)).unwrap();
        let waiter = harness.begin_acquire("a", shared).unwrap();
        harness.advance_secs(1).await;
        assert!(harness.finish(try_lock).await.unwrap_err().is_busy());

        harness.release(&held.lease_id).await.unwrap();
        harness.finish(waiter).await.unwrap();
    });
}
