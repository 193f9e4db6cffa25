//! Tests of policies that are added, changed and removed while locks are held.

use std::time::Duration;

use pawl_lock::LossReason;

use super::bench::{now, on_bench, settings, turns, wait};
use crate::engine::{AcquireOptions, Applied, EngineError, SWITCH_TIMEOUT};

const MEMORY: &str = "{backend: {memory: {}}}";

/// A different key prefix changes the scope, which counts as a different backend.
const ELSEWHERE: &str = "{backend: {memory: {}}, lease: {ttl: 10s}, keys: {prefix: elsewhere}}";

#[test]
fn new_terms_apply_to_later_grants() {
    on_bench(MEMORY, async |bench| {
        let old = bench.grant("a");

        let shorter =
            "{backend: {memory: {}}, lease: {ttl: 10s, maxHold: 10s}, keys: {allow: [\"b\"]}}";
        assert_eq!(
            bench.apply(vec![settings("p", shorter)]),
            [Applied::Serving]
        );

        assert!(bench.engine.lease(&old.lease_id).is_ok());
        assert!(matches!(
            bench.begin("a", AcquireOptions::default()),
            Err(EngineError::KeyNotAllowed { .. })
        ));

        let new = bench.grant("b");
        bench.pass_secs(11).await;
        assert!(
            bench.engine.lease(&old.lease_id).is_ok(),
            "the lease keeps the old settings"
        );
        assert!(matches!(
            bench.engine.lease(&new.lease_id),
            Err(EngineError::Lost {
                reason: LossReason::MaxHold
            })
        ));
    });
}

#[test]
fn a_removed_policy_is_unknown_at_once_and_its_leases_live_on() {
    on_bench(MEMORY, async |bench| {
        let policy = bench.policy();
        let held = bench.grant("a");
        let retained = bench.grant("b");
        bench
            .engine
            .release(&retained.lease_id, false)
            .await
            .unwrap();
        let mut waiter = bench.begin("a", wait(9)).unwrap();

        bench.apply(vec![]);
        assert!(matches!(
            now(&mut waiter),
            Some(Err(EngineError::UnknownPolicy { .. }))
        ));
        assert!(bench.engine.policy("p").is_err());
        let late = bench
            .engine
            .begin(&policy, super::bench::key("c"), AcquireOptions::default());
        assert!(matches!(late, Err(EngineError::UnknownPolicy { .. })));

        turns().await;
        assert_eq!(bench.holders("b").await, 0);
        bench.pass_secs(20).await;
        assert!(
            bench.engine.lease(&held.lease_id).is_ok(),
            "the lease is still renewed"
        );
        assert_eq!(bench.status()["policies"][0]["state"], "Removed");
        assert!(!bench.metric("pawl_lock").is_empty());

        bench.engine.release(&held.lease_id, false).await.unwrap();
        turns().await;
        assert_eq!(bench.status()["policies"].as_array().unwrap().len(), 0);
        let mut of_policies = bench.metric("pawl_");
        of_policies.retain(|line| line.contains("policy="));
        assert_eq!(
            of_policies,
            Vec::<String>::new(),
            "all series of the policy are removed"
        );
    });
}

#[test]
fn a_restored_policy_keeps_its_leases() {
    on_bench(MEMORY, async |bench| {
        let held = bench.grant("a");

        bench.apply(vec![]);
        assert_eq!(bench.apply(vec![settings("p", MEMORY)]), [Applied::Serving]);

        assert!(bench.engine.lease(&held.lease_id).is_ok());
        bench.engine.release(&held.lease_id, false).await.unwrap();
        bench.grant("a");
    });
}

/// Changing the ttls does not wait for any lease. Active leases keep their ttl, and later grants
/// get the new one.
#[test]
fn a_new_ttl_applies_at_once_beside_running_leases() {
    on_bench(MEMORY, async |bench| {
        let held = bench.grant("a");

        let longer = "{backend: {memory: {}}, lease: {ttl: 25s, maxTtl: 9m}}";
        assert_eq!(bench.apply(vec![settings("p", longer)]), [Applied::Serving]);

        assert!(bench.engine.lease(&held.lease_id).is_ok());
        let new = bench.grant("b");
        assert_eq!(new.ttl.as_duration(), Duration::from_secs(25));
        assert_eq!(held.ttl.as_duration(), Duration::from_secs(10));
    });
}

