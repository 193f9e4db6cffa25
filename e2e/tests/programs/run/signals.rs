//! Tests that a command gets the same signals under `pawl run` as without it.

use std::os::unix::process::ExitStatusExt;

use pawl_fixtures::{
    cli::{CliFixture, TestProcess, find_helper, parse_pid, pawl_binary, process_state},
    wait::wait_until,
};
use rustix::process::{Pid, Signal, kill_process};

/// A program that appends the number of each signal to the file `signals`, until its directory is
/// removed. It takes them from the kernel one by one, because handlers could merge duplicates.
const RECORDER_PROGRAM: &str = "
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
log = open('signals', 'w', buffering=1)
print('ready', file=log)
while os.path.exists('signals'):
    if info := signal.sigtimedwait(signal.valid_signals(), 1):
        print(info.si_signo, file=log)
";

/// The highest signal. It is forwarded and taken after all others that are pending.
const LAST_SIGNAL: i32 = 64;

/// Checks the signals that a [`RECORDER_PROGRAM`] receives.
pub(crate) struct SignalRecorder<'a> {
    fixture: &'a CliFixture,
    expected: String,
}

impl<'a> SignalRecorder<'a> {
    pub(crate) const COMMAND: &'static str = "/usr/bin/python3 recorder.py";

    /// Writes the program that [`Self::COMMAND`] runs.
    pub(crate) fn install(fixture: &CliFixture) {
        fixture.write("recorder.py", RECORDER_PROGRAM);
    }

    /// Waits until the program is ready for signals.
    pub(crate) fn attach(fixture: &'a CliFixture) -> Self {
        let expected = String::new();
        let mut recorder = Self { fixture, expected };
        recorder.expect_line("ready");
        recorder
    }

    /// Asserts that `signal` arrives, and that no copy of it follows through `wrapper`.
    #[track_caller]
    pub(crate) fn assert_received_once(&mut self, signal: i32, wrapper: Pid) {
        self.expect_line(&signal.to_string());
        send_signal(self.fixture, LAST_SIGNAL, wrapper);
        self.expect_line(&LAST_SIGNAL.to_string());
    }

    #[track_caller]
    fn expect_line(&mut self, line: &str) {
        self.expected = format!("{}{line}\n", self.expected);
        wait_until(line, || {
            self.fixture.read("signals").lines().count() >= self.expected.lines().count()
        });
        assert_eq!(self.fixture.wait_for_line("signals") + "\n", self.expected);
    }
}

/// Sends a signal by its number, because `Signal` has no real-time signals.
fn send_signal(fixture: &CliFixture, signal: i32, process: Pid) {
    let line = format!("kill -{signal} {}", process.as_raw_nonzero());
    fixture.shell(&line).assert_exit(0);
}

/// Starts `pawl run k` with a command that runs `prefix` followed by the recorder.
fn start_recorder<'a>(fixture: &'a CliFixture, prefix: &str) -> (TestProcess, SignalRecorder<'a>) {
    SignalRecorder::install(fixture);
    let wrapper = fixture.run("k", &format!("{prefix} {}", SignalRecorder::COMMAND));
    (wrapper, SignalRecorder::attach(fixture))
}

#[test]
fn every_signal_goes_to_the_command_alone() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let (wrapper, mut recorder) = start_recorder(&fixture, "sleep 60 & echo $! > child; exec");
    let child = parse_pid(&fixture.wait_for_line("child"));

    let named = [
        Signal::HUP,
        Signal::INT,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
        Signal::ALARM,
        Signal::TERM,
        Signal::CONT,
        Signal::TSTP,
        Signal::TTIN,
        Signal::TTOU,
        Signal::URG,
        Signal::VTALARM,
        Signal::PROF,
        Signal::WINCH,
        Signal::IO,
        Signal::POWER,
    ];
    let real_time = 37;
    for signal in named.map(Signal::as_raw).into_iter().chain([real_time]) {
        send_signal(&fixture, signal, wrapper.id());
        recorder.assert_received_once(signal, wrapper.id());
    }

    assert_eq!(process_state(child), Some('S'));
}

