//! Tests that the command never outlives its lock, and that the lease lasts as long as the command.

use std::{
    io::{Read, Write},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    sync::mpsc,
    thread,
    time::Duration,
};

use pawl_fixtures::{
    cli::{
        CliFixture, EXIT_BUSY, EXIT_LOST, IGNORE_TERM_SCRIPT, MEMORY_BACKEND, TestProcess,
        daemon_script, now, parse_pid, process_state,
    },
    wait::wait_until,
};
use rustix::process::{Signal, kill_process};

/// Forwards connections from the socket `relay` to the fixture's sidecar, and passes what the
/// sidecar sends through `rewrite`. Returns the connections of the clients, as they arrive.
fn start_relay(fixture: &CliFixture, rewrite: fn(String) -> String) -> mpsc::Receiver<UnixStream> {
    let listener = UnixListener::bind(fixture.path("relay")).unwrap();
    let api = fixture.path("api");
    let (sender, connections) = mpsc::channel();

    let forward = |from: &UnixStream, to: &UnixStream, rewrite: fn(String) -> String| {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                let text = rewrite(String::from_utf8_lossy(&buffer[..length]).into());
                // After an error, the other direction closes both connections.
                let _ = to.write_all(text.as_bytes());
            }
            to.shutdown(Shutdown::Both)
        });
    };

    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = UnixStream::connect(&api).unwrap();
            forward(&client, &server, |request| request);
            forward(&server, &client, rewrite);
            // The test may have no use for the connections.
            let _ = sender.send(client);
        }
    });
    connections
}

#[test]
fn max_hold_terminates_the_command_in_time_even_if_the_ttl_is_longer() {
    let fixture = CliFixture::new(&format!(
        "{MEMORY_BACKEND}, lease: {{ttl: 6s, maxTtl: 1m, maxHold: 6s}}"
    ));
    let _sidecar = fixture.start_sidecar(&[]);
    let (mut wrapper, _) = fixture.start_holder("--ttl 1m k", IGNORE_TERM_SCRIPT);

    fixture.run("k", "flock -n running true").assert_exit(0);
    wrapper.assert_exit_with(EXIT_LOST, "maxHold");
    assert!(fixture.path("term").exists());
}

#[test]
fn the_command_is_killed_immediately_if_the_stream_to_a_running_sidecar_breaks() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    // Connect through a relay, so that the test can break the stream without stopping the sidecar.
    let connections = start_relay(&fixture, |response| response);
    let (mut wrapper, _) =
        fixture.start_holder("--sidecar unix:relay --ttl 1m k", IGNORE_TERM_SCRIPT);

    connections
        .recv()
        .unwrap()
        .shutdown(Shutdown::Both)
        .unwrap();

    // The lease's deadline is beyond the test's timeout, so only an immediate kill passes.
    wrapper.assert_exit_with(EXIT_LOST, "closed the connection");
    // Behind a relay, only the wrapper's release frees the key before that deadline.
    fixture.run("k", "true").assert_exit(0);
}

#[test]
fn a_command_can_outlast_the_ttl_of_a_policy_with_manual_renewal() {
    let fixture = CliFixture::new(&format!(
        "{MEMORY_BACKEND}, lease: {{ttl: 4s, renew: Manual}}"
    ));
    let _sidecar = fixture.start_sidecar(&[]);
    fixture.pawl("run k -- sleep 5").assert_exit(0);
}

#[test]
fn all_descendants_die_and_the_key_is_freed_if_one_process_of_pawl_is_killed() {
    let kills: [fn(&TestProcess); 3] = [
        |wrapper| wrapper.signal(Signal::KILL),
        |wrapper| wrapper.signal_group(Signal::KILL),
        |wrapper| kill_process(wrapper.guard(), Signal::KILL).unwrap(),
    ];

    // With `-o`, the descendants cannot keep the lease themselves.
    for args in ["--ttl 1m k", "--ttl 1m -o k"] {
        for kill in kills {
            let (fixture, _sidecar) = CliFixture::with_sidecar();
            let (wrapper, _) = fixture.start_holder(args, IGNORE_TERM_SCRIPT);
            let mut successor = fixture.run("k", "flock -n running true");
            successor.wait_for_output("waiting");

            kill(&wrapper);

            successor.assert_exit(0);
        }
    }
}

