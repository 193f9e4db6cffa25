//! Scheduled jobs, which may run on machines whose clocks differ, or next to a new sidecar each
//! time.

use std::process::Command;

use jiff::Timestamp;
use pawl_e2e::pages::code_block;
use pawl_fixtures::{
    cli::{CliFixture, EXIT_BUSY, EXIT_USAGE, TestProcess, WORK_SCRIPT, children, pawl_binary},
    sidecar::TestSidecar,
    wait::wait_until,
};
use rustix::process::{Signal, kill_process};

use super::servers::{start_etcd, start_redis};

/// A fixture whose jobs run with a wall clock that is `ahead_minutes` fast.
struct SkewedReplica {
    fixture: CliFixture,
    ahead_minutes: usize,
    faketime: TestSidecar,
}

impl SkewedReplica {
    /// Starts the sidecar, with a clock that is `sidecar_ahead_seconds` fast.
    fn new(backend: &str, ahead_minutes: usize, sidecar_ahead_seconds: usize) -> Self {
        let fixture = CliFixture::new(backend);
        let faketime = fixture.start_sidecar_via(
            faketime_command(&fixture, &format!("+{sidecar_ahead_seconds}")),
            &[],
        );
        let replica = Self {
            fixture,
            ahead_minutes,
            faketime,
        };

        replica.faketime.wait_for_log("the backend is ready");
        replica
    }

    /// Starts the shell command `line` as this replica's cron would, when the true time is `minute`
    /// minutes past noon.
    fn start_job(&self, minute: usize, line: &str) -> TestProcess {
        let time = format!("@2027-01-31 12:{:02}:00", minute + self.ahead_minutes);
        let args = [
            pawl_binary(),
            "run",
            "--once-per=minute",
            "report",
            "-c",
            line,
        ];
        TestProcess::start(faketime_command(&self.fixture, &time).args(args))
    }
}

impl Drop for SkewedReplica {
    fn drop(&mut self) {
        // Kill the sidecar rather than `faketime`, which forwards no signals and only removes its
        // shared memory after its child has exited.
        for sidecar in children(self.faketime.pid()) {
            let _ = kill_process(sidecar, Signal::KILL);
        }
        self.faketime.wait_for_exit();
    }
}

/// Builds a `faketime` command, which runs the arguments appended to it with a fake wall clock.
fn faketime_command(fixture: &CliFixture, time: &str) -> Command {
    let mut command = fixture.command("faketime");
    command
        .env("TZ", "UTC")
        .args(["-m", "--exclude-monotonic", "-f", time]);
    command
}

/// Starts a job with `--once-per PERIOD` that prints its occurrence. The wall clock shows `time` in
/// UTC, and `variables` are set.
fn start_job_at(fixture: &CliFixture, time: &str, variables: &str, period: &str) -> TestProcess {
    // An offset does not depend on the time zone, as a date would for `faketime`.
    let time: Timestamp = time.parse().unwrap();
    let offset = format!("{:+}", time.as_second() - Timestamp::now().as_second());

    let line = format!("{variables} pawl run --once-per {period} k printenv PAWL_OCCURRENCE");
    TestProcess::start(faketime_command(fixture, &offset).args(["sh", "-c", &line]))
}

#[test]
fn minutes_and_hours_are_in_utc_and_longer_periods_follow_the_local_date() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    // EST5 is five hours behind UTC, where a new week and a new month have begun.
    for (time, period, occurrence) in [
        ("2027-02-01T03:07:02Z", "minute", "2027-02-01T03:07Z\n"),
        ("2027-02-01T03:07:02Z", "hour", "2027-02-01T03Z\n"),
        ("2027-02-01T03:07:02Z", "day", "2027-01-31\n"),
        ("2027-02-01T03:07:02Z", "week", "2027-W04\n"),
        ("2027-02-01T03:07:02Z", "month", "2027-01\n"),
        // A period begins 10 s early, except for a minute.
        ("2027-02-02T04:59:52Z", "day", "2027-02-02\n"),
        ("2027-02-04T04:59:30Z", "day", "2027-02-03\n"),
        ("2027-02-02T04:59:52Z", "hour", "2027-02-02T05Z\n"),
        ("2027-02-02T04:59:50Z", "minute", "2027-02-02T04:59Z\n"),
        ("2027-01-02T12:00:00Z", "week", "2026-W53\n"),
    ] {
        let output = start_job_at(&fixture, time, "TZ=EST5", period).assert_exit(0);
        assert_eq!(output, occurrence);
    }
}

