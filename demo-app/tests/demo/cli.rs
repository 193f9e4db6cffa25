//! Tests of the command line: help texts, exit codes and startup errors.

use std::net::TcpListener;

use pawl_fixtures::demo::{demo_command, run_to_completion, write_script};

/// Runs `pawl-demo`, and returns its exit code, stdout and stderr.
async fn run_demo(arguments: &[&str]) -> (i32, String, String) {
    run_command(demo_command(arguments)).await
}

/// Runs a command, and returns its exit code, stdout and stderr.
async fn run_command(command: std::process::Command) -> (i32, String, String) {
    let output = run_to_completion(command).await;
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code().unwrap(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[tokio::test]
async fn every_command_has_help() {
    for (command, expected) in [
        (&["--help"][..], &["bank", "race", "load", "EXIT CODES"][..]),
        (
            &["bank", "--help"],
            &[
                "LOCK_MODE",
                "USE_REDIS_LOCK",
                "USE_FENCED_TOKENS",
                "--port",
                "optimistic",
                "curl -X POST",
            ],
        ),
        (
            &["race", "--help"],
            &[
                "--backend",
                "redlock:",
                "--serve",
                "Exits with 1 if an update is lost under a lock",
            ],
        ),
        (&["load", "--help"], &["--rate", "--for", "scheduled"]),
        (&["hold", "--help"], &["--retries", "REDIS_URL"]),
    ] {
        let (code, out, err) = run_demo(command).await;

        assert_eq!((code, err.as_str()), (0, ""), "{command:?}");
        for phrase in expected {
            assert!(
                out.contains(phrase),
                "{phrase} is missing in {command:?}:\n{out}"
            );
        }
        assert!(
            !out.contains("  child"),
            "the internal `child` command is not listed"
        );
    }
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "it is a table of cases")]
async fn invalid_usage_exits_with_64_and_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().to_str().unwrap();

    for (arguments, expected) in [
        (&[][..], "Usage"),
        (&["rob"], "unrecognized subcommand"),
        (&["bank", "--lock-mode", "maybe"], "optimistic"),
        (&["bank", "--think", "20"], "use a value such as 250ms"),
        (
            &["bank", "--sidecar", "localhost"],
            "--sidecar: `localhost` is not a valid address",
        ),
        (
            &["bank", "--lock-mode", "sidecar", "--policy", "a/b"],
            "is not a valid policy name",
        ),
        (
            &["bank", "--use-redis-lock", "--redis-url", "a:1,b:1"],
            "spec.backend.redlock.nodes",
        ),
        (
            &["bank", "--use-redis-lock", "--sidecar-bin", "/nowhere"],
            "cannot find pawl-sidecar",
        ),
        (
            &["bank", "--use-redis-lock=maybe"],
            "expected true or false",
        ),
        (
            &["bank", "--store", "postgres://x", "--schema", "A;"],
            "--schema",
        ),
        (
            &["bank", "--lock-mode", "none", "--store", "mysql://x"],
            "invalid store",
        ),
        (
            &["race", "--out", out, "--backend", "mysql://u:hidden@h"],
            "unrecognized backend URL; expected memory",
        ),
        (
            &[
                "race",
                "--out",
                out,
                "--backend",
                "redlock:u:hidden@a:1,b:2",
            ],
            "spec.backend.redlock.nodes",
        ),
        (
            &[
                "race",
                "--out",
                out,
                "--backend",
                "postgres://h/db?secret=hidden",
            ],
            "parameter secret or its value is not recognized",
        ),
        (
            &[
                "race",
                "--out",
                out,
                "--sidecar-bin",
                "/nowhere/pawl-sidecar",
            ],
            "cargo build --release -p pawl-sidecar",
        ),
        (&["load", "--url", "https://bank"], "is not a valid address"),
        (&["load", "--rate", "0"], "0 is not in 1..=100000"),
    ] {
        let mut command = demo_command(arguments);
        command.env("BANK_LISTEN", "127.0.0.1:0");
        let (code, _, err) = run_command(command).await;

        assert_eq!(code, 64, "{arguments:?}: {err}");
        assert!(
            err.contains(expected),
            "{arguments:?}: {expected} is missing in\n{err}"
        );
        assert!(!err.contains("hidden"), "{err}");
    }
}

#[tokio::test]
async fn a_port_in_use_is_reported_as_such() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let dir = tempfile::tempdir().unwrap();
    let store = pawl_fixtures::demo::sqlite_store(dir.path());

    let (code, _, err) = run_demo(&[
        "bank",
        "--lock-mode",
        "none",
        "--store",
        &store,
        "--listen",
        &address,
    ])
    .await;

    assert_eq!(code, 1);
    assert!(
        err.contains(&format!(
            "cannot listen on {address}: Address already in use"
        )),
        "{err}"
    );

    let out = dir.path().join("out");
    let serve = format!("--serve={address}");
    let arguments = ["race", "--out", out.to_str().unwrap(), &serve];
    let (code, _, err) = run_demo(&arguments).await;

    assert_eq!(code, 1);
    assert!(
        err.contains("Address already in use (os error 98); choose another address with --serve="),
        "{err}"
    );
}

#[tokio::test]
async fn a_sidecar_that_exits_is_reported_with_the_tail_of_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let broken = "echo 'policy accounts: no such backend' >&2; exit 3";
    let broken = write_script(dir.path(), broken);
    let out = dir.path().join("out");

    let (code, _, err) = run_demo(&[
        "race",
        "--sidecar-bin",
        &broken,
        "--out",
        out.to_str().unwrap(),
    ])
    .await;

    assert_eq!(code, 1);
    for expected in [
        "sidecar 1 did not start: it exited (exit status: 3)",
        "policy accounts: no such backend",
        "sidecar-1.log",
    ] {
        assert!(err.contains(expected), "{expected} is missing in\n{err}");
    }
}
