//! A lock across steps: `pawl acquire`, `pawl run --lease` and `pawl release`. The *holder* is the
//! process that `pawl acquire` leaves behind.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
};

use pawl_fixtures::{
    cli::{
        CliFixture, EXIT_BUSY, EXIT_LOST, EXIT_USAGE, IGNORE_TERM_SCRIPT, MEMORY_BACKEND,
        TestProcess, WORK_SCRIPT, daemon_script, find_helper, parse_pid, process_state,
    },
    wait::wait_until,
};
use rustix::process::{Signal, geteuid, kill_process};

const EXIT_TIMED_OUT: i32 = 124;
/// The ttl is beyond the tests' timeout, so a key never becomes free by expiring.
const ARGS: &str = "--max-hold 1h --ttl 1m k";

#[track_caller]
fn assert_held(fixture: &CliFixture) {
    fixture.run("-n k", "true").assert_exit(EXIT_BUSY);
}

/// Queues a run that fails if it overlaps with [`IGNORE_TERM_SCRIPT`].
fn queue_successor(fixture: &CliFixture) -> TestProcess {
    let successor = fixture.run("k", "flock -n running true");
    successor.wait_for_output("waiting");
    successor
}

#[test]
fn steps_share_one_lease_until_its_release() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", "--max-hold 1h --owner ann k");
    let token = &fixture.key_state()["holders"][0]["fencingToken"];

    for code in [3, 0] {
        lease
            .step(&format!("echo $PAWL_KEY=$PAWL_FENCING_TOKEN; exit {code}"))
            .assert_exit_with(code, &format!("k={token}\n"));
        fixture.pawl("who k").assert_exit_with(0, "held by ann");
    }
    lease
        .shell("echo input | pawl run --lease -- /bin/grep -x input")
        .assert_exit(0);

    assert_eq!(lease.release().assert_exit(0), "");
    fixture.run("-n k", "true").assert_exit(0);
    lease.wait_for_holder_exit();
    assert!(!lease.path.exists());
}

#[test]
fn only_a_step_that_starts_beside_another_says_so() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let nested = "pawl run --lease -- pawl run --lease -- true";
    assert_eq!(lease.step(nested).assert_exit(0), "");

    let mut first = lease.start_work("");
    let output = lease.step("true").assert_exit(0);
    assert!(output.contains("beside other steps"), "{output}");
    assert!(output.ends_with("still running: 1\n"), "{output}");

    fixture.touch("go");
    assert_eq!(first.assert_exit(0), "");
    assert_eq!(lease.step("true").assert_exit(0), "");
}

#[test]
fn a_released_lease_starts_no_step_and_does_not_release_its_successor() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let stale = fixture.acquire("", ARGS);
    stale.release().assert_exit(0);
    let _successor = fixture.acquire("", ARGS);

    stale
        .step("touch ran")
        .assert_exit_with(EXIT_LOST, "already released");
    stale
        .release()
        .assert_exit_with(EXIT_LOST, "already released");

    assert!(!fixture.path("ran").exists());
    assert_held(&fixture);
}

#[test]
fn a_loss_stops_every_running_step_before_the_key_moves() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", "--max-hold 1h --ttl 6s k");
    let mut slow = lease.start_work(IGNORE_TERM_SCRIPT);
    let mut quick = lease.step("echo > quick; sleep 60");
    fixture.wait_for_line("quick");
    let mut successor = queue_successor(&fixture);

    let _breaker = fixture.pawl("break k --reason stuck -y");

    quick.assert_exit_with(EXIT_LOST, "stuck");
    lease.step("touch ran").assert_exit_with(EXIT_LOST, "stuck");
    successor.assert_exit(0);
    slow.assert_exit_with(EXIT_LOST, "stuck");
    lease.release().assert_exit_with(EXIT_LOST, "stuck");
    assert!(fixture.path("term").exists() && !fixture.path("ran").exists());
}

#[test]
fn a_loss_between_steps_fails_the_next_step_and_the_release() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);

    drop(sidecar);
    lease.wait_for_holder_exit();

    let message = "lost the lock on k: the sidecar closed the connection";
    lease.step("touch ran").assert_exit_with(EXIT_LOST, message);
    lease.release().assert_exit_with(EXIT_LOST, message);
    assert!(!fixture.path("ran").exists() && !lease.path.exists());
}

