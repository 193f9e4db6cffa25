//! Tests of limits, and of requests that are rejected before they reach a slot.

use std::time::Duration;

use super::bench::{Bench, key, now, on_bench, settings, turns, wait};
use crate::engine::{AcquireOptions, EngineError, FieldProblem, Limit, Limits};

fn limit(error: EngineError) -> (Limit, usize) {
    match error {
        EngineError::Limit { limit, most, .. } => (limit, most),
        other => panic!("{other}"),
    }
}

#[test]
fn keys_that_are_held_are_bounded_and_retained_holds_make_room() {
    on_bench(
        "{backend: {memory: {}}, keys: {maxHeld: 2}}",
        async |bench| {
            let used = bench.grant("a").lease_id;
            bench.engine.release(&used, false).await.unwrap();
            let first = bench.grant("a");
            let _second = bench.grant("b");

            let refused = bench.try_now("c", AcquireOptions::default()).unwrap_err();
            assert_eq!(limit(refused), (Limit::MaxHeld, 2));
            assert!(matches!(
                bench.try_now("a", AcquireOptions::default()),
                Err(EngineError::Held { .. })
            ));

            bench.engine.release(&first.lease_id, false).await.unwrap();
            assert_eq!(bench.holders("a").await, 1, "the hold is retained");

            bench.grant("c");
            turns().await;
            assert_eq!(bench.holders("a").await, 0, "the hold was evicted");
            assert_eq!(bench.slots(), 2);
        },
    );
}

#[test]
fn waiters_are_bounded_by_the_policy() {
    on_bench(
        "{backend: {memory: {}}, keys: {maxWaiters: 2}}",
        async |bench| {
            let _held = bench.grant("a");
            let first = bench.begin("a", wait(9)).unwrap();
            let _second = bench.begin("a", wait(9)).unwrap();

            let refused = bench.begin("a", wait(9)).unwrap_err();
            assert_eq!(limit(refused), (Limit::MaxWaiters, 2));

            drop(first);
            assert!(bench.begin("a", wait(9)).is_ok());

            let results = bench.metric("pawl_lock_acquires_total");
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
fn the_sidecar_has_bounds_of_its_own() {
    let bench = Bench::new(Limits {
        keys: 3,
        leases: 2,
        waiters: 1,
    });
    bench.apply(vec![settings("p", "{backend: {memory: {}}}")]);

    bench.run(async |bench| {
        let _first = bench.grant("a");
        let second = bench.grant("b");
        let refused = bench.try_now("c", AcquireOptions::default()).unwrap_err();
        assert_eq!(limit(refused), (Limit::Leases, 2));

        bench.engine.give_up(&second.lease_id);
        let _waiting = bench.begin("a", wait(9)).unwrap();
        let refused = bench.try_now("c", AcquireOptions::default()).unwrap_err();
        assert_eq!(limit(refused), (Limit::Waiters, 1));
    });
}

/// The engine's memory use depends on its limits, not on the number of keys that it has seen.
#[test]
fn keys_that_come_and_go_leave_nothing_behind() {
    let bench = Bench::new(Limits {
        keys: 50,
        ..Limits::default()
    });
    bench.apply(vec![settings(
        "p",
        "{backend: {memory: {}}, keys: {maxHeld: 20}}",
    )]);
    bench.run(async |bench| {
        let mut seen = 0;
        let mut sizes_after = |keys: usize| {
            for n in seen..seen + keys {
                let granted = bench.grant(&format!("k/{n}"));
                bench.engine.give_up(&granted.lease_id);
                assert!(bench.slots() <= 20);
            }
            seen += keys;
            sizes(&bench)
        };

        // Use more keys than the engine remembers releases, so that every collection reaches its
        // maximum size.
        let first = sizes_after(10_000);
        for _ in 0..3 {
            assert_eq!(sizes_after(5_000), first);
        }

        bench.pass_secs(12).await;
        assert_eq!(bench.slots(), 0);
        let state = bench.engine.state();
        let left = (
            state.timers.len(),
            state.slots.holder_count(),
            state.calls.len(),
        );
        assert_eq!(left, (0, 0, 0));
    });
}

/// Returns the size of every collection that could grow, including the number of metric series.
fn sizes(bench: &Bench) -> Vec<usize> {
    let families = bench.registry.gather();
    let series = families.iter().map(|family| family.get_metric().len());
    let service = bench.policy().service().unwrap();
    let state = bench.engine.state();
    let slots = service.slots.borrow();
    let spare = service.spare.borrow();

    let others = [
        series.sum(),
        state.timers.len(),
        slots.capacity(),
        spare.capacity(),
    ];
    [
        state.waiters.sizes(),
        state.leases.sizes(),
        state.slots.sizes(),
        others.to_vec(),
    ]
    .concat()
}

#[test]
fn the_policy_bounds_the_options_of_an_acquire() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 1s, maxTtl: 5s, maxHold: 8s}, acquire: {wait: 1s, maxWait: 3s}}";
    on_bench(spec, async |bench| {
        let seconds = Duration::from_secs;
        let problem = |ask: AcquireOptions| match bench.begin("a", ask) {
            Err(EngineError::Invalid { field, problem }) => (field, problem),
            other => panic!("{other:?}"),
        };
        let ttl = |ttl| AcquireOptions {
            ttl: Some(ttl),
            ..AcquireOptions::default()
        };

        let max = seconds(5);
        assert_eq!(
            problem(ttl(seconds(6))),
            ("ttl", FieldProblem::TooLong { max })
        );
        assert_eq!(
            problem(ttl(Duration::MAX)),
            ("ttl", FieldProblem::TooLong { max })
        );

        let min = Duration::from_millis(100);
        assert_eq!(
            problem(ttl(Duration::ZERO)),
            ("ttl", FieldProblem::TooShort { min })
        );

        let max = seconds(3);
        assert_eq!(problem(wait(4)), ("wait", FieldProblem::TooLong { max }));

        let max_hold = |hold| AcquireOptions {
            max_hold: Some(hold),
            ..AcquireOptions::default()
        };
        let max = seconds(8);
        assert_eq!(
            problem(max_hold(seconds(9))),
            ("maxHold", FieldProblem::TooLong { max })
        );
        assert_eq!(
            problem(max_hold(Duration::ZERO)),
            ("maxHold", FieldProblem::TooShort { min })
        );

        let granted = bench.try_now("a", ttl(seconds(5))).unwrap();
        assert_eq!(granted.ttl.as_millis(), 5_000);
        assert_eq!(bench.slots(), 1);
    });
}

