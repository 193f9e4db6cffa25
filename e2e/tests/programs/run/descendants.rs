//! Tests of the processes of a run that need a server, namespaces or Python.

use pawl_fixtures::{
    cli::{
        CliFixture, EXIT_LOST, EXIT_USAGE, RECORD_TERM, TestProcess, WORK_SCRIPT, children,
        daemon_script, find_helper, pawl_binary,
    },
    wait::wait_until,
};
use rustix::process::{Signal, kill_process};

use super::loss::SidecarPair;

#[test]
fn after_a_loss_leftovers_get_term_and_are_killed_by_the_deadline() {
    let pair = SidecarPair::new();
    let daemon = daemon_script(RECORD_TERM);
    let line = format!("exec 9> running; flock 9; {daemon}; exec sleep 60");
    let mut wrapper = pair.local.run("--ttl 2s --kill-after 1h k", &line);
    pair.local.wait_for_line("pid");
    let mut successor = pair.queue_successor();

    pair.sidecar.signal(Signal::KILL);

    successor.assert_exit(0);
    wrapper.assert_exit(EXIT_LOST);
    assert!(pair.local.path("term").exists());
}

mod user_namespaces {
    use super::*;

    /// Starts `pawl ARGS` as PID 1 of a new namespace. `unshare` gets the further options `flags`.
    fn start_as_pid_1(fixture: &CliFixture, flags: &[&str], args: &[&str]) -> TestProcess {
        let mut command = fixture.command("unshare");
        command.args(["--map-root-user", "--pid", "--kill-child"]);
        TestProcess::start(command.args(flags).arg(pawl_binary()).args(args))
    }

    #[test]
    fn as_pid_1_it_reaps_other_orphans_without_ending_them_and_forwards_term() {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let line = "trap 'exit 3' TERM; trap 'echo >> pings' USR1; echo >> terms
            while :; do sleep 60 & wait; done";
        let args = ["run", "--standby", "k", "-c", line];
        let mut unshare = start_as_pid_1(&fixture, &["--mount-proc"], &args);
        fixture.wait_for_line("terms");
        wait_until("the wrapper starts", || !children(unshare.id()).is_empty());
        let wrapper = children(unshare.id()).pop().unwrap();

        // This is what `kubectl exec` leaves behind.
        let script = daemon_script("");
        let mut nsenter = fixture.command("nsenter");
        nsenter.args(["--user", "--preserve-credentials", "--pid", "--target"]);
        nsenter.args([&wrapper.as_raw_nonzero().to_string(), "sh", "-c", &script]);
        TestProcess::start(&mut nsenter).assert_exit(0);

        // Two forwarded signals prove a whole round of the wrapper's loop, in which it saw the
        // orphan.
        for count in 1..=2 {
            kill_process(wrapper, Signal::USR1).unwrap();
            wait_until("a signal arrives", || fixture.read("pings").len() == count);
        }

        // Without the guard, the command's processes become children of the wrapper too.
        kill_process(find_helper(wrapper, "__guard").unwrap(), Signal::KILL).unwrap();
        wait_until("the second term", || fixture.read("terms") == "\n\n");
        assert_eq!(children(wrapper).len(), 3, "orphan, guard and witness");

        fixture.touch("go");
        wait_until("the orphan is reaped", || children(wrapper).len() == 2);

        kill_process(wrapper, Signal::TERM).unwrap();
        unshare.assert_exit(3);
    }

    #[test]
    fn the_proc_of_another_pid_namespace_is_refused() {
        let (fixture, _sidecar) = CliFixture::with_sidecar();

        start_as_pid_1(&fixture, &[], &["run", "k", "true"])
            .assert_exit_with(EXIT_USAGE, "another PID namespace");
    }
}

#[test]
fn a_process_that_keeps_forking_and_exiting_is_killed_by_the_deadline() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let script = "import os, signal, time\n\
        signal.signal(signal.SIGTERM, signal.SIG_IGN)\n\
        end = time.monotonic() + 8\n\
        while time.monotonic() < end:\n    \
            os.fork() and os._exit(0)\n    \
            time.sleep(0.002)\n\
        open('survived', 'w')\n";
    std::fs::write(fixture.path("hop.py"), script).unwrap();

    let exit_max_hold = 124;
    fixture
        .run("--max-hold 2s --kill-after 100ms k", "exec python3 hop.py")
        .assert_exit(exit_max_hold);

    assert!(!fixture.path("survived").exists());
}

#[test]
fn killing_the_job_by_its_name_leaves_no_second_holder() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    // No other process on this machine has this name on its command line.
    let name = format!("backup-{:x}.py", rand::random::<u64>());
    // Python closes the lease's descriptor in the worker.
    let script = "import subprocess; subprocess.run(['flock', 'running', 'sh', 'worker'])";
    fixture.write(&name, script);
    fixture.write("worker", WORK_SCRIPT);
    let _wrapper = fixture.pawl(&format!("run k python3 {name}"));
    fixture.wait_for_line("pid");
    let mut successor = fixture.run("k", "flock -n running true");
    successor.wait_for_output("waiting");

    // Stop them first, so that none can react to the death of another.
    for signal in ["-STOP", "-KILL"] {
        TestProcess::start(fixture.command("pkill").args([signal, "-f", &name])).assert_exit(0);
    }

    successor.assert_exit(0);
}
