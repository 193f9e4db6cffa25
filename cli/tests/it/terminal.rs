//! Terminal handling and job control, tested on a pseudo-terminal that `script` provides.

use std::{io::Write, process::Stdio};

use crate::support::{CliFixture, EXIT_BUSY, TestProcess, parse_pid, process_state, wait_until};

/// Runs a command line on a new pseudo-terminal.
fn spawn_terminal(fixture: &CliFixture, line: &str) -> TestProcess {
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
fn a_suspended_job_keeps_its_lock_and_continues_after_the_ttl() {
    // With `stty sane`, the command takes over the terminal, so Ctrl-Z and Ctrl-C signal it
    // directly instead of the wrapper.
    for setup in ["", "stty sane; "] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let mut terminal = spawn_terminal(&fixture, "bash --norc -i");
        send_keys(
            &mut terminal,
            &format!("pawl run --ttl 2s k -c '{setup}echo $$ > pid; exec sleep 60'\n"),
        );
        let command = parse_pid(&fixture.wait_for_line("pid"));

        // Ctrl-Z.
        send_keys(&mut terminal, "\x1a");
        terminal.wait_for_output("Stopped");
        fixture.pawl("run -w 2.1 k -- true").assert_exit(EXIT_BUSY);
        // `T` means stopped, and `S` below means sleeping.
        assert_eq!(process_state(command), Some('T'));

        send_keys(&mut terminal, "fg\n");
        wait_until("the command continues", || {
            process_state(command) == Some('S')
        });

        // Ctrl-C.
        send_keys(&mut terminal, "\x03");
        fixture.pawl("run k -- true").assert_exit(0);
        send_keys(&mut terminal, "exit\n");
        terminal.assert_exit(130);
    }
}