#[test]
fn a_new_backend_is_used_after_the_old_one_has_drained() {
    on_bench(MEMORY, async |bench| {
        let held = bench.grant("a");
        let mut waiter = bench.begin("a", wait(9)).unwrap();

        assert_eq!(
            bench.apply(vec![settings("p", ELSEWHERE)]),
            [Applied::Switching]
        );

        assert!(matches!(
            now(&mut waiter),
            Some(Err(EngineError::PolicyDraining { .. }))
        ));
        assert!(matches!(
            bench.begin("b", AcquireOptions::default()),
            Err(EngineError::PolicyDraining { .. })
        ));
        assert_eq!(bench.status()["policies"][0]["state"], "Switching");

        bench.pass_secs(20).await;
        assert!(bench.engine.lease(&held.lease_id).is_ok());
        assert_eq!(bench.holders("a").await, 1);

        bench.engine.release(&held.lease_id, false).await.unwrap();
        turns().await;
        assert_eq!(bench.holders("a").await, 0);
        assert_eq!(bench.status()["policies"][0]["state"], "Serving");

        bench.grant("a");
        assert_eq!(
            bench.holders("a").await,
            0,
            "the key is held on the new backend"
        );
        assert_eq!(
            bench.metric("pawl_locks_held"),
            [r#"pawl_locks_held{backend="memory",policy="p"} 1"#]
        );
    });
}

#[test]
fn leases_on_an_old_backend_have_a_minute() {
    on_bench(MEMORY, async |bench| {
        let held = bench.grant("a");
        bench.apply(vec![settings("p", ELSEWHERE)]);

        bench
            .pass(SWITCH_TIMEOUT.saturating_sub(Duration::from_secs(1)))
            .await;
        assert!(bench.engine.lease(&held.lease_id).is_ok());

        bench.pass_secs(2).await;
        let lost = bench.engine.lease(&held.lease_id);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::PolicyRemoved
                })
            ),
            "{lost:?}"
        );

        turns().await;
        assert_eq!(
            bench.holders("a").await,
            1,
            "the reported expiry has not passed"
        );
        bench.pass_secs(9).await;
        assert_eq!(bench.holders("a").await, 0);
        bench.grant("a");
    });
}

#[test]
fn a_change_that_is_taken_back_changes_nothing() {
    on_bench(MEMORY, async |bench| {
        let held = bench.grant("a");
        bench.apply(vec![settings("p", ELSEWHERE)]);
        assert_eq!(bench.apply(vec![settings("p", MEMORY)]), [Applied::Serving]);

        bench.pass(SWITCH_TIMEOUT + Duration::from_secs(1)).await;
        assert!(bench.engine.lease(&held.lease_id).is_ok());
        bench.grant("b");
        assert_eq!(bench.holders("b").await, 1);
    });
}

#[test]
fn a_backend_that_cannot_be_opened_is_refused_or_the_last_good_one_kept() {
    const ZOOKEEPER: &str = "{backend: {zookeeper: {servers: [\"zk:2181\"]}}}";
    on_bench(MEMORY, async |bench| {
        let applied = bench.apply(vec![settings("p", ZOOKEEPER), settings("q", ZOOKEEPER)]);
        let [Applied::Kept(kept), Applied::Refused(refused)] = &applied[..] else {
            panic!("{applied:?}");
        };
        assert_eq!(
            (kept.reason, refused.reason),
            ("SecretMissing", "SecretMissing")
        );

        bench.grant("a");
        let q = bench.engine.policy("q").unwrap();
        let refused = bench
            .engine
            .begin(&q, super::bench::key("a"), AcquireOptions::default());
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

        let status = &bench.status()["policies"][1];
        assert_eq!(
            (&status["name"], &status["state"]),
            (&"q".into(), &"Refused".into())
        );
        assert_eq!(status["backend"], "zookeeper");

        assert_eq!(
            bench.apply(vec![settings("q", MEMORY)]),
            [Applied::Serving],
            "a corrected policy is served"
        );
    });
}

#[test]
fn the_minute_counts_from_the_change_that_stands() {
    on_bench(MEMORY, async |bench| {
        let held = bench.grant("a");
        bench.apply(vec![settings("p", ELSEWHERE)]);
        bench.pass_secs(30).await;

        bench.apply(vec![settings("p", MEMORY)]);
        bench.apply(vec![settings("p", ELSEWHERE)]);

        bench.pass_secs(40).await;
        assert!(bench.engine.lease(&held.lease_id).is_ok());

        bench.pass_secs(25).await;
        assert!(bench.engine.lease(&held.lease_id).is_err());
    });
}
