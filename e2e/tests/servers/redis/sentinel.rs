//! Tests with a primary that is discovered through Sentinels: finding it, following failovers, and
//! explaining errors.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::redis::{RedisConfig, SentinelConfig, connection::TlsSource};
use pawl_crds::conditions::reasons;
use pawl_e2e::{
    harness::{BackendHandle, assert_extended, release_request, wait_for},
    server::{
        certs::CertificateAuthority,
        proxy::TcpProxy,
        redis::{RedisOptions, RedisServer},
        sentinel::{SentinelOptions, SentinelSet},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
    stalls::StallMeter,
};
use pawl_lock::backend::{ErrorCategory, Finding};
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{
    attempt, documented_acl_rules, login, open_backend, open_without_pause, sentinel_config,
    sentinel_spec, start_production_sentinels, start_server,
};

mod majority;
mod votes;

/// A failure detection timeout that no test reaches, so that only a forced failover happens.
const LONG_DOWN_AFTER: Duration = Duration::from_mins(1);

fn open_via_sentinels(sentinel: SentinelConfig) -> BackendHandle {
    let mut config = RedisConfig::new("");
    config.sentinel = Some(sentinel);
    open_without_pause(config)
}

fn spawn_backend(sentinel: SentinelConfig) -> BackendHandle {
    let mut sidecar = open_backend(RedisConfig {
        sentinel: Some(sentinel),
        ..RedisConfig::new("")
    });
    sidecar.start_background_task();
    sidecar
}

async fn finding(sidecar: &BackendHandle, reason: &str) -> Option<Finding> {
    let findings = sidecar.backend.check().await.unwrap();
    findings.into_iter().find(|it| it.reason == reason)
}

fn sidecar_count(server: &RedisServer) -> usize {
    let clients: String = server.run(&["CLIENT", "LIST"]);
    clients.matches("name=pawl").count()
}

/// The old primary keeps accepting writes for about ten seconds, so only the Sentinels reveal the
/// failover. The sidecars follow it without a call in flight.
#[tokio::test]
async fn all_sidecars_move_within_a_second_after_the_sentinels_agree() {
    let set = start_production_sentinels();
    let mut sidecars = Vec::new();
    for index in 0..6 {
        let sidecar = SidecarProcess::start(&sentinel_spec(&set)).await;
        let (lease, _) = acquire(&sidecar, &format!("key/{index}"), r#"{"ttl":"50s"}"#).await;
        sidecars.push((sidecar, lease));
    }

    set.pair().wait_until_synced();
    set.promote_replica();
    let promoted_at = Instant::now();
    set.wait_for_agreement();
    let agreed_at = Instant::now();
    let stalls = StallMeter::start();

    wait_for("all sidecars to connect to the new primary")
        .until(async || sidecar_count(set.initial_replica()) >= sidecars.len())
        .await;
    let delay = agreed_at.elapsed();
    println!(
        "agreed after {:?}, moved {delay:?} later",
        agreed_at - promoted_at
    );
    assert!(delay < Duration::from_secs(1) + stalls.total(), "{delay:?}");

    for (sidecar, lease) in &sidecars {
        let response = call(
            sidecar,
            "POST",
            &format!("{lease}/renew"),
            r#"{"ttl":"1m"}"#,
        )
        .await;
        assert_eq!(response.status, 200, "{response:?}");
    }
}

/// The Sentinels announce the failover, but refuse new logins at that time.
#[tokio::test]
async fn a_failed_lookup_is_repeated() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let set_login = |state| {
        for index in 0..3 {
            let command = ["ACL", "SETUSER", "pawl", state, ">secret", "&*", "+@all"];
            set.query::<String>(index, &command).unwrap();
        }
    };

    set_login("on");
    let mut sidecar = open_via_sentinels(SentinelConfig {
        credentials: login(Some("pawl"), "secret"),
        ..sentinel_config(&set)
    });
    sidecar.start_background_task();
    sidecar.expect_granted(&attempt()).await;

    // Without these commands, the Sentinels cannot demote the old primary.
    let deny = [
        "ACL",
        "SETUSER",
        "default",
        "-replicaof",
        "-slaveof",
        "-client|kill",
    ];
    let _: String = set.initial_primary().run(&deny);
    set_login("off");
    set.fail_over();
    set.wait_for_agreement();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(sidecar_count(set.initial_replica()), 0);

    set_login("on");
    wait_for("the backend to connect to the new primary")
        .until(async || sidecar_count(set.initial_replica()) > 0)
        .await;
}

/// Without its background task, the backend receives no announcement. It follows the failover when
/// the old primary refuses a write, and retries that write on the new primary.
#[tokio::test]
async fn a_failover_is_followed_when_the_demoted_primary_refuses_a_write() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let sidecar = open_via_sentinels(sentinel_config(&set));
    let hold = attempt();
    let granted = sidecar.expect_granted(&hold).await;

    // Sentinels demote a server and close its connections in one transaction, which fails without
    // this permission.
    let _: String = set
        .initial_primary()
        .run(&["ACL", "SETUSER", "default", "-client|kill"]);
    set.fail_over();
    // No server listens at this port. While syncing with a real primary, the replica would respond
    // with `LOADING` instead.
    let _: String = set.initial_primary().run(&["REPLICAOF", "127.0.0.1", "1"]);

    sidecar.expect_released(&hold, granted.token).await;
    assert!(sidecar.expect_granted(&attempt()).await.token > granted.token);
}

