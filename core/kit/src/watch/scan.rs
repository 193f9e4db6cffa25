//! Scans a directory, and fingerprints the names, sizes and timestamps of its entries.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::secrets::Fingerprint;

/// The maximum number of entries that are read from each directory.
const MAX_ENTRIES: usize = 4096;

/// A file's device, inode, size, mtime and ctime, or `None` if they cannot be read. Every change to
/// a file alters at least one of them, unless it happens within the same tick of the kernel's
/// clock.
type FileStamp = Option<(u64, u64, u64, (i64, i64), (i64, i64))>;

/// Returns a fingerprint that changes when the directory, its files, its immediate subdirectories
/// or their files change. Symlinks are followed.
pub(super) fn fingerprint(dir: &Path) -> Fingerprint {
    let mut stamps = vec![(dir.to_owned(), file_stamp(dir))];
    for entry in sorted_entries(dir) {
        let children = if entry.is_dir() {
            sorted_entries(&entry)
        } else {
            Vec::new()
        };
        stamps.push((entry.clone(), file_stamp(&entry)));
        stamps.extend(children.into_iter().map(|path| {
            let stamp = file_stamp(&path);
            (path, stamp)
        }));
    }

    Fingerprint::from_content(&stamps)
}

/// Returns the directories to watch: `dir`, its immediate subdirectories, and its parent, where the
/// creation and deletion of `dir` itself are visible.
///
/// Hidden subdirectories are skipped, because the kubelet never changes a directory such as
/// `..2026_01_01_00_00_00.123` after creating it.
pub(super) fn directories_to_watch(dir: &Path) -> BTreeSet<PathBuf> {
    let is_visible_dir = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| !name.as_encoded_bytes().starts_with(b"."))
            && path.is_dir()
    };
    let parent_and_dir = [dir.parent().map(Path::to_owned), Some(dir.to_owned())];

    parent_and_dir
        .into_iter()
        .flatten()
        .filter(|path| path.is_dir())
        .chain(sorted_entries(dir).into_iter().filter(is_visible_dir))
        .collect()
}

/// Returns the sorted entries of a directory, or an empty list if it cannot be read.
fn sorted_entries(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };

    let mut paths: Vec<_> = entries
        .flatten()
        .take(MAX_ENTRIES)
        .map(|entry| entry.path())
        .collect();
    paths.sort_unstable();
    paths
}

fn file_stamp(path: &Path) -> FileStamp {
    let data = fs::metadata(path).ok()?;
    let mtime = (data.mtime(), data.mtime_nsec());
    let ctime = (data.ctime(), data.ctime_nsec());
    Some((data.dev(), data.ino(), data.size(), mtime, ctime))
}
