//! A temporary directory for a sidecar's policies and credentials, or for the race's SQLite file.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

/// Abandoned directories with this prefix are deleted, so it must not match a name that a user
/// would choose.
const PREFIX: &str = "pawl-demo-sidecar-input-";
/// A directory is never deleted before it reaches this age, because its creator may not have locked
/// it yet.
const MIN_CLEANUP_AGE: Duration = Duration::from_mins(1);

/// A temporary directory that is locked for as long as its process runs, so that a later process
/// can tell which directories were left behind by killed ones. Process ids would not work for this,
/// because containers that share a directory have separate PID namespaces.
#[derive(Debug)]
pub struct ScratchDir {
    dir: TempDir,
    _lock: File,
}

impl ScratchDir {
    /// Creates a directory, after removing any that killed processes left behind.
    pub fn new() -> io::Result<Self> {
        for entry in std::fs::read_dir(std::env::temp_dir())?.flatten() {
            let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX);
            if is_ours && is_abandoned(&entry.path()) {
                // Ignore errors: another process may be removing the directory too, or it may
                // belong to another user.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }

        let dir = TempDir::with_prefix(PREFIX)?;
        let lock = File::open(dir.path())?;
        lock.lock()?;
        Ok(Self { dir, _lock: lock })
    }

    /// Returns the directory's path, which is valid until `self` is dropped.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Returns whether a directory is old enough to delete and no process holds its lock.
fn is_abandoned(dir: &Path) -> bool {
    let age = || dir.metadata().ok()?.modified().ok()?.elapsed().ok();
    age().is_some_and(|age| age > MIN_CLEANUP_AGE)
        && File::open(dir).is_ok_and(|dir| dir.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_unlocked_directories_are_abandoned() {
        let in_use = ScratchDir::new().unwrap();
        let unlocked = TempDir::new().unwrap();

        for dir in [in_use.path(), unlocked.path()] {
            assert!(!is_abandoned(dir), "a new directory is never abandoned");
            let old = std::fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH);
            File::open(dir).unwrap().set_times(old).unwrap();
        }

        assert!(!is_abandoned(in_use.path()));
        assert!(is_abandoned(unlocked.path()));
    }

    #[test]
    fn a_directory_with_a_similar_name_is_not_removed() {
        let chart = TempDir::with_prefix("pawl-demo-0.1.0").unwrap();
        let old = std::fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH);
        File::open(chart.path()).unwrap().set_times(old).unwrap();

        let _scratch_dir = ScratchDir::new().unwrap();

        assert!(chart.path().exists());
    }
}
