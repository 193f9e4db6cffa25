//! Detects changes in a directory of configuration files.
//!
//! It detects the changes that happen in practice: the kubelet swapping its `..data` symlink, a
//! file being renamed over another, an edit in place, files being created or deleted, and the
//! directory itself being deleted and recreated. It watches the directory, its parent and its
//! immediate subdirectories (one per policy under `--secrets`), but nothing deeper.
//!
//! # How it works
//! Events from inotify serve as hints. They are debounced, so that a burst of changes is reported
//! once. A slow poll of names, sizes and timestamps finds the changes that inotify misses when its
//! queue overflows or the file system emits no events. If inotify is not available because the user
//! has run out of instances, the watch relies on polling alone, at a shorter interval.
//!
//! # Caveats
//! A change may be reported even though the contents are the same, so the caller must read and
//! compare them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use notify::{Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::secrets::Fingerprint;

mod scan;

/// The delays and intervals of a [`DirectoryWatch`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchTiming {
    /// A change is reported once no further change has occurred for this long.
    pub debounce: Duration,
    /// The maximum delay of a report while changes keep occurring.
    pub max_delay: Duration,
    /// The polling interval when inotify is available.
    pub poll_interval: Duration,
    /// The polling interval when inotify is not available.
    pub fallback_poll_interval: Duration,
}

impl Default for WatchTiming {
    /// Debounces for 50 ms but at most 1 s, and polls every 10 s, or every 2 s without inotify.
    fn default() -> Self {
        Self {
            debounce: Duration::from_millis(50),
            max_delay: Duration::from_secs(1),
            poll_interval: Duration::from_secs(10),
            fallback_poll_interval: Duration::from_secs(2),
        }
    }
}

/// Watches a directory for changes. The directory need not exist yet.
#[derive(Debug)]
pub struct DirectoryWatch {
    dir: PathBuf,
    timing: WatchTiming,
    /// Notified by the watcher's thread on each relevant inotify event.
    hint: Arc<Notify>,
    /// `None` if inotify is not available.
    watcher: Option<RecommendedWatcher>,
    watched: BTreeSet<PathBuf>,
    /// The directory's fingerprint at the last report, or at the start.
    last_fingerprint: Fingerprint,
    pending: Option<PendingChange>,
    next_poll: Instant,
}

/// A burst of changes that has not been reported yet, with the times of its first and last hint.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    first: Instant,
    last: Instant,
}

impl DirectoryWatch {
    /// Starts watching `dir`. Any change to a file that is read after this call will be reported.
    /// Must be called inside a tokio runtime with time enabled.
    pub fn new(dir: impl AsRef<Path>) -> Self {
        Self::with_timing(dir, WatchTiming::default())
    }

    /// Like [`DirectoryWatch::new`], but with custom delays and intervals.
    pub fn with_timing(dir: impl AsRef<Path>, timing: WatchTiming) -> Self {
        let dir = std::path::absolute(dir.as_ref()).unwrap_or_else(|_| dir.as_ref().to_owned());
        let hint = Arc::new(Notify::new());
        let watcher = create_watcher(dir.clone(), Arc::clone(&hint))
            .inspect_err(|error| {
                tracing::warn!(
                    dir = %dir.display(), %error,
                    "inotify is not available (see /proc/sys/fs/inotify/max_user_instances); polling for changes instead"
                );
            })
            .ok();

        let mut watch = Self {
            last_fingerprint: scan::fingerprint(&dir),
            dir,
            timing,
            hint,
            watcher,
            watched: BTreeSet::new(),
            pending: None,
            next_poll: Instant::now(),
        };
        watch.refresh_watches();

        // Scan again to catch a change between the first scan and the start of the watch.
        if scan::fingerprint(&watch.dir) != watch.last_fingerprint {
            watch.record_hint();
        }

        watch.next_poll = watch.next_poll_after(Instant::now());
        watch
    }

    /// Waits for the next change.
    ///
    /// Cancel safe: if the future is dropped, the next call reports the changes seen so far.
    pub async fn changed(&mut self) {
        loop {
            let due = match self.pending {
                Some(PendingChange { first, last }) => {
                    (last + self.timing.debounce).min(first + self.timing.max_delay)
                }
                None => self.next_poll,
            };
            tokio::select! {
                biased;
                () = sleep_until(due) => {}
                () = self.hint.notified() => {
                    self.record_hint();
                    continue;
                }
            }

            let hinted = self.pending.take().is_some();
            let mut current = scan::fingerprint(&self.dir);
            if hinted || current != self.last_fingerprint {
                // Add the watches before scanning again, so that any change after the scan produces
                // a new hint.
                self.refresh_watches();
                current = scan::fingerprint(&self.dir);
            }

            self.next_poll = self.next_poll_after(Instant::now());
            let differs = std::mem::replace(&mut self.last_fingerprint, current) != current;
            if hinted || differs {
                return;
            }
        }
    }

    /// Starts a pending change, or extends the current one.
    fn record_hint(&mut self) {
        let now = Instant::now();
        let first = self.pending.map_or(now, |pending| pending.first);
        self.pending = Some(PendingChange { first, last: now });
    }

    fn next_poll_after(&self, now: Instant) -> Instant {
        now + if self.watcher.is_some() {
            self.timing.poll_interval
        } else {
            self.timing.fallback_poll_interval
        }
    }

    /// Watches the directories that exist now. All of them are added every time, because a
    /// directory that was deleted and recreated has lost its watch, even if it has the same inode
    /// number. Adding a watch twice has no effect.
    fn refresh_watches(&mut self) {
        let Some(watcher) = &mut self.watcher else {
            return;
        };

        let current_dirs = scan::directories_to_watch(&self.dir);
        for removed in self.watched.difference(&current_dirs) {
            // The kernel removed the watch along with the directory. This only clears the watcher's
            // own record of it.
            let _ = watcher.unwatch(removed);
        }

        self.watched = current_dirs;
        for dir in &self.watched {
            if let Err(error) = watcher.watch(dir, RecursiveMode::NonRecursive) {
                tracing::debug!(dir = %dir.display(), %error, "failed to watch the directory; the next poll will find its changes");
            }
        }
    }
}

/// Creates a watcher that notifies `hint` of every possible change to `dir` or its contents. The
/// watcher has its own thread, which exits when the watcher is dropped.
fn create_watcher(dir: PathBuf, hint: Arc<Notify>) -> notify::Result<RecommendedWatcher> {
    notify::recommended_watcher(move |event: notify::Result<Event>| {
        let is_relevant = event.map_or(true, |event| {
            // Opening or reading a file is not a change. An event without paths means that the
            // queue overflowed.
            !matches!(event.kind, EventKind::Access(_))
                && (event.paths.is_empty() || event.paths.iter().any(|path| path.starts_with(&dir)))
        });
        if is_relevant {
            hint.notify_one();
        }
    })
}

#[cfg(test)]
mod tests;
