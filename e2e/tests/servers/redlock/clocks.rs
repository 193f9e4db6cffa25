//! Tests of a sidecar with a wrong wall clock, and of a key whose tokens are ahead of the nodes'
//! clocks.

use std::{sync::Arc, time::Duration};

use pawl_backends::redlock::{RedlockBackend, RedlockConfig};
use pawl_e2e::{
    harness::{BackendHandle, wait_for},
    server::redlock::RedisNodes,
};
use pawl_kit::clock::Clock;
use pawl_lock::Ttl;

use super::fixture::{HEAD_KEY, SHORT_MAX_TTL, attempt, open_backend_at, scope, set_token};

const YEAR: Duration = Duration::from_hours(365 * 24);
/// How far a token may be from the true time: the accepted deviation of a caller's clock, plus the
/// duration of the test.
const TOLERANCE_MS: u64 = 60_000 + 20_000;

fn now_ms() -> u64 {
    u64::try_from(Clock::system().wall().unix_millis()).unwrap()
}

/// Opens a backend whose wall clock shows 1 January 2026 plus `ahead`.
fn open_with_wrong_clock(nodes: &RedisNodes, ahead: Duration) -> BackendHandle {
    let config = RedlockConfig {
        max_ttl: Ttl::MIN,
        node_timeout: Some(Duration::from_secs(2)),
        ..RedlockConfig::new(nodes.urls())
    };

    let (clock, clock_handle) = Clock::manual();
    clock_handle.advance(ahead);
    // The clock is never advanced again, so grants do not expire.
    let backend = RedlockBackend::new(config, scope(), rand::random(), clock).unwrap();
    BackendHandle::new(Arc::new(backend))
}

/// A sidecar whose clock is wrong by centuries acquires a key. Other sidecars can acquire it
/// afterwards, and all tokens are close to the nodes' clocks.
#[tokio::test]
async fn a_sidecar_with_a_wrong_clock_harms_no_other() {
    let nodes = RedisNodes::start(3);
    let correct = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let minute = Duration::from_mins(1);

    let mut last = None;
    for ahead in [Duration::ZERO, 300 * YEAR, 50 * YEAR] {
        let wrong = open_with_wrong_clock(&nodes, ahead);
        for sidecar in [&wrong, &correct] {
            let hold = attempt(minute);
            let granted = sidecar.expect_granted(&hold).await;
            let token = granted.token;
            assert!(Some(token) > last, "{token} after {last:?}");
            assert!(
                token.millis().abs_diff(now_ms()) <= TOLERANCE_MS,
                "{token} at {}",
                now_ms()
            );
            last = Some(token);
            sidecar.expect_released(&hold, granted.token).await;
        }
    }
}

/// A token that is ahead of the clock is kept until the clock has passed it, whichever call writes
/// it.
#[tokio::test]
async fn tokens_ahead_of_the_clock_are_kept_for_longer() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let hour = Duration::from_hours(1);
    let ahead = now_ms() + u64::try_from(hour.as_millis()).unwrap();
    for node in nodes.iter() {
        set_token(node, ahead);
    }

    let assert_token_is_kept = async |after: &str| {
        for node in nodes.iter() {
            // Only a majority has responded, so the other node may not have the write yet.
            let remaining_ms = wait_for(&format!("the head to have an expiry after {after}"))
                .until_ok(async || u64::try_from(node.run::<i64>(&["PTTL", HEAD_KEY])))
                .await;
            let remaining = Duration::from_millis(remaining_ms);
            // The head is kept for 24 hours by default, plus the hour by which its token is ahead.
            assert!(
                remaining + Duration::from_secs(30) > 25 * hour,
                "{remaining:?} after {after}"
            );
        }
    };

    let hold = attempt(Duration::from_mins(1));
    let granted = a.expect_granted(&hold).await;
    assert!(granted.token.millis() > ahead);
    assert_token_is_kept("a grant").await;

    a.renew(&hold, granted.token).await;
    assert_token_is_kept("a renewal").await;
}
