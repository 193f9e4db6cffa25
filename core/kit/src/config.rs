//! Parsers for settings, and configuration errors that name the setting and say how to fix it.
//!
//! A daemon parses its whole configuration before it opens or starts anything. On a [`ConfigError`]
//! it prints the error and exits with code 64 (`EX_USAGE` in `sysexits.h`).

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::str::FromStr;

/// The exit code for invalid configuration: `EX_USAGE` in `sysexits.h`.
pub const EX_USAGE: u8 = 64;

/// The maximum length of an identity in bytes, which is the limit for DNS names.
const MAX_IDENTITY_BYTES: usize = 253;

/// The flag and the environment variable of a setting, displayed as `--listen (PAWL_LISTEN)`. Only
/// checks that no value parser can make need one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SettingName {
    /// The flag, including its dashes, or `None` if the setting has only an environment variable.
    pub flag: Option<&'static str>,
    /// The name of the environment variable.
    pub env: &'static str,
}

impl SettingName {
    /// Names a setting that has a flag and an environment variable.
    pub const fn new(flag: &'static str, env: &'static str) -> Self {
        Self {
            flag: Some(flag),
            env,
        }
    }

    /// Names a setting that has only an environment variable.
    pub const fn env(env: &'static str) -> Self {
        Self { flag: None, env }
    }
}

impl fmt::Display for SettingName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.flag {
            Some(flag) => write!(f, "{flag} ({})", self.env),
            None => f.write_str(self.env),
        }
    }
}

/// An invalid setting, with the problem and the remedy. It must not quote a setting that may
/// contain a password.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{setting}: {message}")]
pub struct ConfigError {
    setting: String,
    message: String,
}

impl ConfigError {
    /// Creates an error. `problem` and `remedy` are clauses without a full stop, such as "`x` is
    /// not a port" and "give 1 to 65535".
    pub fn new(
        setting: SettingName,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self::with_message(setting, format!("{}; {}", problem.into(), remedy.into()))
    }

    /// Creates an error from that of a value parser, which has both the problem and the remedy.
    pub fn with_message(setting: impl fmt::Display, message: impl fmt::Display) -> Self {
        Self {
            setting: setting.to_string(),
            message: message.to_string(),
        }
    }

    /// Prints the error to standard error and returns exit code 64 for `main`.
    pub fn report(&self, program: &str) -> ExitCode {
        let notes = stray_setting_notes();
        eprintln!("{program}: {self}\n{notes}Try '{program} --help' for all settings.");
        ExitCode::from(EX_USAGE)
    }
}

/// Names the settings of this process that start or end with an invisible character.
pub fn stray_setting_notes() -> String {
    pawl_lock::invisible::stray_setting_notes(std::env::args_os(), std::env::vars_os())
}

/// Parses an IP address and a port, such as `127.0.0.1:4600` or `[::1]:4600`. Host names are
/// rejected, because a daemon must be able to listen without a resolver. With port 0 the system
/// chooses a port.
pub fn parse_address(text: &str) -> Result<SocketAddr, String> {
    text.trim().parse().map_err(|_| {
        format!(
            "`{}` is not a valid address; use IP:PORT, such as 127.0.0.1:4600 or [::1]:4600",
            escape_for_message(text)
        )
    })
}

/// Parses an integer and checks that it is within `range`.
pub fn parse_number<T>(text: &str, range: RangeInclusive<T>) -> Result<T, String>
where
    T: FromStr + PartialOrd + fmt::Display,
{
    match text.trim().parse() {
        Ok(value) if range.contains(&value) => Ok(value),
        _ => Err(format!(
            "`{}` is not a number in the allowed range; use a value from {} to {}",
            escape_for_message(text),
            range.start(),
            range.end()
        )),
    }
}

