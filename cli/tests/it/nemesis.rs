//! Kills wrappers, commands and sidecars at random, and checks that two commands never overlap.
//!
//! The kernel does the checking: each command takes a file lock, and records an overlap if the file
//! is already locked. To make overlaps likely, commands never exit on their own and ignore TERM,
//! and their successors are already waiting.

use std::{thread, time::Duration};

use rand::random_range;
use rustix::process::{Signal, kill_process, kill_process_group};

use crate::support::{
    CliFixture, TestProcess, children, eventually, parse_pid, start_etcd, start_redis,
};

const WRAPPER_COUNT: usize = 3;

/// Which processes to kill.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Wrapper,
    WrapperAndGuard,
    Command,
    Sidecar,
    /// The wrapper, the guard and the sidecar, as when a pod is force-deleted.
    Pod,
    /// The sidecar, after stopping the wrapper so that it cannot react.
    SidecarOfStoppedWrapper,
}

/// The faults to draw from. Those that are listed twice are twice as likely.
const FAULTS: [Fault; 8] = [
    Fault::Wrapper,
    Fault::Wrapper,
    Fault::WrapperAndGuard,
    Fault::Command,
    Fault::Command,
    Fault::Sidecar,
    Fault::Pod,
    Fault::SidecarOfStoppedWrapper,
];

/// Injects `rounds` faults, each against the current holder of a key that wrappers on two sidecars
/// compete for.
fn inject_faults(backend: &str, key: usize, rounds: usize) {
    let fixtures = [CliFixture::new(backend), CliFixture::new(backend)];
    let mut sidecars = fixtures
        .each_ref()
        .map(|fixture| Some(fixture.start_sidecar(&[])));
    let log_fixture = &fixtures[0];
    // Each command appends its process id, its wrapper's process id and its token to `starts`.
    let line = format!(
        "trap '' TERM; cd {}; exec 9> running; flock -n 9 || echo $$ >> overlaps
         echo $$ $PPID $PAWL_FENCING_TOKEN >> starts; exec sleep 60",
        log_fixture.path("").display()
    );

    let start =
        |index: usize| fixtures[index % 2].run(&format!("--ttl 1s --connect 1m {key}"), &line);
    let mut wrappers: Vec<TestProcess> = (0..WRAPPER_COUNT).map(start).collect();

    let mut injected = Vec::new();
    let mut newest_token = 0_u64;
    for round in 0.. {
        let start_record = eventually("the next command starts", || {
            for (index, wrapper) in wrappers.iter_mut().enumerate() {
                if wrapper.child.try_wait().unwrap().is_some() {
                    *wrapper = start(index);
                }
            }
            log_fixture
                .read("starts")
                .lines()
                .nth(round)
                .map(String::from)
        });

        assert_eq!(
            log_fixture.read("overlaps"),
            "",
            "two commands ran at once after {injected:?}"
        );
        let [command_pid, wrapper_pid, token] = start_record.split(' ').collect::<Vec<_>>()[..]
        else {
            panic!("{start_record}");
        };
        let command = parse_pid(command_pid);
        let token: u64 = token.parse().unwrap();
        assert!(token > newest_token, "{injected:?}");
        newest_token = token;

        if injected.len() == rounds {
            break;
        }

        // Continue any wrapper that the last round stopped, and occasionally kill a waiter.
        let holder = wrappers
            .iter()
            .position(|wrapper| wrapper.id() == parse_pid(wrapper_pid));
        for (index, wrapper) in wrappers.iter().enumerate() {
            let is_victim = Some(index) != holder && random_range(0..8) == 0;
            wrapper.signal(if is_victim {
                Signal::KILL
            } else {
                Signal::CONT
            });
        }

        // The holder may already have lost its lock if the machine stalled.
        let Some(index) = holder else { continue };
        thread::sleep(Duration::from_millis(random_range(0..30)));
        let fault = FAULTS[random_range(0..FAULTS.len())];
        injected.push(fault);

        // An error from a kill means that the process has already exited.
        match fault {
            Fault::Wrapper => wrappers[index].signal(Signal::KILL),
            Fault::WrapperAndGuard | Fault::Pod => {
                kill_wrapper_and_guard(&wrappers[index], command);
            }
            Fault::Command => drop(kill_process_group(command, Signal::KILL)),
            Fault::SidecarOfStoppedWrapper => wrappers[index].signal(Signal::STOP),
            Fault::Sidecar => {}
        }
        if matches!(
            fault,
            Fault::Sidecar | Fault::Pod | Fault::SidecarOfStoppedWrapper
        ) {
            // Dropping the old sidecar kills it, which must happen before the new one starts.
            sidecars[index % 2] = None;
            sidecars[index % 2] = Some(fixtures[index % 2].start_sidecar(&[]));
        }
    }
}

/// Kills a wrapper and its guard, but not its command.
fn kill_wrapper_and_guard(wrapper: &TestProcess, command: rustix::process::Pid) {
    for child in children(wrapper.id()) {
        if child != command {
            let _ = kill_process(child, Signal::KILL);
        }
    }
    wrapper.signal(Signal::KILL);
}

/// Runs [`inject_faults`] on `keys` keys in parallel.
fn assert_no_overlaps(backend: &str, keys: usize, rounds: usize) {
    thread::scope(|scope| {
        for key in 0..keys {
            scope.spawn(move || inject_faults(backend, key, rounds));
        }
    });
}

#[test]
fn two_commands_never_run_at_once() {
    let (_redis, backend) = start_redis();
    let keys = 5;
    let rounds = 8;
    assert_no_overlaps(&backend, keys, rounds);
}

#[test]
fn two_commands_never_run_at_once_in_a_thousand_faults_on_a_safe_backend() {
    let (_etcd, backend) = start_etcd();
    let keys = 10;
    let rounds = 100;
    assert_no_overlaps(&backend, keys, rounds);
}
