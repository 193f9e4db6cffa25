//! The `pawl-sidecar` binary. Run `pawl-sidecar --help` for its usage.

use std::{io, process::ExitCode, time::Duration};

use pawl_kit::{daemon, telemetry, watchdog::Watchdog};
use pawl_sidecar::{
    check,
    cli::{Config, PROGRAM},
    probe, run,
};
use tokio::runtime::{Builder, LocalOptions};

/// How long the event loop may be blocked before the watchdog terminates the process. Transient
/// stalls of the machine are shorter than this, and few leases survive this long without a renewal.
const STUCK: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    if std::env::args_os()
        .nth(1)
        .is_some_and(|flag| flag == probe::FLAG)
    {
        return probe::main();
    }

    let config = match Config::from_args(std::env::args_os()) {
        Ok(config) => config,
        Err(code) => return code,
    };

    // Use a local runtime rather than a LocalSet, which writes to the event loop's file descriptor
    // each time it is woken from outside.
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default());
    let ended = runtime.and_then(|runtime| {
        let ended = runtime.block_on(watched(config));
        // Don't wait for the runtime's blocking threads: a DNS lookup on one of them can hang.
        runtime.shutdown_background();
        ended
    });

    ended.unwrap_or_else(|error| {
        eprintln!("{PROGRAM}: the event loop cannot be made: {error}");
        ExitCode::FAILURE
    })
}

async fn watched(config: Config) -> io::Result<ExitCode> {
    let watchdog = Watchdog::start(STUCK)?;
    tokio::select! {
        code = serve(config) => Ok(code),
        never = watchdog.beat() => match never {},
    }
}

async fn serve(config: Config) -> ExitCode {
    if let Some(reach) = config.check {
        return check::run(config, reach).await;
    }

    let options = telemetry::Options {
        service: PROGRAM,
        version: env!("CARGO_PKG_VERSION"),
        format: config.log_format,
        filter: config.log_filter.clone(),
    };
    daemon::run(&options, run::run(config)).await
}
