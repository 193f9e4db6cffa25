//! The promises that hold on every system. Each test relies on something that differs between them.

use std::fs;

use pawl_e2e::server::redis::RedisServer;
use pawl_fixtures::wait::wait_until;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Job, SmokeFixture, is_running};

const EXIT_BUSY: Option<i32> = Some(75);
const EXIT_LOST: Option<i32> = Some(76);

/// Ignores SIGTERM, and starts an orphan whose parent exits at once.
const STUBBORN_WORK: &str = "trap '' TERM
    sh -c 'sleep 100 & echo $! >orphan'
    echo $PPID >guard
    echo $$ >command
    exec sleep 100";

/// Starts [`STUBBORN_WORK`] under the key `k`. Returns the wrapper and the processes of the work.
fn start_stubborn_work(fixture: &SmokeFixture, options: &str) -> (Job, [Pid; 2]) {
    fs::write(fixture.path("work"), STUBBORN_WORK).unwrap();
    let wrapper = fixture.start(&format!("pawl run {options} k sh work"));

    let work = ["command", "orphan"].map(|name| fixture.read_pid(name));
    assert_eq!(work.map(is_running), [true; 2]);
    (wrapper, work)
}

#[test]
fn the_command_gets_its_input_and_its_token_and_sets_the_exit_code() {
    let fixture = SmokeFixture::new();
    fs::write(fixture.path("input"), "7\n").unwrap();

    let line = "pawl run k -c 'read code; test $PAWL_FENCING_TOKEN -gt 0 && exit $code' <input";
    assert_eq!(fixture.run(line), Some(7));
}

#[test]
fn a_signal_is_forwarded_unless_it_was_ignored_at_the_start() {
    let fixture = SmokeFixture::new();
    let work = "trap 'exit 3' TERM; kill -HUP $$; echo $$ >command; while :; do sleep 0.1; done";
    fs::write(fixture.path("work"), work).unwrap();
    let mut wrapper = fixture.start(r#"sh -c 'trap "" HUP; exec pawl run k sh work'"#);

    fixture.read_pid("command");
    wrapper.signal(Signal::TERM);
    assert_eq!(wrapper.exit_code(), Some(3));
}

#[test]
fn the_key_is_held_until_an_orphan_has_exited() {
    let fixture = SmokeFixture::new();
    let mut wrapper = fixture.start("pawl run k -c '(sleep 100 & echo $! >orphan)' 2>messages");
    let orphan = fixture.read_pid("orphan");

    wait_until("pawl names the orphan", || {
        let messages = fs::read_to_string(fixture.path("messages")).unwrap_or_default();
        let name = format!("sleep (pid {})", orphan.as_raw_pid());
        messages.contains(&name)
    });
    assert_eq!(fixture.run("pawl run -n k true"), EXIT_BUSY);

    kill_process(orphan, Signal::KILL).unwrap();
    assert_eq!(wrapper.exit_code(), Some(0));
    assert_eq!(fixture.run("pawl run -n k true"), Some(0));
}

#[test]
fn the_work_is_killed_if_the_sidecar_freezes() {
    let fixture = SmokeFixture::new();
    let (mut wrapper, work) = start_stubborn_work(&fixture, "--ttl 3s");

    fixture.sidecar.signal(Signal::STOP);
    assert_eq!(wrapper.exit_code(), EXIT_LOST);
    assert_eq!(work.map(is_running), [false; 2]);
}

#[test]
fn the_guard_kills_the_work_and_frees_the_key_if_the_wrapper_dies() {
    let fixture = SmokeFixture::new();
    let (wrapper, work) = start_stubborn_work(&fixture, "");

    wrapper.signal(Signal::KILL);
    assert_eq!(fixture.run("pawl run k true"), Some(0));

    // A dying process closes the lease's socket a moment before it becomes a zombie.
    wait_until("the work has ended", || work.map(is_running) == [false; 2]);
}

#[test]
fn the_wrapper_kills_the_work_if_the_guard_dies() {
    let fixture = SmokeFixture::new();
    let (mut wrapper, work) = start_stubborn_work(&fixture, "");

    kill_process(fixture.read_pid("guard"), Signal::KILL).unwrap();
    assert_eq!(wrapper.exit_code(), EXIT_LOST);
    assert_eq!(work.map(is_running), [false; 2]);
}

#[test]
fn private_sidecars_exclude_each_other() {
    let fixture = SmokeFixture::new();
    let redis = RedisServer::start_new();
    let no_pause = "--set backend.redis.recoveryPause=Disabled";
    let run = format!("pawl run --backend {} {no_pause}", redis.url());

    let mut holder = fixture.start(&format!("{run} k -c 'echo $$ >command; exec sleep 100'"));
    let command = fixture.read_pid("command");
    assert_eq!(fixture.run(&format!("{run} -n k true")), EXIT_BUSY);

    kill_process(command, Signal::KILL).unwrap();
    assert_eq!(holder.exit_code(), Some(128 + 9));
    assert_eq!(fixture.run(&format!("{run} -n k true")), Some(0));
}
