//! `pawl forget`, which removes the mark of a key.

use std::time::Duration;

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
    #[arg(value_parser = Key::try_new)]
    key: Key,
    #[command(flatten)]
    sidecar: SidecarOptions,
}

/// Executes `pawl forget`. It also succeeds if the key had no mark.
pub(crate) fn forget(options: &ForgetOptions) -> Result<(), CliError> {
    let sidecar = SidecarClient::new(&options.sidecar)?;
    sidecar.report_location();
    let path = sidecar.key_path("once", &options.key);
    let path = format!("{path}?wait={}", duration::format(options.wait));

    let timeout = options.wait.saturating_add(RESPONSE_TIMEOUT);
    sidecar.with_retries(|| sidecar.delete(&path, timeout))?;

    print_stdout(format_args!(
        "{} has no mark now, so each of its occurrences can run again",
        options.key.as_str()
    ))
}