/// The primary is killed, or paused with its connections open. A paused primary later resumes as a
/// primary without replicas.
#[tokio::test]
async fn a_dead_or_silent_primary_is_replaced() {
    for is_paused in [false, true] {
        let set = SentinelSet::start(Duration::from_millis(500), None);
        let sidecar = open_via_sentinels(sentinel_config(&set));
        let first = attempt();
        let granted = sidecar.expect_granted(&first).await;

        if is_paused {
            set.initial_primary().pause();
        } else {
            set.initial_primary().kill();
        }
        set.wait_for_promotion();

        let other = attempt();
        // The first call may fail on the dead connection. The next one succeeds.
        drop(
            sidecar
                .backend
                .release(&release_request(&first, granted.token))
                .await,
        );
        sidecar.release(&first, granted.token).await;
        assert!(sidecar.acquire_until_granted(&other).await.token > granted.token);
        if is_paused {
            set.initial_primary().resume();
            sidecar.expect_granted(&other).await;
        }
    }
}

/// Puts each Sentinel behind a proxy with this round-trip time.
async fn at_distance(set: &SentinelSet, round_trip: Duration) -> (SentinelConfig, Vec<TcpProxy>) {
    let start = |port| TcpProxy::start_with_delay(port, round_trip);
    let proxies = join_all(set.ports().into_iter().map(start)).await;

    let address = |proxy: &TcpProxy| format!("127.0.0.1:{}", proxy.port());
    let config = SentinelConfig {
        nodes: proxies.iter().map(address).collect(),
        ..sentinel_config(set)
    };
    (config, proxies)
}

/// A Sentinel of another set stands for one that missed the failover. It responds long before the
/// other two.
#[tokio::test]
async fn a_sentinel_that_missed_the_failover_is_outvoted() {
    let stale = SentinelSet::start(LONG_DOWN_AFTER, None);
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    set.fail_over();
    set.wait_for_agreement();

    let (mut config, _proxies) = at_distance(&set, Duration::from_millis(100)).await;
    config.nodes[2] = stale.addresses().remove(0);
    let sidecar = open_via_sentinels(config);

    sidecar.acquire_until_granted(&attempt()).await;
    assert_eq!(sidecar_count(stale.initial_primary()), 0);
    assert!(sidecar_count(set.initial_replica()) > 0);
}

#[tokio::test]
async fn sentinels_may_be_on_another_continent() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let (config, _proxies) = at_distance(&set, Duration::from_millis(250)).await;

    let sidecar = open_via_sentinels(config);
    sidecar.acquire_until_granted(&attempt()).await;
}

#[tokio::test]
async fn each_sentinel_config_error_is_explained() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, Some("watch"));
    let valid = SentinelConfig {
        credentials: login(None, "watch"),
        ..sentinel_config(&set)
    };
    open_via_sentinels(valid.clone())
        .expect_granted(&attempt())
        .await;

    let plain = start_server(&[]);
    let plain_node = format!("127.0.0.1:{}", plain.port());
    let cases = [
        (
            SentinelConfig {
                primary: "other".to_owned(),
                ..valid.clone()
            },
            "does not monitor a primary named other",
        ),
        (
            SentinelConfig {
                credentials: login(None, "wrong"),
                ..valid.clone()
            },
            "rejected the username or password",
        ),
        (
            sentinel_config(&set),
            "set redis.sentinel.credentialsSecretRef",
        ),
        (
            SentinelConfig {
                nodes: vec![plain_node],
                ..sentinel_config(&set)
            },
            "is not a Sentinel",
        ),
    ];

    for (config, expected) in cases {
        let error = open_via_sentinels(config).expect_error(&attempt()).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }

    let url = format!("redis://{}", set.addresses()[0]);
    let mut standalone = RedisConfig::new(url);
    standalone.credentials = login(None, "watch");
    let error = open_backend(standalone).expect_error(&attempt()).await;
    assert!(error.to_string().contains("is a Sentinel"), "{error}");
}

