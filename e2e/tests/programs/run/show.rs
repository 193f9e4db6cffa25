//! Tests what `pawl who` and `pawl list` show with a real server.

use pawl_fixtures::cli::CliFixture;

use super::{loss::SidecarPair, servers::start_redis};

#[test]
fn who_counts_the_waiters_of_other_sidecars() {
    let pair = SidecarPair::new();
    let _holder = pair.local.start_holder("k", "");
    let _successor = pair.queue_successor();

    let who = pair.local.pawl("who k").assert_exit(0);

    assert!(who.contains("sidecars in the backend's queue: 1"), "{who}");
}

#[test]
fn only_the_holders_sidecar_shows_the_age_of_a_lease() {
    let pair = SidecarPair::new();
    let _holder = pair.local.start_holder("k", "");

    for (fixture, args, text) in [
        (&pair.local, "who k", "(exclusive) since "),
        (&pair.local, "list", " AGE "),
        (
            &pair.remote,
            "who k",
            "(exclusive), whose sidecar took the key at ",
        ),
        (&pair.remote, "list --all", " ON HOST FOR "),
    ] {
        fixture.pawl(args).assert_exit_with(0, text);
    }
}

#[test]
fn a_command_says_once_why_it_retries_and_then_shows_its_result() {
    let (redis, backend) = start_redis();
    let fixture = CliFixture::new(&backend);
    let _sidecar = fixture.start_sidecar(&[]);
    let private = format!("who k --backend {}", redis.url());
    let commands = ["who k", "list --all", &private];
    for command in commands {
        let output = fixture.pawl(command).assert_exit(0);
        assert!(!output.contains("retrying"), "{output}");
    }

    redis.kill();
    let commands = commands.map(|command| fixture.pawl(&format!("{command} --connect 1h")));
    for command in &commands {
        command.wait_for_output("retrying for up to 1h: ");
    }

    redis.restart();
    for mut command in commands {
        let output = command.assert_exit(0);
        assert_eq!(output.matches("retrying").count(), 1, "{output}");
    }
}

#[test]
fn who_shows_a_pause_at_the_holders_sidecar_and_with_an_occurrence() {
    let (redis, backend) = start_redis();
    // The holder notices its loss only at a renewal, which comes after the test.
    let fixture = CliFixture::new(&format!("{backend}, lease: {{ttl: 10m, maxTtl: 10m}}"));
    let sidecar = fixture.start_sidecar(&[]);
    fixture.run("--once-for v1 job", "true").assert_exit(0);
    sidecar.acquire("-/k", r#"{"owner":"ann"}"#);
    for command in ["who k", "who --occurrence v1 job"] {
        let output = fixture.pawl(command).assert_exit(0);
        assert!(!output.contains("paused"), "{output}");
    }

    let _: String = redis.run(&["FLUSHALL"]);

    for (command, code, state) in [
        ("who k", 0, "k is held by ann"),
        ("who --occurrence v1 job", 1, "v1 of job is not done"),
    ] {
        let output = fixture.pawl(command).assert_exit(code);
        for text in [state, "grants are paused", "locks resume in "] {
            assert!(output.contains(text), "{output}");
        }
    }
}
