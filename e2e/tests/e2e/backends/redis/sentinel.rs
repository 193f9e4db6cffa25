//! A primary whose address is read from Sentinels: it is found, failovers are followed, and errors give the reason.

use std::{sync::Arc, time::Duration};

use pawl_backends::redis::{Redis, RedisConfig, SentinelConfig, connection::TlsSource};
use pawl_crds::conditions::reasons;
use pawl_e2e::server::{
    certs::Authority,
    redis::RedisOptions,
    sentinel::{SentinelOptions, SentinelSet},
};
use pawl_lock::{
    Backend,
    backend::{ErrorCategory, RenewResponse},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::bench::{
    IgnoreEvents, PATIENCE, attempt, behind, configured, documented_rights, fails, login, release,
    renew, server, take, take_in_the_end,
};

fn found_by(sentinel: SentinelConfig) -> Arc<Redis> {
    let mut config = RedisConfig::new("");
    config.sentinel = Some(sentinel);
    configured(config)
}

/// The Sentinels cannot demote the old primary, which still answers. Only their announcement reveals the failover. A
/// sidecar follows it even without a call in flight.
#[tokio::test]
async fn an_announced_failover_is_followed_without_a_call() {
    let set = SentinelSet::start(Duration::from_secs(60), None);
    let backend = found_by(behind(&set));
    let mut running = JoinSet::new();
    running.spawn(Arc::clone(&backend).run(Arc::new(IgnoreEvents)));
    let hold = attempt();
    let granted = take(&backend, &hold).await;
    assert!(set.first().calls("evalsha") + set.first().calls("eval") > 0);
    let denied = [
        "ACL",
        "SETUSER",
        "default",
        "-replicaof",
        "-slaveof",
        "-client|kill",
    ];
    let _: String = set.first().run(&denied);
    set.fail_over();
    let start = Instant::now();
    let names = || set.second().run::<String>(&["CLIENT", "LIST"]);
    while !names().contains("name=pawl") {
        assert!(start.elapsed() < PATIENCE, "it stays at the old primary");
        sleep(Duration::from_millis(20)).await;
    }
    assert!(matches!(
        renew(&backend, &hold, granted).await,
        RenewResponse::Extended { .. }
    ));
    backend.release(&release(&hold, granted)).await.unwrap();
    assert!(take(&backend, &attempt()).await.token > granted.token);
    let role: redis::Value = set.first().run(&["ROLE"]);
    assert!(format!("{role:?}").contains("master"), "{role:?}");
}

/// Without `run`, the sidecar receives no announcement. It follows the failover when the old primary refuses a write, and
/// repeats that at the new one.
#[tokio::test]
async fn a_primary_that_was_demoted_is_left() {
    let set = SentinelSet::start(Duration::from_secs(60), None);
    let backend = found_by(behind(&set));
    let hold = attempt();
    let granted = take(&backend, &hold).await;
    // Sentinels demote a server and end its connections in one transaction, which fails without this right.
    let _: String = set
        .first()
        .run(&["ACL", "SETUSER", "default", "-client|kill"]);
    set.fail_over();
    // No server listens there. During a synchronization, the replica would answer LOADING instead.
    let _: String = set.first().run(&["REPLICAOF", "127.0.0.1", "1"]);
    let released = backend.release(&release(&hold, granted)).await.unwrap();
    assert!(released.was_owner);
    assert!(take(&backend, &attempt()).await.token > granted.token);
}

/// The primary is killed, or paused with open connections. A paused primary resumes as a primary without replicas.
#[tokio::test]
async fn a_primary_that_is_dead_or_silent_is_replaced() {
    for is_paused in [false, true] {
        let set = SentinelSet::start(Duration::from_millis(500), None);
        let backend = found_by(behind(&set));
        let first = attempt();
        let granted = take(&backend, &first).await;
        if is_paused {
            set.first().pause();
        } else {
            set.first().kill();
        }
        set.second_leads();
        let other = attempt();
        // The first call may fail on the dead connection. The next one succeeds.
        drop(backend.release(&release(&first, granted)).await);
        backend.release(&release(&first, granted)).await.unwrap();
        assert!(take_in_the_end(&backend, &other).await.token > granted.token);
        if is_paused {
            set.first().resume();
            assert!(matches!(
                Backend::acquire(&*backend, &other).await,
                Ok(pawl_lock::backend::AcquireResponse::Granted(_))
            ));
        }
    }
}

/// A Sentinel that missed the failover names the old primary, but the other two outvote it.
#[tokio::test]
async fn a_sentinel_that_missed_the_failover_is_outvoted() {
    let set = SentinelSet::start(Duration::from_secs(60), None);
    set.sentinel(2).signal(rustix::process::Signal::STOP);
    set.fail_over();
    set.sentinel(2).signal(rustix::process::Signal::CONT);
    let backend = found_by(behind(&set));
    take_in_the_end(&backend, &attempt()).await;
    assert!(set.second().calls("evalsha") + set.second().calls("eval") > 0);
}

#[tokio::test]
async fn each_fault_of_the_sentinels_is_named() {
    let set = SentinelSet::start(Duration::from_secs(60), Some("watch"));
    let right = SentinelConfig {
        credentials: login(None, "watch"),
        ..behind(&set)
    };
    take(&found_by(right.clone()), &attempt()).await;
    let plain = server(&[]);
    let plain_node = format!("127.0.0.1:{}", plain.port());
    let cases = [
        (
            SentinelConfig {
                primary: "other".to_owned(),
                ..right.clone()
            },
            "does not know a primary called other",
        ),
        (
            SentinelConfig {
                credentials: login(None, "wrong"),
                ..right.clone()
            },
            "does not take the user and password",
        ),
        (behind(&set), "requires a password"),
        (
            SentinelConfig {
                nodes: vec![plain_node],
                ..behind(&set)
            },
            "is not a Sentinel",
        ),
    ];
    for (config, expected) in cases {
        let error = fails(&found_by(config), &attempt()).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
    let url = format!("redis://{}", set.nodes()[0]);
    let mut standalone = RedisConfig::new(url);
    standalone.credentials = login(None, "watch");
    let error = fails(&configured(standalone), &attempt()).await;
    assert!(error.to_string().contains("is a Sentinel"), "{error}");
}

#[tokio::test]
async fn without_a_sentinel_an_acquire_fails_with_the_reason() {
    let set = SentinelSet::start(Duration::from_secs(60), None);
    let nodes = set.nodes();
    for index in 0..3 {
        set.sentinel(index).kill();
    }
    let error = fails(&found_by(behind(&set)), &attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Connection, "{error}");
    assert!(
        nodes.iter().any(|node| error.to_string().contains(node)),
        "{error}"
    );
}

/// The servers and the Sentinels want certificates, and each a user with the documented rights.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sentinels_may_have_tls_and_users_of_their_own() {
    let authority = Arc::new(Authority::new("ours"));
    let user = |name, rights| format!("user {name} on >{name}-secret {rights}");
    let set = SentinelSet::start_with(SentinelOptions {
        down_after: Duration::from_mins(1),
        directives: vec![
            user("watcher", documented_rights("+sentinel|master")),
            user("blind", "&* +ping +hello +client|setname"),
        ],
        servers: RedisOptions {
            directives: vec![user("app", documented_rights("+eval"))],
            ..RedisOptions::default()
        },
        authority: Some(Arc::clone(&authority)),
        ..SentinelOptions::default()
    });
    let client = authority.client(Some(&authority.issue(&["sidecar"], false)));
    let connect = |credentials| {
        let client = Arc::clone(&client);
        let mut config = RedisConfig::new("");
        config.credentials = login(Some("app"), "app-secret");
        config.tls = Some(TlsSource::new(move || Ok(Arc::clone(&client))));
        config.wait_replicas = 1;
        config.sentinel = Some(SentinelConfig {
            nodes: set.tls_nodes(),
            credentials,
            ..behind(&set)
        });
        configured(config)
    };
    let error = fails(&connect(login(Some("blind"), "blind-secret")), &attempt()).await;
    assert_eq!(
        (error.category(), error.reason()),
        (ErrorCategory::Config, Some(reasons::AUTH_FAILED))
    );
    assert!(error.to_string().contains("+sentinel|master"), "{error}");

    let backend = connect(login(Some("watcher"), "watcher-secret"));
    assert_eq!(backend.check().await.unwrap(), []);
    let hold = attempt();
    let granted = take(&backend, &hold).await;
    let mut running = JoinSet::new();
    running.spawn(Arc::clone(&backend).run(Arc::new(IgnoreEvents)));
    let (_, replica) = set.pair().settled();
    let names = || replica.run::<String>(&["CLIENT", "LIST"]);
    assert!(!names().contains("name=pawl"));
    // The old primary still accepts writes, so only the announcement leads to the new one.
    set.isolate_primary_until(|| names().contains("name=pawl"));
    take_in_the_end(&backend, &hold).await;
    backend.release(&release(&hold, granted)).await.unwrap();
}
