//! Kills wrappers, commands and sidecars at random, and checks that two commands never overlap.
//!
//! The kernel does the checking: each command takes a file lock, and records an overlap if the file
//! is already locked. To make overlaps likely, commands never exit on their own and ignore TERM,
//! and their successors are already waiting. Their children share the file lock, and leave the
//! process group or the session.

use std::{thread, time::Duration};

use pawl_fixtures::{
    cli::{CliFixture, TestProcess, find_helper, parse_pid, process_state},
    evidence::Evidence,
    sidecar::TEST_TIMEOUT,
    wait::wait_for,
};
use rand::random_range;
use rustix::process::{Pid, Signal, kill_process};

use super::servers::{start_etcd, start_redis};

const WRAPPER_COUNT: usize = 3;

/// The children that a command may start. All of them inherit its file lock, and ignore TERM.
const CHILDREN: [&str; 4] = [
    "",
    // `timeout` moves itself to a process group of its own.
    "timeout -s KILL 60 sleep 60 &",
    "setsid sleep 60 &",
    // A daemon whose parent exits, and which keeps starting processes in further sessions.
    "(setsid sh -c 'for i in $(seq 600); do setsid sleep 0.2 & sleep 0.1; done' &)",
];

/// Which processes to kill.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Wrapper,
    /// The wrapper's process group, which includes the command.
    Group,
    Guard,
    Command,
    Sidecar,
    /// The wrapper and the sidecar.
    WrapperAndSidecar,
    /// The sidecar, after stopping the wrapper's process group so that it cannot react.
    SidecarOfStoppedGroup,
    /// The sidecar, after stopping the guard so that it cannot react.
    SidecarOfStoppedGuard,
    /// The wrapper, the guard and the sidecar. Only the command's own process dies with them, so
    /// this fault is reserved for commands without children.
    AllButCommand,
}

const FAULTS: [Fault; 9] = [
    Fault::Wrapper,
    Fault::Group,
    Fault::Guard,
    Fault::Command,
    Fault::Sidecar,
    Fault::WrapperAndSidecar,
    Fault::SidecarOfStoppedGroup,
    Fault::SidecarOfStoppedGuard,
    Fault::AllButCommand,
];

impl Fault {
    /// Injects the part of the fault that concerns a wrapper and its processes. Returns whether the
    /// wrapper's sidecar is to be killed too.
    fn inject(self, wrapper: &TestProcess, command: Pid) -> bool {
        // An error from a kill means that the process has already exited.
        let signal_guard = |signal| {
            if let Some(guard) = find_helper(wrapper.id(), "__guard") {
                let _ = kill_process(guard, signal);
            }
        };

        match self {
            Self::Wrapper | Self::WrapperAndSidecar => wrapper.signal(Signal::KILL),
            Self::Group => wrapper.signal_group(Signal::KILL),
            Self::Guard => signal_guard(Signal::KILL),
            Self::Command => drop(kill_process(command, Signal::KILL)),
            Self::Sidecar => {}
            Self::SidecarOfStoppedGroup => wrapper.signal_group(Signal::STOP),
            Self::SidecarOfStoppedGuard => signal_guard(Signal::STOP),
            Self::AllButCommand => {
                wrapper.signal(Signal::STOP);
                signal_guard(Signal::KILL);
                wrapper.signal(Signal::KILL);
            }
        }

        !matches!(
            self,
            Self::Wrapper | Self::Group | Self::Guard | Self::Command
        )
    }
}

/// Injects `rounds` faults, each against the current holder of a key that wrappers on two sidecars
/// compete for.
fn inject_faults(backend: &str, key: usize, rounds: usize) {
    // This thread's sidecars are not in the evidence of the test, which has the server.
    let _evidence = Evidence::collect(&format!("run-key-{key}"));
    let fixtures = [CliFixture::new(backend), CliFixture::new(backend)];
    let mut sidecars = fixtures
        .each_ref()
        .map(|fixture| Some(fixture.start_sidecar(&[])));
    let log_fixture = &fixtures[0];
    let start = |index: usize| {
        // Each command appends its process id, the index of its wrapper, its token, and the index
        // of its children to `starts`.
        let children = random_range(0..CHILDREN.len());
        let line = format!(
            "trap '' TERM; cd {}; exec 9> running; flock -n 9 || echo $$ >> overlaps
             {}
             echo $$ {index} $PAWL_FENCING_TOKEN {children} >> starts; exec sleep 60",
            log_fixture.path("").display(),
            CHILDREN[children],
        );
        let args = format!("--ttl 1s --kill-after 100ms --connect 1m {key}");
        fixtures[index % 2].run(&args, &line)
    };
    let mut wrappers: Vec<TestProcess> = (0..WRAPPER_COUNT).map(start).collect();

    let mut injected = Vec::new();
    let mut newest_token = 0_u64;
    for round in 0.. {
        let start_record = wait_for("the next command starts")
            .within(TEST_TIMEOUT)
            .block_until_ok(|| {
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
                    .ok_or(round)
            });

        assert_eq!(
            log_fixture.read("overlaps"),
            "",
            "two commands ran at once after {injected:?}"
        );
        let [command, holder, token, children] = start_record.split(' ').collect::<Vec<_>>()[..]
        else {
            panic!("{start_record}");
        };
        let holder: usize = holder.parse().unwrap();
        let token: u64 = token.parse().unwrap();
        assert!(token > newest_token, "{injected:?}");
        newest_token = token;

        if injected.len() == rounds {
            break;
        }

        // Continue any wrapper that the last round stopped, and occasionally kill a waiter. If
        // the record is out of date, a supposed waiter may be the holder.
        let command = parse_pid(command);
        let is_current = process_state(command).is_some();
        for (index, wrapper) in wrappers.iter().enumerate() {
            let is_victim = is_current && index != holder && random_range(0..8) == 0;
            wrapper.signal_group(if is_victim {
                Signal::KILL
            } else {
                Signal::CONT
            });
        }

        thread::sleep(Duration::from_millis(random_range(0..30)));
        let fault = match FAULTS[random_range(0..FAULTS.len())] {
            Fault::AllButCommand if children != "0" => Fault::WrapperAndSidecar,
            fault => fault,
        };

        // The holder may already have lost its lock if the machine stalled.
        if process_state(command).is_none() {
            continue;
        }

        injected.push(fault);
        if fault.inject(&wrappers[holder], command) {
            // Dropping the old sidecar kills it, which must happen before the new one starts.
            sidecars[holder % 2] = None;
            sidecars[holder % 2] = Some(fixtures[holder % 2].start_sidecar(&[]));
        }
    }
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
    let _evidence = Evidence::collect("run-redis");
    let (_redis, backend) = start_redis();
    let keys = 5;
    let rounds = 8;
    assert_no_overlaps(&backend, keys, rounds);
}

#[test]
#[ignore = "injects a thousand faults"]
fn two_commands_never_run_at_once_in_a_thousand_faults_on_a_safe_backend() {
    let _evidence = Evidence::collect("run-etcd");
    let (_etcd, backend) = start_etcd();
    let keys = 10;
    let rounds = 100;
    assert_no_overlaps(&backend, keys, rounds);
}
