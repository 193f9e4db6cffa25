//! `pawl forget`, which removes the mark of a key.

use std::{cell::Cell, time::Duration};

use pawl_lock::Key;

use crate::{
    duration,
    error::CliError,
    print_stdout,
    sidecar::{RESPONSE_TIMEOUT, SidecarClient, SidecarOptions},
};

/// The options of `pawl forget`.
#[derive(Debug, clap::Args)]
pub(crate) struct ForgetOptions {
    /// How long to wait for a run that is in progress, before exiting with 75. At most the policy's
    /// acquire.maxWait
    #[arg(short, long, default_value = "0s", value_name = "DURATION", value_parser = duration::parse)]
    wait: Duration,
    /// The key of the job
    #[arg(value_parser = crate::args::parse_any_key)]
    key: Key,
    #[command(flatten)]
    sidecar: SidecarOptions,
}

/// Executes `pawl forget`. It fails if the key had no mark, because the key or the server is then
/// probably not the one that the user meant.
pub(crate) fn forget(options: &ForgetOptions) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let path = sidecar.key_path("once", &options.key);
    let path = format!("{path}?wait={}", duration::format(options.wait));

    let timeout = options.wait.saturating_add(RESPONSE_TIMEOUT);
    let attempts = Cell::new(0);
    let response = sidecar.with_retries(|| {
        attempts.set(attempts.get() + 1);
        sidecar.delete(&path, timeout)
    })?;

    let key = options.key.as_str();
    match response["forgotten"].as_u64().unwrap_or(0) {
        0 if attempts.get() > 1 => Err(CliError::Failed(format!(
            "{key} has no mark; an earlier attempt that appeared to fail may have removed it"
        ))),
        0 => Err(CliError::Failed(format!("{key} has no mark"))),
        1 => print_stdout(format_args!(
            "forgot 1 occurrence of {key}, which can run again"
        )),
        count => print_stdout(format_args!(
            "forgot {count} occurrences of {key}, which can run again"
        )),
    }
}
