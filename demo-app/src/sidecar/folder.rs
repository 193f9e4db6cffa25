//! A folder for the input of a sidecar: its policies and credentials.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

/// Old folders with this prefix are deleted, so it must not match a name that a user would choose.
const PREFIX: &str = "pawl-demo-sidecar-input-";
/// A newer folder may not be locked yet.
const YOUNG: Duration = Duration::from_mins(1);

/// A temporary folder. It is locked while its process runs, so that later processes can remove the folders of killed
/// ones. Process ids would not be sufficient, because containers that share a folder have separate ones.
#[derive(Debug)]
pub struct Folder {
    dir: TempDir,
    _lock: File,
}

impl Folder {
    /// Creates a folder, and removes those of killed processes.
    pub fn new() -> io::Result<Self> {
        for entry in std::fs::read_dir(std::env::temp_dir())?.flatten() {
            let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX);
            if is_ours && is_abandoned(&entry.path()) {
                // Another process may remove it too, or it belongs to another user.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
        let dir = TempDir::with_prefix(PREFIX)?;
        let lock = File::open(dir.path())?;
        lock.lock()?;
        Ok(Self { dir, _lock: lock })
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

fn is_abandoned(folder: &Path) -> bool {
    let age = || folder.metadata().ok()?.modified().ok()?.elapsed().ok();
    age().is_some_and(|age| age > YOUNG)
        && File::open(folder).is_ok_and(|folder| folder.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_folder_of_an_ended_process_is_abandoned() {
        let (used, left) = (Folder::new().unwrap(), TempDir::new().unwrap());
        for folder in [used.path(), left.path()] {
            assert!(!is_abandoned(folder), "it is young");
            let old = std::fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH);
            File::open(folder).unwrap().set_times(old).unwrap();
        }
        assert!(!is_abandoned(used.path()));
        assert!(is_abandoned(left.path()));
    }

    #[test]
    fn an_unpacked_chart_is_not_removed() {
        let chart = TempDir::with_prefix("pawl-demo-0.1.0").unwrap();
        let old = std::fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH);
        File::open(chart.path()).unwrap().set_times(old).unwrap();

        let _folder = Folder::new().unwrap();

        assert!(chart.path().exists());
    }
}
