//! Tests of a sidecar with a wrong wall clock, and of a key whose numbers are ahead of the nodes' clocks.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Scope,
    redlock::{Redlock, RedlockConfig},
};
use pawl_e2e::server::redlock::RedisNodes;
use pawl_kit::clock::Clock;
use pawl_lock::{Namespace, PolicyName, Ttl};

use tokio::time::{Instant, sleep};

use crate::backends::redlock::{PATIENCE, attempt, backend, let_go, name, set_token, take};

const YEAR: Duration = Duration::from_hours(365 * 24);
/// The accepted deviation of a caller's clock, and the duration of the test.
const TOLERANCE: u64 = 60_000 + 20_000;

fn now() -> u64 {
    u64::try_from(Clock::system().wall().unix_millis()).unwrap()
}

/// A sidecar whose clock is `ahead` of the first of January 2026.
fn wrong(nodes: &RedisNodes, ahead: Duration) -> Arc<Redlock> {
    let scope = Scope::of(
        &Namespace::try_new("faults").unwrap(),
        &PolicyName::try_new("redlock").unwrap(),
    );
    let config = RedlockConfig {
        max_ttl: Ttl::MIN,
        node_timeout: Some(Duration::from_secs(2)),
        ..RedlockConfig::new(nodes.urls())
    };
    let (clock, hand) = Clock::manual();
    hand.advance(ahead);
    // The sender is dropped, so the clock stands still and grants do not expire.
    Arc::new(Redlock::new(config, scope, rand::random(), clock).unwrap())
}

/// A sidecar whose clock is wrong by centuries acquires a key. Other sidecars can acquire it afterwards, and all tokens
/// are close to the nodes' clocks.
#[tokio::test]
async fn a_sidecar_with_a_wrong_clock_harms_no_other() {
    let nodes = RedisNodes::start(3);
    let right = backend(nodes.urls(), Duration::from_millis(100)).await;
    let minute = Duration::from_mins(1);
    let mut last = 0;
    for ahead in [Duration::ZERO, 300 * YEAR, 50 * YEAR] {
        let wrong = wrong(&nodes, ahead);
        for backend in [&wrong, &right] {
            let hold = attempt(minute);
            let granted = take(backend, &hold).await;
            let token = granted.token.get();
            assert!(token > last, "{token} after {last}");
            assert!(token.abs_diff(now()) <= TOLERANCE, "{token} at {}", now());
            last = token;
            assert!(let_go(backend, &hold, granted).await);
        }
    }
}

/// Numbers that are ahead of the clock are kept until the clock has passed them, whichever call writes them.
#[tokio::test]
async fn numbers_ahead_of_the_clock_are_remembered_for_longer() {
    let nodes = RedisNodes::start(3);
    let a = backend(nodes.urls(), Duration::from_millis(100)).await;
    let hour = Duration::from_hours(1);
    let ahead = now() + u64::try_from(hour.as_millis()).unwrap();
    for node in nodes.iter() {
        set_token(node, ahead);
    }
    let remembered = async |after: &str| {
        for node in nodes.iter() {
            // A majority has answered. The other node may not have the write yet.
            let start = Instant::now();
            let left = loop {
                let left: i64 = node.run(&["PTTL", &name()]);
                if let Ok(left) = u64::try_from(left) {
                    break Duration::from_millis(left);
                }
                assert!(start.elapsed() < PATIENCE, "kept forever after {after}");
                sleep(Duration::from_millis(10)).await;
            };
            assert!(
                left + Duration::from_secs(30) > 25 * hour,
                "{left:?} after {after}"
            );
        }
    };
    let hold = attempt(Duration::from_mins(1));
    let granted = take(&a, &hold).await;
    assert!(granted.token.get() > ahead);
    remembered("a grant").await;
    crate::backends::redlock::renew(&a, &hold, granted).await;
    remembered("a renewal").await;
}