#[test]
fn a_step_keeps_its_deadline_while_the_holder_and_the_sidecar_are_stopped() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", "--max-hold 1h --ttl 6s k");
    let mut step = lease.start_work("");

    lease.signal_holder(Signal::STOP);
    sidecar.signal(Signal::STOP);
    let status = step.wait_for_exit();
    lease.signal_holder(Signal::CONT);
    sidecar.signal(Signal::CONT);

    assert_eq!(status.code(), Some(EXIT_LOST), "{}", step.output());
    lease.release().assert_exit(EXIT_LOST);
}

#[test]
fn a_step_can_start_long_after_the_first_deadline() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", "--max-hold 1h --ttl 4s k");

    fixture.run("-w 4.5 k", "true").assert_exit(EXIT_BUSY);

    lease.step("true").assert_exit(0);
    lease.release().assert_exit(0);
}

#[test]
fn a_release_waits_for_the_running_step_and_admits_only_steps_inside_it() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let mut step = lease.step(&format!("{WORK_SCRIPT}; pawl run --lease -- true"));
    fixture.wait_for_line("pid");

    let mut release = lease.release();
    release.wait_for_output("still running: 1");
    lease
        .step("true")
        .assert_exit_with(EXIT_LOST, "being released");
    assert_held(&fixture);

    fixture.touch("go");
    step.assert_exit(0);
    release.assert_exit(0);
}

#[test]
fn a_release_with_stop_ends_the_running_steps_before_it_frees_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", &format!("--kill-after 2s {ARGS}"));
    let mut slow = lease.start_work(IGNORE_TERM_SCRIPT);
    let mut quick = lease.shell(
        "exec pawl run --lease --stop-signal USR1 -c 'trap \"echo > usr1; exit\" USR1
            echo > quick; while :; do sleep 0.02; done'",
    );
    fixture.wait_for_line("quick");
    let mut successor = queue_successor(&fixture);

    lease
        .shell("pawl release --stop")
        .assert_exit_with(0, "stopping the steps that are still running: 2");

    successor.assert_exit(0);
    for step in [&mut slow, &mut quick] {
        step.assert_exit_with(EXIT_TIMED_OUT, "`pawl release --stop`");
    }
    assert!(fixture.path("term").exists() && fixture.path("usr1").exists());
    assert!(!lease.path.exists());
}

#[test]
fn a_release_with_stop_ends_a_step_whose_holder_was_killed() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let mut step = lease.start_work("");
    lease.signal_holder(Signal::KILL);
    lease.wait_for_holder_exit();

    lease
        .shell("pawl release --stop")
        .assert_exit_with(EXIT_LOST, "was killed");

    step.assert_exit(EXIT_TIMED_OUT);
    fixture.run("k", "true").assert_exit(0);
}

#[test]
fn a_second_acquire_warns_only_if_it_may_overwrite_a_live_lease() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let line = "PAWL_LEASE=$(TMPDIR=$PWD pawl acquire --max-hold 1h other) && pawl release";

    let advice = format!("`PAWL_LEASE={} pawl release`", lease.path.display());
    lease.shell(line).assert_exit_with(0, &advice);
    assert_eq!(lease.step(line).assert_exit(0), "");

    lease.signal_holder(Signal::TERM);
    lease.wait_for_holder_exit();
    assert_eq!(lease.shell(line).assert_exit(0), "");
}

#[test]
fn an_acquire_whose_script_has_ended_says_that_it_has_released_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let mut script = fixture.shell(&format!("path=$(TMPDIR=$PWD pawl acquire {ARGS}); true"));
    script.wait_for_output("waiting");
    script.signal(Signal::TERM);
    script.wait_for_exit();

    lease.release().assert_exit(0);

    script.wait_for_output("released the key k, because the script that asked for it has ended");
    fixture.run("-n k", "true").assert_exit(0);
}

#[test]
fn a_step_that_races_with_the_release_runs_under_the_lock_or_not_at_all() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    for _ in 0..10 {
        let lease = fixture.acquire("", ARGS);
        let steps = [(); 2].map(|()| lease.step("pawl who k | grep -q 'is held'"));
        lease.release().assert_exit(0);

        for mut step in steps {
            let code = step.wait_for_exit().code();
            let is_refused = code == Some(EXIT_LOST) && step.output().contains("released");
            assert!(code == Some(0) || is_refused, "{code:?}: {}", step.output());
        }
    }
}

#[test]
fn max_hold_frees_the_key_of_a_script_that_has_died() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", "--max-hold 3s --kill-after 1h k");

    fixture.run("k", "true").assert_exit(0);

    lease.wait_for_holder_exit();
    lease
        .step("true")
        .assert_exit_with(EXIT_LOST, "--max-hold 3s");
    lease.release().assert_exit_with(EXIT_LOST, "--max-hold 3s");
}

