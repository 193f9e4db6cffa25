//! Tests of limits, and of requests that are rejected before they reach a slot.

use std::time::Duration;

use super::harness::{Harness, key, poll_once, run_tasks, settings, wait_secs, with_harness};
use crate::engine::{AcquireOptions, EngineError, EngineLimits, FieldError, LimitKind};

fn reached_limit(error: EngineError) -> (LimitKind, usize) {
    match error {
        EngineError::LimitReached { limit, max, .. } => (limit, max),
        other => panic!("{other}"),
    }
}

#[test]
fn held_keys_are_bounded_and_retained_holds_are_evicted() {
    with_harness(
        "{backend: {memory: {}}, keys: {maxHeld: 2}}",
        async |harness| {
            // Use the key once, because a hold is retained only from the second use of its key.
            let used = harness.grant("a").lease_id;
            harness.release(&used).await.unwrap();
            let first = harness.grant("a");
            let _second = harness.grant("b");

            let refused = harness
                .acquire_now("c", AcquireOptions::default())
                .unwrap_err();
            assert_eq!(reached_limit(refused), (LimitKind::MaxHeld, 2));
            assert!(matches!(
                harness.acquire_now("a", AcquireOptions::default()),
                Err(EngineError::Held { .. })
            ));

            harness.release(&first.lease_id).await.unwrap();
            assert_eq!(harness.holder_count("a").await, 1, "the hold is retained");

            harness.grant("c");
            run_tasks().await;
            assert_eq!(harness.holder_count("a").await, 0, "the hold was evicted");
            assert_eq!(harness.slot_count(), 2);
        },
    );
}

#[test]
fn waiters_are_bounded_by_the_policy() {
    with_harness(
        "{backend: {memory: {}}, keys: {maxWaiters: 2}}",
        async |harness| {
            let _held = harness.grant("a");
            let first = harness.begin_acquire("a", wait_secs(9)).unwrap();
            let _second = harness.begin_acquire("a", wait_secs(9)).unwrap();

            let refused = harness.begin_acquire("a", wait_secs(9)).unwrap_err();
            assert_eq!(reached_limit(refused), (LimitKind::MaxWaiters, 2));

            drop(first);
            assert!(harness.begin_acquire("a", wait_secs(9)).is_ok());

            let results = harness.metric_lines("pawl_lock_acquires_total");
            let line = |result: &str, count: u64| {
                format!(
                    r#"pawl_lock_acquires_total{{backend="memory",policy="p",result="{result}"}} {count}"#
                )
            };
            for line in [line("limit", 1), line("cancelled", 2), line("granted", 1)] {
                assert!(results.contains(&line), "{line} in {results:?}");
            }
        },
    );
}

#[test]
fn the_sidecar_enforces_its_own_limits() {
    let harness = Harness::new(EngineLimits {
        keys: 3,
        leases: 2,
        waiters: 1,
    });
    harness.apply_policies(vec![settings("p", "{backend: {memory: {}}}")]);

    harness.run(async |harness| {
        let _first = harness.grant("a");
        let second = harness.grant("b");
        let refused = harness
            .acquire_now("c", AcquireOptions::default())
            .unwrap_err();
        assert_eq!(reached_limit(refused), (LimitKind::Leases, 2));

        harness.engine.release_now(&second.lease_id);
        let _waiting = harness.begin_acquire("a", wait_secs(9)).unwrap();
        let refused = harness
            .acquire_now("c", AcquireOptions::default())
            .unwrap_err();
        assert_eq!(reached_limit(refused), (LimitKind::Waiters, 1));
    });
}

/// The engine's memory use depends on its limits, not on the number of keys that it has seen.
#[test]
fn short_lived_keys_do_not_leak_memory() {
    let harness = Harness::new(EngineLimits {
        keys: 50,
        ..EngineLimits::default()
    });
    harness.apply_policies(vec![settings(
        "p",
        "{backend: {memory: {}}, keys: {maxHeld: 20}}",
    )]);
    harness.run(async |harness| {
        let mut seen = 0;
        let mut sizes_after = |keys: usize| {
            for n in seen..seen + keys {
                let granted = harness.grant(&format!("k/{n}"));
                harness.engine.release_now(&granted.lease_id);
                assert!(harness.slot_count() <= 20);
            }
            seen += keys;
            collection_sizes(&harness)
        };

        // Release more keys than the engine can remember, so that every collection reaches its
        // maximum size.
        let first = sizes_after(10_000);
        for _ in 0..3 {
            assert_eq!(sizes_after(5_000), first);
        }

        harness.advance_secs(12).await;
        assert_eq!(harness.slot_count(), 0);
        let state = harness.engine.state();
        let remaining = (
            state.timers.len(),
            state.slots.holder_count(),
            state.calls.len(),
        );
        assert_eq!(remaining, (0, 0, 0));
    });
}

