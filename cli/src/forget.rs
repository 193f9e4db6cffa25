//! `pawl forget`, which removes the mark of a key, or one of its occurrences.

use std::{cell::Cell, time::Duration};

use pawl_api::Forgotten;
use pawl_lock::{Key, Occurrence};

use crate::{
    duration,
    error::CliError,
    print_stdout,
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, SidecarOptions, encode_key},
};

/// The options of `pawl forget`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("runs").required(true))]
pub(crate) struct ForgetOptions {
    /// How long to wait for a run that is in progress, before exiting with 75. At most the policy's
    /// acquire.maxWait
    #[arg(short, long, default_value = "0s", value_name = "DURATION", value_parser = duration::parse)]
    wait: Duration,
    /// Forget only this run, as --once-for or `pawl who` names it
    #[arg(long, value_name = "NAME", value_parser = crate::args::parse_any_occurrence, group = "runs")]
    occurrence: Option<Occurrence>,
    /// Forget every run of the key, so that all of them can run again
    #[arg(long, group = "runs")]
    all: bool,
    /// The key of the job
    #[arg(value_parser = crate::args::parse_any_key)]
    key: Key,
    #[command(flatten)]
    sidecar: SidecarOptions,
}

/// Executes `pawl forget`. It fails if there was nothing to forget, because the key, the occurrence
/// or the server is then probably not the one that the user meant.
pub(crate) fn forget(options: &ForgetOptions) -> Result<(), CliError> {
    let sidecar = SidecarClient::for_repair(&options.sidecar)?;
    sidecar.report_location();
    let path = sidecar.key_path("once", &options.key);
    let only = options.occurrence.as_ref();
    let filter = only.map_or_default(|name| format!("&occurrence={}", encode_key(name.as_str())));
    let path = format!("{path}?wait={}{filter}", duration::format(options.wait));

    let timeout = options.wait.saturating_add(RESPONSE_TIMEOUT);
    let attempts = Cell::new(0);
    let Forgotten { forgotten: count } = sidecar.with_retries(|| {
        attempts.set(attempts.get() + 1);
        sidecar.delete(&path, timeout)
    })?;

    let key = options.key.as_str();
    if count == 0 {
        let suffix = only.map_or_default(|name| format!(" for {name}"));
        let doubt = match attempts.get() {
            1 => "",
            _ => "; an earlier attempt that appeared to fail may have removed it",
        };
        return Err(CliError::Failed(format!(
            "{key} has no mark{suffix}{doubt}"
        )));
    }

    let runs = match (only, count) {
        (Some(name), _) => format!("the occurrence {name}"),
        (None, 1) => "1 occurrence".into(),
        (None, count) => format!("{count} occurrences"),
    };
    print_stdout(format_args!("forgot {runs} of {key}, which can run again"))
}
