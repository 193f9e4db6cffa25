//! Tests of the ways in which files change in practice. They run on a real file system, both with
//! inotify and with polling alone.

use std::fs;
use std::os::unix::fs::symlink;

use tempfile::TempDir;

use super::*;

/// Long enough for a busy machine, but far shorter than the poll interval of [`INOTIFY_TIMING`], so
/// that a test of inotify cannot pass by polling.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

const INOTIFY_TIMING: WatchTiming = WatchTiming {
    debounce: Duration::from_millis(50),
    max_delay: Duration::from_secs(1),
    poll_interval: Duration::from_hours(1),
    fallback_poll_interval: Duration::from_hours(1),
};

const POLLING_TIMING: WatchTiming = WatchTiming {
    fallback_poll_interval: Duration::from_millis(20),
    ..INOTIFY_TIMING
};

/// How a watch learns of changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WatchMode {
    Inotify,
    Polling,
}

/// A watched directory, standing in for `/etc/pawl/policies`, inside a temporary directory.
struct WatchFixture {
    root: TempDir,
    watch: DirectoryWatch,
}

impl WatchFixture {
    fn new(prepare: impl FnOnce(&Path), mode: WatchMode) -> Self {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("policies");
        prepare(&dir);

        let timing = match mode {
            WatchMode::Inotify => INOTIFY_TIMING,
            WatchMode::Polling => POLLING_TIMING,
        };
        let mut watch = DirectoryWatch::with_timing(&dir, timing);
        assert!(watch.watcher.is_some());
        if mode == WatchMode::Polling {
            watch.watcher = None;
            watch.next_poll = Instant::now();
        }

        Self { root, watch }
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("policies")
    }

    async fn is_reported(&mut self) -> bool {
        tokio::time::timeout(REPORT_TIMEOUT, self.watch.changed())
            .await
            .is_ok()
    }

    async fn is_reported_within(&mut self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.watch.changed())
            .await
            .is_ok()
    }
}

/// Asserts that `change` is reported, both with and without inotify.
async fn assert_detected(what: &str, prepare: impl Fn(&Path), change: impl Fn(&Path)) {
    for mode in [WatchMode::Inotify, WatchMode::Polling] {
        let mut fixture = WatchFixture::new(&prepare, mode);
        assert!(
            !fixture.is_reported_within(Duration::from_millis(100)).await,
            "{what}: reported before it happened"
        );

        change(&fixture.dir());
        assert!(
            fixture.is_reported().await,
            "{what}: not reported, {mode:?}"
        );
    }
}

fn create_plain_dir(dir: &Path) {
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("a.yaml"), "one").unwrap();
}

/// Mimics the kubelet's atomic writer (`pkg/volume/util/atomic_writer.go`): creates a new directory
/// and a new symlink next to the old ones, renames the new link over the old link, and deletes the
/// old directory.
fn kubelet_write(dir: &Path, stamp: &str, content: &str) {
    let new = dir.join(format!("..2026_01_01_00_00_{stamp}"));
    let old = fs::read_link(dir.join("..data")).ok();
    fs::create_dir(&new).unwrap();
    fs::write(new.join("a.yaml"), content).unwrap();

    symlink(new.file_name().unwrap(), dir.join("..data_tmp")).unwrap();
    fs::rename(dir.join("..data_tmp"), dir.join("..data")).unwrap();
    if !dir.join("a.yaml").is_symlink() {
        symlink("..data/a.yaml", dir.join("a.yaml")).unwrap();
    }
    if let Some(old) = old {
        fs::remove_dir_all(dir.join(old)).unwrap();
    }
}

fn create_kubelet_mount(dir: &Path) {
    fs::create_dir(dir).unwrap();
    kubelet_write(dir, "00.1", "one");
}

#[tokio::test]
async fn the_kubelets_swap_is_detected() {
    assert_detected("swap", create_kubelet_mount, |dir| {
        kubelet_write(dir, "01.2", "two");
        assert_eq!(fs::read_to_string(dir.join("a.yaml")).unwrap(), "two");
    })
    .await;
}

#[tokio::test]
async fn the_kubelets_swap_of_one_policys_secrets_is_detected() {
    let prepare = |dir: &Path| {
        fs::create_dir(dir).unwrap();
        create_kubelet_mount(&dir.join("payments"));
    };
    assert_detected("secret swap", prepare, |dir| {
        kubelet_write(&dir.join("payments"), "01.2", "two");
    })
    .await;
}

#[tokio::test]
async fn an_atomic_rename_is_detected() {
    assert_detected("rename", create_plain_dir, |dir| {
        let outside = dir.with_file_name("new");
        fs::write(&outside, "two").unwrap();
        fs::rename(outside, dir.join("a.yaml")).unwrap();
    })
    .await;
}

#[tokio::test]
async fn an_edit_in_place_is_detected() {
    assert_detected("edit", create_plain_dir, |dir| {
        fs::write(dir.join("a.yaml"), "two").unwrap();
    })
    .await;
}

