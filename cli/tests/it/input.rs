//! Invalid arguments, authentication, and an unavailable sidecar or backend.

use std::{fs, time::Duration};

use pawl_fixtures::cli::{
    CliFixture, EXIT_UNAVAILABLE, EXIT_USAGE, MEMORY_BACKEND, TestProcess, now, pawl_binary,
};
use pawl_fixtures::secrets::{SECRET, assert_not_quoted};

#[test]
fn invalid_usage_exits_with_64_and_names_the_cause() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let max_key_bytes = 253;
    let long_key = "k".repeat(max_key_bytes + 1);

    for (args, cause) in [
        ("k", "<COMMAND>"),
        ("-- env touch ran", "the key is missing before `--`"),
        ("-n -w 1 -- env touch ran", "the key is missing before `--`"),
        ("k --unknown touch ran", "unexpected argument"),
        ("a/../b -- touch ran", "the segment at offset 2"),
        ("a\tb -- touch ran", "control character"),
        (&format!("{long_key} -- touch ran"), "at most 253"),
        ("-w 100000h k -- touch ran", "up to 4166d"),
        ("-w 10x k -- touch ran", "such as 250ms"),
        ("-w 1m5 k -- touch ran", "such as 250ms"),
        ("-n --standby k -- touch ran", "cannot be used with"),
        ("--once k -- touch ran", "unexpected argument"),
        ("--once-per day -s k -- touch ran", "cannot be used with"),
        (
            "--once-for a --standby k -- touch ran",
            "cannot be used with",
        ),
        (
            "--once-for a --once-per day k -- touch ran",
            "cannot be used with",
        ),
        (
            "--once-per year k -- touch ran",
            "minute, hour, day, week, month",
        ),
        ("--once-for= k -- touch ran", "it is empty"),
        ("--once-for $(JOB) k -- touch ran", "was not expanded"),
        (
            &format!("--once-for {long_key} k -- touch ran"),
            "at most 128",
        ),
        ("--keep 1h k -- touch ran", "--once-per"),
        (
            "--once-for a --keep 401d k -- touch ran",
            "--keep is longer than 400d",
        ),
        (
            "--min-hold 1h k -- touch ran",
            "--min-hold exceeds the policy's lease.maxTtl (1m); to run a job once in a \
             longer period, use --once-per",
        ),
        ("--min-hold 1s -s k -- touch ran", "cannot be used with"),
        ("--max-hold 1ms k -- touch ran", "must be at least 100ms"),
        ("--stop-signal KILL k -- touch ran", "such as QUIT"),
        ("-E 256 k -- touch ran", "0..=255"),
        (
            "--ttl 1h k -- touch ran",
            "--ttl exceeds the policy's lease.maxTtl (1m)\n",
        ),
        ("--policy other k -- touch ran", "check --policy"),
        ("--policy a/b k -- touch ran", "offset 1"),
        (
            "--sidecar https://localhost:1 k -- touch ran",
            "http://HOST:PORT",
        ),
        ("--token-file none k -- touch ran", "cannot read none"),
    ] {
        fixture
            .pawl(&format!("run {args}"))
            .assert_exit_with(EXIT_USAGE, cause);
    }

    assert!(!fixture.path("ran").exists());
}

#[test]
fn what_would_select_another_lock_or_hide_a_failure_is_refused() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    for (args, cause) in [
        (
            "k\u{a0} -- touch ran",
            "ends with the invisible character U+00A0",
        ),
        (
            "--once-for \u{feff}a k -- touch ran",
            "starts with a byte order mark",
        ),
        (
            "--policy p\r k -- touch ran",
            "argument 3 ends with a carriage return",
        ),
        (
            "--once-for a k -c false|touch\tran",
            "-- bash -eo pipefail -c 'false|touch\tran'",
        ),
        ("jobs/\u{a0}k -- touch ran", "a segment starts with"),
    ] {
        let mut run = fixture.pawl(&format!("run {args}"));
        run.assert_exit_with(EXIT_USAGE, cause);
    }

    assert!(!fixture.path("ran").exists());
}