#[test]
fn keys_outside_of_the_policy_are_refused_with_its_patterns() {
    on_bench(
        "{backend: {memory: {}}, keys: {allow: [\"a/*\", \"b/**\"]}}",
        async |bench| {
            let refused = bench.begin("c", AcquireOptions::default()).unwrap_err();
            let EngineError::KeyNotAllowed { allowed, .. } = &refused else {
                panic!("{refused}");
            };
            assert_eq!(allowed, &["a/*", "b/**"]);

            let policy = bench.policy();
            assert!(bench.engine.inspect(&policy, &key("c")).await.is_err());
            let token = pawl_lock::FencingToken::MIN;
            assert!(bench.engine.fence(&policy, &key("c"), token).await.is_err());

            bench.grant("b/1/2");
        },
    );
}

#[test]
fn the_only_policy_needs_no_name() {
    on_bench("{backend: {memory: {}}}", async |bench| {
        let find = |text: &'static str| bench.engine.policy(text);
        assert_eq!(find("-").unwrap().name().as_str(), "p");
        assert_eq!(find("p").unwrap().name().as_str(), "p");

        for unknown in ["q", "", "P", "a b"] {
            let Err(EngineError::UnknownPolicy { known, .. }) = find(unknown) else {
                panic!("{unknown}");
            };
            assert_eq!(known.len(), 1);
        }

        bench.apply(vec![
            settings("p", "{backend: {memory: {}}}"),
            settings("q", "{backend: {memory: {}}}"),
        ]);
        assert!(
            matches!(find("-"), Err(EngineError::AmbiguousPolicy { known }) if known.len() == 2)
        );

        bench.apply(vec![]);
        assert!(
            matches!(find("-"), Err(EngineError::AmbiguousPolicy { known }) if known.is_empty())
        );
    });
}

#[test]
fn an_answer_is_there_exactly_once() {
    on_bench("{backend: {memory: {}}}", async |bench| {
        let mut asked = bench.begin("a", AcquireOptions::default()).unwrap();
        assert!(now(&mut asked).unwrap().is_ok());
        assert_eq!(asked.ahead(), None);

        drop(asked);
        assert_eq!(
            bench.engine.state().leases.len(),
            1,
            "the caller has taken the lease"
        );
    });
}

/// A sidecar remembers a released key for a while, but that must not prevent it from acquiring
/// others.
#[test]
fn keys_that_were_released_do_not_count() {
    let bench = Bench::new(Limits {
        keys: 10,
        ..Limits::default()
    });
    bench.apply(vec![settings("p", "{backend: {memory: {}}}")]);

    bench.run(async |bench| {
        for n in 0..100 {
            let granted = bench.grant(&format!("k{n}"));
            bench
                .engine
                .release(&granted.lease_id, false)
                .await
                .unwrap();
            turns().await;
        }
    });
}
