//! Invalid arguments, authentication, and an unavailable sidecar or backend.

use std::{fs, time::Duration};

use crate::support::{MEMORY, PAWL, Process, Site, now};

#[test]
fn wrong_usage_is_64_with_the_cause() {
    let (site, _sidecar) = Site::running();
    let long_key = "k".repeat(254);

    for (args, cause) in [
        ("k", "<COMMAND>"),
        ("k touch ran", "unexpected argument"),
        ("a/../b -- touch ran", "the segment at offset 2"),
        ("a\tb -- touch ran", "control character"),
        (&format!("{long_key} -- touch ran"), "at most 253"),
        ("-w 100000h k -- touch ran", "at most 99999h"),
        ("-w 10x k -- touch ran", "such as 250ms"),
        ("-w 1m5 k -- touch ran", "such as 250ms"),
        ("-n -w 1 k -- touch ran", "cannot be used with"),
        ("--once -s k -- touch ran", "cannot be used with --shared"),
        (
            "--once --standby k -- touch ran",
            "cannot be used with --standby",
        ),
        ("--once k/{week} -- touch ran", "expected {minute}"),
        (
            &format!("--once {}{{minute}} -- touch ran", &long_key[10..]),
            "at most 253",
        ),
        ("--keep 1h k -- touch ran", "--once"),
        ("--once --keep 721h k -- touch ran", "keep"),
        ("--min-hold 1h k -- touch ran", "minHold"),
        ("-E 256 k -- touch ran", "0..=255"),
        ("--ttl 1h k -- touch ran", "ttl"),
        ("--policy other k -- touch ran", "check --policy"),
        ("--policy a/b k -- touch ran", "offset 1"),
        (
            "--sidecar https://localhost:1 k -- touch ran",
            "http://HOST:PORT",
        ),
        ("--token-file none k -- touch ran", "cannot read none"),
    ] {
        site.pawl(&format!("run {args}")).fails(64, cause);
    }

    assert!(!site.path("ran").exists());
}

#[test]
fn a_command_that_cannot_run_is_127_or_126_and_frees_the_key() {
    let (site, _sidecar) = Site::running();
    site.touch("text");

    site.pawl("run -n k -- no-such-program")
        .fails(127, "cannot run no-such-program");
    site.pawl("run -n k -- ./text")
        .fails(126, "cannot run ./text");
    site.pawl("run --standby k -- ./none").exits(127);

    assert_eq!(site.who()["held"], false);
}

#[test]
fn a_missing_sidecar_is_waited_for_and_then_69_with_the_remedy() {
    let site = Site::new(MEMORY);

    let start = now();
    site.pawl("run -q --connect 300ms k -- true")
        .fails(69, "start pawl-sidecar");
    assert!(now() >= start + Duration::from_millis(300));
    site.pawl("who --connect 0 k")
        .fails(69, "start pawl-sidecar");

    // A wrapper that starts before its sidecar succeeds once the sidecar is up.
    let mut wrapper = site.pawl("run --connect 1m k -- true");
    wrapper.prints("retrying");
    let _sidecar = site.sidecar(&[]);
    wrapper.exits(0);
}

#[test]
fn a_missing_backend_is_69_and_not_busy() {
    let site = Site::new("backend: {redis: {url: 'redis://127.0.0.1:1'}}");
    let _sidecar = site.listening_sidecar(&[]);

    site.pawl("run -n -E 0 --connect 200ms k -- true").exits(69);
    site.pawl("run -w 200ms -E 0 --connect 200ms k -- true")
        .exits(69);
}

#[test]
fn the_token_is_sent_over_tcp() {
    let site = Site::new(&format!("{MEMORY}, sidecar: {{auth: Token}}"));
    let sidecar = site.sidecar(&["--token-file", "token"]);

    let log = sidecar.output();
    let url = log[log.find("http://127").unwrap()..]
        .split_whitespace()
        .next()
        .unwrap();
    let run = |file: &str| {
        let mut command = site.command(PAWL);
        command.env("PAWL_URL", url).env("PAWL_TOKEN_FILE", file);
        Process::start(command.args(["run", "k", "--", "printenv", "PAWL_URL"]))
    };

    assert_eq!(run("token").exits(0).trim(), url);

    fs::write(site.path("wrong"), "wrong\n").unwrap();
    run("wrong").fails(64, "PAWL_TOKEN_FILE");
}
