//! Servers with full memory, and servers that evict keys.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_lock::{
    Backend, FencingToken,
    backend::{
        AcquireRequest, AcquireResponse, CallOutcome, ErrorCategory, QueueEntry, RenewResponse,
    },
};

use super::bench::{
    abandonment, attempt, backend, configured, fails, key, release, renew, server, take,
};

/// R8: eviction is found when the connection is opened, and by a check if it was enabled later. Locks are refused
/// unless the policy allows eviction.
#[tokio::test]
async fn a_server_that_evicts_is_refused_unless_that_is_allowed() {
    let server = server(&["maxmemory-policy allkeys-lru"]);
    let a = backend(server.url());
    let error = fails(&a, &attempt()).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unsafe, CallOutcome::NotApplied)
    );
    assert!(error.to_string().contains("noeviction"), "{error}");
    let findings = a.check().await.unwrap();
    assert!(
        findings
            .iter()
            .any(|finding| finding.reason == "EvictionUnsafe" && finding.is_fatal)
    );

    let mut config = RedisConfig::new(server.url());
    config.allow_eviction = true;
    let lenient = configured(config);
    let hold = attempt();
    let granted = take(&lenient, &hold).await;
    let findings = lenient.check().await.unwrap();
    assert!(
        findings
            .iter()
            .any(|finding| finding.reason == "EvictionUnsafe" && !finding.is_fatal)
    );
    lenient.release(&release(&hold, granted)).await.unwrap();

    let _: String = server.run(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    assert_eq!(a.check().await.unwrap(), []);
    let granted = take(&a, &hold).await;

    // Eviction is enabled while a key is held: the hold can be renewed and released, but the next attempt is refused.
    let _: String = server.run(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]);
    assert!(a.check().await.unwrap()[0].is_fatal);
    assert!(matches!(
        renew(&a, &hold, granted).await,
        RenewResponse::Extended { .. }
    ));
    let mut release = release(&hold, granted);
    release.next = Some(attempt());
    let released = a.release(&release).await.unwrap();
    assert!(
        released.was_owner && matches!(released.next, Some(AcquireResponse::Busy(_))),
        "{released:?}"
    );
    assert_eq!(
        fails(&a, &attempt()).await.category(),
        ErrorCategory::Unsafe
    );
}

/// R9: new locks are refused, but existing holds can be renewed, handed over, released and abandoned.
#[tokio::test]
async fn a_full_server_gives_nothing_and_keeps_what_it_gave() {
    let server = server(&["maxmemory 8mb", "maxmemory-policy noeviction"]);
    let a = backend(server.url());
    let hold = attempt();
    let granted = take(&a, &hold).await;
    let waiting = AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: Duration::from_secs(30),
            sequence: 0,
        }),
        ..attempt()
    };
    Backend::acquire(&*a, &waiting).await.unwrap();
    let _: String = server.run(&["CONFIG", "SET", "maxmemory", "1"]);

    let other = AcquireRequest {
        key: pawl_lock::Key::try_new("key/b").unwrap(),
        ..attempt()
    };
    let error = fails(&a, &other).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Full, CallOutcome::NotApplied)
    );
    let error = a.fence(&key(), FencingToken::MIN).await.unwrap_err();
    assert_eq!(error.category(), ErrorCategory::Full);
    assert!(matches!(
        renew(&a, &hold, granted).await,
        RenewResponse::Extended {
            wanted: Some(_),
            ..
        }
    ));
    assert_eq!(a.inspect(&key()).await.unwrap().waiters, 1);
    let mut hand_on = release(&hold, granted);
    hand_on.next = Some(waiting.clone());
    let released = a.release(&hand_on).await.unwrap();
    let Some(AcquireResponse::Granted(granted)) = released.next else {
        panic!("{released:?}");
    };
    assert!(
        a.release(&release(&waiting, granted))
            .await
            .unwrap()
            .was_owner
    );
    a.abandon(&abandonment(&waiting)).await.unwrap();
    let _: String = server.run(&["CONFIG", "SET", "maxmemory", "0"]);
    take(&a, &other).await;
}
