//! The options, exit codes and signal handling of `pawl run`.

use std::os::unix::process::ExitStatusExt;

use rustix::process::Signal;

use crate::support::{
    CliFixture, EXIT_BUSY, MEMORY_BACKEND, PAWL_BINARY, TestProcess, WORK_SCRIPT, children,
    eventually, parse_pid, process_state, wait_until,
};

#[test]
fn the_command_gets_its_arguments_and_environment_and_sets_the_exit_code() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    assert_eq!(
        fixture.pawl("run -n k -- echo $HOME ; -n *").assert_exit(0),
        "$HOME ; -n *\n"
    );
    fixture.run("-n k", "exit 7").assert_exit(7);
    // A command that is killed by a signal gives 128 plus the signal's number.
    fixture.run("-n k", "kill -USR1 $$").assert_exit(138);

    let line = "echo $PAWL_POLICY \"$PAWL_KEY\" $PAWL_URL; echo $PAWL_FENCING_TOKEN; pawl who -o json \"$PAWL_KEY\"";
    let output = fixture.run("/é//?%", line).assert_exit(0);
    let [variables, token, key_state] = output.lines().collect::<Vec<_>>()[..] else {
        panic!("{output}");
    };
    assert_eq!(
        variables,
        format!("p /é//?% unix:{}", fixture.path("api").display())
    );
    assert!(
        key_state.contains(&format!("\"fencingToken\":{token},")),
        "{output}"
    );
}

#[test]
fn a_busy_key_exits_with_75_or_is_waited_for_beyond_max_wait() {
    let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, acquire: {{maxWait: 1ms}}"));
    let _sidecar = fixture.start_sidecar(&[]);
    let (mut holder, _) = fixture.start_holder("--owner ann k", "");

    let mut first = fixture.run("k", "echo first >> order");
    first.wait_for_output("waiting at position 1: k is held by ann (exclusive) since 20");
    let mut second = fixture.run("-w 2h30m k", "echo second >> order");
    second.wait_for_output("waiting at position 2");

    fixture
        .pawl("run -n k -- true")
        .assert_exit_with(EXIT_BUSY, "held by ann");
    fixture.pawl("run -n -E 0 k -- false").assert_exit(0);
    assert_eq!(
        fixture
            .pawl("run -q -w 0.2 k -- true")
            .assert_exit(EXIT_BUSY),
        ""
    );

    fixture.touch("go");
    holder.assert_exit(0);
    assert_eq!(first.assert_exit(0).lines().count(), 1);
    second.assert_exit(0);
    assert_eq!(fixture.read("order"), "first\nsecond\n");
}

#[test]
fn shared_holders_run_together() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("-s k", "");

    fixture.pawl("run -n -s k -- true").assert_exit(0);
    fixture.pawl("run -n k -- true").assert_exit(EXIT_BUSY);
}

#[test]
fn signals_are_forwarded_to_the_command_and_terminate_a_waiter() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let (mut holder, _) = fixture.start_holder("k", "trap 'echo > hup' HUP; trap 'exit 3' TERM");

    for signal in [Signal::TERM, Signal::INT] {
        let mut waiter = fixture.run("k", "echo > ran");
        waiter.wait_for_output("waiting");
        waiter.signal(signal);
        let status = waiter.wait_for_exit();
        // After INT, the waiter dies by that signal. After TERM, it exits with 128 + 15.
        let expected = if signal == Signal::INT {
            (None, Some(2))
        } else {
            (Some(143), None)
        };
        assert_eq!((status.code(), status.signal()), expected);
    }

    holder.signal(Signal::HUP);
    fixture.wait_for_line("hup");
    holder.signal(Signal::TERM);
    holder.assert_exit(3);
    assert!(!fixture.path("ran").exists());
}

#[test]
fn nohup_also_applies_to_the_command() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let args = [PAWL_BINARY, "run", "k", "-c", "kill -HUP $$; exit 4"];

    TestProcess::start(fixture.command("nohup").args(args)).assert_exit(4);
}

#[test]
fn the_key_is_held_until_the_whole_group_has_exited() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let mut wrapper = fixture.run("k", &format!("({WORK_SCRIPT}) & exit 5"));
    let leader = parse_pid(&fixture.wait_for_line("pid"));
    wait_until("the command ends", || process_state(leader).is_none());

    fixture
        .pawl("run -w 200ms k -- true")
        .assert_exit(EXIT_BUSY);

    fixture.touch("go");
    wrapper.assert_exit(5);
    fixture.pawl("run -n k -- true").assert_exit(0);
}

#[test]
fn a_daemon_that_left_the_group_does_not_keep_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture
        .run("k", &format!("setsid sh -c '{WORK_SCRIPT}' &"))
        .assert_exit(0);
    let daemon = parse_pid(&fixture.wait_for_line("pid"));

    fixture.pawl("run -n k -- true").assert_exit(0);
    assert!(process_state(daemon).is_some());
}

#[test]
fn as_pid_1_it_reaps_orphans_and_forwards_term() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let line = format!("(setsid true &); (true &); {WORK_SCRIPT}");
    let mut command = fixture.command("unshare");
    command.args(["--map-root-user", "--pid", "--kill-child", "--mount-proc"]);
    let mut unshare = TestProcess::start(command.args([PAWL_BINARY, "run", "k", "-c", &line]));

    fixture.wait_for_line("pid");
    let wrapper = eventually("the wrapper", || children(unshare.id()).pop());
    wait_until("only command and guard are left", || {
        children(wrapper).len() == 2
    });

    rustix::process::kill_process(wrapper, Signal::TERM).unwrap();
    unshare.assert_exit(143);
}
