//! The `pawl-sidecar` binary. Run `pawl-sidecar --help` for its usage.

use std::{io, process::ExitCode, time::Duration};

use pawl_kit::{crash, daemon, telemetry, watchdog::Watchdog};
use pawl_sidecar::{
    check,
    cli::{PROGRAM, SidecarConfig},
    probe, run,
};
use tokio::runtime::{Builder, LocalOptions};

/// How long the event loop may be blocked before the watchdog terminates the process. Transient
/// stalls of the machine are shorter than this, and few leases survive this long without a renewal.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    // The leases of a sidecar that has ended expire safely.
    crash::exit_on_panic();

    let first_argument = std::env::args_os().nth(1);
    if first_argument.is_some_and(|argument| argument == probe::FLAG) {
        return probe::main();
    }

    let config = match SidecarConfig::from_args(std::env::args_os()) {
        Ok(config) => config,
        Err(code) => return code,
    };

    // Use a local runtime rather than a LocalSet, which writes to the event loop's file descriptor
    // each time it is woken from outside.
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default());
    let result = runtime.and_then(|runtime| {
        let result = runtime.block_on(serve_with_watchdog(config));
        // Don't wait for the runtime's blocking threads: a DNS lookup can hang, and a read
        // from standard input may never end.
        runtime.shutdown_background();
        result
    });

    result.unwrap_or_else(|error| {
        eprintln!("{PROGRAM}: cannot create the event loop: {error}");
        ExitCode::FAILURE
    })
}

async fn serve_with_watchdog(config: SidecarConfig) -> io::Result<ExitCode> {
    let watchdog = Watchdog::start(WATCHDOG_TIMEOUT)?;
    tokio::select! {
        code = serve(config) => Ok(code),
        never = watchdog.heartbeat_loop() => match never {},
    }
}

async fn serve(config: SidecarConfig) -> ExitCode {
    if let Some(scope) = config.flags.check_scope() {
        return check::run(&config, scope).await;
    }

    let options = telemetry::TelemetryOptions {
        service: PROGRAM,
        version: env!("CARGO_PKG_VERSION"),
        format: config.flags.log.format,
        filter: config.flags.log.filter.clone(),
    };
    daemon::run(&options, run::run(config)).await
}