/// Determines the name of this process, which is the default owner of its locks.
///
/// The name is the first non-empty value among `configured`, `POD_NAME`, `HOSTNAME` and the host
/// name. It must be 1 to 253 bytes of printable ASCII without spaces.
///
/// # Errors
/// Fails if that value is invalid, or if all of them are unset or empty.
pub fn resolve_identity(
    setting: SettingName,
    configured: Option<&str>,
) -> Result<String, ConfigError> {
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();

    first_identity([
        (setting, configured.map(str::to_owned)),
        (SettingName::env("POD_NAME"), std::env::var("POD_NAME").ok()),
        (SettingName::env("HOSTNAME"), std::env::var("HOSTNAME").ok()),
        (setting, Some(host)),
    ])
    .unwrap_or_else(|| {
        Err(ConfigError::new(
            setting,
            "cannot determine the host name",
            "set a name explicitly",
        ))
    })
}

/// Validates the first non-empty name in `sources`. Returns `None` if there is none.
fn first_identity<const N: usize>(
    sources: [(SettingName, Option<String>); N],
) -> Option<Result<String, ConfigError>> {
    let (setting, name) = sources
        .into_iter()
        .find_map(|(setting, name)| Some((setting, name.filter(|name| !name.is_empty())?)))?;

    let is_valid =
        name.len() <= MAX_IDENTITY_BYTES && name.bytes().all(|byte| byte.is_ascii_graphic());
    Some(if is_valid {
        Ok(name)
    } else {
        let problem = format!("`{}` is not a valid identity", escape_for_message(&name));
        Err(ConfigError::new(
            setting,
            problem,
            "use 1 to 253 printable ASCII characters without spaces",
        ))
    })
}

/// Truncates and escapes a value so that an error message stays on one short line.
fn escape_for_message(text: &str) -> String {
    text.chars().take(64).flat_map(char::escape_debug).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LISTEN: SettingName = SettingName::new("--listen", "PAWL_LISTEN");

    #[test]
    fn addresses_need_an_ip_and_a_port() {
        assert_eq!(parse_address(" 127.0.0.1:0 ").unwrap().port(), 0);
        assert!(parse_address("[::1]:4600").unwrap().is_ipv6());
        for bad in [
            "",
            ":4600",
            "4600",
            "127.0.0.1",
            "::1:4600:",
            "127.0.0.1:65536",
            "127.0.0.1:-1",
        ] {
            assert!(parse_address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_first_name_that_is_set_is_the_identity() {
        const POD: SettingName = SettingName::env("POD_NAME");
        let resolve = |given: Option<&str>, pod: Option<&str>| {
            first_identity([
                (LISTEN, given.map(str::to_owned)),
                (POD, pod.map(str::to_owned)),
            ])
        };

        assert_eq!(resolve(Some("a"), Some("b")), Some(Ok("a".to_owned())));
        assert_eq!(resolve(Some(""), Some("b")), Some(Ok("b".to_owned())));
        assert_eq!(resolve(None, None), None);
        for bad in ["a b", "a\nb", "ü", &"x".repeat(254)] {
            assert_eq!(
                resolve(None, Some(bad)).unwrap().unwrap_err().setting,
                POD.env
            );
        }

        assert_eq!(resolve_identity(LISTEN, Some("me")), Ok("me".to_owned()));
        assert!(
            resolve_identity(LISTEN, None).is_ok(),
            "this host has a name"
        );
    }

    proptest! {
        #[test]
        fn numbers_outside_of_their_range_are_refused(value in any::<i64>(), low in -100_i64..0, high in 0_i64..100) {
            let parsed = parse_number(&value.to_string(), low..=high);
            prop_assert_eq!(parsed.ok(), (low..=high).contains(&value).then_some(value));
        }

        #[test]
        fn any_text_stays_on_one_short_line(text in "(?s).{0,300}") {
            if let Err(line) = parse_number(&text, 0..=9) {
                prop_assert!(!line.contains('\n') && line.len() < 1000);
            }
        }
    }
}
