//! Runs programs that people put behind `pawl run`, and compares their behaviour with and without
//! it.

use std::{fmt::Debug, fs, os::unix::process::ExitStatusExt};

use pawl_fixtures::{
    cli::{CliFixture, TestProcess, WORK_SCRIPT},
    wait::wait_until,
};
use rustix::process::{Signal, kill_process_group};

use super::{loss::SidecarPair, signals::SignalRecorder};

/// A Python function that records its progress in the file `work`, and blocks until `go` appears.
const PYTHON_WORK: &str = "
import os, time

def work():
    open('work', 'a').write('started\\n')
    while os.path.exists('work') and not os.path.exists('go'):
        time.sleep(0.02)
    open('work', 'a').write('finished\\n')
";

const GUNICORN: &str = "gunicorn --bind unix:web --workers 1 --graceful-timeout 60 web:app";
const GUNICORN_APP: &str = "
print('worker is ready')

def app(environ, start_response):
    work()
    start_response('200 OK', [])
    return [b'done']
";

/// Debian's script `celery` would use the first Python on the `PATH`, which may lack the package.
const CELERY: &str = "/usr/bin/python3 -m celery --app tasks worker --concurrency 1";
/// The worker sends itself one task, so it needs no broker.
const CELERY_APP: &str = "
from celery import Celery, signals

app = Celery(broker='memory://')
task = app.task(work)

@signals.worker_ready.connect
def send_task(**_):
    task.delay()
";

const ALEMBIC: &str = "alembic upgrade head";
const ALEMBIC_REVISION: &str = "
import sqlalchemy
from alembic import op

revision, down_revision = 'v42', None

def upgrade():
    work()
    op.create_table('orders', sqlalchemy.Column('id', sqlalchemy.Integer))
";

/// A running program, whose process is either the program itself or its wrapper.
struct ProgramRun<'a> {
    fixture: &'a CliFixture,
    process: TestProcess,
}

impl ProgramRun<'_> {
    /// Waits for the exit. Returns the code as a shell reports it, and the progress of the work.
    fn outcome(&mut self) -> (i32, String) {
        let status = self.process.wait_for_exit();
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        (code.unwrap(), self.fixture.read("work"))
    }

    /// Waits until the program has printed `text` `count` times.
    #[track_caller]
    fn wait_for_count(&self, text: &str, count: usize) {
        wait_until(text, || {
            self.process.output().matches(text).count() >= count
        });
    }
}

impl Drop for ProgramRun<'_> {
    fn drop(&mut self) {
        // Without `pawl`, the workers would survive a failed test. The group may be gone already.
        let _ = kill_process_group(self.process.id(), Signal::KILL);
    }
}

/// Runs `scenario` on `command`, first alone and then under `pawl run`. Asserts that both times it
/// returns `expected`.
fn assert_same_behaviour<T: PartialEq + Debug>(
    install: fn(&CliFixture),
    command: &str,
    expected: T,
    scenario: impl Fn(&mut ProgramRun<'_>) -> T,
) {
    for prefix in ["", "pawl run k --"] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        install(&fixture);

        let line = format!("PYTHONUNBUFFERED=1 exec {prefix} {command}");
        let mut run = ProgramRun {
            process: fixture.shell(&line),
            fixture: &fixture,
        };
        let result = scenario(&mut run);
        assert_eq!(result, expected, "{line}\n{}", run.process.output());
    }
}

fn require(fixture: &CliFixture, program: &str) {
    let check = format!("command -v {program} || ! echo '{program} is missing: make needs-all'");
    fixture.shell(&check).assert_exit(0);
}

fn install_tini(fixture: &CliFixture) {
    require(fixture, "tini");
}

fn install_gunicorn(fixture: &CliFixture) {
    require(fixture, "gunicorn");
    fixture.write("web.py", &format!("{PYTHON_WORK}{GUNICORN_APP}"));
}

fn install_celery(fixture: &CliFixture) {
    require(fixture, "celery");
    fixture.write("tasks.py", &format!("{PYTHON_WORK}{CELERY_APP}"));
}

fn install_alembic(fixture: &CliFixture) {
    require(fixture, "alembic");
    let setup = "alembic init db && sed -i 's|driver://.*|sqlite:///shop.db|' alembic.ini";
    fixture.shell(setup).assert_exit(0);

    let revision = format!("{PYTHON_WORK}{ALEMBIC_REVISION}");
    fixture.write("db/versions/v42.py", &revision);
}

fn finished() -> String {
    "started\nfinished\n".into()
}

fn unfinished() -> String {
    "started\n".into()
}

