//! `pawl run -j` and `pawl who -j`.

use pawl_fixtures::cli::{CliFixture, EXIT_BUSY, EXIT_USAGE};

/// Reports its permit in the file `held-NUMBER`, and runs until the file `end-NUMBER` appears.
const HOLD_SCRIPT: &str = "echo $PAWL_KEY > held-$PAWL_PERMIT; \
    while [ -e held-$PAWL_PERMIT ] && [ ! -e end-$PAWL_PERMIT ]; do sleep 0.02; done";

#[test]
fn at_most_n_commands_run_and_each_has_its_own_number() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holders = [(); 2].map(|()| fixture.run("-j 2 --owner ann gpu", HOLD_SCRIPT));
    assert_eq!(fixture.wait_for_line("held-0"), "gpu");
    assert_eq!(fixture.wait_for_line("held-1"), "gpu~1");

    fixture
        .run("-n -j 2 gpu", "true")
        .assert_exit_with(EXIT_BUSY, "none of the 2 permits is free");

    let mut waiter = fixture.run("-j 2 --owner bob gpu", "echo got $PAWL_PERMIT");
    waiter.wait_for_output("waiting at position 1 for one of 2 permits");
    let who = fixture.pawl("who -j 2 gpu").assert_exit(0);
    let lines: Vec<&str> = who.lines().collect();
    assert!(
        lines[0].starts_with("permit 0: gpu is held by ann")
            && lines[1].starts_with("permit 1: gpu~1 is held by ann")
            && lines[2].starts_with("the first waiter is bob"),
        "{who}"
    );

    fixture.touch("end-1");
    waiter.assert_exit_with(0, "got 1");
}

#[test]
fn a_nested_run_is_refused_only_if_it_could_never_start() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture
        .run("-j 2 k", "pawl run other -c 'echo [$PAWL_PERMIT]'")
        .assert_exit_with(0, "[]");
    fixture.run("-j 2 k", "pawl run -j 2 k true").assert_exit(0);
    fixture
        .run("-j 2 k", "pawl run -j 2 k pawl run -j 2 k true")
        .assert_exit_with(EXIT_USAGE, "not re-entrant");
}

#[test]
fn bad_input_is_a_usage_error() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let long_key = format!("-j 2 {}", "k".repeat(252));

    for (args, text) in [
        ("-j 0 k", "from 1 to 64"),
        ("-j 65 k", "from 1 to 64"),
        ("-j 2 -s k", "cannot be used with"),
        ("-j 2 --once-per day k", "cannot be used with"),
        ("-j 2 --guard postgres k", "cannot be used with"),
        ("-s --guard postgres k", "cannot be used with"),
        (&long_key, "use a shorter key"),
    ] {
        fixture.run(args, "true").assert_exit_with(EXIT_USAGE, text);
    }
}

#[test]
fn a_key_is_not_called_free_while_one_of_its_permits_is_held() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.run("--owner ann gpu~41", "echo > held; exec sleep 30");
    fixture.wait_for_line("held");

    for (args, code) in [("who gpu", 0), ("break --yes --reason test gpu", 1)] {
        let output = fixture.pawl(args).assert_exit(code);
        assert!(
            output.contains("permit 41: gpu~41 is held by ann"),
            "{output}"
        );
        assert!(!output.contains("is free"), "{output}");
    }
    fixture.pawl("who cpu").assert_exit_with(0, "cpu is free");
}
