//! Terminal handling and job control, tested on a pseudo-terminal that `script` provides.

use std::{io::Write, process::Stdio};

use crate::support::{Process, Site, pid, state, until};

/// Runs a command line on a new pseudo-terminal.
fn terminal(site: &Site, line: &str) -> Process {
    let mut command = site.command("script");
    command.args(["--quiet", "--return", "--command", line, "/dev/null"]);
    Process::start(command.env("HISTFILE", "/dev/null").stdin(Stdio::piped()))
}

fn press(terminal: &mut Process, keys: &str) {
    let keyboard = terminal.child.stdin.as_mut().unwrap();
    keyboard.write_all(keys.as_bytes()).unwrap();
}

#[test]
fn the_command_reads_the_terminal_and_the_script_gets_it_back() {
    let (site, _sidecar) = Site::running();
    let line = "pawl run k -c 'read a; echo $a > first'; read b; echo $b > second";
    let mut terminal = terminal(&site, line);

    press(&mut terminal, "one\ntwo\n");
    terminal.exits(0);

    assert_eq!(
        [site.read("first"), site.read("second")],
        ["one\n", "two\n"]
    );
}

#[test]
fn a_suspended_job_keeps_its_lock_and_continues_after_the_ttl() {
    // With `stty sane`, the command takes over the terminal, so Ctrl-Z and Ctrl-C signal it
    // directly instead of the wrapper.
    for setup in ["", "stty sane; "] {
        let (site, _sidecar) = Site::running();
        let mut terminal = terminal(&site, "bash --norc -i");
        press(
            &mut terminal,
            &format!("pawl run --ttl 2s k -c '{setup}echo $$ > pid; exec sleep 60'\n"),
        );
        let command = pid(&site.line("pid"));

        // Ctrl-Z.
        press(&mut terminal, "\x1a");
        terminal.prints("Stopped");
        site.pawl("run -w 2.1 k -- true").exits(75);
        assert_eq!(state(command), Some('T'));

        press(&mut terminal, "fg\n");
        until("the command continues", || state(command) == Some('S'));

        // Ctrl-C.
        press(&mut terminal, "\x03");
        site.pawl("run k -- true").exits(0);
        press(&mut terminal, "exit\n");
        terminal.exits(130);
    }
}
