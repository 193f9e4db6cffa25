//! Copies the `pawl` binary from the sidecar's image to a volume that the pod's other containers
//! mount.

use std::{
    env, fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The `pawl` binary could not be copied.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot copy {} to {}: {source}; pawl.dev/cli (--copy-cli) requires a sidecar image that \
     contains this binary, and a writable volume that no earlier container mounts",
    from.display(),
    to.display()
)]
pub struct CopyError {
    from: PathBuf,
    to: PathBuf,
    source: io::Error,
}

/// Copies the `pawl` binary from the current executable's directory to the file `to`.
pub(crate) fn run(to: &Path) -> Result<(), CopyError> {
    // Without /proc, fall back to /pawl, which is the binary's path in the image.
    let current_exe = env::current_exe().unwrap_or_else(|_| "/".into());
    let from = current_exe.with_file_name("pawl");
    let to = to.to_owned();

    copy(&from, &to).map_err(|source| CopyError { from, to, source })
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    // Keep an existing file. After a restart of the sidecar, other containers have already mounted
    // its inode and may be executing it.
    if to.is_file() {
        return Ok(());
    }

    // Copy to a temporary name and rename, so that a file at `to` is always complete.
    let temp_path = to.with_added_extension("new");
    fs::copy(from, &temp_path)?;
    fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o755))?;
    fs::rename(temp_path, to)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn the_copy_is_complete_executable_by_every_user_and_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("image");
        let to = dir.path().join("pawl");
        fs::write(&from, "first").unwrap();
        fs::write(dir.path().join("pawl.new"), "an interrupted copy").unwrap();

        copy(&from, &to).unwrap();
        let first = fs::metadata(&to).unwrap();
        assert_eq!(first.mode() & 0o777, 0o755);

        fs::write(&from, "second").unwrap();
        copy(&from, &to).unwrap();
        assert_eq!(fs::metadata(&to).unwrap().ino(), first.ino());
        assert_eq!(fs::read_to_string(&to).unwrap(), "first");
    }

    #[test]
    fn a_missing_binary_or_a_directory_at_the_target_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("image");
        let to = dir.path().join("pawl");
        assert!(copy(&from, &to).is_err() && !to.exists());

        // The kubelet creates a directory for a `subPath` that does not exist.
        fs::write(&from, "program").unwrap();
        fs::create_dir(&to).unwrap();
        assert!(copy(&from, &to).is_err());
    }
}
