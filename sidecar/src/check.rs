//! `--check DIR`: prints which policies can be served, and the problems of the others.
//!
//! It gives the files to an engine as the running sidecar does, so that both have the same verdict.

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
    cli::{Config, Reach},
    engine::{self, Engine, ShutdownOptions},
    metrics::Metrics,
    policy::{Backends, Directory, Reloader},
};

/// The time that all backends together have to answer. Each call to a backend times out before that.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time between two looks at the status.
const INTERVAL: Duration = Duration::from_millis(20);

/// Checks the policies of `config` and prints a line for each file. The exit code is 0 if every file can be served, and, with
/// [`Reach::Backends`], every backend grants locks.
///
/// Runs in a [`tokio::runtime::LocalRuntime`] or a [`tokio::task::LocalSet`].
pub async fn run(config: Config, reach: Reach) -> ExitCode {
    let directory = Directory::new(&config.policies);
    let result = match directory.read() {
        Ok(_) => look(config, directory, reach).await,
        Err(error) => Err(format!("the directory cannot be read: {error}")),
    };
    let (text, is_good) = match result {
        Ok(status) => describe(&status, reach),
        Err(problem) => (problem + "\n", false),
    };
    // If standard output is closed, the exit code still has the verdict.
    let _ = io::stdout().write_all(text.as_bytes());
    ExitCode::from(u8::from(!is_good))
}

/// The `/status` of a sidecar with these policies.
async fn look(config: Config, directory: Directory, reach: Reach) -> Result<Value, String> {
    let clock = Clock::system();
    let metrics = Metrics::register(&Registry::new()).map_err(|error| error.to_string())?;
    // Secrets are read at the first connection, which a check of files never makes.
    let secrets = config
        .secrets
        .or_else(|| (reach == Reach::Files).then(|| config.policies.clone()));
    let engine = Engine::new(engine::Config {
        opener: Box::new(Backends::new(&clock, config.identity.clone(), secrets)),
        clock,
        identity: config.identity,
        limits: config.limits,
        metrics: metrics.clone(),
        readiness: Readiness::new(),
    });
    Reloader::new(directory, engine.clone(), metrics).reload();
    let board = engine.status();
    if reach == Reach::Files {
        return Ok(board.status());
    }
    let drain = Drain::new();
    let answered = async {
        let answered = async {
            while !is_known(&board.status()) {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        // A backend that has not answered by then is shown as `Unknown`.
        let _ = tokio::time::timeout(TIMEOUT, answered).await;
        let status = board.status();
        drain.start();
        status
    };
    let (ended, status) = join(
        engine.run(drain.signal(), ShutdownOptions::default()),
        answered,
    )
    .await;
    ended.map_err(|error| error.to_string())?;
    Ok(status)
}

fn is_known(status: &Value) -> bool {
    rows(status, "policies").all(|policy| ready(policy)["status"] != "Unknown")
}

fn rows<'a>(status: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    status[list].as_array().into_iter().flatten()
}

/// The condition `BackendReady` of a policy.
fn ready(policy: &Value) -> &Value {
    rows(policy, "conditions")
        .find(|condition| condition["type"] == BACKEND_READY)
        .unwrap_or(&Value::Null)
}

/// A line for each file, and whether all files passed.
fn describe(status: &Value, reach: Reach) -> (String, bool) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut lines = Vec::new();
    let mut is_good = true;
    for fault in rows(status, "faults") {
        let (file, reason) = (text(&fault["file"]), text(&fault["reason"]));
        lines.push(format!(
            "{file}: refused ({reason}): {}",
            text(&fault["message"])
        ));
        is_good = false;
    }
    for policy in rows(status, "policies").filter(|policy| policy["state"] != "Refused") {
        let (file, name) = (text(&policy["file"]), text(&policy["name"]));
        let backend = text(&policy["backend"]);
        let mut line = format!("{file}: the policy {name} is valid; its backend is {backend}");
        if reach == Reach::Backends {
            let ready = ready(policy);
            let is_ready = ready["status"] == "True";
            is_good &= is_ready;
            let verdict = if is_ready {
                "grants locks"
            } else {
                "grants no locks"
            };
            let (reason, message) = (text(&ready["reason"]), text(&ready["message"]));
            // Writing to a String does not fail.
            let _ = write!(line, ", which {verdict} ({reason}): {message}");
            for finding in rows(policy, "findings").filter(|finding| finding["isFatal"] == false) {
                let (reason, message) = (text(&finding["reason"]), text(&finding["message"]));
                let _ = write!(line, "\n{file}: warning ({reason}): {message}");
            }
        }
        lines.push(line);
    }
    if lines.is_empty() {
        lines.push("there is no policy: files end in .yaml, .yml or .json".to_owned());
        is_good = false;
    }
    lines.sort();
    (lines.join("\n") + "\n", is_good)
}
