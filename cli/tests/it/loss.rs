//! Tests that the command never outlives its lock, and that the lease lasts as long as the command.

use std::{
    io,
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    sync::mpsc,
    thread,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{MEMORY, Process, Site, WORK, children, pid, redis, state, until};

/// A script that records TERM in the file `term` and keeps running. It also locks the file
/// `running`, which the kernel unlocks once all of its processes have exited.
const STUBBORN: &str = "trap 'echo > term' TERM; exec 9> running; flock 9";

/// Two sidecars that share one Redis. Faults are injected at the local one, while a successor waits
/// at the remote one.
struct Pair {
    here: Site,
    there: Site,
    sidecar: Process,
    redis: Process,
    _other: Process,
}

impl Pair {
    fn new() -> Self {
        let (redis, backend) = redis();
        let here = Site::new(&backend);
        let there = Site::new(&backend);

        Self {
            sidecar: here.sidecar(&[]),
            _other: there.sidecar(&[]),
            here,
            there,
            redis,
        }
    }

    /// Queues a command that fails if an [`IGNORE_TERM_SCRIPT`] is still running when it starts.
    fn successor(&self) -> Process {
        let line = format!("flock -n {} true", self.here.path("running").display());
        let successor = self.there.run("k", &line);
        successor.prints("waiting");
        successor
    }
}

/// Returns the process id of a wrapper's guard, which is its only child apart from the command.
fn guard(wrapper: &Process, command: Pid) -> Pid {
    children(wrapper.id())
        .into_iter()
        .find(|child| *child != command)
        .unwrap()
}

fn gets_term_and_is_killed_before_its_successor_starts(inject_fault: impl FnOnce(&Pair)) {
    let pair = Pair::new();
    let (mut wrapper, _) = pair.here.hold("--ttl 2s k", STUBBORN);
    let mut successor = pair.successor();

    inject_fault(&pair);

    successor.exits(0);
    wrapper.fails(76, "lost the lock");
    assert!(pair.here.path("term").exists());
}

#[test]
fn the_sidecar_is_killed() {
    gets_term_and_is_killed_before_its_successor_starts(|pair| pair.sidecar.signal(Signal::KILL));
}

#[test]
fn the_sidecar_hangs() {
    gets_term_and_is_killed_before_its_successor_starts(|pair| pair.sidecar.signal(Signal::STOP));
}

#[test]
fn the_sidecar_shuts_down() {
    gets_term_and_is_killed_before_its_successor_starts(|pair| pair.sidecar.signal(Signal::TERM));
}

#[test]
fn the_backend_hangs() {
    gets_term_and_is_killed_before_its_successor_starts(|pair| {
        pair.redis.signal(Signal::STOP);
        pair.here.line("term");
        pair.redis.signal(Signal::CONT);
    });
}

#[test]
fn max_hold_ends_the_command_in_time_even_if_the_ttl_is_longer() {
    let site = Site::new(&format!(
        "{MEMORY}, lease: {{ttl: 1s, maxTtl: 1m, maxHold: 2s}}"
    ));
    let _sidecar = site.sidecar(&[]);
    let (mut wrapper, _) = site.hold("--ttl 1m k", STUBBORN);

    site.run("k", "flock -n running true").exits(0);
    wrapper.fails(76, "maxHold");
    assert!(site.path("term").exists());
}

#[test]
fn a_lock_that_the_backend_has_forgotten_is_kill_without_term() {
    let pair = Pair::new();
    let (mut wrapper, _) = pair.here.hold("--ttl 3s k", STUBBORN);

    let policy = pair.here.read("policies/p.yaml");
    let url = policy.split('\'').nth(1).unwrap();
    Process::start(pair.here.command("redis-cli").args(["-u", url, "flushall"])).exits(0);

    wrapper.exits(76);
    assert!(!pair.here.path("term").exists());
}

#[test]
fn a_stream_that_breaks_while_the_sidecar_runs_is_kill_at_once() {
    let (site, _sidecar) = Site::running();

    // Connect through a relay, so that the test can break the stream without stopping the sidecar.
    let relay = site.path("relay");
    let api = site.path("api");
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
    let (mut wrapper, _) = site.hold(&args, STUBBORN);

    connections
        .recv()
        .unwrap()
        .shutdown(Shutdown::Both)
        .unwrap();

    // The lease's deadline is beyond the test's timeout, so only an immediate kill passes.
    wrapper.fails(76, "closed the connection");
}

#[test]
fn a_command_runs_for_longer_than_the_ttl_of_a_policy_with_manual_renewal() {
    let site = Site::new(&format!("{MEMORY}, lease: {{ttl: 2s, renew: Manual}}"));
    let _sidecar = site.sidecar(&[]);
    site.pawl("run k -- sleep 2.5").exits(0);
}

#[test]
fn the_guard_keeps_the_deadline_of_a_stopped_wrapper() {
    let pair = Pair::new();
    let (mut wrapper, _) = pair.here.hold("--ttl 2s k", STUBBORN);
    let mut successor = pair.successor();

    wrapper.signal(Signal::STOP);
    pair.sidecar.signal(Signal::KILL);

    successor.exits(0);

    wrapper.signal(Signal::CONT);
    wrapper.exits(76);
}

#[test]
fn the_wrapper_keeps_the_deadline_without_its_guard() {
    let pair = Pair::new();
    let (mut wrapper, command) = pair.here.hold("--ttl 2s k", STUBBORN);
    let mut successor = pair.successor();

    kill_process(guard(&wrapper, command), Signal::KILL).unwrap();
    pair.sidecar.signal(Signal::KILL);

    successor.exits(0);
    wrapper.exits(76);
}

#[test]
fn a_killed_wrapper_takes_the_group_with_it_and_frees_the_key() {
    let (site, _sidecar) = Site::running();
    let wrapper = site.run("--ttl 1m k", &format!("{STUBBORN}; ({WORK}) & wait"));
    site.line("pid");

    wrapper.signal(Signal::KILL);

    site.run("-w 20 k", "flock -n running true").exits(0);
}

#[test]
fn without_wrapper_and_guard_the_command_dies_and_its_children_keep_the_key() {
    let (site, _sidecar) = Site::running();
    let wrapper = site.run("--ttl 1s k", &format!("({WORK}) & wait"));
    let command = pid(&site.line("pid"));

    kill_process(guard(&wrapper, command), Signal::KILL).unwrap();
    wrapper.signal(Signal::KILL);

    until("the command dies", || state(command).is_none());
    site.pawl("run -w 1.5 k -- true").exits(75);

    site.touch("go");
    site.pawl("run k -- true").exits(0);
}

#[test]
fn a_command_whose_wrapper_has_died_already_does_not_start() {
    // The helper's actual parent is this test, not the wrapper id that it is given.
    let wrapper = i32::MAX;
    Site::new(MEMORY)
        .pawl(&format!("__exec {wrapper} true"))
        .fails(76, "before the command started");
}

#[test]
fn a_grant_that_was_lost_during_a_pause_starts_no_command() {
    let site = Site::new(&format!("{MEMORY}, lease: {{ttl: 2s, maxHold: 2s}}"));
    let _sidecar = site.sidecar(&[]);
    let _holder = site.hold("k", "trap '' TERM");
    let mut paused = site.run("k", "echo > ran");
    paused.prints("waiting");
    paused.signal(Signal::STOP);

    site.touch("go");
    site.pawl("run k -- true").exits(0);

    paused.signal(Signal::CONT);

    paused.exits(76);
    assert!(!site.path("ran").exists());
}

#[test]
fn a_standby_starts_its_command_in_each_term() {
    let (site, sidecar) = Site::running();
    let (mut wrapper, first) = site.hold("--standby --connect 0 k", "");

    drop(sidecar);
    wrapper.prints("retrying");
    assert_eq!(state(first), None);

    let _sidecar = site.sidecar(&[]);
    until("the second term", || pid(&site.line("pid")) != first);

    site.touch("go");
    wrapper.exits(0);
}
