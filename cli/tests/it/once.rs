//! The options `--once-for`, `--keep` and `--min-hold`.

use std::{net::TcpListener, time::Duration};

use pawl_fixtures::{
    cli::{
        CliFixture, EXIT_BUSY, EXIT_LOST, EXIT_UNAVAILABLE, EXIT_USAGE, WORK_SCRIPT, now,
        parse_pid, process_state,
    },
    wait::wait_until,
};
use rustix::process::{Signal, kill_process};

#[test]
fn a_failure_leaves_no_mark_and_a_success_is_not_repeated() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture.run("--once-for v1 k", "exit 3").assert_exit(3);
    fixture
        .run("--once-for v1 k", "kill -KILL $$")
        .assert_exit(137);
    fixture
        .pawl("run --once-for v1 k -- ./none")
        .assert_exit(127);

    let token = fixture
        .run("--once-for v1 k", "echo $PAWL_FENCING_TOKEN")
        .assert_exit(0);
    let output = fixture.run("--once-for v1 k", "exit 1").assert_exit(0);
    assert!(
        output.starts_with("pawl: k: already done: v1, at 20"),
        "{output}"
    );
    assert!(output.ends_with(&format!("token {token}")), "{output}");
    assert_eq!(
        fixture
            .run("--once-for v1 -q -n -E 9 k", "exit 1")
            .assert_exit(0),
        ""
    );

    // A run without an occurrence ignores the mark.
    fixture.run("-n k", "exit 4").assert_exit(4);
}

#[test]
fn occurrences_of_one_job_exclude_each_other_and_each_runs_once() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let record = "echo $PAWL_OCCURRENCE >> runs";
    let (mut first, _) = fixture.start_holder("--once-for v42 k", record);

    let mut second = fixture.run("--once-for v43 k", record);
    second.wait_for_output("waiting");
    fixture.touch("go");
    first.assert_exit(0);
    second.assert_exit(0);

    // Only the newest success has details.
    let output = fixture.run("--once-for v42 k", record).assert_exit(0);
    assert_eq!(output, "pawl: k: already done: v42\n");
    assert_eq!(fixture.read("runs"), "v42\nv43\n");

    // A run without an occurrence does not inherit that of an enclosing run.
    fixture
        .pawl("run --once-for v44 k pawl run other printenv PAWL_OCCURRENCE")
        .assert_exit(1);
}

#[test]
fn who_shows_the_last_success_until_it_is_forgotten() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    fixture.run("--once-for v0 k", "true").assert_exit(0);
    fixture
        .run("--once-for v1 --owner ann k", "true")
        .assert_exit(0);

    let who = fixture.pawl("who k").assert_exit(0);
    assert!(who.contains("\nlast success: v1, at 20"), "{who}");
    assert!(who.contains(" ago), by ann with token "), "{who}");

    // Forgetting takes the lock.
    let _holder = fixture.start_holder("k", "");
    fixture.pawl("forget --all k").assert_exit(EXIT_BUSY);
    let mut forget = fixture.pawl("forget --all -w 50s k");
    wait_until("it waits", || fixture.key_state()["waiters"] == 1);
    fixture.touch("go");
    forget.assert_exit_with(0, "forgot 2 occurrences of k");
    sidecar.wait_for_log("removed the mark of a key");

    assert!(!fixture.pawl("who k").assert_exit(0).contains("success"));
    fixture
        .pawl("forget --all k")
        .assert_exit_with(1, "k has no mark");
    fixture.run("--once-for v1 k", "exit 4").assert_exit(4);
}

#[test]
fn a_run_is_not_marked_until_its_leftovers_have_exited() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let wrapper = fixture.run("--once-for v1 k", &format!("({WORK_SCRIPT}) & exit 0"));
    let leader = parse_pid(&fixture.wait_for_line("pid"));
    wait_until("the command ends", || process_state(leader).is_none());

    fixture
        .run("--once-for v1 -w 200ms k", "exit 1")
        .assert_exit(EXIT_BUSY);

    wrapper.signal(Signal::KILL);
    fixture.run("--once-for v1 k", "exit 4").assert_exit(4);

    fixture.run("--once-for v1 k", "sleep 0.1 &").assert_exit(0);
    fixture
        .run("--once-for v1 k", "exit 1")
        .assert_exit_with(0, "already done");
}

