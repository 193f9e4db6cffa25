//! Tests that the command never outlives its lock, and that the lease lasts as long as the command.

use std::{
    io,
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    sync::mpsc,
    thread,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{
    CliFixture, EXIT_BUSY, EXIT_LOST, MEMORY_BACKEND, TestProcess, WORK_SCRIPT, children,
    parse_pid, process_state, start_redis, wait_until,
};

/// A script that records TERM in the file `term` and keeps running. It also locks the file
/// `running`, which the kernel unlocks once all of its processes have exited.
const IGNORE_TERM_SCRIPT: &str = "trap 'echo > term' TERM; exec 9> running; flock 9";

/// Two sidecars that share one Redis. Faults are injected at the local one, while a successor waits
/// at the remote one.
struct SidecarPair {
    local: CliFixture,
    remote: CliFixture,
    sidecar: TestProcess,
    redis: TestProcess,
    _remote_sidecar: TestProcess,
}

impl SidecarPair {
    fn new() -> Self {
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

    /// Queues a command that fails if an [`IGNORE_TERM_SCRIPT`] is still running when it starts.
    fn queue_successor(&self) -> TestProcess {
        let line = format!("flock -n {} true", self.local.path("running").display());
        let successor = self.remote.run("k", &line);
        successor.wait_for_output("waiting");
        successor
    }
}

/// Returns the process id of a wrapper's guard, which is its only child apart from the command.
fn guard_pid(wrapper: &TestProcess, command: Pid) -> Pid {
    children(wrapper.id())
        .into_iter()
        .find(|child| *child != command)
        .unwrap()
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
fn the_command_is_terminated_when_the_backend_hangs() {
    assert_term_then_kill_before_successor(|pair| {
        pair.redis.signal(Signal::STOP);
        pair.local.wait_for_line("term");
        pair.redis.signal(Signal::CONT);
    });
}

#[test]
fn max_hold_terminates_the_command_in_time_even_if_the_ttl_is_longer() {
    let fixture = CliFixture::new(&format!(
        "{MEMORY_BACKEND}, lease: {{ttl: 1s, maxTtl: 1m, maxHold: 2s}}"
    ));
    let _sidecar = fixture.start_sidecar(&[]);
    let (mut wrapper, _) = fixture.start_holder("--ttl 1m k", IGNORE_TERM_SCRIPT);

    fixture.run("k", "flock -n running true").assert_exit(0);
    wrapper.assert_exit_with(EXIT_LOST, "maxHold");
    assert!(fixture.path("term").exists());
}

#[test]
fn the_command_gets_kill_without_term_if_the_backend_loses_the_lock() {
    let pair = SidecarPair::new();
    let (mut wrapper, _) = pair.local.start_holder("--ttl 3s k", IGNORE_TERM_SCRIPT);

    let policy = pair.local.read("policies/p.yaml");
    // The URL is the only quoted string in the policy.
    let url = policy.split('\'').nth(1).unwrap();
    TestProcess::start(
        pair.local
            .command("redis-cli")
            .args(["-u", url, "flushall"]),
    )
    .assert_exit(0);

    wrapper.assert_exit(EXIT_LOST);
    assert!(!pair.local.path("term").exists());
}

#[test]
fn the_command_is_killed_immediately_if_the_stream_to_a_running_sidecar_breaks() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    // Connect through a relay, so that the test can break the stream without stopping the sidecar.
    let relay = fixture.path("relay");
    let api = fixture.path("api");
    let listener = UnixListener::bind(&relay).unwrap();
    let (sender, connections) = mpsc::channel();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = UnixStream::connect(&api).unwrap();
            for (from, to) in [(&client, &server), (&server, &client)] {
                let from = from.try_clone().unwrap();
                let to = to.try_clone().unwrap();
                thread::spawn(move || {
                    (io::copy(&mut &from, &mut &to), to.shutdown(Shutdown::Both))
                });
            }
            sender.send(client).unwrap();
        }
    });

    let args = format!("--sidecar unix:{} --ttl 1m k", relay.display());
    let (mut wrapper, _) = fixture.start_holder(&args, IGNORE_TERM_SCRIPT);

    connections
        .recv()
        .unwrap()
        .shutdown(Shutdown::Both)
        .unwrap();

    // The lease's deadline is beyond the test's timeout, so only an immediate kill passes.
    wrapper.assert_exit_with(EXIT_LOST, "closed the connection");
}

