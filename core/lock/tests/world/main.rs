//! A deterministic simulation that runs slots against a reference lock and checks the invariants.
//!
//! In the simulated world, requests and responses are lost or delayed, sidecars are suspended, and
//! callers arrive, disconnect, or never release their leases. Each test run generates 12,000 random
//! *plans*, which are timed lists of such steps. If a plan fails, proptest shrinks it, prints it,
//! and saves its seed in `seeds.txt`.

#![allow(
    missing_docs,
    clippy::too_many_lines,
    clippy::unnecessary_wraps,
    reason = "test code"
)]

mod invariants;
mod network;
mod plan;
mod server;
mod simulation;

use std::time::Duration;

use pawl_lock::{backend::ErrorCategory, lease::QueueOrder};
use plan::{CallFault, PlanStep, slot_config};
use proptest::{
    prelude::*,
    test_runner::{FailurePersistence, FileFailurePersistence},
};
use simulation::{NotificationDelivery, World};

const SIDECARS: usize = 3;

/// Stores the seeds of failed cases in a file. Later runs replay them before any new case.
fn seed_file() -> Option<Box<dyn FailurePersistence>> {
    Some(Box::new(FileFailurePersistence::Direct(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/world/seeds.txt"
    ))))
}

/// Generates an acquire, which is shared with the given probability.
fn acquire_step(shared_probability: f64) -> impl Strategy<Value = PlanStep> {
    let ttl_ms = 100_u64..4_000;
    let wait_ms = prop_oneof![Just(0_u64), 1_u64..5_000];
    let max_hold_ms = 300_u64..20_000;
    let manual_probability = 0.3;

    (
        0..SIDECARS,
        prop::bool::weighted(shared_probability),
        prop::bool::weighted(manual_probability),
        (ttl_ms, wait_ms, max_hold_ms),
    )
        .prop_map(
            |(sidecar, shared, manual, (ttl_ms, wait_ms, max_hold_ms))| PlanStep::Acquire {
                sidecar,
                shared,
                ttl_ms,
                wait_ms,
                manual,
                max_hold_ms,
            },
        )
}

/// Generates an ordinary action of a caller. If it is an acquire, it is shared with the given
/// probability.
fn caller_step(shared_probability: f64) -> impl Strategy<Value = PlanStep> {
    prop_oneof![
        5 => acquire_step(shared_probability),
        4 => any::<usize>().prop_map(|pick| PlanStep::Release { pick }),
        1 => any::<usize>().prop_map(|pick| PlanStep::Cancel { pick }),
        1 => (any::<usize>(), prop::option::of(200_u64..4_000)).prop_map(|(pick, ttl_ms)| PlanStep::Renew { pick, ttl_ms }),
        1 => (any::<usize>(), any::<bool>()).prop_map(|(pick, is_attached)| PlanStep::Attach { pick, is_attached }),
        1 => any::<usize>().prop_map(|pick| PlanStep::Inspect { pick }),
    ]
}

/// Generates a fault, or an event that ends leases early.
fn fault_step() -> impl Strategy<Value = PlanStep> {
    let fault = prop_oneof![
        Just(CallFault::RequestLost),
        Just(CallFault::ResponseLost),
        (100_u64..3_000).prop_map(CallFault::RequestLate),
        (100_u64..3_000).prop_map(CallFault::ResponseLate),
        Just(CallFault::Rejected(ErrorCategory::Unavailable)),
        Just(CallFault::Rejected(ErrorCategory::Config)),
    ];
    let delivery = prop_oneof![
        Just(NotificationDelivery::Prompt),
        Just(NotificationDelivery::Lost),
        (10_u64..3_000).prop_map(|ms| NotificationDelivery::Late(Duration::from_millis(ms))),
    ];

    prop_oneof![
        6 => (0..SIDECARS, fault).prop_map(|(sidecar, fault)| PlanStep::InjectFault { sidecar, fault }),
        2 => (0..SIDECARS, delivery).prop_map(|(sidecar, delivery)| PlanStep::SetDelivery { sidecar, delivery }),
        2 => (0..SIDECARS, 10_u64..6_000).prop_map(|(sidecar, ms)| PlanStep::Suspend { sidecar, ms }),
        1 => any::<(usize, bool)>().prop_map(revocation),
        1 => (0..SIDECARS).prop_map(|sidecar| PlanStep::Drain { sidecar }),
        1 => (0..SIDECARS).prop_map(|sidecar| PlanStep::Shutdown { sidecar }),
        1 => (0..SIDECARS).prop_map(|sidecar| PlanStep::Reconnect { sidecar }),
    ]
}

/// Makes half of the breaks remote ones. It draws no further number, which would change the plans
/// of the saved seeds.
fn revocation((pick, is_broken): (usize, bool)) -> PlanStep {
    let response_ms = pick as u64 % 10_000;
    if is_broken && response_ms < 5_000 {
        PlanStep::RemoteBreak { pick, response_ms }
    } else {
        PlanStep::Revoke { pick, is_broken }
    }
}

/// Generates a plan: a list of steps, each with its delay in milliseconds after the previous one.
fn any_plan(step: impl Strategy<Value = PlanStep>) -> impl Strategy<Value = Vec<(u64, PlanStep)>> {
    let delay_ms = prop_oneof![4 => 0_u64..60, 1 => 60_u64..1_500];
    prop::collection::vec((delay_ms, step), 1..60)
}

fn any_order() -> impl Strategy<Value = QueueOrder> {
    prop_oneof![Just(QueueOrder::Fifo), Just(QueueOrder::Any)]
}

/// Generates the lock delay and the retention time, in milliseconds.
fn any_delays() -> impl Strategy<Value = (u64, u64)> {
    (
        prop_oneof![3 => Just(0_u64), 1 => 1_u64..1_000],
        prop_oneof![Just(0_u64), 1_u64..2_000],
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8_000, failure_persistence: seed_file(), ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_under_any_faults(
        plan in any_plan(prop_oneof![3 => caller_step(0.3), 1 => fault_step()]),
        order in any_order(),
        (lock_delay_ms, retain_ms) in any_delays(),
        poll_ms in 100_u64..1_000,
        supports_handover: bool,
    ) {
        let mut world = World::new(SIDECARS, slot_config(order, lock_delay_ms, retain_ms, poll_ms));
        world.server.supports_handover = supports_handover;

        world.run_plan(plan);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_000, failure_persistence: seed_file(), ..ProptestConfig::default() })]

    #[test]
    fn waiters_are_served_in_order_without_faults(
        plan in any_plan(caller_step(0.0)),
        order in any_order(),
        (_, retain_ms) in any_delays(),
        supports_handover: bool,
    ) {
        let lock_delay_ms = 0;
        let poll_ms = 400;
        let mut world = World::new(SIDECARS, slot_config(order, lock_delay_ms, retain_ms, poll_ms));
        world.server.supports_handover = supports_handover;

        world.run_plan(plan);

        prop_assert_eq!(world.timeout_count, 0, "no call may time out in a world without faults");
    }
}