#[test]
fn without_wrapper_and_guard_the_command_dies_and_its_children_keep_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let line = format!("echo $$ > command; {}; wait", daemon_script(""));
    let wrapper = fixture.run("--ttl 3s k", &line);
    let command = parse_pid(&fixture.wait_for_line("command"));
    fixture.wait_for_line("pid");

    // Stop the wrapper first, so that neither process can react to the death of the other.
    wrapper.signal(Signal::STOP);
    wait_until("the wrapper stops", || {
        process_state(wrapper.id()) == Some('T')
    });
    kill_process(wrapper.guard(), Signal::KILL).unwrap();
    wrapper.signal(Signal::KILL);

    wait_until("the command dies", || process_state(command).is_none());
    fixture.pawl("run -w 4.5 k -- true").assert_exit(EXIT_BUSY);

    fixture.touch("go");
    fixture.pawl("run k -- true").assert_exit(0);
}

#[test]
fn the_margins_follow_the_ttl_after_a_short_first_grant() {
    let (fixture, sidecar) = CliFixture::with_sidecar();

    // A grant has little time left if the backend was slow to respond.
    start_relay(&fixture, |response| {
        if !response.contains("event: granted") {
            return response;
        }
        response.replace(r#""expiresInMs":"#, r#""expiresInMs":1000,"actualMs":"#)
    });
    let args = "--sidecar unix:relay --ttl 9s k";
    let (_wrapper, command) = fixture.start_holder(args, IGNORE_TERM_SCRIPT);
    wait_until("the first grant has passed", || {
        fixture.key_state()["heldForMs"].as_u64() > Some(1_000)
    });

    sidecar.signal(Signal::STOP);
    fixture.wait_for_line("term");
    let term_at = now();
    wait_until("the command is killed", || process_state(command).is_none());

    // A ttl of 9 s gives 2.1 s, less one refresh. Margins from the grant would give 0.5 s at most.
    assert!(now() >= term_at + Duration::from_secs(1));
}

#[test]
fn a_command_does_not_start_if_its_guard_has_already_died() {
    // `pawl __exec` is the helper that starts the command. Its actual parent is this test, not the
    // guard whose process id it is given.
    let guard_pid = i32::MAX;
    CliFixture::new(MEMORY_BACKEND)
        .pawl(&format!("__exec {guard_pid} true"))
        .assert_exit_with(EXIT_LOST, "before the command started");
}

#[test]
fn a_grant_that_was_lost_during_a_pause_starts_no_command() {
    let fixture = CliFixture::new(&format!(
        "{MEMORY_BACKEND}, lease: {{ttl: 5s, maxHold: 5s}}"
    ));
    let _sidecar = fixture.start_sidecar(&[]);
    let _holder = fixture.start_holder("k", "trap '' TERM");
    let mut paused = fixture.run("k", "echo > ran");
    paused.wait_for_output("waiting");
    paused.signal(Signal::STOP);

    fixture.touch("go");
    fixture.pawl("run k -- true").assert_exit(0);

    paused.signal(Signal::CONT);

    paused.assert_exit(EXIT_LOST);
    assert!(!fixture.path("ran").exists());
}

/// A term is one period in which a `--standby` wrapper holds the lock.
#[test]
fn a_standby_starts_its_command_in_each_term() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let (mut wrapper, first_command) = fixture.start_holder("--standby --connect 0 k", "");

    drop(sidecar);
    wrapper.wait_for_output("retrying");
    assert_eq!(process_state(first_command), None);

    let _sidecar = fixture.start_sidecar(&[]);
    wait_until("the second term", || {
        parse_pid(&fixture.wait_for_line("pid")) != first_command
    });

    fixture.touch("go");
    wrapper.assert_exit(0);
}

#[test]
fn a_standby_that_has_reloaded_on_hup_still_waits_for_its_next_term() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let (wrapper, _) = fixture.start_holder("--standby k", "trap 'echo > reloaded' HUP");

    wrapper.signal(Signal::HUP);
    fixture.wait_for_line("reloaded");
    drop(sidecar);

    wrapper.wait_for_output("retrying");
}

#[test]
fn the_lock_delay_follows_a_killed_command_but_no_orderly_end() {
    let fixture = CliFixture::new("backend: {memory: {}}, lease: {lockDelay: 1m}");
    let _sidecar = fixture.start_sidecar(&[]);

    for (key, script, state) in [
        ("success", "true", "is free"),
        ("failure", "exit 3", "is free"),
        ("missing", "/nonexistent", "is free"),
        ("terminated", "kill -TERM $$", "is free"),
        ("killed", "kill -KILL $$", "lock_delay"),
        ("guard", "kill -KILL $PPID; sleep 30", "lock_delay"),
        ("leftover", "trap '' TERM; sleep 30 & exit 3", "lock_delay"),
    ] {
        fixture
            .run(&format!("--kill-after 10ms {key}"), script)
            .wait_for_exit();
        fixture
            .pawl(&format!("who {key}"))
            .assert_exit_with(0, state);
    }
}
