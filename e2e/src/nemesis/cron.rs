//! A cron job that every sidecar's pod starts at the same times, with `pawl run --once-for`.
//!
//! The job's command leaves evidence in files, and takes a file lock so that the kernel detects an
//! overlap. Its child leaves the session and outlives it.

use std::{fs, path::Path, process::Stdio, time::Duration};

use futures::future::join_all;
use pawl_kit::clock::Clock;
use pawl_lock::Instant;
use tempfile::TempDir;
use tokio::{process::Command, sync::watch, time::timeout};

use crate::{history::checker::Violation, programs};

/// The job's command. Its arguments are the name of the invocation and its exit code.
const SCRIPT: &str = r#"
    exec 9> running
    flock -n 9 || echo "$PAWL_OCCURRENCE" >> overlaps
    echo "$PAWL_FENCING_TOKEN" > "$1.token"
    setsid sleep 0.2 &
    sleep 0.1
    [ "$2" = 0 ] && : > "$PAWL_OCCURRENCE.success"
    exit "$2"
"#;

/// The exit code of a run that was skipped because the key is held. Users pass `-E 0`, which could
/// not be told from a success here.
const SKIPPED: i32 = 3;

/// After this time an invocation counts as hung. All of its waits are much shorter.
const INVOCATION_TIMEOUT: Duration = Duration::from_secs(40);

/// How long after the end of an invocation its release may still be on the way to the backend.
const RELEASE_DELAY: Duration = Duration::from_millis(300);

/// A job with one replica at each sidecar. For every other occurrence the replicas wait for the
/// key, and for the rest they use `-n`.
#[derive(Debug)]
pub struct CronJob {
    /// The URL of each replica's sidecar.
    pub urls: Vec<String>,
    /// The name of the job's policy.
    pub policy: &'static str,
    /// The job's key.
    pub key: String,
    /// The time between two occurrences. A replica that is still busy misses an occurrence.
    pub interval: Duration,
}

/// What the replicas of a [`CronJob`] did.
#[derive(Debug)]
pub struct CronReport {
    invocations: Vec<Invocation>,
    /// The occurrences that started while a process of another run was alive.
    overlaps: Vec<String>,
}

/// One execution of `pawl run`.
#[derive(Debug)]
struct Invocation {
    occurrence: String,
    /// Whether `-n` was given.
    may_skip: bool,
    started_at: Instant,
    ended_at: Instant,
    /// `None` if `pawl` hung or was killed.
    exit_code: Option<i32>,
    stderr: String,
    /// The fencing token, if the command was started.
    token: Option<u64>,
    /// Whether some run of the occurrence had succeeded when `pawl` exited.
    has_success: bool,
}

impl CronJob {
    /// Runs the job until `stop` is set, and waits for the last invocations.
    ///
    /// # Panics
    /// If `pawl` has not been built.
    pub async fn run(self, stop: watch::Receiver<bool>) -> CronReport {
        let dir = TempDir::with_prefix("pawl-cron-").expect("the directory can be created");
        let start = Clock::system().now();

        let replicas = (0..self.urls.len())
            .map(|replica| self.run_replica(replica, dir.path(), start, stop.clone()));
        let invocations = join_all(replicas).await.into_iter().flatten().collect();

        let overlaps = fs::read_to_string(dir.path().join("overlaps")).unwrap_or_default();
        CronReport {
            invocations,
            overlaps: overlaps.lines().map(str::to_owned).collect(),
        }
    }

    async fn run_replica(
        &self,
        replica: usize,
        dir: &Path,
        start: Instant,
        mut stop: watch::Receiver<bool>,
    ) -> Vec<Invocation> {
        let clock = Clock::system();
        let mut invocations = Vec::new();

        for tick in 1.. {
            let due_at = start.saturating_add(self.interval * tick);
            let delay = due_at.saturating_since(clock.now());
            if timeout(delay, stop.wait_for(|stop| *stop)).await.is_ok() {
                break;
            }
            if !delay.is_zero() {
                invocations.push(self.invoke(replica, dir, tick).await);
            }
        }

        invocations
    }