/// Returns the size of every collection that could grow, including the number of metric series.
fn collection_sizes(harness: &Harness) -> Vec<usize> {
    let families = harness.registry.gather();
    let series = families.iter().map(|family| family.get_metric().len());
    let backend = harness.policy().backend().unwrap();
    let state = harness.engine.state();
    let slots = backend.slots.by_key.borrow();
    let spare = backend.slots.spare.borrow();

    let others = [
        series.sum(),
        state.timers.len(),
        // The capacity of a well-filled hash map varies with its random seed.
        slots.len(),
        spare.capacity(),
    ];
    [
        state.waiters.capacities(),
        state.leases.capacities(),
        state.slots.capacities(),
        others.to_vec(),
    ]
    .concat()
}

#[test]
fn the_policy_bounds_the_options_of_an_acquire() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 1s, maxTtl: 5s, maxHold: 8s}, acquire: {wait: 1s, maxWait: 3s}}";
    with_harness(spec, async |harness| {
        let seconds = Duration::from_secs;
        let problem = |options: AcquireOptions| match harness.begin_acquire("a", options) {
            Err(EngineError::Invalid { field, problem }) => (field, problem),
            other => panic!("{other:?}"),
        };
        let ttl = |ttl| AcquireOptions {
            ttl: Some(ttl),
            ..AcquireOptions::default()
        };
        let above = |limit, max| FieldError::AbovePolicyLimit { max, limit };

        let max = seconds(5);
        assert_eq!(
            problem(ttl(seconds(6))),
            ("ttl", above("lease.maxTtl", max))
        );
        assert_eq!(
            problem(ttl(Duration::MAX)),
            ("ttl", above("lease.maxTtl", max))
        );

        let min = Duration::from_millis(100);
        assert_eq!(
            problem(ttl(Duration::ZERO)),
            ("ttl", FieldError::TooShort { min })
        );

        let max = seconds(3);
        assert_eq!(
            problem(wait_secs(4)),
            ("wait", above("acquire.maxWait", max))
        );

        let max_hold = |hold| AcquireOptions {
            max_hold: Some(hold),
            ..AcquireOptions::default()
        };
        let max = seconds(8);
        assert_eq!(
            problem(max_hold(seconds(9))),
            ("maxHold", above("lease.maxHold", max))
        );
        assert_eq!(
            problem(max_hold(Duration::ZERO)),
            ("maxHold", FieldError::TooShort { min })
        );

        let granted = harness.acquire_now("a", ttl(seconds(5))).unwrap();
        assert_eq!(granted.ttl.as_millis(), 5_000);
        assert_eq!(harness.slot_count(), 1);
    });
}

#[test]
fn keys_outside_of_the_policy_are_refused_with_its_patterns() {
    with_harness(
        "{backend: {memory: {}}, keys: {allow: [\"a/*\", \"b/**\"]}}",
        async |harness| {
            let refused = harness
                .begin_acquire("c", AcquireOptions::default())
                .unwrap_err();
            let EngineError::KeyNotAllowed { allowed, .. } = &refused else {
                panic!("{refused}");
            };
            assert_eq!(allowed, &["a/*", "b/**"]);

            let policy = harness.policy();
            assert!(harness.engine.inspect(&policy, &key("c")).await.is_err());

            harness.grant("b/1/2");
        },
    );
}

#[test]
fn the_only_policy_needs_no_name() {
    with_harness("{backend: {memory: {}}}", async |harness| {
        let find = |text: &'static str| harness.engine.find_policy(text);
        assert_eq!(find("-").unwrap().name().as_str(), "p");
        assert_eq!(find("p").unwrap().name().as_str(), "p");

        for unknown in ["q", "", "P", "a b"] {
            let Err(EngineError::UnknownPolicy { known, .. }) = find(unknown) else {
                panic!("{unknown}");
            };
            assert_eq!(known.len(), 1);
        }

        harness.apply_policies(vec![
            settings("p", "{backend: {memory: {}}}"),
            settings("q", "{backend: {memory: {}}}"),
        ]);
        assert!(
            matches!(find("-"), Err(EngineError::AmbiguousPolicy { known }) if known.len() == 2)
        );

        harness.apply_policies(vec![]);
        assert!(
            matches!(find("-"), Err(EngineError::AmbiguousPolicy { known }) if known.is_empty())
        );
    });
}

#[test]
fn dropping_a_finished_handle_keeps_the_lease() {
    with_harness("{backend: {memory: {}}}", async |harness| {
        let mut waiter = harness
            .begin_acquire("a", AcquireOptions::default())
            .unwrap();
        assert!(poll_once(&mut waiter).unwrap().is_ok());
        assert_eq!(waiter.waiters_ahead(), None);

        drop(waiter);
        assert_eq!(
            harness.engine.state().leases.len(),
            1,
            "the caller has taken the lease"
        );
    });
}

/// A sidecar remembers a released key for a while, but that must not prevent it from acquiring
/// others.
#[test]
fn released_keys_do_not_count_towards_the_key_limit() {
    let harness = Harness::new(EngineLimits {
        keys: 10,
        ..EngineLimits::default()
    });
    harness.apply_policies(vec![settings("p", "{backend: {memory: {}}}")]);

    harness.run(async |harness| {
        for n in 0..100 {
            let granted = harness.grant(&format!("k{n}"));
            harness.release(&granted.lease_id).await.unwrap();
            run_tasks().await;
        }
    });
}
