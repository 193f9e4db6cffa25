//! The common parts of the daemons' command lines.
//!
//! Each flag is a typed field with a value parser. A parser's error has the problem and the remedy,
//! as in "`x` is not a port; use 1 to 65535", and [`parse`] adds the flag and its variable.

use std::{
    error::Error as _,
    ffi::{OsStr, OsString},
    path::PathBuf,
    process::ExitCode,
};

use clap::{
    Args, Command, Parser,
    builder::{PathBufValueParser, Resettable, TypedValueParser},
    error::{ContextKind, ContextValue, ErrorKind},
};
use pawl_lock::invisible::StrayCharacter;

use crate::{
    config::{ConfigError, EX_USAGE, stray_setting_notes},
    telemetry::{LogFilter, LogFormat},
};

/// What an error shows instead of a URL that may have a password.
const HIDDEN_URL: &str = "<URL>";

/// The logging flags.
#[derive(Args, Clone, Debug)]
pub struct LogArgs {
    /// Format of log lines: text or json
    #[arg(
        long = "log-format",
        env = "PAWL_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text",
        value_parser = parse_log_format,
        help_heading = "Operation"
    )]
    pub format: LogFormat,
    /// Level of log lines: error, warn, info, debug, trace, or a list such as info,hyper=debug
    #[arg(
        long = "log-level",
        env = "PAWL_LOG_LEVEL",
        value_name = "FILTER",
        default_value = "info",
        value_parser = parse_log_filter,
        help_heading = "Operation"
    )]
    pub filter: LogFilter,
}

/// Why a daemon exits instead of starting.
#[derive(Debug, thiserror::Error)]
pub enum UsageError {
    /// A setting is invalid.
    #[error(transparent)]
    Setting(#[from] ConfigError),
    /// The command line is malformed, or has `--help` or `--version`.
    #[error(transparent)]
    CommandLine(clap::Error),
}

impl UsageError {
    /// Prints the help or the error message, and returns the code to exit with: 0 for `--help` and
    /// `--version`, and otherwise 64.
    pub fn report(&self, program: &str) -> ExitCode {
        let error = match self {
            Self::Setting(error) => return error.report(program),
            Self::CommandLine(error) => error,
        };

        // Fails only if standard error is closed.
        let _ = error.print();
        if error.use_stderr() {
            eprint!("{}", stray_setting_notes());
            ExitCode::from(EX_USAGE)
        } else {
            ExitCode::SUCCESS
        }
    }
}

/// Parses the command line and the environment. An empty variable is treated as unset, because
/// templates render a missing value as an empty string.
///
/// # Errors
/// Fails for invalid arguments, and for `--help` and `--version`.
pub fn parse<A: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<A, UsageError> {
    let mut command = without_empty_variables(A::command());
    let matches = command.try_get_matches_from_mut(args);
    let parsed = matches.and_then(|matches| A::from_arg_matches(&matches));

    parsed.map_err(|error| match invalid_setting(&command, &error) {
        Some(error) => UsageError::Setting(error),
        None => UsageError::CommandLine(hide_url(error)),
    })
}

/// Rewords the error of a value parser. The message of clap omits the variable, and always quotes
/// the value, which may contain a password.
fn invalid_setting(command: &Command, error: &clap::Error) -> Option<ConfigError> {
    let mut message = match (error.kind(), error.get(ContextKind::ValidValue)) {
        (ErrorKind::ValueValidation, _) => error.source()?.to_string(),
        (ErrorKind::InvalidValue, Some(ContextValue::Strings(valid))) if !valid.is_empty() => {
            format!("use {}", valid.join(" or "))
        }
        _ => return None,
    };
    // An image with a digest has an `@` too, but no scheme.
    if let Some(url) = quoted_url(error, ContextKind::InvalidValue)
        && url.contains("://")
    {
        message = message.replace(&url, HIDDEN_URL);
    }

    let usage = error.get(ContextKind::InvalidArg)?.to_string();
    let arg = command
        .get_arguments()
        .find(|arg| arg.to_string() == usage)?;
    let setting = format!("--{} ({})", arg.get_long()?, arg.get_env()?.display());
    Some(ConfigError::with_message(setting, message))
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
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue] {
        if quoted_url(&error, kind).is_some() {
            error.insert(kind, ContextValue::String(HIDDEN_URL.into()));
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Returns the argument or value that `error` quotes, if it may be a URL with a password.
fn quoted_url(error: &clap::Error, kind: ContextKind) -> Option<String> {
    let text = error.get(kind)?.to_string();
    text.contains(['@', '?']).then_some(text)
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

fn parse_log_format(text: &str) -> Result<LogFormat, &'static str> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("unknown log format; use text or json"),
    }
}

fn parse_log_filter(text: &str) -> Result<LogFilter, String> {
    let remedy = "use error, warn, info, debug or trace, or a list such as info,hyper=debug";
    text.parse().map_err(|error| format!("{error}; {remedy}"))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::config::parse_address;

    #[derive(Parser, Debug)]
    struct Flags {
        #[arg(long, env = "PAWL_LISTEN", value_parser = parse_address)]
        listen: Option<SocketAddr>,
        #[arg(long, env = "PAWL_DEV")]
        dev: bool,
        #[arg(long, env = "PAWL_SWITCH")]
        switch: Option<bool>,
        #[command(flatten)]
        log: LogArgs,
    }

    fn error_for(argument: &str) -> UsageError {
        parse::<Flags>(["pawl-test".into(), argument.into()]).unwrap_err()
    }

    #[test]
    fn an_error_names_the_flag_the_variable_and_the_remedy() {
        let error = error_for("--listen=localhost:4600");
        assert_eq!(
            error.to_string(),
            "--listen (PAWL_LISTEN): `localhost:4600` is not a valid address; use IP:PORT, such as \
             127.0.0.1:4600 or [::1]:4600"
        );
        assert_eq!(error.report("pawl-test"), ExitCode::from(64));
    }

    #[test]
    fn an_invalid_boolean_names_its_variable() {
        assert_eq!(
            error_for("--switch=maybe").to_string(),
            "--switch (PAWL_SWITCH): use true or false"
        );
    }

    #[test]
    fn a_url_in_the_wrong_flag_is_not_quoted() {
        for flag in ["--listen=", "--log-level=", "--dev=", "--switch=", ""] {
            for url in ["redis://:hunter2@cache", "postgres://db?password=hunter2"] {
                let message = error_for(&format!("{flag}{url}")).to_string();
                assert!(!message.contains("hunter2"), "{message}");
            }
        }
    }

    #[test]
    fn a_value_that_cannot_have_a_password_is_quoted() {
        for value in ["pawl@sha256:12", "http://localhost"] {
            let message = error_for(&format!("--listen={value}")).to_string();
            assert!(message.contains(value), "{message}");
        }
    }

    #[test]
    fn only_its_parser_can_quote_a_value() {
        let error = error_for("--log-format=redis://:hunter2@cache");
        assert_eq!(
            error.to_string(),
            "--log-format (PAWL_LOG_FORMAT): unknown log format; use text or json"
        );
    }
}
