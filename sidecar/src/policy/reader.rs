//! Reads the policy directory on a dedicated thread.
//!
//! A file system can hang, especially a network one. In that case only this thread hangs: locks are
//! still served, and the process can still exit. For the same reason, the thread is never joined.

use std::{collections::BTreeMap, io, sync::Arc, thread, time::Duration};

use pawl_kit::{clock::WallTime, watch::DirectoryWatch};
use tokio::{
    runtime::Builder,
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout_at},
};

use super::directory::{PolicyDirectory, PolicyFile};

/// How often the thread signals that it is alive while nothing changes.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(3);
/// If the thread sends nothing for this long, the directory is reported as unreadable.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The contents of the policy directory at one point in time.
pub(super) struct DirectorySnapshot {
    /// The policy files, or an error if the directory could not be listed or the read timed out.
    pub(super) files: io::Result<BTreeMap<String, PolicyFile>>,
    /// See [`PolicyDirectory::restarted_at`].
    pub(super) restarted_at: Option<WallTime>,
    /// Whether [`DirectoryReader::request_read`] triggered this read.
    pub(super) is_requested: bool,
}

/// A handle to the reader thread. Dropping it stops the thread, unless the thread hangs.
#[derive(Debug)]
pub(super) struct DirectoryReader {
    /// A message of `None` only signals that the thread is alive.
    snapshots: mpsc::Receiver<Option<DirectorySnapshot>>,
    read_requests: Arc<Notify>,
    /// The thread is considered hung if it has sent nothing by this instant.
    deadline: Instant,
    is_hung: bool,
}

impl DirectoryReader {
    /// Starts the thread, which reads the directory immediately and then after each change.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub(super) fn start(directory: PolicyDirectory) -> io::Result<Self> {
        let (sender, snapshots) = mpsc::channel(1);
        let read_requests = Arc::<Notify>::default();
        let thread_requests = Arc::clone(&read_requests);

        let runtime = Builder::new_current_thread().enable_time().build()?;
        thread::Builder::new()
            .name("policies".to_owned())
            .spawn(move || runtime.block_on(read_loop(&directory, &sender, &thread_requests)))?;

        Ok(Self {
            snapshots,
            read_requests,
            deadline: Instant::now() + LIVENESS_TIMEOUT,
            is_hung: false,
        })
    }

    /// Tells the thread to read the directory again.
    pub(super) fn request_read(&self) {
        self.read_requests.notify_one();
    }

    /// Waits for the next snapshot. Cancel safe.
    pub(super) async fn next(&mut self) -> DirectorySnapshot {
        loop {
            let message = timeout_at(self.deadline, self.snapshots.recv()).await;
            self.deadline = Instant::now() + LIVENESS_TIMEOUT;
            let was_hung = std::mem::replace(&mut self.is_hung, message.is_err());

            match message {
                Ok(Some(Some(snapshot))) => return snapshot,
                // The thread has recovered. Read again, to clear the timeout that was reported.
                Ok(Some(None)) if was_hung => self.request_read(),
                Ok(Some(None)) => {}
                // The thread has timed out, or has panicked and closed the channel.
                Ok(None) | Err(_) => {
                    let problem = "the file system is not responding";
                    return DirectorySnapshot {
                        files: Err(io::Error::new(io::ErrorKind::TimedOut, problem)),
                        restarted_at: None,
                        is_requested: false,
                    };
                }
            }
        }
    }
}

/// The thread's main loop. Sends a snapshot after each change or request, until the
/// [`DirectoryReader`] is dropped.
async fn read_loop(
    directory: &PolicyDirectory,
    snapshots: &mpsc::Sender<Option<DirectorySnapshot>>,
    read_requests: &Notify,
) {
    // Start watching before the first read, so that no change is missed.
    let mut watch = DirectoryWatch::new(directory.path());
    let mut is_requested = false;

    loop {
        let mut message = Some(DirectorySnapshot {
            files: directory.read(),
            restarted_at: directory.restarted_at(),
            is_requested,
        });

        // Send the snapshot, then only liveness signals until there is a reason to read again.
        is_requested = loop {
            if snapshots.send(message.take()).await.is_err() {
                return;
            }
            tokio::select! {
                () = watch.changed() => break false,
                () = read_requests.notified() => break true,
                () = snapshots.closed() => return,
                () = sleep(LIVENESS_INTERVAL) => {}
            }
        };
    }
}
