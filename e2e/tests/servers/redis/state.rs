//! Tests with a server that pauses, loses its data, or changes its clock.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, abandon_request, acquire_request, assert_extended, key,
        renew_request,
    },
    server::{
        clock::ShiftedClock,
        redis::{RedisOptions, RedisServer},
    },
};
use pawl_lock::backend::{AbandonResponse, RenewResponse};
use tokio::time::{Instant, timeout};

use super::fixture::{
    ENTRIES_KEY, KEY, attempt, open_backend_at, open_without_pause, start_server,
};

/// The server is paused for longer than the ttl. The renewal that was in flight does not revive the
/// hold.
#[tokio::test]
async fn a_hold_that_expired_in_a_pause_is_not_revived() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let b = open_backend_at(server.url());
    let hold = attempt().with_ttl(Duration::from_millis(600));
    let granted = a.expect_granted(&hold).await;

    server.pause();
    let renewal = renew_request(&hold, granted.token);
    assert!(
        timeout(Duration::from_secs(1), a.backend.renew(&renewal))
            .await
            .is_err()
    );
    server.resume();

    assert_eq!(a.renew(&hold, granted.token).await, RenewResponse::NotOwner);
    let next = b.expect_granted(&attempt()).await;
    assert!(next.token > granted.token);
    let late = a.release(&hold, granted.token).await;
    assert!(!late.was_owner);
    a.expect_busy(&attempt()).await;
}

/// An acquire is cancelled during a pause. Within a second after the pause another caller gets the
/// key, although the ttl is a minute.
#[tokio::test]
async fn a_call_cancelled_during_a_pause_is_undone_within_a_second() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let b = open_backend_at(server.url());
    // Use another key first, so that the connections are open before the pause.
    b.expect_granted(&acquire_request("key/other")).await;
    a.expect_busy(&acquire_request("key/other")).await;

    server.pause();
    let cancelled = attempt();
    assert!(
        timeout(Duration::from_secs(1), a.backend.acquire(&cancelled))
            .await
            .is_err()
    );
    let request = abandon_request(&cancelled);
    let mut abandon = a.backend.abandon(&request);
    assert!(
        timeout(Duration::from_millis(200), &mut abandon)
            .await
            .is_err()
    );

    server.resume();
    let resumed_at = Instant::now();
    assert_eq!(abandon.await.unwrap(), AbandonResponse::Settled);
    b.expect_granted(&attempt()).await;
    assert!(
        resumed_at.elapsed() < Duration::from_secs(1),
        "{:?}",
        resumed_at.elapsed()
    );
}

/// An acquire may arrive after its attempt was abandoned, for example on another connection. The
/// tombstone makes sure that it leaves no hold and no queue entry, and the tombstone itself
/// expires.
#[tokio::test]
async fn an_acquire_that_arrives_after_its_abandon_has_no_effect() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let b = open_backend_at(server.url());
    let late = attempt();
    assert_eq!(b.abandon(&late).await, AbandonResponse::Settled);

    a.expect_busy(&late).await;
    let inspection = b.inspect(&key(KEY)).await;
    assert!(
        inspection.holders.is_empty() && inspection.waiters == 0,
        "{inspection:?}"
    );
    b.expect_granted(&attempt()).await;

    // The tombstone lasts for the ttl of one minute, plus a margin of one minute.
    let remaining: i64 = server.run(&["PTTL", ENTRIES_KEY]);
    assert!((100_000..=120_000).contains(&remaining), "{remaining}");
}

/// When a server without an append-only file is killed, the hold is lost, its renewal fails, and
/// tokens still increase. With an append-only file, nothing is lost.
#[tokio::test]
async fn a_restart_loses_only_what_was_not_persisted() {
    for appendonly in [false, true] {
        let server = RedisServer::start(RedisOptions {
            appendonly,
            ..RedisOptions::default()
        });
        let a = open_without_pause(RedisConfig::new(server.url()));
        let b = open_without_pause(RedisConfig::new(server.url()));
        let hold = attempt();
        let granted = a.expect_granted(&hold).await;

        server.kill();
        b.expect_error(&attempt()).await;
        server.restart();
        let renewed = a.renew_until_response(&hold, granted.token).await;

        if appendonly {
            assert_eq!(
                renewed,
                RenewResponse::Extended {
                    remote_waiter: None,
                    token: None,
                    valid_for: None,
                }
            );
            assert_eq!(a.expect_granted(&hold).await.token, granted.token);
        } else {
            assert_eq!(renewed, RenewResponse::NotOwner);
            assert!(b.acquire_until_granted(&attempt()).await.token > granted.token);
        }
    }
}

/// The server's script cache is flushed between any two calls.
#[tokio::test]
async fn flushed_scripts_are_sent_again() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    for _ in 0..3 {
        let flush_scripts = || server.run::<String>(&["SCRIPT", "FLUSH"]);
        flush_scripts();
        let hold = attempt();
        let granted = a.expect_granted(&hold).await;
        flush_scripts();
        assert_eq!(
            a.renew(&hold, granted.token).await,
            RenewResponse::Extended {
                remote_waiter: None,
                token: None,
                valid_for: None,
            }
        );
        flush_scripts();
        assert_eq!(a.inspect(&key(KEY)).await.holders.len(), 1);
        flush_scripts();
        a.expect_released(&hold, granted.token).await;
        flush_scripts();
        assert_eq!(a.abandon(&hold).await, AbandonResponse::Settled);
    }
}

/// Otherwise a burst would send megabytes, behind which the renewals wait.
#[tokio::test]
async fn a_burst_sends_a_missing_script_once() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let key = key(KEY);
    a.inspect(&key).await;

    server.run::<String>(&["SCRIPT", "FLUSH"]);
    let before = server.call_count("eval");
    futures::future::join_all((0..32).map(|_| a.inspect(&key))).await;
    assert_eq!(server.call_count("eval") - before, 1);
}

/// When the server's clock jumps ahead, the hold expires early and its next renewal fails. When the
/// clock is set back, a renewal restores the ttl. Tokens increase in both cases.
#[tokio::test]
async fn a_clock_jump_expires_holds_early_and_tokens_still_increase() {
    let clock = ShiftedClock::new();
    let server = RedisServer::start(RedisOptions {
        environment: clock.environment(),
        ..RedisOptions::default()
    });
    let server_time = || {
        let (seconds, _micros): (i64, i64) = server.run(&["TIME"]);
        seconds
    };
    let a = open_backend_at(server.url());
    let hold = attempt().with_ttl(Duration::from_secs(30));
    let granted = a.expect_granted(&hold).await;

    let before = server_time();
    clock.set_offset(60);
    assert!(
        server_time() >= before + 59,
        "the server's clock did not shift"
    );
    assert_eq!(a.renew(&hold, granted.token).await, RenewResponse::NotOwner);
    let second = attempt().with_ttl(Duration::from_secs(30));
    let second_grant = a.expect_granted(&second).await;
    assert!(second_grant.token > granted.token);

    clock.set_offset(-3600);
    assert!(server_time() < before, "the server's clock did not shift");
    assert_extended(a.renew(&second, second_grant.token).await);
    let remaining = a.inspect(&key(KEY)).await.holders[0].expires_in;
    let remaining = remaining.unwrap().as_millis();
    assert!((25_000..=30_000).contains(&remaining), "{remaining}");
    a.expect_released(&second, second_grant.token).await;

    let third = a.expect_granted(&attempt()).await;
    assert!(
        third.token > second_grant.token,
        "{} after {}",
        third.token,
        second_grant.token
    );
}