#[test]
fn a_signal_to_the_callers_group_arrives_once() {
    // With `setsid`, the command is not in that group, and needs the wrapper's copy.
    for prefix in ["exec", "exec setsid"] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let (wrapper, mut recorder) = start_recorder(&fixture, prefix);

        for signal in [Signal::TERM, Signal::INT, Signal::USR1].repeat(5) {
            wrapper.signal_group(signal);
            recorder.assert_received_once(signal.as_raw(), wrapper.id());

            // A signal to the group does not hide a later one to the wrapper.
            wrapper.signal(signal);
            recorder.assert_received_once(signal.as_raw(), wrapper.id());
        }
    }
}

#[test]
fn a_signal_to_all_processes_of_pawl_reaches_the_command() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let (wrapper, mut recorder) = start_recorder(&fixture, "exec");
    let witness = find_helper(wrapper.id(), "__witness").unwrap();

    // These are the orders of `kill $(pidof pawl)` and of `pkill -f pawl`.
    let descending = [witness, wrapper.guard(), wrapper.id()];
    let ascending = [wrapper.id(), wrapper.guard(), witness];
    for processes in [descending, ascending, descending] {
        for process in processes {
            kill_process(process, Signal::TERM).unwrap();
        }
        recorder.assert_received_once(Signal::TERM.as_raw(), wrapper.id());
    }
}

#[test]
fn signals_are_still_forwarded_if_the_witness_is_stopped_or_dead() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let (wrapper, mut recorder) = start_recorder(&fixture, "exec");
    let witness = find_helper(wrapper.id(), "__witness").unwrap();

    for fault in [Signal::STOP, Signal::KILL] {
        kill_process(witness, fault).unwrap();
        wrapper.signal(Signal::TERM);
        recorder.assert_received_once(Signal::TERM.as_raw(), wrapper.id());
    }
}

#[test]
fn the_wrapper_stops_and_continues_with_its_command() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let wrapper = fixture.run("k", "echo $$ > pid; exec sleep 60");
    let command = parse_pid(&fixture.wait_for_line("pid"));
    let wait_for_state = |state| {
        wait_until(&format!("both are in state {state}"), || {
            [wrapper.id(), command].map(process_state) == [Some(state); 2]
        });
    };

    for (process, stop) in [(wrapper.id(), Signal::TSTP), (command, Signal::STOP)] {
        kill_process(process, stop).unwrap();
        wait_for_state('T');
        kill_process(process, Signal::CONT).unwrap();
        wait_for_state('S');
    }
}

#[test]
fn term_int_quit_hup_and_the_stop_signals_end_a_waiter() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("k", "");

    for signal in [
        Signal::TERM,
        Signal::INT,
        Signal::QUIT,
        Signal::HUP,
        Signal::WINCH,
    ] {
        let mut waiter = fixture.run("--stop-signal SIGWINCH k", "echo > ran");
        waiter.wait_for_output("waiting");
        waiter.signal(signal);

        // The waiter dies by the signals that a calling script or systemd takes for a request.
        let expected = if [Signal::TERM, Signal::INT, Signal::HUP].contains(&signal) {
            (None, Some(signal.as_raw()))
        } else {
            (Some(128 + signal.as_raw()), None)
        };
        let status = waiter.wait_for_exit();
        assert_eq!((status.code(), status.signal()), expected);
    }

    assert!(!fixture.path("ran").exists());
}

/// systemd counts the exit code 143 as a failure, but not a death by TERM.
#[test]
fn a_leader_releases_its_key_and_dies_by_term() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let (mut leader, _) = fixture.start_holder("--standby k", "");

    leader.signal(Signal::TERM);

    assert_eq!(leader.wait_for_exit().signal(), Some(Signal::TERM.as_raw()));
    fixture.run("-n k", "true").assert_exit(0);
}

#[test]
fn a_standby_ignores_the_signals_that_are_meant_for_a_running_server() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("k", "");
    let mut standby = fixture.run("--standby k", "exit 4");
    standby.wait_for_output("waiting");

    for signal in [Signal::HUP, Signal::USR1, Signal::TSTP, Signal::TTIN] {
        standby.signal(signal);
    }
    fixture.touch("go");

    standby.assert_exit(4);
}

#[test]
fn nohup_also_applies_to_the_command() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let args = [pawl_binary(), "run", "k", "-c", "kill -HUP 0; exit 4"];

    TestProcess::start(fixture.command("nohup").args(args)).assert_exit(4);
}