#[tokio::test]
async fn created_and_deleted_files_are_detected() {
    assert_detected("new file", create_plain_dir, |dir| {
        fs::write(dir.join("b.yaml"), "two").unwrap();
    })
    .await;
    assert_detected("file gone", create_plain_dir, |dir| {
        fs::remove_file(dir.join("a.yaml")).unwrap();
    })
    .await;
    assert_detected("file in a new directory", create_plain_dir, |dir| {
        fs::create_dir(dir.join("orders")).unwrap();
        fs::write(dir.join("orders/password"), "x").unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_directory_that_is_created_later_is_detected() {
    assert_detected("late directory", |_| {}, create_plain_dir).await;
}

#[tokio::test]
async fn a_directory_that_is_deleted_and_created_again_stays_watched() {
    for mode in [WatchMode::Inotify, WatchMode::Polling] {
        let mut fixture = WatchFixture::new(create_plain_dir, mode);
        for round in 0..3 {
            fs::remove_dir_all(fixture.dir()).unwrap();
            assert!(
                fixture.is_reported().await,
                "removed, round {round}, {mode:?}"
            );

            create_plain_dir(&fixture.dir());
            assert!(
                fixture.is_reported().await,
                "recreated, round {round}, {mode:?}"
            );

            fs::write(fixture.dir().join("a.yaml"), "two").unwrap();
            assert!(
                fixture.is_reported().await,
                "edited, round {round}, {mode:?}"
            );

            // Delete and recreate the directory within one debounce period. It may get the same
            // inode number.
            fs::remove_dir_all(fixture.dir()).unwrap();
            create_plain_dir(&fixture.dir());
            assert!(
                fixture.is_reported().await,
                "replaced, round {round}, {mode:?}"
            );

            fs::write(fixture.dir().join("a.yaml"), "three").unwrap();
            assert!(
                fixture.is_reported().await,
                "edited after that, round {round}, {mode:?}"
            );
        }
    }
}

#[tokio::test]
async fn swapping_a_symlink_to_the_directory_is_detected() {
    let prepare = |dir: &Path| {
        create_plain_dir(&dir.with_file_name("one"));
        create_plain_dir(&dir.with_file_name("two"));
        symlink("one", dir).unwrap();
    };
    assert_detected("link", prepare, |dir| {
        symlink("two", dir.with_file_name("tmp")).unwrap();
        fs::rename(dir.with_file_name("tmp"), dir).unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_later_subdirectory_is_watched_too() {
    let mut fixture = WatchFixture::new(create_plain_dir, WatchMode::Inotify);
    fs::create_dir(fixture.dir().join("orders")).unwrap();
    assert!(fixture.is_reported().await);

    fs::write(fixture.dir().join("orders/password"), "x").unwrap();
    assert!(
        fixture.is_reported().await,
        "a file in the new subdirectory is reported"
    );
}

#[tokio::test]
async fn reading_and_changes_beside_the_directory_are_ignored() {
    let mut fixture = WatchFixture::new(create_plain_dir, WatchMode::Inotify);
    fs::read(fixture.dir().join("a.yaml")).unwrap();
    fs::write(fixture.root.path().join("neighbour"), "x").unwrap();
    assert!(!fixture.is_reported_within(Duration::from_millis(200)).await);
}

#[tokio::test]
async fn a_burst_is_reported_once_and_within_the_maximum_delay() {
    let mut fixture = WatchFixture::new(create_plain_dir, WatchMode::Inotify);
    // The debounce must be longer than any gap between the writes below on a busy machine.
    fixture.watch.timing.debounce = Duration::from_millis(400);

    for n in 0..20 {
        fs::write(fixture.dir().join(format!("{n}.yaml")), "x").unwrap();
    }
    assert!(fixture.is_reported().await);
    assert!(
        !fixture.is_reported_within(Duration::from_millis(800)).await,
        "reported once"
    );

    // Changes that never stop are reported after the maximum delay.
    let file = fixture.dir().join("a.yaml");
    let keep_writing = async {
        loop {
            fs::write(&file, "x").unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let start = Instant::now();
    tokio::select! {
        is_reported = fixture.is_reported() => assert!(is_reported, "not reported while changes continue"),
        () = keep_writing => {}
    }
    let elapsed = start.elapsed();
    assert!(
        elapsed >= INOTIFY_TIMING.max_delay && elapsed < INOTIFY_TIMING.max_delay * 4,
        "{elapsed:?}"
    );
}

#[tokio::test]
async fn a_cancelled_call_does_not_lose_a_change() {
    let mut fixture = WatchFixture::new(create_plain_dir, WatchMode::Inotify);
    fs::write(fixture.dir().join("a.yaml"), "two").unwrap();
    for _ in 0..20 {
        // The timeout is shorter than the debounce, so the call that receives the hint is dropped
        // before it can report the change.
        if fixture.is_reported_within(Duration::from_millis(20)).await {
            return;
        }
    }
    panic!("no call reported the change");
}
