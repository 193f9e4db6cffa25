//! The entry point of `pawl-operator`. Run `pawl-operator --help` for usage.

use std::process::ExitCode;

use pawl_kit::{daemon, telemetry};
use pawl_operator::{
    check,
    cli::{OperatorConfig, PROGRAM},
    run,
};

fn main() -> ExitCode {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    match builder.enable_all().build() {
        Ok(runtime) => runtime.block_on(start()),
        Err(error) => {
            eprintln!("{PROGRAM}: failed to create the event loop: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn start() -> ExitCode {
    let mut args = std::env::args_os().skip(1).peekable();
    if args.peek().is_some_and(|arg| arg == "check-webhook") {
        return check::main(args).await;
    }

    let config = match OperatorConfig::from_args(std::env::args_os()) {
        Ok(config) => config,
        Err(error) => return error.report(PROGRAM),
    };

    let options = telemetry::TelemetryOptions {
        service: PROGRAM,
        version: env!("CARGO_PKG_VERSION"),
        format: config.log.format,
        filter: config.log.filter.clone(),
    };
    daemon::run(&options, run::run(config)).await
}