#[test]
fn a_command_that_exits_with_0_after_an_interruption_leaves_no_mark() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::USR2] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let setup = "trap 'exit 0' TERM INT HUP USR2";
        let (mut wrapper, _) = fixture.start_holder("--once-for v1 --stop-signal usr2 k", setup);

        wrapper.signal(signal);
        wrapper.assert_exit_with(EXIT_LOST, "it was interrupted by a signal");

        fixture.run("--once-for v1 k", "exit 4").assert_exit(4);
    }
}

#[test]
fn a_signal_that_the_command_survives_does_not_prevent_the_mark() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let (mut wrapper, _) = fixture.start_holder("--once-for v1 k", "trap 'echo > dump' QUIT");

    wrapper.signal(Signal::QUIT);
    fixture.wait_for_line("dump");
    fixture.touch("go");
    wrapper.assert_exit(0);

    fixture
        .run("--once-for v1 k", "exit 1")
        .assert_exit_with(0, "already done");
}

/// systemd signals its main process, and right afterwards all other processes of the service.
#[test]
fn term_to_wrapper_and_command_together_leaves_no_mark() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    fixture.shell("mkfifo input").assert_exit(0);

    for round in 0..40 {
        let line = format!("trap 'exit 0' TERM; echo $$ > {round}; read line <> input");
        let mut wrapper = fixture.run("--once-for v1 k", &line);
        let command = parse_pid(&fixture.wait_for_line(&round.to_string()));
        wait_until("the command blocks", || process_state(command) == Some('S'));

        wrapper.signal(Signal::TERM);
        // An error means that the forwarded signal was faster.
        let _ = kill_process(command, Signal::TERM);

        wrapper.assert_exit_with(EXIT_LOST, "it was interrupted by a signal");
    }
}

#[test]
fn a_mark_expires_after_the_keep_duration() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let start = now();

    fixture
        .run("--once-for v1 --keep 1s k", "true")
        .assert_exit(0);
    wait_until("the job runs again", || {
        fixture
            .run("--once-for v1 k", "exit 4")
            .wait_for_exit()
            .code()
            == Some(4)
    });

    assert!(now() >= start + Duration::from_secs(1));
}

#[test]
fn once_per_raises_only_a_keep_that_is_shorter_than_two_periods() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    for period in ["minute", "hour", "day", "week", "month"] {
        let options = format!("--once-per {period} --keep 1s {period}");
        fixture
            .run(&options, "printf %s $PAWL_OCCURRENCE > $PAWL_KEY")
            .assert_exit(0);
    }
    fixture
        .run("--once-for v1 --keep 1s k", "true")
        .assert_exit(0);
    wait_until("a later mark expires", || {
        let mut who = fixture.pawl("who --occurrence v1 k");
        who.wait_for_exit().code() == Some(1)
    });

    for period in ["minute", "hour", "day", "week", "month"] {
        let name = fixture.read(period);
        fixture
            .pawl(&format!("who --occurrence {name} {period}"))
            .assert_exit(0);
    }
    fixture
        .run("--once-per day --keep 401d k", "true")
        .assert_exit_with(EXIT_USAGE, "longer than 400d");
}

#[test]
fn min_hold_keeps_the_key_locked_after_pawl_has_exited() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture.run("--min-hold 1m long", "true").assert_exit(0);
    fixture.run("-n long", "true").assert_exit(EXIT_BUSY);

    let start = now();
    fixture.run("--min-hold 500ms short", "true").assert_exit(0);
    fixture.run("short", "true").assert_exit(0);
    assert!(now() >= start + Duration::from_millis(500));
}

#[test]
fn the_history_blames_a_silent_backend_for_a_run_whose_caller_gave_up() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    let fixture = CliFixture::new(&format!("backend: {{redis: {{url: 'redis://{address}'}}}}"));
    let sidecar = fixture.start_listening_sidecar(&[]);

    let mut run = fixture.run("-w 1 --once-for o2 job", "true");
    run.assert_exit(EXIT_UNAVAILABLE);

    let line = sidecar.wait_for_log("pawl::history");
    for part in [r#"outcome="refused""#, "cancelled", "backend_error="] {
        assert!(line.contains(part), "{part} is not in {line}");
    }
}