#[test]
fn londons_midnight_job_runs_on_both_days_when_summer_time_begins() {
    for variables in [
        "TZ=Europe/London",
        "TZ=:/usr/share/zoneinfo/Europe/London",
        "TZDIR=/none TZ=GMT0BST,M3.5.0/1,M10.5.0",
    ] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();

        // In UTC, both midnights are on March 28.
        let days = ["2027-03-28T00:00:02Z", "2027-03-28T23:00:02Z"]
            .map(|time| start_job_at(&fixture, time, variables, "day").assert_exit(0));
        assert_eq!(days, ["2027-03-28\n", "2027-03-29\n"], "{variables}");
    }
}

#[test]
fn the_documented_midnight_job_runs_once_although_it_starts_early() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let docs = include_str!("../../../../docs/cron.md");
    let line = docs.lines().find(|line| line.contains("$(date")).unwrap();
    let line = line.replace("./report", "printenv PAWL_OCCURRENCE >> runs");

    for time in [
        "@2027-01-30 00:00:01",
        "@2027-01-30 23:59:58",
        "@2027-01-31 00:00:01",
    ] {
        TestProcess::start(faketime_command(&fixture, time).args(["sh", "-c", &line]))
            .assert_exit(0);
    }
    assert_eq!(fixture.read("runs"), "2027-01-30\n2027-01-31\n");
}

#[test]
fn a_time_zone_that_cannot_be_loaded_exits_with_64() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let run = |variables| fixture.shell(&format!("{variables} pawl run --once-per day k true"));

    for variables in [
        "TZ=Europe/Londn",
        "TZ=/etc/passwd",
        // This is an image without tzdata.
        "TZDIR=/none TZ=Europe/London",
    ] {
        run(variables).assert_exit_with(EXIT_USAGE, "install tzdata");
    }

    for variables in ["TZDIR=/none TZ=UTC", "TZDIR=/none TZ=Etc/UTC", "TZ="] {
        run(variables).assert_exit(0);
    }
}

/// Runs a job every minute on three replicas whose clocks differ, and asserts that it runs once for
/// each minute that any of their clocks showed. The clocks of their sidecars are `skew_seconds` apart.
fn assert_each_occurrence_runs_once(backend: &str, skew_seconds: usize) {
    let replicas = [0, 1, 2].map(|n| SkewedReplica::new(backend, 2 * n, skew_seconds * n));
    let log_fixture = &replicas[0].fixture;
    let line = format!(
        "echo $PAWL_OCCURRENCE >> {}",
        log_fixture.path("runs").display()
    );

    for minute in 0..6 {
        for mut job in replicas
            .each_ref()
            .map(|replica| replica.start_job(minute, &line))
        {
            job.assert_exit(0);
        }
    }

    let runs = log_fixture.read("runs");
    let mut runs: Vec<&str> = runs.lines().collect();
    runs.sort_unstable();
    // Six minutes pass, and the fastest clock is four minutes ahead.
    let occurrences = (0..10).map(|minute| format!("2027-01-31T12:0{minute}Z"));
    assert_eq!(runs, occurrences.collect::<Vec<_>>());
}

