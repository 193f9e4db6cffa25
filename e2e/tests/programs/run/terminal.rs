//! Terminal handling and job control, tested on a pseudo-terminal that `script` provides.

use std::{io::Write, process::Stdio};

use pawl_fixtures::{
    cli::{CliFixture, EXIT_BUSY, TestProcess, daemon_script, parse_pid, process_state},
    wait::wait_until,
};
use rustix::process::Signal;

use super::{loss::SidecarPair, signals::SignalRecorder};

const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

/// Runs a command line on a new pseudo-terminal.
pub(crate) fn spawn_terminal(fixture: &CliFixture, line: &str) -> TestProcess {
    let mut command = fixture.command("script");
    command.args(["--quiet", "--return", "--command", line, "/dev/null"]);
    TestProcess::start(command.env("HISTFILE", "/dev/null").stdin(Stdio::piped()))
}

fn send_keys(terminal: &mut TestProcess, keys: &str) {
    let keyboard = terminal.child.stdin.as_mut().unwrap();
    keyboard.write_all(keys.as_bytes()).unwrap();
}

#[test]
fn the_command_reads_the_terminal_and_the_script_gets_it_back() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let line = "pawl run k -c 'read a; echo $a > first'; read b; echo $b > second";
    let mut terminal = spawn_terminal(&fixture, line);

    send_keys(&mut terminal, "one\ntwo\n");
    terminal.assert_exit(0);

    assert_eq!(
        [fixture.read("first"), fixture.read("second")],
        ["one\n", "two\n"]
    );
}

#[test]
fn a_prompt_below_timeout_reads_its_line() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let line = "pawl run k -- timeout --foreground 60 sh -c 'read a; echo $a > line'";
    let mut terminal = spawn_terminal(&fixture, line);

    send_keys(&mut terminal, "yes\n");
    terminal.assert_exit(0);

    assert_eq!(fixture.read("line"), "yes\n");
}

#[test]
fn ctrl_c_after_a_prompt_stops_the_calling_script() {
    // dash dies of the signal itself. bash goes on unless its child has died of it too.
    for shell in ["sh", "bash"] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        fixture.write(
            "script",
            "pawl run d -c 'read x; echo $x > line; exec sleep 60'; echo > next",
        );
        let mut terminal = spawn_terminal(&fixture, &format!("exec {shell} script"));

        send_keys(&mut terminal, "input\n");
        fixture.wait_for_line("line");
        send_keys(&mut terminal, CTRL_C);

        terminal.assert_exit(130);
        assert!(!fixture.path("next").exists(), "{shell}");
    }
}

#[test]
fn ctrl_c_arrives_once() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let line = format!(
        "echo $$ > wrapper; exec pawl run k {}",
        SignalRecorder::COMMAND
    );
    SignalRecorder::install(&fixture);
    let mut terminal = spawn_terminal(&fixture, &line);
    let wrapper = parse_pid(&fixture.wait_for_line("wrapper"));
    let mut recorder = SignalRecorder::attach(&fixture);

    for _ in 0..10 {
        send_keys(&mut terminal, CTRL_C);
        recorder.assert_received_once(Signal::INT.as_raw(), wrapper);
    }
}

#[test]
fn ctrl_z_does_nothing_without_a_shell_that_could_continue_the_job() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let line = "exec pawl run k -c 'echo > ready; read a; exit $a'";
    let mut terminal = spawn_terminal(&fixture, line);
    fixture.wait_for_line("ready");

    send_keys(&mut terminal, CTRL_Z);
    terminal.wait_for_output("^Z");
    send_keys(&mut terminal, "7\n");

    terminal.assert_exit(7);
}

#[test]
fn a_suspended_job_keeps_its_lock_and_continues_after_the_ttl() {
    // In the second case, the command has exited, and the wrapper waits for its leftover.
    for line in ["echo $$ > pid; exec sleep 60", "sleep 60 & echo $! > pid"] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let mut terminal = spawn_terminal(&fixture, "bash --norc -i");
        send_keys(&mut terminal, &format!("pawl run --ttl 2s k -c '{line}'\n"));
        let worker = parse_pid(&fixture.wait_for_line("pid"));
        if line.contains('&') {
            terminal.wait_for_output("waiting for sleep");
        }

        send_keys(&mut terminal, CTRL_Z);
        terminal.wait_for_output("Stopped");
        fixture.pawl("run -w 2.1 k -- true").assert_exit(EXIT_BUSY);
        // `T` means stopped, and `S` below means sleeping.
        assert_eq!(process_state(worker), Some('T'));

        send_keys(&mut terminal, "fg\n");
        wait_until("the job continues", || process_state(worker) == Some('S'));

        send_keys(&mut terminal, CTRL_C);
        fixture.pawl("run k -- true").assert_exit(0);
        assert!(!terminal.output().contains("lost the lock"));
    }
}

#[test]
fn the_deadline_stays_armed_after_ctrl_z() {
    let pair = SidecarPair::new();
    let daemon = daemon_script("trap \"\" TERM");
    let script = format!("exec 9> running; flock 9; {daemon}; echo > ready; exec sleep 60");
    pair.local.write("script", &script);

    let mut terminal = spawn_terminal(&pair.local, "bash --norc -i");
    send_keys(&mut terminal, "pawl run --ttl 2s k -- sh script\n");
    pair.local.wait_for_line("ready");
    let mut successor = pair.queue_successor();

    send_keys(&mut terminal, CTRL_Z);
    terminal.wait_for_output("Stopped");
    pair.sidecar.signal(Signal::KILL);

    successor.assert_exit(0);
}