#[test]
fn an_invisible_character_is_pointed_out_where_it_could_be_meant() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    let note = "a segment of the key ends with the invisible character U+200B";
    fixture.pawl("who k\u{200b}").assert_exit_with(0, note);
    let note = "cannot run true, which ends with a carriage return";
    fixture.pawl("run k -- true\r").assert_exit_with(127, note);
}

#[test]
fn a_backend_url_in_place_of_the_sidecar_is_not_quoted() {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let line = format!("PAWL_URL='postgres://app@db/app?password={SECRET}' pawl who k");

    assert_not_quoted(SECRET, &fixture.shell(&line).assert_exit(EXIT_USAGE));
}

#[test]
fn a_command_that_cannot_run_exits_with_127_or_126_and_frees_the_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    fixture.touch("text");

    fixture
        .pawl("run -n k -- no-such-program")
        .assert_exit_with(127, "cannot run no-such-program");
    fixture
        .pawl("run -n k -- ./text")
        .assert_exit_with(126, "cannot run ./text");
    fixture.pawl("run --standby k -- ./none").assert_exit(127);

    assert_eq!(fixture.key_state()["held"], false);
}

#[test]
fn a_missing_sidecar_is_retried_before_exiting_with_69_and_a_hint() {
    let fixture = CliFixture::new(MEMORY_BACKEND);

    let start = now();
    fixture
        .pawl("run -q --connect 300ms k -- true")
        .assert_exit_with(EXIT_UNAVAILABLE, "start pawl-sidecar");
    assert!(now() >= start + Duration::from_millis(300));
    fixture
        .pawl("who --connect 0 k")
        .assert_exit_with(EXIT_UNAVAILABLE, "start pawl-sidecar");

    // A wrapper that starts before its sidecar succeeds once the sidecar is up.
    let mut wrapper = fixture.pawl("run --connect 1m k -- true");
    wrapper.wait_for_output("retrying");
    let _sidecar = fixture.start_sidecar(&[]);
    wrapper.assert_exit(0);
}

#[test]
fn an_unreachable_backend_exits_with_69_instead_of_reporting_busy() {
    let fixture = CliFixture::new("backend: {redis: {url: 'redis://127.0.0.1:1'}}");
    let _sidecar = fixture.start_listening_sidecar(&[]);

    fixture
        .pawl("run -n -E 0 --connect 200ms k -- true")
        .assert_exit(EXIT_UNAVAILABLE);
    fixture
        .pawl("run -w 200ms -E 0 --connect 200ms k -- true")
        .assert_exit(EXIT_UNAVAILABLE);
}

#[test]
fn only_a_standby_and_an_explicit_wait_outlast_connect() {
    let fixture = CliFixture::new("backend: {redis: {url: 'redis://127.0.0.1:1'}}");
    let _sidecar = fixture.start_listening_sidecar(&[]);
    let standby = fixture.pawl("run --standby --connect 0 k -- true");
    let waiter = fixture.pawl("run -w 1h --connect 0 k -- true");
    standby.wait_for_output("retrying");
    waiter.wait_for_output("retrying");

    for options in ["", "-q "] {
        let start = now();
        fixture
            .pawl(&format!("run {options}--connect 300ms k -- true"))
            .assert_exit(EXIT_UNAVAILABLE);
        assert!(now() >= start + Duration::from_millis(300));
    }

    assert!(standby.is_running(), "{}", standby.output());
    assert!(waiter.is_running(), "{}", waiter.output());
}

#[test]
fn the_bearer_token_is_sent_over_tcp() {
    let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, sidecar: {{auth: Token}}"));
    let sidecar = fixture.start_sidecar(&["--token-file", "token"]);

    let url = sidecar.url();
    let run = |file: &str| {
        let mut command = fixture.command(pawl_binary());
        command.env("PAWL_URL", &url).env("PAWL_TOKEN_FILE", file);
        TestProcess::start(command.args(["run", "k", "--", "printenv", "PAWL_URL"]))
    };

    assert_eq!(run("token").assert_exit(0).trim(), url);

    fs::write(fixture.path("wrong"), "wrong\n").unwrap();
    run("wrong").assert_exit_with(EXIT_USAGE, "PAWL_TOKEN_FILE");
}
