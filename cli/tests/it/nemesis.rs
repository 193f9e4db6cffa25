//! Kills wrappers, commands and sidecars at random. The kernel is the judge: each command locks a file, and notes if it
//! finds it locked. A command never ends by itself and ignores TERM, and its successors wait already.

use std::{thread, time::Duration};

use rand::random_range;
use rustix::process::{Signal, kill_process, kill_process_group};

use crate::support::{Process, Site, children, etcd, eventually, pid, redis};

const WRAPPERS: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Wrapper,
    WrapperAndGuard,
    Command,
    Sidecar,
    /// All of them, as when a pod is deleted by force.
    Pod,
    /// The wrapper is stopped, so that it cannot react to the end of its sidecar.
    SidecarOfStoppedWrapper,
}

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

/// Plays `rounds` faults against the holder of one key, which wrappers at two sidecars want.
fn play(backend: &str, key: usize, rounds: usize) {
    let sites = [Site::new(backend), Site::new(backend)];
    let mut sidecars = sites.each_ref().map(|site| Some(site.sidecar(&[])));
    let judge = &sites[0];
    let line = format!(
        "trap '' TERM; cd {}; exec 9> running; flock -n 9 || echo $$ >> overlaps
         echo $$ $PPID $PAWL_FENCING_TOKEN >> starts; exec sleep 60",
        judge.path("").display()
    );
    let start = |at: usize| sites[at % 2].run(&format!("--ttl 1s --connect 1m {key}"), &line);
    let mut wrappers: Vec<Process> = (0..WRAPPERS).map(start).collect();
    let (mut played, mut newest) = (Vec::new(), 0_u64);
    for round in 0.. {
        let started = eventually("the next command starts", || {
            for (at, wrapper) in wrappers.iter_mut().enumerate() {
                if wrapper.child.try_wait().unwrap().is_some() {
                    *wrapper = start(at);
                }
            }
            judge.read("starts").lines().nth(round).map(String::from)
        });
        assert_eq!(
            judge.read("overlaps"),
            "",
            "two commands ran at once after {played:?}"
        );
        let words: Vec<&str> = started.split(' ').collect();
        let (command, token) = (pid(words[0]), words[2].parse().unwrap());
        assert!(std::mem::replace(&mut newest, token) < token, "{played:?}");
        if played.len() == rounds {
            break;
        }
        // The stopped wrapper of the last round continues, and now and then a waiter is killed.
        let holder = wrappers
            .iter()
            .position(|wrapper| wrapper.id() == pid(words[1]));
        for (at, wrapper) in wrappers.iter().enumerate() {
            let is_victim = Some(at) != holder && random_range(0..8) == 0;
            wrapper.signal(if is_victim {
                Signal::KILL
            } else {
                Signal::CONT
            });
        }
        // A stall of the machine may have cost the holder its lock.
        let Some(at) = holder else { continue };
        thread::sleep(Duration::from_millis(random_range(0..30)));
        let fault = FAULTS[random_range(0..FAULTS.len())];
        played.push(fault);
        // Errors mean that the process has ended already.
        match fault {
            Fault::Wrapper => wrappers[at].signal(Signal::KILL),
            Fault::WrapperAndGuard | Fault::Pod => {
                for guard in children(wrappers[at].id())
                    .into_iter()
                    .filter(|child| *child != command)
                {
                    let _ = kill_process(guard, Signal::KILL);
                }
                wrappers[at].signal(Signal::KILL);
            }
            Fault::Command => drop(kill_process_group(command, Signal::KILL)),
            Fault::SidecarOfStoppedWrapper => wrappers[at].signal(Signal::STOP),
            Fault::Sidecar => {}
        }
        if matches!(
            fault,
            Fault::Sidecar | Fault::Pod | Fault::SidecarOfStoppedWrapper
        ) {
            sidecars[at % 2] = None;
            sidecars[at % 2] = Some(sites[at % 2].sidecar(&[]));
        }
    }
}

fn never_two_commands(backend: &str, keys: usize, rounds: usize) {
    thread::scope(|scope| {
        for key in 0..keys {
            scope.spawn(move || play(backend, key, rounds));
        }
    });
}

#[test]
fn two_commands_never_run_at_once() {
    let (_redis, backend) = redis();
    never_two_commands(&backend, 5, 8);
}

#[test]
fn two_commands_never_run_at_once_in_a_thousand_faults_on_a_safe_backend() {
    let (_etcd, backend) = etcd();
    never_two_commands(&backend, 10, 100);
}
