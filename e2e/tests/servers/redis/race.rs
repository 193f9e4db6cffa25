//! Runs the race of the demo on this backend.

use std::{thread, time::Duration};

use pawl_e2e::server::{
    redis::{RedisOptions, RedisServer},
    redis_cluster::RedisClusterSet,
    sentinel::{PRIMARY_NAME, SentinelSet},
};
use pawl_fixtures::wait::wait_for;
use rustix::process::{Signal, kill_process};

use crate::scenarios::race::{
    RACE_TIMEOUT, assert_a_pause_loses_nothing, assert_no_money_lost, assert_race_passes,
};

/// A failure timeout that is so long that no failover happens during a race.
const NO_FAILOVER: Duration = Duration::from_hours(1);

#[test]
fn it_passes() {
    let server = RedisServer::start(RedisOptions::default());
    assert_race_passes(&server.url(), "redis");
}

#[test]
fn it_passes_behind_sentinels() {
    let set = SentinelSet::start(NO_FAILOVER, None);
    let backend = format!("sentinel:{PRIMARY_NAME}@{}", set.addresses().join(","));
    assert_race_passes(&backend, "redis");
}

#[test]
fn it_passes_on_a_cluster() {
    let set = RedisClusterSet::start(NO_FAILOVER);
    let backend = format!("cluster:{}", set.addresses().join(","));
    assert_race_passes(&backend, "redis");
}

#[test]
fn killed_sidecars_lose_nothing() {
    let server = RedisServer::start(RedisOptions::default());
    assert_no_money_lost(&server.url(), |race| {
        // Kill all sidecars, so that the holder's is among them.
        for pid in race.sidecar_pids() {
            kill_process(pid, Signal::KILL).unwrap();
        }
        wait_for("the sidecars to restart")
            .within(RACE_TIMEOUT)
            .block_until(|| race.output().contains("restarting it"));
    });
}

#[test]
fn sidecars_that_are_paused_beyond_their_ttl_lose_nothing() {
    let server = RedisServer::start(RedisOptions::default());
    assert_no_money_lost(&server.url(), |race| {
        let stopped = race.sidecar_pids();
        assert_eq!(stopped.len(), 10);
        for pid in &stopped {
            kill_process(*pid, Signal::STOP).unwrap();
        }
        thread::sleep(Duration::from_secs(12));
        for pid in stopped {
            kill_process(pid, Signal::CONT).unwrap();
        }
    });
}

#[test]
fn a_paused_backend_loses_nothing() {
    let server = RedisServer::start(RedisOptions::default());
    assert_a_pause_loses_nothing(&server.url(), || server.pause(), || server.resume());
}
