//! `pawl release`, which asks the holder to end the lease, and reports the outcome.

use super::{
    LeaseDirectory,
    protocol::{self, Request, Response},
};
use crate::{error::CliError, run::options};

/// Executes `pawl release`. If it is interrupted, the holder still releases the key.
pub(crate) fn release(stops_steps: bool) -> Result<(), CliError> {
    let directory = LeaseDirectory::from_env()?;

    if let Some(holder) = protocol::call(&directory, |is_nested| Request::Release { is_nested })? {
        match holder.response {
            Response::Releasing { running_steps: 0 } => {}
            Response::Releasing { running_steps } if stops_steps => {
                directory.request_stop()?;
                options::warn(format_args!(
                    "stopping the steps that are still running: {running_steps}"
                ));
            }
            Response::Releasing { running_steps } => options::warn(format_args!(
                "waiting for the steps that are still running: {running_steps}"
            )),
            Response::InsideStep => {
                return Err(CliError::Usage(
                    "`pawl release` would wait for the step that started it; run it outside \
                     `pawl run --lease`"
                        .into(),
                ));
            }
            Response::Started(_) | Response::Refused(_) => {
                return Err(protocol::unexpected_response());
            }
        }

        // The holder sends nothing more, so this returns when it has exited.
        let _ = holder.channel.receive::<()>();
    }

    let outcome = directory.check_outcome();
    if stops_steps && !directory.has_outcome() {
        // Steps may have outlived their holder, so the directory stays for them to find the
        // request. If this fails, the directory is gone, which the outcome reports.
        let _ = directory.request_stop();
    } else {
        directory.remove();
    }
    outcome
}
