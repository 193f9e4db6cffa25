//! The installed Postgres package: its binaries, and the user that they run as.

use std::{
    fs,
    os::unix::fs::chown,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use rustix::process::getuid;
use tempfile::TempDir;

/// The command that installs missing programs.
const INSTALL_COMMAND: &str = "apt-get install postgresql postgresql-client";

/// The directory of the newest installed version, `/usr/lib/postgresql/<version>`.
///
/// # Panics
/// If the package is missing.
pub fn install_dir() -> &'static Path {
    let bin = bin_dir();
    bin.parent().unwrap_or(bin)
}

/// The `bin` directory of the newest installed version.
pub(super) fn bin_dir() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();

    FOUND.get_or_init(|| {
        let versions = fs::read_dir("/usr/lib/postgresql")
            .into_iter()
            .flatten()
            .flatten();
        versions
            .filter_map(|entry| {
                let version: u32 = entry.file_name().to_str()?.parse().ok()?;
                let bin = entry.path().join("bin");
                bin.join("initdb").exists().then_some((version, bin))
            })
            .max()
            .map_or_else(
                || panic_missing("postgres", &"it is not in /usr/lib/postgresql"),
                |(_, bin)| bin,
            )
    })
}

pub(super) fn server_program() -> &'static str {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    path_str(FOUND.get_or_init(|| bin_dir().join("postgres")))
}

/// Builds a command that runs as the server's user.
pub(super) fn as_server_user(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    if server_user().is_some() {
        command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]);
    }
    command.arg("--").arg(program).current_dir("/");
    command
}

/// Creates a temporary directory that the server's user can write to.
///
/// Also removes the directories left behind by test processes that no longer exist.
pub(in crate::server) fn create_temp_dir() -> TempDir {
    const PREFIX: &str = "pawl-e2e-postgres-";

    for entry in fs::read_dir(std::env::temp_dir())
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| {
            let (process, _) = name.strip_prefix(PREFIX)?.split_once('.')?;
            process.parse::<u32>().ok()
        });
        if owner.is_some_and(|owner| !Path::new(&format!("/proc/{owner}")).exists()) {
            // Another test process may remove it at the same time.
            drop(fs::remove_dir_all(entry.path()));
        }
    }

    let dir = tempfile::Builder::new()
        .prefix(&format!("{PREFIX}{}.", std::process::id()))
        .tempdir()
        .expect("the directory can be created");
    if let Some((user, group)) = server_user() {
        chown(dir.path(), Some(user), Some(group)).expect("root can change a directory's owner");
    }
    dir
}

pub(super) fn panic_missing(program: &str, reason: &dyn std::fmt::Display) -> ! {
    panic!("{program} cannot be run ({reason}): install it with `{INSTALL_COMMAND}`");
}

pub(in crate::server) fn path_str(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

/// The uid and gid of `postgres` if this process is root, because the servers refuse to run as
/// root. Otherwise `None`.
pub(in crate::server) fn server_user() -> Option<(u32, u32)> {
    static FOUND: OnceLock<Option<(u32, u32)>> = OnceLock::new();

    *FOUND.get_or_init(|| {
        if !getuid().is_root() {
            return None;
        }

        let users = fs::read_to_string("/etc/passwd").expect("/etc/passwd can be read");
        let line = users.lines().find(|line| line.starts_with("postgres:"));
        // The fields of a line are the name, the password, the uid and the gid.
        let mut fields = line
            .unwrap_or_else(|| panic_missing("postgres", &"there is no user postgres"))
            .split(':')
            .skip(2)
            .map(|id| id.parse().expect("an id is a number"));
        fields.next().zip(fields.next())
    })
}

/// Builds a command for a client program that does not inherit the caller's host, user or database.
pub(super) fn client_command(program: &str) -> Command {
    let mut command = Command::new(program);
    command
        .env_remove("PGHOST")
        .env_remove("PGUSER")
        .env_remove("PGDATABASE");
    command
}

pub(super) fn run(command: &mut Command) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic_missing("setpriv", &error));
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Lists the ids of a process's children.
pub(super) fn child_pids(parent_pid: i32) -> Vec<i32> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|entry| {
            let process: i32 = entry.file_name().to_str()?.parse().ok()?;
            let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
            // The name in parentheses is followed by the state and the parent's id.
            let (_, after_name) = stat.rsplit_once(')')?;
            let parent: i32 = after_name.split_whitespace().nth(1)?.parse().ok()?;
            (parent == parent_pid).then_some(process)
        })
        .collect()
}
