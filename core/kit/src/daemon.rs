//! The part of `main` that all daemons share.

use std::{
    fmt::Display,
    io::Write as _,
    process::{self, ExitCode},
};

use crate::{
    config::EX_USAGE,
    telemetry::{self, stderr},
};

/// Runs `daemon` with logging and tracing set up, and returns the process's exit code.
///
/// Telemetry starts before the daemon, so that its first events are exported, and is flushed after
/// the daemon returns. The exit code is 0 on success, 1 if the daemon returned an error, and 64 if
/// telemetry could not be initialized.
pub async fn run<E: Display>(
    options: &telemetry::TelemetryOptions,
    daemon: impl Future<Output = Result<(), E>>,
) -> ExitCode {
    let telemetry = match telemetry::init(options) {
        Ok(telemetry) => telemetry,
        Err(error) => {
            eprintln!("{}: {error}", options.service);
            return ExitCode::from(EX_USAGE);
        }
    };

    let result = daemon.await;
    if let Err(error) = &result {
        if tracing::enabled!(tracing::Level::ERROR) {
            tracing::error!(%error, "exiting with an error");
        } else {
            // The log filter hides errors, but the user must still see this one.
            print_error(&format!("{}: {error}\n", options.service));
        }
    }

    telemetry.shutdown();
    ExitCode::from(u8::from(result.is_err()))
}

/// Ends the process without running destructors, once the log is written. That takes at most two
/// seconds, however slow its reader is.
pub fn exit(code: u8) -> ! {
    stderr::close();
    process::exit(code.into())
}

/// Prints whole lines to standard error, whatever the log's filter is. Once the log has started,
/// they follow its lines, and this does not block.
pub(crate) fn print_error(lines: &str) {
    let _ = match stderr::QueuedStderr::get() {
        Some(mut log) => log.write_all(lines.as_bytes()),
        None => std::io::stderr().write_all(lines.as_bytes()),
    };
}
