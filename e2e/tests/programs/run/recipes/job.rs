//! Runs one copy of a recipe, with stand-ins for its programs and for GitHub's runner.

use std::{
    collections::BTreeSet,
    env,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    slice, thread,
};

use pawl_fixtures::{
    cli::{CliFixture, TestProcess, parse_pid, pawl_binary, process_state},
    programs::repo_root,
    sidecar::TEST_TIMEOUT,
    wait::wait_for,
};
use rustix::process::{Signal, kill_process_group};

use super::recipe::{Recipe, RecipeStep};

const STAND_IN: &str = "e2e/tests/programs/run/recipes/stand-in";

/// The programs of the recipes that are not named `./NAME`, and their stand-ins.
const REPLACEMENTS: [(&str, &str); 3] = [
    ("alembic", "./work"),
    ("/opt/report", "./work"),
    ("echo reporting", "./work"),
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Cancellation {
    /// A signal to the process group, as from a terminal.
    Group(Signal),
    /// INT and then TERM to the step's shell, as from GitHub's runner.
    ShellAlone,
    /// The runner goes on to the cleanup, although its signals have not reached the container.
    Unnoticed,
}

pub(super) struct Job<'a> {
    recipe: &'a Recipe,
    shell: &'a str,
    socket: PathBuf,
    backend: String,
    fixture: CliFixture,
    remaining_steps: slice::Iter<'a, RecipeStep>,
    /// The shells of the steps so far.
    shells: Vec<TestProcess>,
    /// Whether the runner waits for the last of them.
    is_step_running: bool,
    has_failed: bool,
}

impl<'a> Job<'a> {
    pub(super) fn start(
        recipe: &'a Recipe,
        shell: &'a str,
        socket: PathBuf,
        backend: String,
    ) -> Self {
        let fixture = CliFixture::new("");
        let programs = recipe.words().filter_map(|word| word.strip_prefix("./"));
        let programs = programs.map(|name| name.trim_end_matches(['"', '\'']));
        for name in programs
            .chain(["work", "pg_dump", "psql"])
            .collect::<BTreeSet<_>>()
        {
            symlink(repo_root().join(STAND_IN), fixture.path(name)).unwrap();
        }

        let mut job = Self {
            recipe,
            shell,
            socket,
            backend,
            fixture,
            remaining_steps: recipe.steps.iter(),
            shells: Vec::new(),
            is_step_running: false,
            has_failed: false,
        };
        job.advance();
        job
    }

    /// Starts the next step if the last one has ended. Returns whether a step is running.
    fn advance(&mut self) -> bool {
        if self.is_step_running {
            let Some(status) = self.shells.last_mut().unwrap().child.try_wait().unwrap() else {
                return true;
            };
            self.has_failed |= !status.success();
        }

        let variables = self.fixture.read("variables");
        let lease = variables
            .strip_prefix("PAWL_LEASE=")
            .unwrap_or_default()
            .trim();
        let next = self.remaining_steps.find(|step| match step.condition {
            Some(_) => !lease.is_empty(),
            None => !self.has_failed,
        });

        self.is_step_running = next.is_some();
        if let Some(step) = next {
            self.shells.push(self.start_step(step, lease));
        }
        self.is_step_running
    }

    fn start_step(&self, step: &RecipeStep, lease: &str) -> TestProcess {
        let script = format!("step-{}", self.shells.len());
        self.fixture.write(&script, &self.adapt(&step.run));

        let directory = self.fixture.path("");
        let programs = Path::new(pawl_binary()).parent().unwrap().display();
        let path = env::var("PATH").unwrap();

        // `env` splits `busybox sh`.
        let mut command = self.fixture.command("env");
        command
            .args(self.shell.split(' '))
            .args(self.recipe.is_workflow.then_some("-e"))
            .arg(script)
            .env("PATH", format!("{}:{programs}:{path}", directory.display()))
            .env("TMPDIR", directory)
            .env("GITHUB_ENV", "variables")
            .env("PAWL_LEASE", lease)
            .env("PAWL_SOCKET", &self.socket);
        if step.env["PAWL_BACKEND"].is_string() {
            command.env("PAWL_BACKEND", &self.backend);
        }
        TestProcess::start(&mut command)
    }

    /// Replaces the servers and the programs of a script, and lets it say when it waits.
    fn adapt(&self, script: &str) -> String {
        let mut script = script.replace("pawl run -q", "pawl run");
        for (program, stand_in) in REPLACEMENTS {
            script = script.replace(program, stand_in);
        }
        for url in self.recipe.words().filter(|word| word.contains("://")) {
            script = script.replace(url, &self.backend);
        }
        script
    }

    /// Waits until the job works, or has ended without. Returns whether it works.
    pub(super) fn wait_for_work(&mut self) -> bool {
        let poller = wait_for("the job's work").within(TEST_TIMEOUT);
        poller.block_until_ok(|| match (self.advance(), self.started_programs()) {
            (true, 0) => Err(self.output()),
            (is_running, _) => Ok(is_running),
        })
    }

    pub(super) fn cancel(&mut self, cancellation: Cancellation) {
        self.has_failed = true;
        let shell = self.shells.last().unwrap();

        match cancellation {
            Cancellation::Group(signal) => shell.signal_group(signal),
            Cancellation::ShellAlone => {
                shell.signal(Signal::INT);
                shell.signal(Signal::TERM);
            }
            Cancellation::Unnoticed => self.is_step_running = false,
        }
    }

    pub(super) fn wait_for_end(&mut self) {
        let poller = wait_for("the job's end").within(TEST_TIMEOUT);
        poller.block_until_ok(|| {
            if self.advance() {
                Err(self.output())
            } else {
                Ok(())
            }
        });
    }

    /// Makes the job's programs exit with `code`. Returns whether it has worked and succeeded.
    pub(super) fn finish(mut self, code: u8) -> bool {
        self.fixture.write("code", &code.to_string());
        self.wait_for_end();
        self.started_programs() > 0 && !self.has_failed
    }

    pub(super) fn started_programs(&self) -> usize {
        self.fixture.read("started").lines().count()
    }

    pub(super) fn is_working(&self) -> bool {
        let started = self.fixture.read("started");
        started
            .lines()
            .any(|id| process_state(parse_pid(id)).is_some())
    }

    pub(super) fn output(&self) -> String {
        self.shells.iter().map(TestProcess::output).collect()
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        // A test that fails leaves processes behind, which the shell's own end would not reach.
        if thread::panicking()
            && let Some(shell) = self.shells.last()
        {
            let _ = kill_process_group(shell.id(), Signal::KILL);
        }
    }
}