#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn the_app_below_tini_gets_each_signal_once() {
    let command = format!("tini -s -- {}", SignalRecorder::COMMAND);
    let install = |fixture: &CliFixture| {
        install_tini(fixture);
        SignalRecorder::install(fixture);
    };

    assert_same_behaviour(install, &command, (), |run| {
        let mut recorder = SignalRecorder::attach(run.fixture);

        for signal in [Signal::TERM, Signal::HUP, Signal::USR1] {
            run.process.signal(signal);
            recorder.assert_received_once(signal.as_raw(), run.process.id());
            run.process.signal_group(signal);
            recorder.assert_received_once(signal.as_raw(), run.process.id());
        }
    });
}

#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn the_app_below_tini_is_dead_before_the_next_leader_starts() {
    let pair = SidecarPair::new();
    install_tini(&pair.local);
    let app = format!("trap '' TERM; exec 9> running; flock 9; {WORK_SCRIPT}");
    pair.local.write("app", &app);

    let _leader = pair
        .local
        .pawl("run --standby --ttl 2s k -- tini -s -- sh app");
    pair.local.wait_for_line("pid");
    let mut successor = pair.queue_successor();

    pair.sidecar.signal(Signal::KILL);

    successor.assert_exit(0);
}

#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn gunicorn_scales_reloads_and_finishes_its_request_after_term() {
    let expected = ((0, finished()), "done".to_owned());

    assert_same_behaviour(install_gunicorn, GUNICORN, expected, |run| {
        // HUP replaces the worker, and TTIN adds another.
        run.wait_for_count("worker is ready", 1);
        run.process.signal(Signal::HUP);
        run.wait_for_count("worker is ready", 2);
        run.process.signal(Signal::TTIN);
        run.wait_for_count("worker is ready", 3);

        let mut client = run
            .fixture
            .shell("curl -s --retry 5 --retry-all-errors --unix-socket web http://web/");
        run.fixture.wait_for_line("work");
        run.process.signal(Signal::TERM);
        run.wait_for_count("Handling signal: term", 1);
        run.fixture.touch("go");

        let outcome = run.outcome();
        assert_eq!(run.process.output().matches("Handling signal").count(), 3);
        (outcome, client.assert_exit(0))
    });
}

#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn celery_finishes_its_task_after_term() {
    assert_same_behaviour(install_celery, CELERY, (0, finished()), |run| {
        run.fixture.wait_for_line("work");

        run.process.signal(Signal::TERM);
        run.wait_for_count("Warm shutdown", 1);
        run.fixture.touch("go");

        run.outcome()
    });
}

/// Celery takes a second Ctrl-C as the order to abandon its tasks.
#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn celery_finishes_its_task_after_one_int_to_its_group() {
    let expected = (finished(), false);

    assert_same_behaviour(install_celery, CELERY, expected, |run| {
        run.fixture.wait_for_line("work");

        run.process.signal_group(Signal::INT);
        run.wait_for_count("Warm shutdown", 1);
        run.fixture.touch("go");

        let (_, work) = run.outcome();
        (work, run.process.output().contains("Cold shutdown"))
    });
}

#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn alembic_stops_its_migration_on_term_and_on_int() {
    for signal in [Signal::TERM, Signal::INT] {
        let expected = (128 + signal.as_raw(), unfinished());

        assert_same_behaviour(install_alembic, ALEMBIC, expected, |run| {
            run.fixture.wait_for_line("work");
            run.process.signal(signal);
            run.outcome()
        });
    }
}

#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn alembic_migrates_once_in_several_replicas_and_again_after_a_reset() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    install_alembic(&fixture);
    let migrate = || fixture.pawl(&format!("run migrate -- {ALEMBIC}"));

    let first = migrate();
    fixture.wait_for_line("work");
    let others = [migrate(), migrate()];
    for other in &others {
        other.wait_for_output("waiting");
    }
    fixture.touch("go");

    for mut replica in others.into_iter().chain([first]) {
        replica.assert_exit(0);
    }
    assert_eq!(fixture.read("work"), finished());

    // The tool's own record decides, and not a mark that knows nothing about the database.
    fs::remove_file(fixture.path("shop.db")).unwrap();
    migrate().assert_exit(0);
    assert_eq!(fixture.read("work"), finished().repeat(2));
}

#[test]
#[ignore = "needs the programs of `make needs-all`"]
fn a_job_that_leaves_gpg_agent_or_ssh_agent_behind_ends_and_is_marked() {
    for (program, job, stop_agent) in [
        (
            "gpg-agent",
            "echo data > data && gpg --homedir . --batch --passphrase secret --symmetric data",
            "gpg-connect-agent --homedir . --no-autostart killagent /bye | grep OK",
        ),
        (
            "ssh-agent",
            "ssh-agent -s > agent",
            ". ./agent && ssh-agent -k",
        ),
    ] {
        let (fixture, _sidecar) = CliFixture::with_sidecar();
        require(&fixture, program);

        fixture.run("--once-for v1 k", job).assert_exit(0);

        // This fails unless the agent is still running.
        fixture.shell(stop_agent).assert_exit(0);
        fixture.run("--once-for v1 k", "exit 1").assert_exit(0);
    }
}
