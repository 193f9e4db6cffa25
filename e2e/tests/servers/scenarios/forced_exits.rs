//! Scenarios in which a sidecar's drain is cut short while `pawl run` holds a key (invariant: The
//! work stops before the lock moves).

use std::time::Duration;

use pawl_e2e::{harness::wait_for, sidecar::SidecarProcess};
use pawl_fixtures::cli::{
    CliFixture, EXIT_LOST, IGNORE_TERM_SCRIPT, MEMORY_BACKEND, TestProcess, WORK_SCRIPT,
    pawl_binary,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::shared_servers::{environment, spec};

pub(crate) async fn a_second_signal_frees_no_key(backend: &str) {
    let key = format!("{backend}/second-signal");
    let mut spec = spec(backend);
    // The lease must not end before the signals, even on a busy machine.
    spec["lease"] = json!({"ttl": "5s", "maxTtl": "5s"});

    let signal_again = async |sidecar: &SidecarProcess| sidecar.signal(Signal::INT);

    assert_command_ends_before_successor(backend, &spec, &key, signal_again).await;
}

/// The sidecar is paused for longer than its whole shutdown may take, which is 41 s here.
pub(crate) async fn a_drain_that_times_out_frees_no_key(backend: &str) {
    let key = format!("{backend}/drain-timeout");
    let mut spec = spec(backend);
    spec["lease"] = json!({"ttl": "1m"});
    spec["acquire"]["maxWait"] = "2m".into();

    let pause = async |sidecar: &SidecarProcess| {
        sidecar.signal(Signal::STOP);
        sleep(Duration::from_secs(42)).await;
        sidecar.signal(Signal::CONT);
    };

    assert_command_ends_before_successor(backend, &spec, &key, pause).await;
}

/// Drains the sidecar of a command that ignores TERM, and then calls `force_exit`. Meanwhile a
/// successor waits at another sidecar.
async fn assert_command_ends_before_successor(
    backend: &str,
    spec: &Value,
    key: &str,
    force_exit: impl AsyncFnOnce(&SidecarProcess),
) {
    let mut environment = environment(backend).await;
    environment.push(("PAWL_DRAIN_TIMEOUT", "5s".into()));
    let one = SidecarProcess::start_with_env(&environment, "one", spec).await;
    let other = SidecarProcess::start_with_env(&environment, "other", spec).await;

    // The fixture only provides the commands' working directory.
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let run = |sidecar: &SidecarProcess, script: &str| {
        let mut pawl = fixture.command(pawl_binary());
        pawl.env_remove("PAWL_SOCKET")
            .env("PAWL_URL", sidecar.url());
        TestProcess::start(pawl.args(["run", key, "-c", script]))
    };

    let mut holder = run(&one, &format!("{IGNORE_TERM_SCRIPT}\n{WORK_SCRIPT}"));
    fixture.wait_for_line("pid");
    // This fails if any process of the holder's command still runs.
    let mut successor = run(&other, "flock --verbose -n running true");
    successor.wait_for_output("waiting");

    one.signal(Signal::TERM);
    wait_for("the drain to begin")
        .until(async || one.log().contains("draining locks"))
        .await;
    force_exit(&one).await;

    successor.assert_exit(0);
    holder.assert_exit(EXIT_LOST);

    let log = one.log();
    assert!(log.contains("exiting without releasing leases"), "{log}");
}
