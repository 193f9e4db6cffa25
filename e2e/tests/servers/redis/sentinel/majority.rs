//! A sidecar uses no primary while most Sentinels are silent, because those could replace it.

use std::time::Duration;

use pawl_backends::redis::SentinelConfig;
use pawl_crds::conditions::reasons;
use pawl_e2e::{
    harness::{BackendHandle, acquire_request, assert_extended, renew_request, wait_for},
    server::{proxy::ProxyFault, sentinel::SentinelSet},
};
use pawl_lock::backend::CallOutcome;
use tokio::time::{Instant, sleep, sleep_until};

use super::{LONG_DOWN_AFTER, at_distance, finding, open_via_sentinels, spawn_backend};
use crate::redis::fixture::{attempt, login, sentinel_config};

/// How long a majority may be silent.
const SILENCE_LIMIT: Duration = Duration::from_secs(5);
/// A time after which a silence would have had its effect.
const LONG_SILENCE: Duration = Duration::from_secs(7);

mod essential {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn locks_stop_while_most_sentinels_are_silent() {
        let set = SentinelSet::start(LONG_DOWN_AFTER, None);
        let (config, links) = at_distance(&set, Duration::ZERO).await;
        let sidecar = spawn_backend(config.clone());
        let hold = attempt();
        let token = sidecar.acquire_until_granted(&hold).await.token;

        for link in &links[1..] {
            link.set_fault(ProxyFault::DelayAll);
        }
        sleep(SILENCE_LIMIT).await;

        let renewal = sidecar.backend.renew(&renew_request(&hold, token)).await;
        assert_eq!(renewal.unwrap_err().outcome(), CallOutcome::NotApplied);
        sidecar.expect_error(&acquire_request("other")).await;

        // On a busy machine, the remaining Sentinel can miss a look-up too.
        let error = wait_for("the check to name only the silent Sentinels")
            .until_ok(async || match sidecar.backend.check().await {
                Err(error) if error.to_string().contains("2 of 3 Sentinels") => Ok(error),
                other => Err(other),
            })
            .await;
        assert_eq!(error.reason(), Some(reasons::QUORUM_LOST));
        assert!(error.to_string().contains(&config.nodes[2]), "{error}");

        links[1].set_fault(ProxyFault::None);
        assert_extended(sidecar.renew_until_response(&hold, token).await);
    }
}

#[tokio::test]
async fn a_new_sidecar_needs_a_majority_unless_the_rule_does_not_apply() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    set.sentinel(1).kill();
    set.sentinel(2).kill();

    let sidecar = spawn_backend(sentinel_config(&set));
    let error = sidecar.expect_error(&attempt()).await;
    assert_eq!(error.reason(), Some(reasons::QUORUM_LOST), "{error}");

    let without_pause = open_via_sentinels(sentinel_config(&set));
    without_pause.expect_granted(&acquire_request("a")).await;

    let mut two_listed = sentinel_config(&set);
    two_listed.nodes.pop();
    let sidecar = spawn_backend(two_listed);
    sidecar.expect_granted(&acquire_request("b")).await;
}

#[tokio::test]
async fn a_silent_minority_is_only_reported() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let sidecar = spawn_backend(sentinel_config(&set));
    assert_eq!(finding(&sidecar, reasons::NODES_DOWN).await, None);

    set.sentinel(0).kill();
    assert_connection_stays(&set, &sidecar).await;

    let warning = finding(&sidecar, reasons::NODES_DOWN).await.unwrap();
    assert!(!warning.is_fatal);
    assert!(warning.message.contains(&set.addresses()[0]), "{warning:?}");
    assert!(warning.message.contains("locks stop"), "{warning:?}");
}

#[tokio::test]
async fn a_refused_login_or_ping_is_a_response() {
    for refusal in ["off", "-ping"] {
        let set = SentinelSet::start(LONG_DOWN_AFTER, None);
        let run_on_all = |command: &[&str]| {
            for index in 0..3 {
                set.query::<()>(index, command).unwrap();
            }
        };
        run_on_all(&["ACL", "SETUSER", "pawl", "on", ">secret", "&*", "+@all"]);
        let sidecar = spawn_backend(SentinelConfig {
            credentials: login(Some("pawl"), "secret"),
            ..sentinel_config(&set)
        });
        sidecar.backend.check().await.unwrap();

        run_on_all(&["ACL", "SETUSER", "pawl", refusal]);
        run_on_all(&["CLIENT", "KILL", "USER", "pawl"]);
        assert_connection_stays(&set, &sidecar).await;
    }
}

/// Two Sentinels are too slow for the look-up of a dial.
#[tokio::test]
async fn a_slow_majority_is_not_silent() {
    let set = SentinelSet::start(LONG_DOWN_AFTER, None);
    let (mut config, _links) = at_distance(&set, Duration::from_millis(400)).await;
    config.nodes[0] = set.addresses().remove(0);

    assert_connection_stays(&set, &spawn_backend(config)).await;
}

/// The sidecar has missed a failover, and the former primary has not been demoted.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_end_of_a_silence_does_not_lead_back_to_the_former_primary() {
    let set = SentinelSet::start_for_partition(Duration::from_secs(1));
    let (config, links) = at_distance(&set, Duration::ZERO).await;
    let sidecar = spawn_backend(config);
    sidecar.acquire_until_granted(&attempt()).await;

    for link in &links[1..] {
        link.set_fault(ProxyFault::DelayAll);
    }
    let cut_at = Instant::now();
    set.cut_off_primary();
    wait_for("the replica's promotion")
        .until(async || {
            let address = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"];
            let port = |index| set.query::<(String, u16)>(index, &address).unwrap().1;
            [port(1), port(2)] == [set.initial_replica().port(); 2]
        })
        .await;
    sleep_until(cut_at + SILENCE_LIMIT).await;

    links[1].set_fault(ProxyFault::None);
    wait_for("a response of a primary")
        .until_ok(async || sidecar.backend.acquire(&acquire_request("late")).await)
        .await;
    let late_keys: Vec<String> = set.initial_primary().run(&["KEYS", "*late*"]);
    assert_eq!(late_keys, [""; 0]);
}

/// Asserts that a hold is renewed for [`LONG_SILENCE`], without a new connection to the primary.
pub(super) async fn assert_connection_stays(set: &SentinelSet, sidecar: &BackendHandle) {
    let connection_ids = || -> Vec<String> {
        let clients: String = set.initial_primary().run(&["CLIENT", "LIST"]);
        let own = clients.lines().filter(|line| line.contains("name=pawl"));
        own.map(|line| line.split(' ').next().unwrap().to_owned())
            .collect()
    };
    let hold = attempt();
    let token = sidecar.acquire_until_granted(&hold).await.token;
    let before = connection_ids();

    let start = Instant::now();
    while start.elapsed() < LONG_SILENCE {
        sleep(Duration::from_millis(200)).await;
        assert_extended(sidecar.renew(&hold, token).await);
    }
    assert_eq!(connection_ids(), before);
}
