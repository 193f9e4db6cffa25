//! `pawl forget --occurrence`.

use pawl_fixtures::cli::{CliFixture, EXIT_USAGE};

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

    run(repeated, "exit 4").assert_exit(4);
    for name in ["names", "dates"] {
        run(name, "exit 4").assert_exit_with(0, "already done");
    }
}
