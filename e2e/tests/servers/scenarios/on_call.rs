//! The commands of somebody on call, who has a server's URL and none of its policy's other fields.

use std::{ffi::OsString, fmt::Debug, time::Duration};

use pawl_fixtures::{
    cli::{CliFixture, EXIT_UNAVAILABLE, TestProcess, pawl_binary},
    sidecar::TestSidecar,
};
use rustix::process::Signal;
use serde_json::Value;

/// The commands that only read.
pub(crate) const LOOKS: [&str; 5] = [
    "who job",
    "who -j 2 held",
    "list --all",
    "list --done",
    "status",
];
/// The commands that may write, with nothing to change.
pub(crate) const IDLE_REPAIRS: [&str; 2] = [
    "break -y --reason INC-7 free",
    "forget --occurrence monday free",
];
pub(crate) const FORGET: &str = "forget --occurrence monday job";

/// Runs Pawl's programs on one server.
pub(crate) struct Terminal {
    fixture: CliFixture,
    variables: Vec<(&'static str, OsString)>,
}

impl Terminal {
    pub(crate) fn new(url: impl Into<OsString>) -> Self {
        Self {
            fixture: CliFixture::new(""),
            variables: vec![("PAWL_BACKEND", url.into())],
        }
    }

    pub(crate) fn with(mut self, variable: &'static str, value: impl Into<OsString>) -> Self {
        self.variables.push((variable, value.into()));
        self
    }

    /// Starts `pawl` with space-separated arguments.
    pub(crate) fn pawl(&self, args: &str) -> TestProcess {
        let mut pawl = self.fixture.command(pawl_binary());
        TestProcess::start(pawl.args(args.split(' ')).envs(self.variables.clone()))
    }

    /// Starts `pawl status` at a running sidecar, once that can no longer reuse an earlier check.
    pub(crate) fn later_status(&self, sidecar: &TestSidecar) -> TestProcess {
        std::thread::sleep(Duration::from_millis(1_100));
        self.pawl(&format!("status{}", at(sidecar)))
    }

    /// Starts a sidecar of the application, whose leases all have this ttl.
    pub(crate) fn start_sidecar(&self, ttl: &str) -> TestSidecar {
        let sidecar = TestSidecar::start_without_files(|command| {
            let fields = ["ttl", "maxTtl"].map(|field| format!("--set=lease.{field}={ttl}"));
            command.envs(self.variables.clone()).args(fields);
        });
        sidecar.wait_for_log("the backend is");
        sidecar
    }

    /// Leaves a mark of `job` and a hold of `held` at the server, and no process that uses it.
    pub(crate) fn leave_mark_and_hold(&self, ttl: &str) {
        let fields = format!("--set=lease.ttl={ttl} --set=lease.maxTtl={ttl}");
        self.pawl(&format!("run {fields} --once-for monday job true"))
            .assert_exit(0);

        let sidecar = self.start_sidecar(ttl);
        sidecar.acquire("-/held", r#"{"owner":"ann","wait":"10s"}"#);
        sidecar.signal(Signal::KILL);
        sidecar.wait_for_exit();
    }

    /// Asserts that the commands that only read show what [`Self::leave_mark_and_hold`] has left.
    pub(crate) fn assert_sees_mark_and_hold(&self) {
        let expected = [
            "last success: monday",
            "held by ann",
            "held keys: 1",
            "keys with a mark: 1",
            "not checked: ",
        ];
        for (look, expected) in LOOKS.into_iter().zip(expected) {
            self.pawl(look).assert_exit_with(0, expected);
        }
    }

    /// Asserts that no command changes what `dump` returns, whether it succeeds or not.
    pub(crate) async fn assert_changes_nothing<T: PartialEq + Debug>(
        &self,
        dump: impl AsyncFn() -> T,
    ) {
        let before = dump().await;
        for command in LOOKS.into_iter().chain(IDLE_REPAIRS) {
            self.pawl(command).wait_for_exit();
        }
        assert_eq!(dump().await, before);
    }

    /// Asserts that only a forget changes a server, be it unused or used.
    pub(crate) async fn assert_only_a_forget_writes<T: PartialEq + Debug>(
        &self,
        dump: impl AsyncFn() -> T,
    ) {
        self.assert_changes_nothing(&dump).await;

        self.leave_mark_and_hold("5m");
        self.assert_changes_nothing(&dump).await;
        self.assert_sees_mark_and_hold();
    }

    pub(crate) fn assert_forgets(&self) {
        self.pawl(FORGET)
            .assert_exit_with(0, "forgot the occurrence monday");
        self.pawl(FORGET).assert_exit_with(1, "has no mark");
    }

    /// Asserts that every command reports a pause and how long it lasts, and returns that time.
    /// `options` may select a running sidecar.
    pub(crate) fn assert_reports_pause(&self, options: &str, is_pending: bool) -> Duration {
        let pawl = |command: &str| self.pawl(&format!("{command}{options}"));
        let text = if is_pending {
            "pending; locks resume in about "
        } else {
            "locks resume in "
        };

        pawl("who free").assert_exit_with(0, text);
        pawl("list --all").assert_exit_with(0, text);
        pawl("list --done").assert_exit_with(0, text);
        pawl("status").assert_exit_with(EXIT_UNAVAILABLE, &format!("pause: {text}"));
        pawl(FORGET).assert_exit_with(EXIT_UNAVAILABLE, "locks resume in ");

        let status: Value =
            serde_json::from_str(&pawl("status -j").assert_exit(EXIT_UNAVAILABLE)).unwrap();
        let pause = &status["policies"][0]["pause"];
        assert_eq!(pause["pending"], is_pending, "{status}");
        Duration::from_millis(pause["retryAfterMs"].as_u64().unwrap())
    }
}

/// Returns the option that selects a running sidecar, to be appended to a command.
pub(crate) fn at(sidecar: &TestSidecar) -> String {
    format!(" --sidecar {}", sidecar.url())
}
