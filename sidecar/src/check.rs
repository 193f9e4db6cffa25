//! `--check DIR`: reports which policies can be served, and what is wrong with the others.
//!
//! It loads the files into an engine just as a running sidecar does, so both reach the same result.

use std::{
    fmt::Write as _,
    io::{self, Write as _},
    process::ExitCode,
    time::Duration,
};

use futures::future::join;
use pawl_crds::conditions::BACKEND_READY;
use pawl_kit::{
    admin::{Readiness, StatusSource},
    clock::Clock,
    drain::Drain,
};
use prometheus::Registry;
use serde_json::Value;

use crate::{
    cli::{CheckScope, SidecarConfig},
    engine::{self, Engine, ShutdownOptions},
    metrics::Metrics,
    policy::{BuiltinBackends, PolicyDirectory, PolicyReloader},
};

/// How long to wait for all backends to respond. It is longer than the timeout of any single
/// backend call.
const BACKEND_TIMEOUT: Duration = Duration::from_secs(20);
/// How often to poll the status while waiting for the backends.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Checks the policies in `directory` and prints a line for each file. The exit code is 0 if every
/// file can be served and, with [`CheckScope::Backends`], every backend grants locks.
///
/// Must run in a [`tokio::runtime::LocalRuntime`] or a [`tokio::task::LocalSet`].
pub async fn run(config: SidecarConfig, directory: PolicyDirectory, scope: CheckScope) -> ExitCode {
    let result = match directory.read() {
        Ok(_) => collect_status(config, directory, scope).await,
        Err(error) => Err(format!("cannot read the policy directory: {error}")),
    };
    let (text, all_passed) = match result {
        Ok(status) => format_report(&status, scope),
        Err(problem) => (problem + "\n", false),
    };

    // If stdout is closed, the exit code still reports the result.
    let _ = io::stdout().write_all(text.as_bytes());
    if all_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Loads the policies into an engine, and returns the document that `/status` would serve.
async fn collect_status(
    config: SidecarConfig,
    directory: PolicyDirectory,
    scope: CheckScope,
) -> Result<Value, String> {
    let clock = Clock::system();
    let metrics = Metrics::register(&Registry::new()).map_err(|error| error.to_string())?;
    // Opening a backend that uses secrets requires a secrets directory, but nothing in it is read
    // before the first connection. A check of only the files never connects, so any directory will
    // do as a placeholder.
    let secrets = config
        .secrets
        .or_else(|| (scope == CheckScope::Files).then(|| directory.path().to_owned()));
    let engine = Engine::new(engine::EngineConfig {
        opener: Box::new(
            BuiltinBackends::new(&clock, config.identity.clone(), secrets).with_trust(config.trust),
        ),
        clock,
        identity: config.identity,
        limits: config.limits,
        metrics: metrics.clone(),
        readiness: Readiness::new(),
    });

    PolicyReloader::new(directory, engine.clone(), metrics).reload();
    let board = engine.status_board();
    if scope == CheckScope::Files {
        return Ok(board.status());
    }

    // Run the engine until every backend has reported its health, then drain it.
    let drain = Drain::new();
    let wait_for_status = async {
        let all_checked = async {
            while !is_health_known(&board.status()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // A backend that has not responded by then is reported as `Unknown`.
        let _ = tokio::time::timeout(BACKEND_TIMEOUT, all_checked).await;
        let status = board.status();
        drain.start();
        status
    };

    let (result, status) = join(
        engine.run(drain.signal(), ShutdownOptions::default()),
        wait_for_status,
    )
    .await;
    result.map_err(|error| error.to_string())?;
    Ok(status)
}

/// Returns whether the health of every policy's backend is known.
fn is_health_known(status: &Value) -> bool {
    items(status, "policies").all(|policy| backend_ready_condition(policy)["status"] != "Unknown")
}

/// Iterates over the array in the member `list`. A missing member counts as empty.
fn items<'a>(status: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    status[list].as_array().into_iter().flatten()
}

/// Returns a policy's `BackendReady` condition, or null if it has none.
fn backend_ready_condition(policy: &Value) -> &Value {
    items(policy, "conditions")
        .find(|condition| condition["type"] == BACKEND_READY)
        .unwrap_or(&Value::Null)
}

/// Returns a report with a line for each file, and whether all files passed.
fn format_report(status: &Value, scope: CheckScope) -> (String, bool) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut lines = Vec::new();
    let mut all_passed = true;

    for error in items(status, "faults") {
        let file = text(&error["file"]);
        let reason = text(&error["reason"]);
        lines.push(format!(
            "{file}: rejected ({reason}): {}",
            text(&error["message"])
        ));
        all_passed = false;
    }

    for policy in items(status, "policies").filter(|policy| policy["state"] != "Refused") {
        let file = text(&policy["file"]);
        let name = text(&policy["name"]);
        let backend = text(&policy["backend"]);
        let mut line = format!("{file}: the policy {name} is valid; its backend is {backend}");

        if scope == CheckScope::Backends {
            let ready = backend_ready_condition(policy);
            let is_ready = ready["status"] == "True";
            all_passed &= is_ready;

            let summary = if is_ready { "is ready" } else { "is not ready" };
            let reason = text(&ready["reason"]);
            let message = text(&ready["message"]);
            // Writing to a String cannot fail.
            let _ = write!(line, ", which {summary} ({reason}): {message}");

            for finding in items(policy, "findings").filter(|finding| finding["isFatal"] == false) {
                let reason = text(&finding["reason"]);
                let message = text(&finding["message"]);
                let _ = write!(line, "\n{file}: warning ({reason}): {message}");
            }
        }
        lines.push(line);
    }

    if lines.is_empty() {
        lines.push("no policies found: file names must end in .yaml, .yml or .json".to_owned());
        all_passed = false;
    }

    lines.sort();
    (lines.join("\n") + "\n", all_passed)
}
