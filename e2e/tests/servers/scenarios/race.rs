//! Runs the demo behind `make race` with the real sidecar, also under faults that must not lose
//! money.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use pawl_fixtures::{
    programs::require_built,
    sidecar::raw::{RawConnection, format_request},
    wait::wait_for,
};
use rustix::process::Pid;
use serde_json::Value;
use tempfile::TempDir;

/// The timeout for a race. It is generous, for busy machines.
pub(crate) const RACE_TIMEOUT: Duration = Duration::from_secs(240);

/// A running `pawl-demo race` process, which is killed on drop.
pub(crate) struct RaceProcess {
    child: Child,
    /// The directory for the report, the logs and the captured output.
    output_dir: TempDir,
}

impl RaceProcess {
    fn start(backend: &str, arguments: &[&str]) -> Self {
        let output_dir = TempDir::with_prefix("pawl-race-").unwrap();
        let demo = require_built("pawl-demo");
        let sidecar = require_built("pawl-sidecar");

        let mut command = Command::new(&demo);
        command.args([
            "race",
            "--backend",
            backend,
            "--out",
            path_str(output_dir.path()),
        ]);
        command
            .args(["--sidecar-bin", path_str(&sidecar)])
            .args(arguments);
        command.stdin(Stdio::null());
        for stream in [Command::stdout, Command::stderr] {
            stream(
                &mut command,
                fs::File::options()
                    .create(true)
                    .append(true)
                    .open(output_dir.path().join("output"))
                    .unwrap(),
            );
        }

        let child = command.spawn().unwrap();
        Self { child, output_dir }
    }

    /// Returns what the process has written to stdout and stderr so far.
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.output_dir.path().join("output")).unwrap_or_default()
    }

    /// Waits until the round with ten replicas that use the sidecars' locks is in progress. Some
    /// deductions are then complete, and at least six will still follow, one after another.
    fn wait_for_locked_round(&self) {
        let log = self.output_dir.path().join("logs/bank-sidecar-1.log");
        wait_for("the round under locks")
            .within(RACE_TIMEOUT)
            .block_until(|| {
                let log = fs::read_to_string(&log).unwrap_or_default();
                let bank = log
                    .split_once("url=\"http://")
                    .and_then(|(_, rest)| rest.split('"').next());

                let overview = bank
                    .and_then(|bank| get_json(bank, "/api/overview"))
                    .unwrap_or_default();
                let accounts = overview["accounts"]
                    .as_array()
                    .map_or(&[][..], Vec::as_slice);
                accounts.iter().any(|account| {
                    let name = account["userId"].as_str().unwrap_or_default();
                    name.contains("-sidecar-10-") && account["deductions"].as_i64() > Some(1)
                })
            });
    }

    /// Returns the process IDs of the sidecars that the race has started.
    pub(crate) fn sidecar_pids(&self) -> Vec<Pid> {
        let parent = format!(" {} ", self.child.id());
        let pids = fs::read_dir("/proc").unwrap();
        let pids = pids.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok());

        let children = pids.filter(|pid| {
            let read =
                |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
            // In `stat`, the command name is followed by a one-letter state and the parent's ID.
            let stat = read("stat");
            let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
            read("comm").starts_with("pawl-sidecar")
                && after_name
                    .get(2..)
                    .is_some_and(|rest| rest.starts_with(&parent))
        });
        children.filter_map(Pid::from_raw).collect()
    }

    /// Waits for the race to exit. Returns its exit code, its `race.json` and its output.
    fn wait(mut self) -> (i32, Value, String) {
        wait_for("the race to exit")
            .within(RACE_TIMEOUT)
            .block_until(|| self.child.try_wait().unwrap().is_some());

        let code = self.child.wait().unwrap().code().unwrap_or(-1);
        let output = self.output();
        let report = fs::read_to_string(self.output_dir.path().join("race.json"));
        let report = report.unwrap_or_else(|error| panic!("no race.json: {error}\n{output}"));
        (code, serde_json::from_str(&report).unwrap(), output)
    }
}

impl Drop for RaceProcess {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited. Its children exit with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Fetches JSON from the bank at the address `bank`. Returns `None` if the request fails.
fn get_json(bank: &str, path: &str) -> Option<Value> {
    let mut connection = RawConnection::try_connect(bank.parse().ok()?).ok()?;
    connection.try_send(format_request("GET", path, "Connection: close\r\n", ""));
    serde_json::from_str(&connection.read_last_response()?.body).ok()
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs the race on `backend`, and asserts that it passes and reports the backend as `kind`.
pub(crate) fn assert_race_passes(backend: &str, kind: &str) {
    let (code, report, output) = RaceProcess::start(backend, &[]).wait();

    assert_eq!(code, 0, "{output}");
    assert_eq!(report["backend"], kind);
    assert_eq!(report["failures"], Value::Array(vec![]), "{output}");
    let rounds = report["acts"]["race"].as_array().map(Vec::len);
    assert_eq!(rounds, Some(8), "{report}");
}

/// Injects a fault while deductions are running under locks. Asserts that no update is lost,
/// and that every deduction that the balance covers is paid.
pub(crate) fn assert_no_money_lost(backend: &str, inject_fault: impl FnOnce(&RaceProcess)) {
    let race = RaceProcess::start(backend, &["--think", "60ms"]);
    race.wait_for_locked_round();
    inject_fault(&race);

    let (code, report, output) = race.wait();
    assert_eq!(code, 0, "{output}");
    let rows = report["acts"]["race"].as_array().unwrap().iter();
    let locked: Vec<&Value> = rows.filter(|row| row["mode"] == "sidecar").collect();
    assert_eq!(locked.len(), 2);
    for row in &locked {
        assert_eq!(
            (row["lostUpdates"].as_i64(), &row["expected"]),
            (Some(0), &row["actual"]),
            "{output}"
        );
    }

    // Check that the fault had an effect: some deduction had to wait for a ttl or for the
    // server.
    let slowest_ms = locked
        .iter()
        .filter_map(|row| row["p99Ms"].as_f64())
        .fold(0.0, f64::max);
    assert!(
        slowest_ms > 3000.0,
        "the fault delayed no deduction: {output}"
    );
}

/// Pauses the server for longer than a ttl while deductions are running.
pub(crate) fn assert_a_pause_loses_nothing(backend: &str, pause: impl Fn(), resume: impl Fn()) {
    assert_no_money_lost(backend, |_| {
        pause();
        thread::sleep(Duration::from_secs(12));
        resume();
    });
}