    async fn invoke(&self, replica: usize, dir: &Path, tick: u32) -> Invocation {
        let occurrence = format!("tick-{tick}");
        let name = format!("{occurrence}-{replica}");
        let may_skip = !tick.is_multiple_of(2);
        let wait: &[&str] = if may_skip {
            &["-n", "-w", "6s"]
        } else {
            &["-w", "4s"]
        };
        // One run in four fails, so that another replica has to take over.
        let fails = (tick as usize / 2 + replica).is_multiple_of(4);

        // If there are two versions, each `pawl` meets the sidecars of both.
        let other = programs::find_other("pawl").filter(|_| tick.is_multiple_of(3));
        let program = other.or_else(|| programs::find("pawl"));

        let mut command = Command::new(program.expect("pawl has been built"));
        command
            .args(["run", "--connect", "3s", "-E", &SKIPPED.to_string()])
            .args(wait)
            .args(["--once-for", &occurrence, &self.key])
            .args(["--", "sh", "-c", SCRIPT, "job", &name])
            .arg(u8::from(fails).to_string())
            .env("PAWL_URL", &self.urls[replica])
            .env("PAWL_POLICY", self.policy)
            .current_dir(dir)
            .stdin(Stdio::null())
            .kill_on_drop(true);

        let clock = Clock::system();
        let started_at = clock.now();
        let output = timeout(INVOCATION_TIMEOUT, command.output()).await.ok();
        let output = output.map(|output| output.expect("pawl can be started"));

        let token = fs::read_to_string(dir.join(format!("{name}.token"))).unwrap_or_default();
        Invocation {
            may_skip,
            started_at,
            ended_at: clock.now(),
            exit_code: output.as_ref().and_then(|output| output.status.code()),
            stderr: output.map_or_else(String::new, |output| {
                String::from_utf8_lossy(&output.stderr).into_owned()
            }),
            token: token.trim().parse().ok(),
            has_success: dir.join(format!("{occurrence}.success")).exists(),
            occurrence,
        }
    }
}

impl CronReport {
    /// Returns the number of runs that succeeded and were marked.
    pub fn marked_runs(&self) -> usize {
        self.invocations
            .iter()
            .filter(|run| run.is_marked())
            .count()
    }

    /// Checks that no two runs overlapped, that no marked occurrence ran again, that `pawl` exited
    /// with 0 only after its occurrence had succeeded, and that it skipped a run only with `-n` and
    /// while another invocation used the key.
    ///
    /// Both functions are given a period. `may_lose_marks` says whether a fault can have destroyed
    /// a mark. `may_hide_holder` says whether a fault can have left a hold that no run uses,
    /// because its owner has died, does not know of it, or is late in releasing it.
    pub fn violations(
        &self,
        may_lose_marks: impl Fn(Instant, Instant) -> bool,
        may_hide_holder: impl Fn(Instant, Instant) -> bool,
    ) -> Vec<Violation> {
        let mut violations = Vec::new();

        for occurrence in self.overlaps.iter().cloned() {
            violations.push(Violation::OverlappingRuns { occurrence });
        }

        for run in &self.invocations {
            let occurrence = run.occurrence.clone();
            let is_repeated = self.invocations.iter().any(|marked| {
                marked.is_marked()
                    && marked.occurrence == run.occurrence
                    && marked.token < run.token
                    && !may_lose_marks(marked.started_at, run.ended_at)
            });

            match run.exit_code {
                _ if is_repeated => violations.push(Violation::RepeatedRun { occurrence }),
                Some(0) if !run.has_success => {
                    violations.push(Violation::SkippedRun { occurrence });
                }
                Some(SKIPPED)
                    if !run.may_skip
                        || !self.has_holder(run)
                            && !may_hide_holder(run.started_at, run.ended_at) =>
                {
                    let message = run.stderr.clone();
                    violations.push(Violation::SkippedAsHeld {
                        occurrence,
                        message,
                    });
                }
                None => violations.push(Violation::HungRun { occurrence }),
                Some(_) => {}
            }
        }

        violations
    }

    /// Returns whether another invocation at the same time ran the command, or found its occurrence
    /// done, for which it needs the key too.
    fn has_holder(&self, skipped: &Invocation) -> bool {
        self.invocations.iter().any(|other| {
            (other.token.is_some() || other.exit_code == Some(0))
                && other.started_at <= skipped.ended_at
                && skipped.started_at <= other.ended_at.saturating_add(RELEASE_DELAY)
        })
    }
}

impl Invocation {
    const fn is_marked(&self) -> bool {
        self.token.is_some() && matches!(self.exit_code, Some(0))
    }
}
