//! Tests which processes belong to a run, and what happens to those that outlive the command.

use std::time::Duration;

use pawl_fixtures::cli::{
    CliFixture, EXIT_BUSY, EXIT_LOST, RECORD_TERM, WORK_SCRIPT, daemon_script, now, parse_pid,
    process_state,
};
use rustix::process::{Signal, kill_process};

#[test]
fn after_a_success_leftovers_are_named_and_keep_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let mut wrapper = fixture.run("-q --kill-after 0 k", &daemon_script(""));
    let daemon = fixture.wait_for_line("pid");

    wrapper.wait_for_output(&format!("waiting for sh (pid {daemon})"));
    wrapper.wait_for_output("use -o to release");
    fixture.pawl("run -w 200ms k true").assert_exit(EXIT_BUSY);

    fixture.touch("go");
    wrapper.assert_exit(0);
    fixture.pawl("run k true").assert_exit(0);
}

#[test]
fn after_a_failure_leftovers_get_term_and_keep_the_key_until_they_exit() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    // The leftover is stopped, and has to be continued.
    let daemon = daemon_script(RECORD_TERM);
    let line = format!("{daemon}; kill -STOP $(cat pid); exit 5");
    let mut wrapper = fixture.run("--kill-after 1h k", &line);

    fixture.wait_for_line("term");
    fixture.pawl("run -w 200ms k true").assert_exit(EXIT_BUSY);

    fixture.touch("go");
    wrapper.assert_exit(5);
}

#[test]
fn leftovers_that_ignore_term_are_killed_after_kill_after() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let start = now();

    let line = format!("{}; exit 5", daemon_script(RECORD_TERM));
    fixture.run("--kill-after 500ms k", &line).assert_exit(5);

    assert!(now() >= start + Duration::from_millis(500));
    assert_eq!(process_state(parse_pid(&fixture.read("pid"))), None);
}

#[test]
fn an_interruption_ends_the_wait_for_leftovers() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let mut wrapper = fixture.run("k", &daemon_script(""));
    wrapper.wait_for_output("waiting for");

    wrapper.signal(Signal::TERM);

    // The command has succeeded, but its work was cut short.
    wrapper.assert_killed_by(Signal::TERM);
    assert_eq!(process_state(parse_pid(&fixture.read("pid"))), None);
}

#[test]
fn term_to_a_script_releases_the_key_only_when_the_work_below_timeout_has_ended() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    fixture.write("work", &format!("{RECORD_TERM}; {WORK_SCRIPT}"));
    let mut wrapper = fixture.run("--kill-after 1h deploy", "timeout 10m sh work; exit 0");
    fixture.wait_for_line("pid");

    wrapper.signal(Signal::TERM);
    fixture.wait_for_line("term");
    fixture
        .pawl("run -w 200ms deploy true")
        .assert_exit(EXIT_BUSY);

    fixture.touch("go");
    wrapper.assert_killed_by(Signal::TERM);
}

#[test]
fn a_standby_leads_when_the_leaders_main_process_has_ended_without_its_worker() {
    for (end, code) in [("kill -KILL $$", 137), ("exit 0", 0)] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let line = format!("exec 9> running; flock 9; sleep 60 & {WORK_SCRIPT}; {end}");
        let mut leader = fixture.run("--standby k", &line);
        fixture.wait_for_line("pid");
        let mut standby = fixture.run("--standby k", "flock -n running true");
        standby.wait_for_output("waiting");

        fixture.touch("go");

        leader.assert_exit(code);
        standby.assert_exit(0);
    }
}

#[test]
fn with_close_a_daemon_keeps_running_without_the_key() {
    for code in [0, 5] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();

        let line = format!("{}; exit {code}", daemon_script(""));
        fixture.run("-o k", &line).assert_exit(code);

        fixture.pawl("run k true").assert_exit(0);
        assert!(process_state(parse_pid(&fixture.read("pid"))).is_some());
    }
}

