//! A deterministic simulation that runs slots against a reference lock and checks the invariants.
//!
//! In the simulated world, requests and responses are lost or delayed, sidecars are suspended, and
//! callers arrive, disconnect, or never release their leases. Each run generates 12,000 random
//! plans. If a plan fails, proptest shrinks it, prints it, and saves its seed in `world/seeds.txt`.

#![allow(
    missing_docs,
    clippy::too_many_lines,
    clippy::unnecessary_wraps,
    reason = "test code"
)]

#[path = "world/laws.rs"]
mod laws;
#[path = "world/network.rs"]
mod network;
#[path = "world/plan.rs"]
mod plan;
#[path = "world/run.rs"]
mod run;
#[path = "world/server.rs"]
mod server;

use std::time::Duration;

use pawl_lock::{backend::ErrorCategory, lease::QueueOrder};
use plan::{Do, Fate, terms};
use proptest::{
    prelude::*,
    test_runner::{FailurePersistence, FileFailurePersistence},
};
use run::{Notices, World};

const SIDECARS: usize = 3;

/// Stores the seeds of failed cases in a file. Later runs replay them before any new case.
fn seeds() -> Option<Box<dyn FailurePersistence>> {
    Some(Box::new(FileFailurePersistence::Direct(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/world/seeds.txt"
    ))))
}

/// Generates an acquire, which is shared with the given probability.
fn acquire(shared_probability: f64) -> impl Strategy<Value = Do> {
    let times = (
        100_u64..4_000,
        prop_oneof![Just(0_u64), 1_u64..5_000],
        300_u64..20_000,
    );

    (
        0..SIDECARS,
        prop::bool::weighted(shared_probability),
        prop::bool::weighted(0.3),
        times,
    )
        .prop_map(
            |(sidecar, shared, manual, (ttl_ms, wait_ms, max_hold_ms))| Do::Acquire {
                sidecar,
                shared,
                ttl_ms,
                wait_ms,
                manual,
                max_hold_ms,
            },
        )
}

/// Generates an ordinary action of a caller.
fn ordinary(shared: f64) -> impl Strategy<Value = Do> {
    prop_oneof![
        5 => acquire(shared),
        4 => (any::<usize>(), any::<bool>()).prop_map(|(pick, confirm)| Do::Release { pick, confirm }),
        1 => any::<usize>().prop_map(|pick| Do::Cancel { pick }),
        1 => (any::<usize>(), prop::option::of(200_u64..4_000)).prop_map(|(pick, ttl_ms)| Do::Renew { pick, ttl_ms }),
        1 => (any::<usize>(), any::<bool>()).prop_map(|(pick, is_attached)| Do::Attach { pick, is_attached }),
        1 => any::<usize>().prop_map(|pick| Do::Look { pick }),
    ]
}

/// Generates a fault, or an event that ends leases early.
fn fault() -> impl Strategy<Value = Do> {
    let fate = prop_oneof![
        Just(Fate::RequestLost),
        Just(Fate::AnswerLost),
        (100_u64..3_000).prop_map(Fate::RequestLate),
        (100_u64..3_000).prop_map(Fate::AnswerLate),
        Just(Fate::Refused(ErrorCategory::Unavailable)),
        Just(Fate::Refused(ErrorCategory::Config)),
    ];
    let notices = prop_oneof![
        Just(Notices::Prompt),
        Just(Notices::Lost),
        (10_u64..3_000).prop_map(|ms| Notices::Late(Duration::from_millis(ms))),
    ];

    prop_oneof![
        6 => (0..SIDECARS, fate).prop_map(|(sidecar, fate)| Do::Fate { sidecar, fate }),
        2 => (0..SIDECARS, notices).prop_map(|(sidecar, notices)| Do::Notices { sidecar, notices }),
        2 => (0..SIDECARS, 10_u64..6_000).prop_map(|(sidecar, ms)| Do::Pause { sidecar, ms }),
        1 => any::<usize>().prop_map(|pick| Do::Revoke { pick }),
        1 => (0..SIDECARS).prop_map(|sidecar| Do::Drain { sidecar }),
        1 => (0..SIDECARS, any::<bool>()).prop_map(|(sidecar, is_lapsing)| Do::Shutdown { sidecar, is_lapsing }),
        1 => (0..SIDECARS).prop_map(|sidecar| Do::Reconnect { sidecar }),
    ]
}

/// Generates a plan: a list of steps, each with its delay in milliseconds after the previous one.
fn plan(what: impl Strategy<Value = Do>) -> impl Strategy<Value = Vec<(u64, Do)>> {
    let pace = prop_oneof![4 => 0_u64..60, 1 => 60_u64..1_500];
    prop::collection::vec((pace, what), 1..60)
}

fn order() -> impl Strategy<Value = QueueOrder> {
    prop_oneof![Just(QueueOrder::Fifo), Just(QueueOrder::Any)]
}

/// Generates the lock delay and the retention time, in milliseconds.
fn delays() -> impl Strategy<Value = (u64, u64)> {
    (
        prop_oneof![3 => Just(0_u64), 1 => 1_u64..1_000],
        prop_oneof![Just(0_u64), 1_u64..2_000],
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8_000, failure_persistence: seeds(), ..ProptestConfig::default() })]

    #[test]
    fn holds_the_laws_whatever_fails(
        plan in plan(prop_oneof![3 => ordinary(0.3), 1 => fault()]),
        order in order(),
        (lock_delay, retain) in delays(),
        poll_ms in 100_u64..1_000,
        supports_handover: bool,
    ) {
        let mut world = World::new(SIDECARS, terms(order, lock_delay, retain, poll_ms));
        world.server.grants_to_places = supports_handover;

        world.play(plan);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_000, failure_persistence: seeds(), ..ProptestConfig::default() })]

    #[test]
    fn serves_in_order_when_nothing_fails(
        plan in plan(ordinary(0.0)),
        order in order(),
        (_, retain) in delays(),
        supports_handover: bool,
    ) {
        let mut world = World::new(SIDECARS, terms(order, 0, retain, 400));
        world.server.grants_to_places = supports_handover;

        world.play(plan);

        prop_assert_eq!(world.unknowns, 0, "no call may time out in a world without faults");
    }
}
