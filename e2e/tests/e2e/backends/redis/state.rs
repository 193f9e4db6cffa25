//! A server that pauses, loses its data, or changes its clock.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::server::{
    clock::ShiftedClock,
    redis::{RedisOptions, RedisServer},
};
use pawl_lock::{
    Backend,
    backend::{AbandonResponse, AcquireResponse, RenewResponse},
};
use tokio::time::{Instant, sleep, timeout};

use super::bench::{
    abandonment, attempt, attempt_for, backend, configured, fails, key, refused, release, renew,
    renewal, server, take, take_in_the_end,
};

/// R1: the server is paused for longer than the ttl. The renewal that was in flight does not revive the hold.
#[tokio::test]
async fn a_hold_that_expired_in_a_pause_is_not_revived() {
    let server = server(&[]);
    let (a, b) = (backend(server.url()), backend(server.url()));
    let hold = attempt_for(Duration::from_millis(600));
    let granted = take(&a, &hold).await;
    server.pause();
    let renewal_request = renewal(&hold, granted);
    assert!(
        timeout(
            Duration::from_secs(1),
            Backend::renew(&*a, &renewal_request)
        )
        .await
        .is_err()
    );
    server.resume();
    assert_eq!(renew(&a, &hold, granted).await, RenewResponse::NotOwner);
    let next = take(&b, &attempt()).await;
    assert!(next.token > granted.token);
    let late = a.release(&release(&hold, granted)).await.unwrap();
    assert!(!late.was_owner);
    refused(&a, &attempt()).await;
}

/// R2: the caller gives up during the pause. Within a second after it another caller gets the key, although the ttl is
/// a minute.
#[tokio::test]
async fn a_call_given_up_in_a_pause_is_compensated_within_a_second() {
    let server = server(&[]);
    let (a, b) = (backend(server.url()), backend(server.url()));
    take(&b, &Other::attempt()).await;
    refused(&a, &Other::attempt()).await;
    server.pause();
    let given_up = attempt();
    assert!(
        timeout(Duration::from_secs(1), Backend::acquire(&*a, &given_up))
            .await
            .is_err()
    );
    let abandonment = abandonment(&given_up);
    let mut abandon = a.abandon(&abandonment);
    assert!(
        timeout(Duration::from_millis(200), &mut abandon)
            .await
            .is_err()
    );
    server.resume();
    let healed = Instant::now();
    assert_eq!(abandon.await.unwrap(), AbandonResponse::Settled);
    take(&b, &attempt()).await;
    assert!(
        healed.elapsed() < Duration::from_secs(1),
        "{:?}",
        healed.elapsed()
    );
}

/// A second key, so that the connections are open before the pause.
struct Other;

impl Other {
    fn attempt() -> pawl_lock::backend::AcquireRequest {
        pawl_lock::backend::AcquireRequest {
            key: pawl_lock::Key::try_new("key/other").unwrap(),
            ..attempt()
        }
    }
}

/// An acquire that arrives after its abandonment, for example on another connection, takes nothing because of the
/// tombstone. No hold and no place remains, and the tombstone expires.
#[tokio::test]
async fn an_acquire_that_arrives_after_its_abandonment_takes_nothing() {
    let server = server(&[]);
    let (a, b) = (backend(server.url()), backend(server.url()));
    let late = attempt();
    assert_eq!(
        b.abandon(&abandonment(&late)).await.unwrap(),
        AbandonResponse::Settled
    );
    refused(&a, &late).await;
    let seen = b.inspect(&key()).await.unwrap();
    assert!(seen.holders.is_empty() && seen.waiters == 0, "{seen:?}");
    take(&b, &attempt()).await;
    let left: i64 = server.run(&["PTTL", "pawl:{faults/redis|key/a}:e"]);
    assert!((100_000..=120_000).contains(&left), "{left}");
}

/// R3: a server without an append-only file is killed. The hold is lost, its renewal is refused, and tokens still
/// increase. R4: with an append-only file nothing is lost.
#[tokio::test]
async fn a_restart_loses_what_was_not_written_and_nothing_else() {
    for appendonly in [false, true] {
        let server = RedisServer::start(RedisOptions {
            appendonly,
            ..RedisOptions::default()
        });
        let (a, b) = (backend(server.url()), backend(server.url()));
        let hold = attempt();
        let granted = take(&a, &hold).await;
        server.kill();
        fails(&b, &attempt()).await;
        server.start_again();
        let renewed = loop {
            if let Ok(renewed) = Backend::renew(&*a, &renewal(&hold, granted)).await {
                break renewed;
            }
            sleep(Duration::from_millis(10)).await;
        };
        if appendonly {
            assert_eq!(
                renewed,
                RenewResponse::Extended {
                    wanted: None,
                    token: None,
                    valid_for: None,
                }
            );
            assert_eq!(take(&a, &hold).await.token, granted.token);
        } else {
            assert_eq!(renewed, RenewResponse::NotOwner);
            assert!(take_in_the_end(&b, &attempt()).await.token > granted.token);
        }
    }
}

