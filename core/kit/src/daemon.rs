//! The part of `main` that all daemons share.

use std::{fmt::Display, process::ExitCode};

use crate::{config::EX_USAGE, telemetry};

/// Runs a daemon with its telemetry, and returns the exit code of the process. The daemon starts after the telemetry, so
/// that its first events are exported; telemetry is flushed after its end.
pub async fn run<E: Display>(
    options: &telemetry::Options,
    daemon: impl Future<Output = Result<(), E>>,
) -> ExitCode {
    let telemetry = match telemetry::init(options) {
        Ok(telemetry) => telemetry,
        Err(error) => {
            eprintln!("{}: {error}", options.service);
            return ExitCode::from(EX_USAGE);
        }
    };
    let ended = daemon.await;
    if let Err(error) = &ended {
        if tracing::enabled!(tracing::Level::ERROR) {
            tracing::error!(%error, "the process ended with an error");
        } else {
            eprintln!("{}: {error}", options.service);
        }
    }
    telemetry.shutdown();
    ExitCode::from(u8::from(ended.is_err()))
}
