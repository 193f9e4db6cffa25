//! `pawl forget` and `pawl who --occurrence`, and the limit of what a key remembers.

use pawl_fixtures::cli::{CliFixture, EXIT_UNAVAILABLE, EXIT_USAGE};

#[test]
fn one_backfill_runs_again_and_the_others_stay_done() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let repeated = "cents&wait=1+%41";
    let run = |name: &str, script| fixture.run(&format!("--once-for {name} migrate"), script);
    for name in ["names", repeated, "dates"] {
        run(name, "true").assert_exit(0);
    }

    let forget = format!("forget migrate --occurrence {repeated}");
    let forgot = format!("forgot the occurrence {repeated} of migrate");
    fixture.pawl(&forget).assert_exit_with(0, &forgot);
    let missing = format!("migrate has no mark for {repeated}");
    fixture.pawl(&forget).assert_exit_with(1, &missing);

    // An unset variable must not forget every run.
    fixture
        .pawl("forget migrate --occurrence=")
        .assert_exit_with(EXIT_USAGE, "it is empty");

    for args in ["forget migrate", "forget migrate --all --occurrence names"] {
        fixture.pawl(args).assert_exit_with(EXIT_USAGE, "--all");
    }

    run(repeated, "exit 4").assert_exit(4);
    for name in ["names", "dates"] {
        run(name, "exit 4").assert_exit_with(0, "already done");
    }
}

#[test]
fn who_exits_with_0_only_if_the_run_is_done() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let who = |name: &str| fixture.pawl(&format!("who migrate --occurrence={name}"));
    who("a&b+c").assert_exit_with(1, "the occurrence a&b+c of migrate is not done");

    for (name, code) in [("a&b+c", 0), ("failed", 4), ("newest", 0)] {
        let mut run = fixture.run(
            &format!("--once-for {name} migrate"),
            &format!("exit {code}"),
        );
        run.assert_exit(code);
    }

    who("a&b+c").assert_exit_with(0, "a&b+c of migrate is done\nlast success: newest, at");
    who("failed").assert_exit_with(1, "failed of migrate is not done");
    who("failed -o json").assert_exit_with(1, r#""done":false"#);
    who("").assert_exit_with(EXIT_USAGE, "it is empty");

    drop(sidecar);
    who("failed --connect 0s").assert_exit(EXIT_UNAVAILABLE);
}

#[test]
fn a_run_past_a_burst_fails_at_once_unless_it_sets_keep() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    for number in 0..256 {
        let body = format!(r#"{{"occurrence":"{number}"}}"#);
        let grant = sidecar.call("POST", "/v1/once/-/k", &body).json();
        let id = grant["leaseId"].as_str().unwrap();
        sidecar.call("DELETE", &format!("/v1/leases/{id}?done=true"), "");
    }

    for options in ["-w 1h", "-n -E 0"] {
        let mut run = fixture.run(&format!("{options} --once-for new k"), "exit 4");
        run.assert_exit_with(EXIT_USAGE, "set keep (--keep)");
    }
    fixture.run("--once-for 0 k", "exit 4").assert_exit(0);
    fixture
        .run("--keep 1h --once-for new k", "exit 4")
        .assert_exit(4);
}
