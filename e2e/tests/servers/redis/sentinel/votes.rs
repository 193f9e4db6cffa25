//! Sentinels that disagree on the primary, and settings that weaken the rule about their silence.

use std::time::Duration;

use pawl_backends::{
    Access, Participant,
    redis::{RedisConfig, SentinelConfig},
};
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, acquire_request, assert_extended, wait_for,
    },
    server::{
        proxy::TcpProxy,
        redis::RedisServer,
        sentinel::{PRIMARY_NAME, SentinelSet},
    },
};
use pawl_lock::backend::{AcquireResponse, Finding};
use tokio::time::Instant;

use super::{
    LONG_DOWN_AFTER, finding, majority::assert_connection_stays, sidecar_count, spawn_backend,
};
use crate::redis::fixture::{
    RECOVERY_KEY, attempt, login, open_backend, sentinel_config, start_server,
};

/// An alert matches on this name.
const DISAGREES: &str = "SentinelDisagrees";
const UNLISTED: &str = "SentinelsUnlisted";

/// The index of the Sentinel that names its own Redis.
const STRAY: usize = 2;

/// Starts an empty Redis, which one Sentinel names from now on.
fn start_stray(set: &mut SentinelSet) -> RedisServer {
    let server = start_server(&[]);
    set.restart_sentinel_with_primary(STRAY, &server);
    server
}

fn assert_unused(server: &RedisServer) {
    assert_eq!(server.run::<Vec<String>>(&["KEYS", "*"]), [""; 0]);
}

async fn wait_for_dissent(sidecar: &BackendHandle) -> Finding {
    wait_for("a finding about the dissenting Sentinel")
        .until_ok(async || finding(sidecar, DISAGREES).await.ok_or("none"))
        .await
}

/// Gives each Sentinel the user `pawl`, and returns a configuration that logs in with it.
fn config_with_login(set: &SentinelSet) -> SentinelConfig {
    set_login(set, &[0, 1, 2], "on");
    SentinelConfig {
        credentials: login(Some("pawl"), "secret"),
        ..sentinel_config(set)
    }
}

/// A Sentinel whose login is `off` sends no report, but does not count as silent.
fn set_login(set: &SentinelSet, indexes: &[usize], state: &str) {
    for &index in indexes {
        let command = ["ACL", "SETUSER", "pawl", state, ">secret", "&*", "+@all"];
        set.query::<()>(index, &command).unwrap();
    }
}

mod essential {
    use super::*;

    /// The deciding report comes long after the other two, of which the stray one is the later.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_stray_sentinel_is_outvoted_and_named() {
        let mut set = SentinelSet::start(LONG_DOWN_AFTER, None);
        let stray = start_stray(&mut set);
        let mut config = sentinel_config(&set);
        let mut links = Vec::new();
        for (index, millis) in [(STRAY, 10), (1, 130)] {
            let round_trip = Duration::from_millis(millis);
            let link = TcpProxy::start_with_delay(set.ports()[index], round_trip).await;
            config.nodes[index] = format!("127.0.0.1:{}", link.port());
            links.push(link);
        }

        let sidecar = spawn_backend(config.clone());
        sidecar.acquire_until_granted(&attempt()).await;
        assert_unused(&stray);

        let warning = wait_for_dissent(&sidecar).await;
        let dissent = format!("{} names {}", config.nodes[STRAY], stray.address());
        assert!(!warning.is_fatal);
        assert!(warning.message.contains(&dissent), "{warning:?}");
        assert!(!warning.message.contains(&config.nodes[0]), "{warning:?}");
    }
}

#[tokio::test]
async fn a_tie_keeps_open_connections_and_opens_none() {
    let mut set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let running = spawn_backend(sentinel_config(&set));
    running.backend.check().await.unwrap();
    let stray = start_stray(&mut set);
    set.sentinel(1).kill();

    let new = spawn_backend(sentinel_config(&set));
    let error = wait_for("a look-up that reaches both Sentinels")
        .until_ok(async || match new.expect_error(&attempt()).await {
            error if error.reason() == Some(DISAGREES) => Ok(error),
            error => Err(error),
        })
        .await;
    for server in [set.initial_primary(), &stray] {
        assert!(error.to_string().contains(&server.address()), "{error}");
    }
    assert_connection_stays(&set, &running).await;
    wait_for_dissent(&running).await;

    set.restart_sentinel(1);
    new.acquire_until_granted(&acquire_request("other")).await;
    assert_unused(&stray);
}

#[tokio::test]
async fn a_lone_report_leads_to_no_other_primary() {
    let mut set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let config = config_with_login(&set);
    let running = spawn_backend(config.clone());
    let hold = attempt();
    let token = running.acquire_until_granted(&hold).await.token;

    set_login(&set, &[0, 1], "off");
    let stray = start_stray(&mut set);
    let error = spawn_backend(config).expect_error(&attempt()).await;
    assert!(error.to_string().contains("of 3 Sentinels"), "{error}");

    wait_for_dissent(&running).await;
    assert_extended(running.renew(&hold, token).await);
    assert_unused(&stray);
}