/// R10: the server loses its scripts between any two calls.
#[tokio::test]
async fn forgotten_scripts_are_sent_again() {
    let server = server(&[]);
    let a = backend(server.url());
    for _ in 0..3 {
        let forget = || server.run::<String>(&["SCRIPT", "FLUSH"]);
        forget();
        let hold = attempt();
        let granted = take(&a, &hold).await;
        forget();
        assert_eq!(
            renew(&a, &hold, granted).await,
            RenewResponse::Extended {
                wanted: None,
                token: None,
                valid_for: None,
            }
        );
        forget();
        assert_eq!(a.inspect(&key()).await.unwrap().holders.len(), 1);
        forget();
        assert!(a.release(&release(&hold, granted)).await.unwrap().was_owner);
        forget();
        assert_eq!(
            a.abandon(&abandonment(&hold)).await.unwrap(),
            AbandonResponse::Settled
        );
    }
}

/// R12: the server's clock jumps ahead. The hold expires early, and its next renewal is refused. If the clock is set
/// back, a renewal restores the ttl. Tokens increase in both cases.
#[tokio::test]
async fn a_clock_that_jumps_ends_holds_early_and_tokens_climb() {
    let clock = ShiftedClock::new();
    let server = RedisServer::start(RedisOptions {
        environment: clock.environment(),
        ..RedisOptions::default()
    });
    let time = || server.run::<(i64, i64)>(&["TIME"]).0;
    let a = backend(server.url());
    let hold = attempt_for(Duration::from_secs(30));
    let granted = take(&a, &hold).await;

    let before = time();
    clock.shift(60);
    assert!(time() >= before + 59, "the clock does not follow");
    assert_eq!(renew(&a, &hold, granted).await, RenewResponse::NotOwner);
    let second = attempt_for(Duration::from_secs(30));
    let granted_second = take(&a, &second).await;
    assert!(granted_second.token > granted.token);

    clock.shift(-3600);
    assert!(time() < before, "the clock does not follow");
    assert!(matches!(
        renew(&a, &second, granted_second).await,
        RenewResponse::Extended { .. }
    ));
    let left = a.inspect(&key()).await.unwrap().holders[0].expires_in;
    let left = left.unwrap().as_millis();
    assert!((25_000..=30_000).contains(&left), "{left}");
    assert!(
        a.release(&release(&second, granted_second))
            .await
            .unwrap()
            .was_owner
    );
    let third = take(&a, &attempt()).await;
    assert!(
        third.token > granted_second.token,
        "{} after {}",
        third.token,
        granted_second.token
    );
}

/// All keys that a lock leaves on the server expire.
#[tokio::test]
async fn everything_expires() {
    let server = server(&[]);
    let mut config = RedisConfig::new(server.url());
    config.remember = Duration::from_secs(2);
    let (a, b) = (configured(config.clone()), configured(config));
    let shared = |place| pawl_lock::backend::AcquireRequest {
        mode: pawl_lock::lease::LockMode::Shared,
        queue_entry: place,
        ..attempt_for(Duration::from_millis(500))
    };
    take(&a, &shared(None)).await;
    let place = Some(pawl_lock::backend::QueueEntry {
        age: Duration::ZERO,
        ttl: Duration::from_millis(500),
        sequence: 0,
    });
    let waiting = pawl_lock::backend::AcquireRequest {
        queue_entry: place,
        ..attempt_for(Duration::from_millis(500))
    };
    refused(&b, &waiting).await;
    a.abandon(&abandonment(&attempt())).await.unwrap();
    a.fence(&key(), pawl_lock::FencingToken::MIN).await.unwrap();
    a.check().await.unwrap();
    for name in server.run::<Vec<String>>(&["KEYS", "*"]) {
        let left: i64 = server.run(&["PTTL", &name]);
        assert!(left > 0, "{name} has no expiry");
    }
    let start = Instant::now();
    while server.run::<bool>(&["EXISTS", "pawl:{faults/redis|key/a}"]) {
        assert!(start.elapsed() < Duration::from_secs(8), "it stays");
        sleep(Duration::from_millis(50)).await;
    }
    // The key can be acquired again with the remaining data.
    assert!(matches!(
        Backend::acquire(&*b, &attempt()).await,
        Ok(AcquireResponse::Granted(_))
    ));
}