#[test]
fn a_command_can_outlast_the_ttl_of_a_policy_with_manual_renewal() {
    let fixture = CliFixture::new(&format!(
        "{MEMORY_BACKEND}, lease: {{ttl: 2s, renew: Manual}}"
    ));
    let _sidecar = fixture.start_sidecar(&[]);
    fixture.pawl("run k -- sleep 2.5").assert_exit(0);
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
fn the_wrapper_enforces_the_deadline_without_its_guard() {
    let pair = SidecarPair::new();
    let (mut wrapper, command) = pair.local.start_holder("--ttl 2s k", IGNORE_TERM_SCRIPT);
    let mut successor = pair.queue_successor();

    kill_process(guard_pid(&wrapper, command), Signal::KILL).unwrap();
    pair.sidecar.signal(Signal::KILL);

    successor.assert_exit(0);
    wrapper.assert_exit(EXIT_LOST);
}

#[test]
fn a_killed_wrapper_takes_the_group_with_it_and_frees_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let wrapper = fixture.run(
        "--ttl 1m k",
        &format!("{IGNORE_TERM_SCRIPT}; ({WORK_SCRIPT}) & wait"),
    );
    fixture.wait_for_line("pid");

    wrapper.signal(Signal::KILL);

    fixture
        .run("-w 20 k", "flock -n running true")
        .assert_exit(0);
}

#[test]
fn without_wrapper_and_guard_the_command_dies_and_its_children_keep_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let wrapper = fixture.run("--ttl 1s k", &format!("({WORK_SCRIPT}) & wait"));
    let command = parse_pid(&fixture.wait_for_line("pid"));

    kill_process(guard_pid(&wrapper, command), Signal::KILL).unwrap();
    wrapper.signal(Signal::KILL);

    wait_until("the command dies", || process_state(command).is_none());
    fixture.pawl("run -w 1.5 k -- true").assert_exit(EXIT_BUSY);

    fixture.touch("go");
    fixture.pawl("run k -- true").assert_exit(0);
}

#[test]
fn a_command_does_not_start_if_its_wrapper_has_already_died() {
    // `pawl __exec` is the helper that starts the command. Its actual parent is this test, not the
    // wrapper whose process id it is given.
    let wrapper_pid = i32::MAX;
    CliFixture::new(MEMORY_BACKEND)
        .pawl(&format!("__exec {wrapper_pid} true"))
        .assert_exit_with(EXIT_LOST, "before the command started");
}

#[test]
fn a_grant_that_was_lost_during_a_pause_starts_no_command() {
    let fixture = CliFixture::new(&format!(
        "{MEMORY_BACKEND}, lease: {{ttl: 2s, maxHold: 2s}}"
    ));
    let _sidecar = fixture.start_sidecar(&[]);
    let _holder = fixture.start_holder("k", "trap '' TERM");
    let mut paused = fixture.run("k", "echo > ran");
    paused.wait_for_output("waiting");
    paused.signal(Signal::STOP);

    fixture.touch("go");
    fixture.pawl("run k -- true").assert_exit(0);

    paused.signal(Signal::CONT);

    paused.assert_exit(EXIT_LOST);
    assert!(!fixture.path("ran").exists());
}

/// A term is one period in which a `--standby` wrapper holds the lock.
#[test]
fn a_standby_starts_its_command_in_each_term() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let (mut wrapper, first_command) = fixture.start_holder("--standby --connect 0 k", "");

    drop(sidecar);
    wrapper.wait_for_output("retrying");
    assert_eq!(process_state(first_command), None);

    let _sidecar = fixture.start_sidecar(&[]);
    wait_until("the second term", || {
        parse_pid(&fixture.wait_for_line("pid")) != first_command
    });

    fixture.touch("go");
    wrapper.assert_exit(0);
}
