//! A property test that edits, removes and restores a policy at random while callers are waiting. A
//! refused caller must never get a grant, and all counters must be correct after every step.

use std::time::Duration;

use pawl_lock::lease::LockMode;
use proptest::{collection::vec, prelude::*};

use super::bench::{Bench, now, on_bench, settings, turns};
use crate::engine::{AcquireOptions, LeaseInfo, WaiterHandle};

const SPECS: [&str; 4] = [
    "{backend: {memory: {}}, lease: {ttl: 10s}}",
    // Variants with different ttls and limits, a different backend, and a different queue order.
    "{backend: {memory: {}}, lease: {ttl: 3s, maxTtl: 40s}, keys: {maxWaiters: 5}}",
    "{backend: {memory: {}}, lease: {ttl: 10s}, keys: {prefix: elsewhere}}",
    "{backend: {memory: {}}, lease: {ttl: 10s, retain: 0s}, acquire: {order: Any}}",
];

const KEYS: [&str; 3] = ["a", "b", "c"];

/// One step of a generated scenario. Indexes of callers wrap around.
#[derive(Clone, Debug)]
enum Step {
    Ask {
        key: usize,
        is_several: bool,
        is_shared: bool,
        ttl: u64,
        wait: u64,
    },
    /// Cancel the waiter with this index.
    Leave(usize),
    /// Release the lease with this index.
    Release(usize),
    /// Apply the spec with this index, or remove the policy.
    Apply(Option<usize>),
    /// Advance the clock by this many milliseconds.
    Pass(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let ask = (
        0..KEYS.len(),
        any::<bool>(),
        any::<bool>(),
        1..30_u64,
        0..9_u64,
    );
    let ask = ask.prop_map(|(key, is_several, is_shared, ttl, wait)| Step::Ask {
        key,
        is_several,
        is_shared,
        ttl,
        wait,
    });

    prop_oneof![
        6 => ask,
        1 => any::<usize>().prop_map(Step::Leave),
        2 => any::<usize>().prop_map(Step::Release),
        2 => proptest::option::weighted(0.7, 0..SPECS.len()).prop_map(Step::Apply),
        1 => (50..1_500_u64).prop_map(Step::Pass),
    ]
}

/// The callers of one scenario.
#[derive(Default)]
struct Callers {
    waiting: Vec<WaiterHandle>,
    granted: Vec<LeaseInfo>,
}

impl Callers {
    /// Collects the results that are ready, and returns the number of new grants.
    fn collect(&mut self) -> usize {
        let before = self.granted.len();
        let granted = &mut self.granted;
        self.waiting.retain_mut(|pending| match now(pending) {
            Some(answer) => {
                granted.extend(answer);
                false
            }
            None => true,
        });
        self.granted.len() - before
    }

    fn take(&mut self, bench: &Bench, step: &Step) {
        match *step {
            Step::Ask {
                key,
                is_several,
                is_shared,
                ttl,
                wait,
            } => {
                let ask = AcquireOptions {
                    ttl: Some(Duration::from_secs(ttl)),
                    wait: Some(Duration::from_secs(wait)),
                    mode: if is_shared {
                        LockMode::Shared
                    } else {
                        LockMode::Exclusive
                    },
                    ..AcquireOptions::default()
                };

                if bench.engine.policy("p").is_err() {
                    return;
                }
                let begun = if is_several {
                    bench.begin_several(&KEYS[key..], ask)
                } else {
                    bench.begin(KEYS[key], ask)
                };
                self.waiting.extend(begun);
            }
            Step::Leave(which) => {
                if !self.waiting.is_empty() {
                    drop(self.waiting.remove(which % self.waiting.len()));
                }
            }
            Step::Release(which) => {
                if !self.granted.is_empty() {
                    let granted = self.granted.remove(which % self.granted.len());
                    bench.engine.give_up(&granted.lease_id);
                }
            }
            Step::Apply(spec) => {
                let before = bench.status()["policies"][0]["state"].clone();
                bench.apply(
                    spec.map(|spec| settings("p", SPECS[spec]))
                        .into_iter()
                        .collect(),
                );

                let is_serving = bench.status()["policies"][0]["state"] == "Serving";
                if before == "Serving" && !is_serving {
                    assert_eq!(self.collect(), 0, "granted by a policy that is gone");
                    assert!(self.waiting.is_empty(), "every waiter should have failed");
                }
            }
            Step::Pass(_) => {}
        }
    }

    /// Asserts that all counters and gauges match the actual state.
    fn check(&self, bench: &Bench) {
        let shown = |metric: &str| -> usize {
            let lines = bench.metric(metric);
            let counts = lines.iter().filter_map(|line| line.rsplit(' ').next());
            counts.map(|count| count.parse::<usize>().unwrap()).sum()
        };
        assert_eq!(shown("pawl_lock_waiters"), self.waiting.len());

        let state = bench.engine.state();
        assert_eq!(shown("pawl_locks_held"), state.slots.holder_count());
        for policy in state.policies.values() {
            let Some(service) = policy.service() else {
                continue;
            };
            let slots = service.slots.borrow();
            let entries = || slots.values().filter_map(|slot| state.slots.get(*slot));
            let active = entries().filter(|entry| !entry.tally.is_unused()).count();
            assert_eq!(service.active.get(), active);
            assert_eq!(service.waiters.get(), self.waiting.len());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 120, ..ProptestConfig::default() })]

    #[test]
    fn no_edit_of_a_policy_unbalances_a_count(steps in vec(step(), 1..40)) {
        on_bench(SPECS[0], async |bench| {
            let mut callers = Callers::default();
            for step in &steps {
                callers.take(&bench, step);
                turns().await;
                if let Step::Pass(millis) = step {
                    bench.pass(Duration::from_millis(*millis)).await;
                }
                callers.collect();
                callers.check(&bench);
            }

            callers.waiting.clear();
            for granted in callers.granted.drain(..) {
                bench.engine.give_up(&granted.lease_id);
            }
            bench.apply(vec![settings("p", SPECS[0])]);
            turns().await;
            callers.check(&bench);
            bench.grant("another");
        });
    }
}

/// A regression found by the property test: a shared waiter behind an exclusive one was granted as
/// soon as the removal of the policy took the exclusive waiter out of the queue.
#[test]
fn a_waiter_behind_another_is_not_served_by_a_removed_policy() {
    on_bench(SPECS[0], async |bench| {
        let ask = |mode, ttl| AcquireOptions {
            mode,
            ttl: Some(Duration::from_secs(ttl)),
            wait: Some(Duration::from_secs(9)),
            ..AcquireOptions::default()
        };
        let held = bench.try_now("a", ask(LockMode::Shared, 10)).unwrap();
        let mut first = bench.begin("a", ask(LockMode::Exclusive, 10)).unwrap();
        let mut second = bench.begin("a", ask(LockMode::Shared, 10)).unwrap();

        bench.apply(vec![]);
        assert!(now(&mut first).unwrap().is_err());
        assert!(now(&mut second).unwrap().is_err());

        bench.apply(vec![settings("p", SPECS[0])]);
        assert!(bench.engine.lease(&held.lease_id).is_ok());
        bench.grant("b");
    });
}