#[tokio::test]
async fn a_lone_report_confirms_the_primary_or_brings_a_failover() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let sidecar = spawn_backend(config_with_login(&set));
    let hold = attempt();
    let token = sidecar.acquire_until_granted(&hold).await.token;
    set_login(&set, &[1, 2], "off");

    set.initial_primary().kill_clients();
    assert_extended(sidecar.renew_until_response(&hold, token).await);

    set.fail_over();
    wait_for("the backend to connect to the new primary")
        .until(async || sidecar_count(set.initial_replica()) > 0)
        .await;
    assert_eq!(finding(&sidecar, DISAGREES).await, None);
}

/// One of the two Sentinels that are left names the primary by the port of a proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_names_of_one_server_agree() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let primary_port = set.initial_primary().port();
    let other_name = TcpProxy::start(primary_port).await;
    let link = TcpProxy::start(set.ports()[1]).await;
    link.rewrite_ports([(primary_port, other_name.port())].into_iter());
    set.sentinel(2).kill();

    let mut config = sentinel_config(&set);
    config.nodes[1] = format!("127.0.0.1:{}", link.port());
    let sidecar = spawn_backend(config);

    assert_connection_stays(&set, &sidecar).await;
    assert_eq!(finding(&sidecar, DISAGREES).await, None);
}

/// Sets `down-after-milliseconds` at one Sentinel, which cannot fail over on its own.
fn set_down_after(set: &SentinelSet, millis: &str) {
    let command = [
        "SENTINEL",
        "SET",
        PRIMARY_NAME,
        "down-after-milliseconds",
        millis,
    ];
    set.query::<()>(1, &command).unwrap();
}

/// The successor has not seen the setting, so only the holder's note can lengthen its pause.
#[tokio::test]
async fn the_pause_is_longer_by_what_the_sentinels_wait_less_than_five_seconds() {
    for (down_after, extension) in [("1500", 3_500), ("5000", 0)] {
        let set = SentinelSet::start(LONG_DOWN_AFTER, None);
        set_down_after(&set, down_after);
        let holder = spawn_backend(sentinel_config(&set));
        holder.acquire_until_granted(&attempt()).await;
        drop(holder);

        set_down_after(&set, "60000");
        set.fail_over();
        set.wait_for_agreement();

        let requested_at = Instant::now();
        let successor = spawn_backend(sentinel_config(&set));
        let response = successor.acquire_until_response(&attempt()).await;
        let AcquireResponse::Busy(busy) = response else {
            panic!("{response:?}");
        };
        let expected = LONG_TTL + Duration::from_millis(extension);
        let pause = busy.retry_in.unwrap();
        assert!(pause <= expected, "{down_after}: {pause:?}");
        assert!(
            pause + requested_at.elapsed() >= expected,
            "{down_after}: {pause:?}"
        );
    }
}

#[tokio::test]
async fn a_guest_does_not_lengthen_the_pause_again() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    set_down_after(&set, "1500");
    let open = |access| {
        open_backend(RedisConfig {
            sentinel: Some(sentinel_config(&set)),
            participant: Participant { host: None, access },
            ..RedisConfig::new("")
        })
    };
    let record = || -> Option<String> { set.initial_primary().run(&["GET", RECOVERY_KEY]) };

    let guest = open(Access::Guest);
    guest.backend.check().await.unwrap();
    assert_eq!(record(), None);

    open(Access::Full).expect_granted(&attempt()).await;
    let before = record();
    guest.backend.check().await.unwrap();
    assert_eq!(guest.backend.covered_ttl(), Some(LONG_TTL));
    guest.expect_granted(&attempt().with_key("other")).await;
    assert_eq!(record(), before);
}

#[tokio::test]
async fn a_list_that_turns_the_rule_off_is_reported() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let warning = async |listed, configure: fn(&mut RedisConfig)| {
        let mut sentinel = sentinel_config(&set);
        sentinel.nodes.truncate(listed);
        let mut config = RedisConfig {
            sentinel: Some(sentinel),
            ..RedisConfig::new("")
        };
        configure(&mut config);
        finding(&open_backend(config), UNLISTED).await
    };

    for listed in [1, 2] {
        let message = warning(listed, |_| {}).await.unwrap().message;
        assert!(message.contains(&format!("{listed} of 3")), "{message}");
    }
    assert_eq!(warning(3, |_| {}).await, None);
    assert_eq!(warning(1, |it| it.wait_replicas = 1).await, None);
    assert_eq!(warning(1, |it| it.recovery_pause = false).await, None);
}
