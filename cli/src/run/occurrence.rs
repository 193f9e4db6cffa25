//! Names the occurrence of a run, for `--once-per` and `--once-for`.

use std::{env, fs, io::ErrorKind, path::PathBuf, time::Duration};

use jiff::{SignedDuration, tz::TimeZone};
use pawl_lock::{Occurrence, invisible::StrayCharacter};

use crate::{clock, error::CliError, sidecar::unless_empty};

const SYSTEM_ZONE_FILE: &str = "/etc/localtime";
const DEFAULT_ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";

/// How early a period begins, so that a job counts for the period that it was scheduled for,
/// although its scheduler's clock is ahead.
const EARLY_START: SignedDuration = SignedDuration::from_secs(10);

/// The value of `--once-per`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Period {
    Minute,
    Hour,
    Day,
    Week,
    Month,
}

impl Period {
    /// Returns the shortest time for which a success is remembered. One period would not suffice,
    /// because the period ends later on a host whose clock is behind.
    pub(super) fn min_keep(self) -> Duration {
        let period = match self {
            Self::Minute => Duration::from_mins(1),
            Self::Hour => Duration::from_hours(1),
            Self::Day => Duration::from_hours(24),
            Self::Week => Duration::from_hours(7 * 24),
            Self::Month => Duration::from_hours(31 * 24),
        };
        2 * period
    }

    /// Returns the name of the period that contains the present.
    pub(super) fn current(self) -> Result<Occurrence, CliError> {
        // Local hours repeat when summer time ends, so minutes and hours are named in UTC. The
        // longer periods follow the local date, as cron does. In UTC, two local midnights can fall
        // on one date.
        let (zone, format) = match self {
            Self::Minute => (TimeZone::UTC, "%Y-%m-%dT%H:%MZ"),
            Self::Hour => (TimeZone::UTC, "%Y-%m-%dT%HZ"),
            Self::Day => (local_time_zone()?, "%Y-%m-%d"),
            Self::Week => (local_time_zone()?, "%G-W%V"),
            Self::Month => (local_time_zone()?, "%Y-%m"),
        };

        let now = match self {
            Self::Minute => clock::wall_time(),
            _ => clock::wall_time() + EARLY_START,
        };
        let name = now.to_zoned(zone).strftime(format);
        Ok(Occurrence::try_new(&name.to_string()).expect("a date is short and printable"))
    }
}

/// Parses the value of `--once-for`. A variable that is empty or was not expanded would give all
/// runs the same name, and all but the first would be skipped.
pub(super) fn parse_name(name: &str) -> Result<Occurrence, String> {
    if name.trim().is_empty() {
        return Err("it is empty; check for an unset variable".into());
    } else if let Some(stray) = StrayCharacter::find(name) {
        return Err(format!("it {stray}; remove that"));
    } else if name.contains('$') {
        return Err(
            "it contains `$`, so a variable was not expanded; Kubernetes expands only \
                    $(NAME), and only if NAME is in the container's env"
                .into(),
        );
    }

    Occurrence::try_new(name).map_err(|error| error.to_string())
}

/// Loads the time zone from the same sources as the C library, so that `pawl` agrees with a cron
/// daemon next to it. But where that library silently falls back to UTC, this fails.
fn local_time_zone() -> Result<TimeZone, CliError> {
    let variable = |name| unless_empty(name).and_then(env::var_os);
    let Some(tz) = variable("TZ") else {
        return system_time_zone();
    };
    let tz = tz.to_string_lossy();
    let name = tz.strip_prefix(':').unwrap_or(&tz);

    // Joining an absolute path replaces the directory.
    let directory = variable("TZDIR").unwrap_or_else(|| DEFAULT_ZONE_DIRECTORY.into());
    let path = PathBuf::from(directory).join(name);
    let zone = match fs::read(&path) {
        Ok(data) => TimeZone::tzif(name, &data).map_err(|error| error.to_string()),
        Err(_) if matches!(name, "UTC" | "Etc/UTC") => Ok(TimeZone::UTC),
        Err(error) => TimeZone::posix(name).map_err(|_| error.to_string()),
    };

    zone.map_err(|error| {
        CliError::Usage(format!(
            "--once-per: cannot load the time zone TZ={tz} from {}: {error}; install tzdata, or \
             set TZ to a POSIX rule such as GMT0BST,M3.5.0/1,M10.5.0",
            path.display()
        ))
    })
}

/// Loads the system's time zone. An image without one is in UTC.
fn system_time_zone() -> Result<TimeZone, CliError> {
    let zone = match fs::read(SYSTEM_ZONE_FILE) {
        Ok(data) => TimeZone::tzif("Local", &data).map_err(|error| error.to_string()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(TimeZone::UTC),
        Err(error) => Err(error.to_string()),
    };

    zone.map_err(|error| {
        CliError::Usage(format!(
            "--once-per: cannot load the time zone from {SYSTEM_ZONE_FILE}: {error}; set TZ"
        ))
    })
}
