//! The time limits `--max-hold` and `--wait`, and how `pawl` asks a command to exit.
//!
//! `--max-hold` counts from the grant. It is a few seconds here, because a shell on a busy machine
//! needs that long to set its traps.

use std::time::Duration;

use pawl_fixtures::cli::{
    CliFixture, EXIT_BUSY, EXIT_LOST, EXIT_UNAVAILABLE, IGNORE_TERM_SCRIPT, MEMORY_BACKEND,
    RECORD_TERM, WORK_SCRIPT, daemon_script, now, parse_pid, process_state,
};
use rustix::{
    net::{self, AddressFamily, SocketAddrUnix, SocketType},
    process::Signal,
};

const EXIT_TIMED_OUT: i32 = 124;

#[test]
fn a_command_may_use_all_of_max_hold() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture.run("--max-hold 9 k", "sleep 6.6").assert_exit(0);
}

fn assert_term_at_the_limit_and_kill_later(options: &str) {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let start = now();
    let args = format!("{options} --max-hold 3s --kill-after 4s k");
    let (mut wrapper, _) = fixture.start_holder(&args, IGNORE_TERM_SCRIPT);

    fixture.wait_for_line("term");
    assert!(now() >= start + Duration::from_secs(3));
    fixture.run("k", "flock -n running true").assert_exit(0);

    assert!(now() >= start + Duration::from_secs(7));
    wrapper.assert_exit_with(EXIT_TIMED_OUT, "to stay within --max-hold 3s");
}

#[test]
fn max_hold_sends_term_at_the_limit_and_holds_the_key_until_kill_after() {
    assert_term_at_the_limit_and_kill_later("-o");
}

#[test]
fn a_standby_is_renewed_between_the_term_and_the_kill_of_max_hold() {
    assert_term_at_the_limit_and_kill_later("--standby --ttl 4s");
}

#[test]
fn max_hold_also_ends_the_wait_for_leftovers() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture
        .run("--once-for v1 --max-hold 3 k", &daemon_script(""))
        .assert_exit(EXIT_TIMED_OUT);

    assert_eq!(process_state(parse_pid(&fixture.read("pid"))), None);
    fixture.run("--once-for v1 k", "exit 4").assert_exit(4);
}

#[test]
fn a_shorter_limit_of_the_policy_is_announced_at_the_start() {
    let spec = format!("{MEMORY_BACKEND}, lease: {{ttl: 6s, maxHold: 6s, lockDelay: 1m}}");
    let fixture = CliFixture::new(&spec);
    let _sidecar = fixture.start_sidecar(&[]);

    let (mut wrapper, _) = fixture.start_holder("-q --max-hold 1h k", IGNORE_TERM_SCRIPT);

    let announcement = "stop signal after 2s700ms, and KILL 2s700ms later";
    assert!(
        wrapper.output().contains(announcement),
        "{}",
        wrapper.output()
    );
    wrapper.assert_exit(EXIT_TIMED_OUT);
    assert!(fixture.path("term").exists());
    fixture.pawl("who k").assert_exit_with(0, "lock_delay");
}

#[test]
fn the_command_of_a_nested_run_gets_term_once() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    // A builtin that waits lets each signal run the trap at once.
    let script = "trap 'echo TERM' TERM; (trap '' TERM; sleep 5) & until wait $!; do :; done";
    fixture.write("program", script);

    let mut wrapper = fixture.pawl("run --max-hold 3s a pawl run b sh program");

    let output = wrapper.assert_exit(EXIT_TIMED_OUT);
    assert_eq!(output.matches("TERM\n").count(), 1, "{output}");
}

/// With a short ttl the deadline is always near, but it keeps moving.
#[test]
fn the_time_that_another_stop_signal_gets_does_not_depend_on_the_ttl() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    fixture.write("program", &format!("{RECORD_TERM}; {WORK_SCRIPT}"));
    let options = "--ttl 4s --stop-signal USR1 --max-hold 3s --kill-after 1h k";
    let line = "trap 'sleep 3; test -e term || echo > undisturbed; exit' USR1; sh program & wait";

    let _wrapper = fixture.run(options, line);

    fixture.wait_for_line("undisturbed");
}

/// The shell runs its trap only when its child has exited.
#[test]
fn the_program_inside_a_script_with_a_trap_gets_term() {
    for (options, code) in [("--max-hold 3", EXIT_TIMED_OUT), ("--ttl 1m", EXIT_LOST)] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        fixture.write("program", &format!("{RECORD_TERM}; {WORK_SCRIPT}"));
        let line = "trap 'sleep 0.1 && echo > cleaned' TERM; sh program; true";
        let mut wrapper = fixture.run(&format!("{options} --kill-after 1h k"), line);
        fixture.wait_for_line("pid");

        if code == EXIT_LOST {
            fixture.pawl("break k --reason test -y").assert_exit(0);
        }
        fixture.wait_for_line("term");
        fixture.touch("go");

        wrapper.assert_exit(code);
        assert!(fixture.path("cleaned").exists());
    }
}

#[test]
fn the_stop_signal_goes_to_the_command_before_its_workers_get_term() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let worker = "trap 'echo worker >> log' TERM; while :; do sleep 0.02; done";
    fixture.write("worker", worker);
    let line = "trap 'sleep 0.1; echo quit >> log' QUIT; trap 'echo term >> log' TERM
        sh worker & while :; do wait; done";

    fixture
        .run("--stop-signal QUIT --max-hold 3 --kill-after 4 k", line)
        .assert_exit(EXIT_TIMED_OUT);

    assert_eq!(fixture.read("log"), "quit\nworker\n");
}

#[test]
fn a_wait_of_zero_makes_one_attempt() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("k", "");

    fixture.run("-w 0 other", "exit 4").assert_exit(4);
    fixture.run("-w 0 k", "exit 4").assert_exit(EXIT_BUSY);
}

#[test]
fn the_wait_is_an_upper_limit_if_the_sidecar_does_not_respond() {
    let (frozen, sidecar) = CliFixture::with_sidecar();
    sidecar.signal(Signal::STOP);

    // Nobody accepts connections here, and the backlog has room for one.
    let full = CliFixture::new("");
    let listener = net::socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap();
    net::bind(&listener, &SocketAddrUnix::new(full.path("api")).unwrap()).unwrap();
    net::listen(&listener, 0).unwrap();

    let start = now();
    let waiters = [(&frozen, 0), (&frozen, 2), (&full, 0), (&full, 2)]
        .map(|(fixture, wait)| fixture.run(&format!("-w {wait} -E 0 k"), "true"));
    for mut waiter in waiters {
        waiter.assert_exit(EXIT_UNAVAILABLE);
    }

    // The limit is 3 s, and the rest is for a busy machine.
    assert!(now() < start + Duration::from_secs(6));
}
