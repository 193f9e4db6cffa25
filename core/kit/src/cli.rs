//! The common parts of the daemons' command lines.

use std::{
    ffi::{OsStr, OsString},
    path::PathBuf,
    process::ExitCode,
};

use clap::{
    Args, Command, Parser,
    builder::{PathBufValueParser, Resettable, TypedValueParser},
    error::{ContextKind, ContextValue},
};
use pawl_lock::invisible::StrayCharacter;

use crate::{
    config::{ConfigError, EX_USAGE, SettingName, stray_setting_notes},
    telemetry::{LogFilter, LogFormat},
};

const LOG_FORMAT: SettingName = SettingName::new("--log-format", "PAWL_LOG_FORMAT");
const LOG_LEVEL: SettingName = SettingName::new("--log-level", "PAWL_LOG_LEVEL");

/// The logging flags.
#[derive(Args, Debug)]
pub struct LogArgs {
    /// Format of log lines: text or json
    #[arg(
        long,
        env = "PAWL_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text",
        help_heading = "Operation"
    )]
    log_format: String,
    /// Level of log lines: error, warn, info, debug, trace, or a list such as info,hyper=debug
    #[arg(
        long,
        env = "PAWL_LOG_LEVEL",
        value_name = "FILTER",
        default_value = "info",
        help_heading = "Operation"
    )]
    log_level: String,
}

/// Parses the command line and the environment. An empty variable is treated as unset, because
/// templates render a missing value as an empty string.
///
/// # Errors
/// Prints the help or the error message, and returns the code to exit with: 0 for `--help` and
/// `--version`, and 64 for invalid arguments.
pub fn parse<A: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<A, ExitCode> {
    let matches = without_empty_variables(A::command()).try_get_matches_from(args);
    let parsed = matches.and_then(|matches| A::from_arg_matches(&matches));

    parsed.map_err(hide_url).map_err(|error| {
        // Fails only if standard error is closed.
        let _ = error.print();
        if error.use_stderr() {
            eprint!("{}", stray_setting_notes());
            ExitCode::from(EX_USAGE)
        } else {
            ExitCode::SUCCESS
        }
    })
}

/// Returns the parser of paths. One that ends in an invisible character would silently name another
/// file.
pub fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match StrayCharacter::find(&path.to_string_lossy()) {
        Some(stray) => Err(format!("it {stray}")),
        None => Ok(path),
    })
}

/// Keeps clap from quoting an unexpected URL, which may have a password.
fn hide_url(mut error: clap::Error) -> clap::Error {
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    if argument.is_some_and(|argument| argument.contains(['@', '?'])) {
        error.insert(
            ContextKind::InvalidArg,
            ContextValue::String("<URL>".into()),
        );
        error.remove(ContextKind::Suggested);
    }
    error
}

/// Stops `command` and its subcommands from reading environment variables that are set but empty.
fn without_empty_variables(command: Command) -> Command {
    let is_empty = |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
    command
        .mut_args(|arg| match arg.get_env() {
            Some(name) if is_empty(name) => arg.env(Resettable::Reset),
            _ => arg,
        })
        .mut_subcommands(without_empty_variables)
}

impl LogArgs {
    /// Validates and parses both flags.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for the first flag that is invalid.
    pub fn validate(&self) -> Result<(LogFormat, LogFilter), ConfigError> {
        let format = match self.log_format.as_str() {
            "text" => LogFormat::Text,
            "json" => LogFormat::Json,
            _ => {
                return Err(ConfigError::new(
                    LOG_FORMAT,
                    "unknown log format",
                    "use text or json",
                ));
            }
        };

        let filter = self.log_level.parse().map_err(|error: String| {
            let remedy =
                "use error, warn, info, debug or trace, or a list such as info,hyper=debug";
            ConfigError::new(LOG_LEVEL, error, remedy)
        })?;

        Ok((format, filter))
    }
}