#[test]
fn close_leaves_nothing_after_an_interruption_a_loss_or_with_standby() {
    for end in [
        "kill $(cat wrapper); sleep 60",
        "pawl break k --reason r -y; sleep 60",
        "exit 5",
    ] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        fixture.write("job", &format!("{}; {end}", daemon_script("")));
        let standby = if end == "exit 5" { "--standby" } else { "" };

        let line = format!("echo $$ > wrapper; exec pawl run -o {standby} k sh job");
        assert!(!fixture.shell(&line).wait_for_exit().success());

        assert_eq!(
            process_state(parse_pid(&fixture.read("pid"))),
            None,
            "{end}"
        );
    }
}

#[test]
fn only_a_listed_daemon_that_has_left_the_session_and_closed_the_lease_is_not_awaited() {
    let close_sockets =
        r#"for fd in /proc/$$/fd/*; do [ -S $fd ] && eval "exec ${fd##*/}>&-"; done"#;

    for (name, session, setup, is_awaited) in [
        ("gpg-agent", "setsid", close_sockets, false),
        ("worker", "setsid", close_sockets, true),
        ("gpg-agent", "", close_sockets, true),
        ("gpg-agent", "setsid", "", true),
    ] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let script = format!(
            "{setup}\nln -s $(command -v sleep) {name}; {session} ./{name} 60 & echo $! > pid"
        );
        fixture.write("job", &script);
        let mut wrapper = fixture.pawl("run --once-for v1 k bash job");
        let daemon = parse_pid(&fixture.wait_for_line("pid"));

        if is_awaited {
            wrapper.wait_for_output(&format!("waiting for {name}"));
        } else {
            wrapper.assert_exit(0);
            fixture.run("--once-for v1 k", "exit 1").assert_exit(0);
        }
        kill_process(daemon, Signal::KILL).unwrap();
    }
}

#[test]
fn processes_that_keep_changing_their_id_are_killed() {
    // Four chains, in which each process forks and exits at once. Their name is not UTF-8, and
    // looks like the end of a name in `/proc/PID/stat`. The chains end by themselves after a while.
    let source = r#"
        #include <sys/prctl.h>
        #include <time.h>
        #include <unistd.h>
        int main(void) {
            prctl(PR_SET_NAME, "\xff) R 1 1 (");
            time_t end = time(0) + 40;
            fork();
            fork();
            while (time(0) < end && fork() == 0) setsid();
        }"#;
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    fixture.write("hop.c", source);
    fixture.shell("cc -o hop hop.c").assert_exit(0);

    let line = "trap '' TERM; exec 9> running; flock 9; ./hop; exit 5";
    fixture.run("--kill-after 100ms k", line).assert_exit(5);

    fixture.shell("flock -n running true").assert_exit(0);
}

#[test]
fn children_that_the_wrapper_had_at_its_start_are_left_alone() {
    for kills_guard in [false, true] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let line = format!(
            "{}; exec pawl run k -c 'echo $$ > command; exec sleep 60'",
            daemon_script("")
        );
        let mut wrapper = fixture.shell(&line);
        let command = parse_pid(&fixture.wait_for_line("command"));

        let victim = if kills_guard {
            wrapper.guard()
        } else {
            command
        };
        kill_process(victim, Signal::KILL).unwrap();

        wrapper.assert_exit(if kills_guard { EXIT_LOST } else { 137 });
        assert!(process_state(parse_pid(&fixture.read("pid"))).is_some());
    }
}

#[test]
fn a_filter_can_write_the_last_output_of_a_command_that_failed() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    let line = "(sleep 0.02; echo flushed > log) & exit 5";
    fixture.run("k", line).assert_exit(5);

    assert_eq!(fixture.read("log").trim(), "flushed");
}

#[test]
fn leftovers_get_a_term_to_the_whole_group_only_once() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let child = "trap 'echo >> term' TERM; echo $$ > pid; while :; do sleep 0.05; done";
    std::fs::write(fixture.path("child"), child).unwrap();
    let mut wrapper = fixture.run("--kill-after 3s k", "sh child; true");
    fixture.wait_for_line("pid");

    wrapper.signal_group(Signal::TERM);

    wrapper.assert_killed_by(Signal::TERM);
    assert_eq!(fixture.read("term").lines().count(), 1);
}
