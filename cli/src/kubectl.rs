//! `kubectl pawl`, which is this program under the name `kubectl-pawl`.
//!
//! Only the sidecars know leases and callers. The plugin asks each of them by running `/pawl` in
//! its container with `kubectl exec`. That uses the user's own rights, appears in the audit log,
//! and needs no open port.

use std::{env, path::Path};

use clap::{Parser, Subcommand};
use pawl_lock::Key;

use self::{
    cluster::{ClusterOptions, PodFailure, SidecarPod},
    report::{KeyReport, PodLease, Report},
    status::StatusReport,
};
use crate::{
    break_lease::BreakArgs,
    error::{CliError, EXIT_UNAVAILABLE},
    print_stderr, print_stdout,
    show::OutputFormat,
};

mod cluster;
mod deadlock;
mod report;
mod status;
mod text;

/// The file name under which kubectl looks for the plugin.
const PLUGIN_NAME: &str = "kubectl-pawl";

const AFTER_HELP: &str = "\
Examples:
  kubectl pawl status -n shop                show whether the pods grant locks
  kubectl pawl locks -n shop                 show each key's holder and number of waiters
  kubectl pawl locks -n shop account/42      show one key and list its waiters
  kubectl pawl break -n shop account/42 --reason 'INC-7: the pod hangs'

Requires permission to list pods and to create pods/exec.

Exit codes:
  1   a pod did not respond, or no lease was broken
  64  usage error
  69  kubectl cannot list the pods
      with status: a pod grants no locks, or none has responded";

/// Shows and breaks Pawl locks in a cluster
#[derive(Debug, Parser)]
#[command(name = PLUGIN_NAME, bin_name = "kubectl pawl", version, after_help = AFTER_HELP)]
pub(crate) struct PluginArgs {
    #[command(subcommand)]
    subcommand: PluginCommand,
    #[command(flatten)]
    cluster: ClusterOptions,
}

#[derive(Debug, Subcommand)]
enum PluginCommand {
    /// Show whether locks are granted, once for all pods that report the same
    Status {
        /// The output format
        #[arg(short, long, default_value = "text", value_name = "FORMAT")]
        output: OutputFormat,
    },
    /// Show the holders and waiters of each key, oldest first
    #[command(visible_alias = "list")]
    Locks {
        /// Show only this key and its permits, and list their waiters
        #[arg(value_parser = crate::args::parse_any_key)]
        key: Option<Key>,
        /// The output format
        #[arg(short, long, default_value = "text", value_name = "FORMAT")]
        output: OutputFormat,
    },
    /// Break the lease of a hung holder to free its key
    Break(BreakArgs),
}

/// Returns whether this program was started as the plugin.
pub(crate) fn is_plugin() -> bool {
    let program = env::args_os().next().unwrap_or_default();
    Path::new(&program).file_name() == Some(PLUGIN_NAME.as_ref())
}

/// Executes the plugin, and returns the exit code.
pub(crate) fn execute(args: PluginArgs) -> Result<u8, CliError> {
    let PluginArgs {
        subcommand,
        cluster,
    } = args;

    match subcommand {
        PluginCommand::Status { output } => return show_status(&cluster, output),
        PluginCommand::Locks { key, output } => show_locks(&cluster, key.as_ref(), output)?,
        PluginCommand::Break(args) => break_lease(&cluster, &args)?,
    }
    Ok(0)
}

fn show_status(cluster: &ClusterOptions, output: OutputFormat) -> Result<u8, CliError> {
    let report = StatusReport::collect(cluster)?;
    match output {
        OutputFormat::Json => print_stdout(serde_json::json!(report))?,
        OutputFormat::Text => print_stdout(report.format())?,
    }

    warn_of_failures(&report.failures);
    if !report.grants() {
        return Ok(EXIT_UNAVAILABLE);
    }
    check_complete(&report.failures).map(|()| 0)
}

fn show_locks(
    cluster: &ClusterOptions,
    key: Option<&Key>,
    output: OutputFormat,
) -> Result<(), CliError> {
    let report = Report::collect(cluster, key)?;
    match output {
        OutputFormat::Json => print_stdout(serde_json::json!(report))?,
        OutputFormat::Text => print_stdout(text::format_report(&report, key.is_some()))?,
    }

    warn_of_failures(&report.failures);
    check_complete(&report.failures)
}

fn check_complete(failures: &[PodFailure]) -> Result<(), CliError> {
    match failures.len() {
        0 => Ok(()),
        count => Err(CliError::Failed(format!(
            "the result is incomplete; pods that did not respond: {count}"
        ))),
    }
}

fn break_lease(cluster: &ClusterOptions, args: &BreakArgs) -> Result<(), CliError> {
    let report = Report::collect(cluster, Some(&args.key))?;
    warn_of_failures(&report.failures);

    let leases: Vec<(&KeyReport, &PodLease)> = report
        .keys
        .iter()
        .filter(|key| key.key == args.key.as_str())
        .flat_map(|key| key.leases.iter().map(move |lease| (key, lease)))
        .collect();
    if leases.is_empty() {
        if let Some(permit) = report.keys.iter().find(|key| !key.leases.is_empty()) {
            return Err(CliError::Failed(format!(
                "only permits of {} are held; to break one, specify the permit's key, such as {}",
                args.key.as_str(),
                permit.key
            )));
        }
        return Err(CliError::Failed(format!(
            "none of the pods that responded holds {}; check -n and -l",
            args.key.as_str()
        )));
    }

    let describe = |(key, lease): &(&KeyReport, &PodLease)| text::describe_lease(key, lease);
    let (key, lease) = *args.select(&leases, |(_, lease)| lease.lease.fencing_token, describe)?;
    args.confirm(&describe(&(key, lease)))?;

    // The token ensures that this cannot hit a later holder.
    let output = cluster.run_pawl(
        &lease.pod,
        "break",
        &[
            &format!("--policy={}", key.policy),
            &format!("--token={}", lease.lease.fencing_token),
            &format!("--reason={}", args.signed_reason()),
            "--yes",
            "--",
            &key.key,
        ],
    );
    let output = output.map_err(|error| CliError::Failed(describe_failure(&lease.pod, &error)))?;
    print_stdout(output.trim_end())
}

fn warn_of_failures(failures: &[PodFailure]) {
    for failure in failures {
        print_stderr(describe_failure(&failure.pod, &failure.error));
    }
}

fn describe_failure(pod: &SidecarPod, error: &str) -> String {
    format!("pod {pod}: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{CliArgs, CliCommand};

    #[test]
    fn both_programs_accept_both_names_of_the_listing() {
        for name in ["list", "locks"] {
            let plugin = PluginArgs::try_parse_from([PLUGIN_NAME, name]).unwrap();
            assert!(matches!(plugin.subcommand, PluginCommand::Locks { .. }));

            let cli = CliArgs::try_parse_from(["pawl", name]).unwrap();
            assert!(matches!(cli.subcommand, CliCommand::List { .. }));
        }
    }
}