#[test]
fn three_replicas_whose_clocks_differ_run_each_occurrence_once_on_redis() {
    let (_redis, backend) = start_redis();
    assert_each_occurrence_runs_once(&backend, 120);
}

#[test]
#[ignore = "repeats the test on Redis"]
fn three_replicas_whose_clocks_differ_run_each_occurrence_once_on_etcd() {
    let (_etcd, backend) = start_etcd();
    // A sidecar whose clock is more than a minute from the server's refuses `once`.
    assert_each_occurrence_runs_once(&backend, 25);
}

/// Runs `pawl run ARGS` next to a sidecar that only lives for this run, as in the pod of a
/// `CronJob`. Asserts the exit code, and returns the output.
fn run_in_new_pod(spec: &str, args: &str, code: i32) -> String {
    let fixture = CliFixture::new(spec);
    let _sidecar = fixture.start_sidecar(&[]);
    fixture.run(args, "echo ran").assert_exit(code)
}

#[test]
fn a_try_lock_on_a_new_sidecar_respects_a_live_holder_and_takes_over_from_a_dead_one() {
    let (_etcd, backend) = start_etcd();
    let spec = format!("{backend}, lease: {{ttl: 2s, lockDelay: 200ms}}");
    let fixture = CliFixture::new(&spec);
    let sidecar = fixture.start_sidecar(&[]);
    let _holder = fixture.start_holder("--owner ann k", "");

    wait_until("only renewals keep the key", || {
        fixture.key_state()["heldForMs"].as_u64() > Some(2_300)
    });
    let output = run_in_new_pod(&spec, "-n k", EXIT_BUSY);
    assert!(output.contains("the key k is held by ann on "), "{output}");

    // Acquire a second key just before the sidecar is killed, to cover a fresh hold too.
    let _recent_holder = fixture.run("new", &format!("echo > started; {WORK_SCRIPT}"));
    fixture.wait_for_line("started");
    drop(sidecar);

    for args in ["-n -E 0 k", "-n -E 0 new"] {
        wait_until("a job runs", || {
            run_in_new_pod(&spec, args, 0).ends_with("ran\n")
        });
    }
}

#[test]
fn a_wrong_clock_does_not_make_a_live_holder_seem_dead() {
    let (_etcd, backend) = start_etcd();
    let fixture = CliFixture::new(&backend);
    let skewed = SkewedReplica::new(&backend, 2, 120);
    let _sidecar = fixture.start_sidecar(&[]);
    // The estimate of the server's clock can be off by two seconds and a round trip.
    let (mut holder, _) = fixture.start_holder("--ttl 5s k", "");

    skewed.fixture.run("-n k", "true").assert_exit(EXIT_BUSY);

    fixture.touch("go");
    holder.assert_exit(0);
}

#[test]
fn a_key_in_its_min_hold_does_not_seem_dead() {
    let (_etcd, backend) = start_etcd();
    let fixtures = [CliFixture::new(&backend), CliFixture::new(&backend)];
    let _sidecars = fixtures
        .each_ref()
        .map(|fixture| fixture.start_sidecar(&[]));

    // When this command ends, the remaining `minHold` is shorter than the time since the grant.
    fixtures[0]
        .run("--min-hold 3s k", "sleep 1.6")
        .assert_exit(0);

    fixtures[1].run("-n -E 9 k", "true").assert_exit(9);
}

#[test]
fn the_documented_pipeline_is_repeated_after_a_failure_and_skipped_as_a_whole() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let line = code_block("docs/cli.md", "pipefail").replace("./upload", "gunzip > backup");
    let run = |dump: &str| {
        let mut shell = faketime_command(&fixture, "@2027-01-30 03:00:00");
        TestProcess::start(shell.args(["sh", "-c", &line.replace("pg_dump app", dump)]))
    };

    run("false").assert_exit(1);
    run("echo first").assert_exit(0);
    run("echo second").assert_exit(0);
    assert_eq!(fixture.read("backup"), "first\n");
}
