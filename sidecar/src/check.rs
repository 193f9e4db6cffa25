//! `--check`: reports which policies can be served, and what is wrong with the others.
//!
//! It loads them into an engine just as a running sidecar does, so both reach the same result.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use futures::{StreamExt as _, future::join, stream};
use pawl_crds::conditions::BACKEND_READY;
use pawl_kit::{
    admin::{Readiness, StatusSource},
    clock::Clock,
    drain::Drain,
};
use prometheus::Registry;
use serde_json::Value;

use self::{
    manifests::{Manifests, into_batches},
    report::Report,
};
use crate::{
    cli::{CheckScope, PolicySource, SidecarConfig},
    engine::{self, Engine, ShutdownOptions},
    metrics::Metrics,
    policy::{BuiltinBackends, PolicyDirectory, PolicyFile, PolicyReloader},
};

mod documents;
mod manifests;
mod report;

/// How long to wait for all backends to respond. It is longer than the timeout of any single
/// backend call.
const BACKEND_TIMEOUT: Duration = Duration::from_secs(20);
/// How often to poll the status while waiting for the backends.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How many batches of policies wait for their backends at the same time.
const MAX_CONCURRENT_BATCHES: usize = 8;

/// Checks the policies and prints a line for each. The exit code is 0 if there is a policy, all are
/// valid and, with [`CheckScope::Backends`], every backend grants locks.
///
/// Must run in a [`tokio::runtime::LocalRuntime`] or a [`tokio::task::LocalSet`].
pub async fn run(config: &SidecarConfig, scope: CheckScope) -> ExitCode {
    let result = match &config.policies {
        PolicySource::Manifests(paths) => check_manifests(config, paths, scope).await,
        PolicySource::Directory(path) => check_policy_directory(config, path, scope).await,
        _ => Err("there are no files to check".into()),
    };
    let (text, has_passed) = match result {
        Ok(report) => (report.to_string(), report.has_passed()),
        Err(problem) => (problem + "\n", false),
    };

    // If stdout is closed, the exit code still reports the result.
    let _ = io::stdout().write_all(text.as_bytes());
    if has_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Checks a directory exactly as `--policies` reads it.
async fn check_policy_directory(
    config: &SidecarConfig,
    path: &Path,
    scope: CheckScope,
) -> Result<Report, String> {
    let files = PolicyDirectory::new(path).read();
    let files = files.map_err(|error| format!("cannot read the policy directory: {error}"))?;

    let mut report = Report::default();
    report.add_status(&collect_status(config, files, scope).await?, scope);
    Ok(report)
}

async fn check_manifests(
    config: &SidecarConfig,
    paths: &[PathBuf],
    scope: CheckScope,
) -> Result<Report, String> {
    // The program that writes to standard input may be slower than the watchdog allows.
    let inputs = paths.to_vec();
    let manifests = tokio::task::spawn_blocking(move || Manifests::read(&inputs)).await;
    let manifests = manifests.map_err(|error| error.to_string())?;
    let mut report = manifests.report;

    let batches = manifests.groups.into_values().flat_map(into_batches);
    let mut statuses = stream::iter(batches)
        .map(|files| collect_status(config, files, scope))
        .buffered(MAX_CONCURRENT_BATCHES);
    while let Some(status) = statuses.next().await {
        report.add_status(&status?, scope);
        // Without backends nothing else yields, and the watchdog would end a long check.
        tokio::task::yield_now().await;
    }

    // Valid manifests are not always a valid policy directory.
    let has_passed = report.has_passed();
    for path in paths.iter().filter(|path| has_passed && path.is_dir()) {
        if !check_policy_directory(config, path, CheckScope::Files)
            .await?
            .has_passed()
        {
            let note = "note: a sidecar with --policies would not serve all of this directory; \
                        `--check --policies DIR` says why";
            report.note(&path.to_string_lossy(), note);
        }
    }
    Ok(report)
}

/// Loads the policies into an engine, and returns the document that `/status` would serve.
async fn collect_status(
    config: &SidecarConfig,
    files: BTreeMap<String, PolicyFile>,
    scope: CheckScope,
) -> Result<Value, String> {
    let clock = Clock::system();
    let metrics = Metrics::register(&Registry::new()).map_err(|error| error.to_string())?;
    // Opening a backend that uses secrets requires a secrets directory, but nothing in it is read
    // before the first connection. A check of only the files never connects, so any directory will
    // do as a placeholder.
    let secrets = config
        .flags
        .secrets
        .clone()
        .or_else(|| (scope == CheckScope::Files).then(|| ".".into()));
    let engine = Engine::new(engine::EngineConfig {
        opener: Box::new(
            BuiltinBackends::new(&clock, config.identity.clone(), secrets)
                .with_trust(config.flags.trust()),
        ),
        clock,
        identity: config.identity.clone(),
        limits: config.flags.limits(),
        metrics: metrics.clone(),
        readiness: Readiness::new(),
    });

    // The files have been read, so the reloader never uses its directory.
    PolicyReloader::new(PolicyDirectory::new("."), engine.clone(), metrics).apply(Ok(files));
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