#[test]
fn max_hold_ends_a_running_step_before_it_frees_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", "--max-hold 5s --kill-after 2s k");
    let mut step = lease.start_work(IGNORE_TERM_SCRIPT);

    fixture.run("k", "flock -n running true").assert_exit(0);

    step.assert_exit_with(EXIT_TIMED_OUT, "--max-hold 5s");
    assert!(fixture.path("term").exists());
    lease.release().assert_exit_with(EXIT_LOST, "--max-hold 5s");
}

/// A CI runner or a service manager does that at the end of a job.
#[test]
fn a_holder_that_is_ended_leaves_the_key_to_the_running_step() {
    for (signal, reason) in [
        (Signal::KILL, "was killed"),
        (Signal::TERM, "got signal 15"),
    ] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        let lease = fixture.acquire("", ARGS);
        let mut step = lease.start_work("");

        lease.signal_holder(signal);

        lease.step("true").assert_exit_with(EXIT_LOST, reason);
        assert_held(&fixture);
        fixture.touch("go");
        step.assert_exit(0);
        fixture.run("k", "true").assert_exit(0);
        lease.release().assert_exit_with(EXIT_LOST, reason);
    }
}

#[test]
fn a_killed_wrapper_ends_its_step_and_causes_the_lock_delay() {
    let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, lease: {{lockDelay: 1m}}"));
    let _sidecar = fixture.start_sidecar(&[]);
    let lease = fixture.acquire("", ARGS);
    let step = lease.start_work(IGNORE_TERM_SCRIPT);

    step.signal_group(Signal::KILL);

    lease.step("flock running true").assert_exit(0);
    lease.release().assert_exit(0);
    wait_until("the lock delay", || {
        fixture.key_state()["reason"] == "lock_delay"
    });
}

#[test]
fn a_loss_that_only_a_step_has_seen_is_final() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let mut step = lease.start_work(IGNORE_TERM_SCRIPT);
    let mut successor = queue_successor(&fixture);

    kill_process(step.guard(), Signal::KILL).unwrap();

    step.assert_exit(EXIT_LOST);
    lease.step("true").assert_exit_with(EXIT_LOST, "has died");
    lease.release().assert_exit_with(EXIT_LOST, "has died");
    successor.assert_exit(0);
}

#[test]
fn the_children_of_a_step_keep_the_key_if_every_process_of_pawl_is_killed() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let mut step = lease.step(&format!("{}; wait", daemon_script("")));
    fixture.wait_for_line("pid");

    // Stop the wrapper first, so that neither process can react to the death of the other.
    step.signal(Signal::STOP);
    wait_until("the wrapper stops", || {
        process_state(step.id()) == Some('T')
    });
    kill_process(step.guard(), Signal::KILL).unwrap();
    step.signal(Signal::KILL);
    step.wait_for_exit();

    let mut release = lease.release();
    release.wait_for_output("still running: 1");
    lease.signal_holder(Signal::KILL);
    release.assert_exit(EXIT_LOST);
    assert_held(&fixture);

    fixture.touch("go");
    fixture.run("k", "true").assert_exit(0);
}

/// Like `ssh-agent`, this daemon keeps all descriptors that it inherits.
#[test]
fn a_release_does_not_wait_for_a_helper_daemon() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);
    let line = "ln -s /bin/sh ssh-agent; mkfifo fifo
        setsid ./ssh-agent -c 'echo $$ > pid; read line < fifo' &
        until [ -s pid ]; do sleep 0.02; done";
    lease.step(line).assert_exit(0);

    let status = lease.release().wait_for_exit();
    kill_process(parse_pid(&fixture.read("pid")), Signal::KILL).unwrap();

    assert!(status.success());
}

#[test]
fn a_signal_to_the_scripts_group_reaches_the_step_and_spares_the_holder() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let mut script = fixture.shell(&format!(
        "PAWL_LEASE=$(TMPDIR=$PWD pawl acquire {ARGS}); export PAWL_LEASE
        trap 'pawl run --lease -- echo cleaned && pawl release; exit $?' TERM
        pawl run --lease -c '{WORK_SCRIPT}'"
    ));
    fixture.wait_for_line("pid");

    script.signal_group(Signal::TERM);

    script.assert_exit_with(0, "cleaned");
    fixture.run("-n k", "true").assert_exit(0);
}