#[tokio::test]
async fn without_a_sentinel_an_acquire_fails_with_the_reason() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let nodes = set.addresses();
    for index in 0..3 {
        set.sentinel(index).kill();
    }

    let error = open_via_sentinels(sentinel_config(&set))
        .expect_error(&attempt())
        .await;
    assert_eq!(error.category(), ErrorCategory::Connection, "{error}");
    assert!(
        nodes.iter().any(|node| error.to_string().contains(node)),
        "{error}"
    );
}

/// The dials to a frozen primary time out, so that the one during the failover may take 20 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_failover_ends_a_long_dial_to_the_former_primary() {
    let authority = Arc::new(CertificateAuthority::new("ours"));
    let set = SentinelSet::start_with(SentinelOptions {
        down_after: LONG_DOWN_AFTER,
        authority: Some(Arc::clone(&authority)),
        ..SentinelOptions::default()
    });
    let client = authority.client_config(Some(&authority.issue(&["sidecar"])));
    let mut config = RedisConfig::new("");
    config.tls = Some(TlsSource::new(move || Ok(Arc::clone(&client))));
    config.sentinel = Some(SentinelConfig {
        nodes: set.tls_addresses(),
        ..sentinel_config(&set)
    });
    let sidecar = open_without_pause(config);

    let (primary, _) = set.pair().wait_until_synced();
    primary.pause();
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(15) {
        sidecar.expect_error(&attempt()).await;
        sleep(Duration::from_millis(100)).await;
    }

    // Start the next dial, after the backoff.
    sleep(Duration::from_millis(1_100)).await;
    let hold = attempt();
    let dial = timeout(Duration::from_secs(1), sidecar.backend.acquire(&hold));
    assert!(dial.await.is_err());

    set.promote_replica();
    let promoted_at = Instant::now();
    let stalls = StallMeter::start();
    sidecar.acquire_until_granted(&hold).await;
    let took = promoted_at.elapsed();
    assert!(took < Duration::from_secs(10) + stalls.total(), "{took:?}");
}

/// The servers and the Sentinels require client certificates. They have separate users, each with
/// the documented permissions.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sentinels_may_have_tls_and_users_of_their_own() {
    let authority = Arc::new(CertificateAuthority::new("ours"));
    let user = |name, rules| format!("user {name} on >{name}-secret {rules}");
    let set = SentinelSet::start_with(SentinelOptions {
        down_after: LONG_DOWN_AFTER,
        directives: vec![
            user("watcher", documented_acl_rules("+sentinel|master")),
            user("blind", "&* +ping +hello +client|setname"),
        ],
        servers: RedisOptions {
            directives: vec![user("app", documented_acl_rules("+eval"))],
            ..RedisOptions::default()
        },
        authority: Some(Arc::clone(&authority)),
        ..SentinelOptions::default()
    });
    let client = authority.client_config(Some(&authority.issue(&["sidecar"])));
    let connect = |credentials| {
        let client = Arc::clone(&client);
        let mut config = RedisConfig::new("");
        config.credentials = login(Some("app"), "app-secret");
        config.tls = Some(TlsSource::new(move || Ok(Arc::clone(&client))));
        config.wait_replicas = 1;
        config.sentinel = Some(SentinelConfig {
            nodes: set.tls_addresses(),
            credentials,
            ..sentinel_config(&set)
        });
        open_backend(config)
    };

    let error = connect(login(Some("blind"), "blind-secret"))
        .expect_error(&attempt())
        .await;
    assert_eq!(
        (error.category(), error.reason()),
        (ErrorCategory::Config, Some(reasons::AUTH_FAILED))
    );
    assert!(error.to_string().contains("+sentinel|master"), "{error}");

    let mut sidecar = connect(login(Some("watcher"), "watcher-secret"));
    assert_eq!(sidecar.backend.check().await.unwrap(), []);
    let hold = attempt();
    let granted = sidecar.expect_granted(&hold).await;
    sidecar.start_background_task();

    let (_, replica) = set.pair().wait_until_synced();
    let clients = || replica.run::<String>(&["CLIENT", "LIST"]);
    assert!(!clients().contains("name=pawl"));
    // The old primary still accepts writes, so only the announcement leads to the new one.
    set.isolate_primary_until(|| clients().contains("name=pawl"));
    assert_extended(sidecar.renew_until_response(&hold, granted.token).await);
    sidecar.release(&hold, granted.token).await;
}
