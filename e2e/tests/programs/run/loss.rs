//! Tests that the command never outlives its lock when a sidecar or its server fails.

use pawl_e2e::server::redis::RedisServer;
use pawl_fixtures::{
    cli::{CliFixture, EXIT_LOST, IGNORE_TERM_SCRIPT, TestProcess},
    sidecar::TestSidecar,
};
use rustix::process::{Signal, kill_process};

use super::servers::start_redis;

/// Two sidecars that share one Redis. Faults are injected at the local one, while a successor waits
/// at the remote one.
pub(crate) struct SidecarPair {
    pub(crate) local: CliFixture,
    pub(crate) remote: CliFixture,
    pub(crate) sidecar: TestSidecar,
    redis: RedisServer,
    _remote_sidecar: TestSidecar,
}

impl SidecarPair {
    pub(crate) fn new() -> Self {
        let (redis, backend) = start_redis();
        let local = CliFixture::new(&backend);
        let remote = CliFixture::new(&backend);

        Self {
            sidecar: local.start_sidecar(&[]),
            _remote_sidecar: remote.start_sidecar(&[]),
            local,
            remote,
            redis,
        }
    }

    /// Queues a command that fails if the file `running` is still locked when it starts.
    pub(crate) fn queue_successor(&self) -> TestProcess {
        let line = format!("flock -n {} true", self.local.path("running").display());
        let successor = self.remote.run("k", &line);
        successor.wait_for_output("waiting");
        successor
    }
}

/// Injects a fault while a command holds the lock. Asserts that the command gets TERM, and is
/// killed before its successor starts.
fn assert_term_then_kill_before_successor(inject_fault: impl FnOnce(&SidecarPair)) {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 2s k", IGNORE_TERM_SCRIPT);
    let mut successor = pair.queue_successor();

    inject_fault(&pair);

    successor.assert_exit(0);
    wrapper.assert_exit_with(EXIT_LOST, "lost the lock");
    assert!(pair.local.path("term").exists());
}

#[test]
fn the_command_is_terminated_when_the_sidecar_is_killed() {
    assert_term_then_kill_before_successor(|pair| pair.sidecar.signal(Signal::KILL));
}

#[test]
fn the_command_is_terminated_when_the_sidecar_hangs() {
    assert_term_then_kill_before_successor(|pair| pair.sidecar.signal(Signal::STOP));
}

#[test]
fn the_command_is_terminated_when_the_sidecar_shuts_down() {
    assert_term_then_kill_before_successor(|pair| pair.sidecar.signal(Signal::TERM));
}

#[test]
fn at_a_shutdown_the_key_is_free_as_soon_as_the_command_has_stopped() {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 1m k", "");
    let mut successor = pair.queue_successor();

    pair.sidecar.signal(Signal::TERM);

    // The lease's deadline is beyond the test's timeout.
    wrapper.assert_exit(EXIT_LOST);
    successor.assert_exit(0);
}

#[test]
fn a_broken_lease_gives_the_command_term_first() {
    assert_term_then_kill_before_successor(|pair| {
        pair.local.pawl("break k --reason test -y").assert_exit(0);
    });
}

#[test]
fn a_frozen_backend_is_named_as_the_cause_by_pawl_and_by_the_sidecar() {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 15s k", "");

    // With this ttl, the first renewal times out well before the command gets TERM.
    pair.redis.pause();

    wrapper.assert_exit_with(EXIT_LOST, "lost the lock on k: the backend did not respond");
    let line = pair.sidecar.wait_for_log("lost a lease");
    for part in ["expired", "backend_error"] {
        assert!(line.contains(part), "{line}");
    }
}

#[test]
fn the_command_is_terminated_when_the_backend_hangs() {
    assert_term_then_kill_before_successor(|pair| {
        pair.redis.pause();
        pair.local.wait_for_line("term");
        pair.redis.resume();
    });
}

#[test]
fn the_command_gets_kill_without_term_if_the_backend_loses_the_lock() {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 3s k", IGNORE_TERM_SCRIPT);

    let () = pair.redis.run(&["FLUSHALL"]);

    wrapper.assert_exit(EXIT_LOST);
    assert!(!pair.local.path("term").exists());
}

#[test]
fn the_guard_enforces_the_deadline_while_the_wrapper_is_stopped() {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 2s k", IGNORE_TERM_SCRIPT);
    let mut successor = pair.queue_successor();

    wrapper.signal(Signal::STOP);
    pair.sidecar.signal(Signal::KILL);

    successor.assert_exit(0);

    wrapper.signal(Signal::CONT);
    wrapper.assert_exit(EXIT_LOST);
}

#[test]
fn the_wrapper_enforces_the_deadline_while_the_guard_is_stopped() {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 2s k", IGNORE_TERM_SCRIPT);
    let mut successor = pair.queue_successor();

    kill_process(wrapper.guard(), Signal::STOP).unwrap();
    pair.sidecar.signal(Signal::KILL);

    successor.assert_exit(0);
    wrapper.assert_exit_with(EXIT_LOST, "stopped or blocked");
}

#[test]
fn the_deadline_holds_while_the_callers_whole_group_is_stopped() {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 2s k", IGNORE_TERM_SCRIPT);
    let mut successor = pair.queue_successor();

    wrapper.signal_group(Signal::STOP);
    pair.sidecar.signal(Signal::KILL);

    successor.assert_exit(0);

    wrapper.signal_group(Signal::CONT);
    wrapper.assert_exit(EXIT_LOST);
}