#[test]
fn an_acquire_that_fails_or_is_ended_leaves_nothing_behind() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", &format!("--owner ann {ARGS}"));

    fixture
        .pawl(&format!("acquire -n {ARGS}"))
        .assert_exit_with(EXIT_BUSY, "ann");
    for signal in [Signal::INT, Signal::KILL] {
        let mut waiter = fixture.pawl(&format!("acquire {ARGS}"));
        waiter.wait_for_output("held by ann");
        let holder = find_helper(waiter.id(), "__holder").unwrap();

        waiter.signal(signal);

        waiter.assert_killed_by(signal);
        wait_until("its holder exits", || process_state(holder).is_none());
    }
    lease.release().assert_exit(0);

    let unwritable = format!("! TMPDIR=$PWD pawl acquire {ARGS} > /dev/full");
    fixture.shell(&unwritable).assert_exit(0);
    fixture.run("k", "true").assert_exit(0);
}

#[test]
fn the_holder_releases_a_lease_whose_directory_was_removed() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);

    lease.step("rm -r $PAWL_LEASE").assert_exit(0);

    fixture.run("k", "true").assert_exit(0);
    lease.release().assert_exit_with(EXIT_LOST, "was removed");
}

#[test]
fn what_would_wait_for_its_own_lease_is_refused() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", ARGS);

    for (line, message) in [
        ("pawl run --lease -- pawl run k true", "not re-entrant"),
        (
            "pawl run --lease -- env -u PAWL_LEASE pawl run k true",
            "not re-entrant",
        ),
        ("pawl run k true", "use `pawl run --lease`"),
        ("pawl acquire --max-hold 1h k", "not re-entrant"),
        (
            "pawl run --lease -- pawl release",
            "the step that started it",
        ),
        (
            "pawl run --lease -- pawl release --stop",
            "the step that started it",
        ),
    ] {
        lease.shell(line).assert_exit_with(EXIT_USAGE, message);
    }

    lease.step("pawl run other true").assert_exit(0);
    lease.release().assert_exit(0);
}

#[test]
fn a_step_needs_neither_the_directory_nor_the_variables_of_the_acquire() {
    let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, sidecar: {{auth: Token}}"));
    let _sidecar = fixture.start_sidecar(&["--token-file", "token"]);
    let options = "--sidecar unix:api --token-file token -j 2";
    let lease = fixture.acquire("", &format!("{options} {ARGS}"));

    lease
        .shell("cd /; unset PAWL_SOCKET; pawl run --lease -- printenv PAWL_PERMIT && pawl release")
        .assert_exit(0);
}

#[test]
fn only_the_owner_of_a_lease_can_use_it() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("umask 0; TMPDIR=$PWD", ARGS);
    assert_eq!(
        fs::metadata(&lease.path).unwrap().permissions().mode() & 0o777,
        0o700
    );

    // Only root can give a directory away. Others get a directory that they cannot enter.
    let foreign = if geteuid().is_root() {
        chown(&lease.path, Some(65_534), None).unwrap();
        "$PAWL_LEASE"
    } else {
        fs::create_dir(fixture.path("closed")).unwrap();
        fs::set_permissions(fixture.path("closed"), PermissionsExt::from_mode(0o600)).unwrap();
        "closed/pawl-lease-a"
    };

    for command in ["run --lease -- true", "release"] {
        lease
            .shell(&format!("PAWL_LEASE={foreign} pawl {command}"))
            .assert_exit_with(EXIT_USAGE, "another user");
    }
    assert_held(&fixture);
}

#[test]
fn bad_input_is_a_usage_error() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let lease = fixture.acquire("", &format!("--shared {ARGS}"));

    for (line, message) in [
        ("pawl acquire other", "--max-hold"),
        ("pawl acquire --max-hold 1h --ttl 99h other", "--ttl"),
        ("pawl run --lease", "<COMMAND>"),
        ("pawl run --lease k -- true", "unexpected argument 'k'"),
        ("pawl run k --lease true", "unexpected argument 'k'"),
        (
            "pawl run --lease --ttl 5s -- true",
            "unexpected argument '--ttl'",
        ),
        ("pawl run --lease --guard postgres -- true", "exclusive"),
        ("PAWL_LEASE= pawl run --lease -- true", "not exported"),
        ("PAWL_LEASE=$PWD pawl release", "does not name a lease"),
    ] {
        lease.shell(line).assert_exit_with(EXIT_USAGE, message);
    }

    // After the command's name, the option is the command's.
    lease
        .shell("pawl run other echo --lease")
        .assert_exit_with(0, "--lease");
}
