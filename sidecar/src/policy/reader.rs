//! Reads the policy directory on a dedicated thread.
//!
//! A file system can hang, especially a network one. In that case only this thread hangs: locks are
//! still served, and the process can still exit. For the same reason, the thread is never joined.

use std::{collections::BTreeMap, io, sync::Arc, thread, time::Duration};

use pawl_kit::{clock::WallTime, watch::Watch};
use tokio::{
    runtime::Builder,
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout_at},
};

use super::directory::{Directory, PolicyFile};

/// How often the thread signals that it is alive while nothing changes.
const BEAT: Duration = Duration::from_secs(3);
/// If the thread sends nothing for this long, the directory is reported as unreadable.
const PATIENCE: Duration = Duration::from_secs(10);

/// The contents of the policy directory at one point in time.
pub(super) struct Reading {
    /// The policy files, or an error if the directory could not be listed or the read timed out.
    pub(super) files: io::Result<BTreeMap<String, PolicyFile>>,
    /// See [`PolicyDirectory::restarted_at`].
    pub(super) restarted: Option<WallTime>,
    /// Whether [`DirectoryReader::request_read`] triggered this read.
    pub(super) is_asked: bool,
}

/// A handle to the reader thread. Dropping it stops the thread, unless the thread hangs.
#[derive(Debug)]
pub(super) struct Reader {
    /// A message of `None` only signals that the thread is alive.
    readings: mpsc::Receiver<Option<Reading>>,
    asked: Arc<Notify>,
    /// The thread is considered hung if it has sent nothing by this instant.
    until: Instant,
    is_silent: bool,
}

impl Reader {
    /// Starts the thread, which reads the directory immediately and then after each change.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub(super) fn start(directory: Directory) -> io::Result<Self> {
        let (sender, readings) = mpsc::channel(1);
        let asked = Arc::<Notify>::default();
        let notified = Arc::clone(&asked);

        let runtime = Builder::new_current_thread().enable_time().build()?;
        thread::Builder::new()
            .name("policies".to_owned())
            .spawn(move || runtime.block_on(run(&directory, &sender, &notified)))?;

        Ok(Self {
            readings,
            asked,
            until: Instant::now() + PATIENCE,
            is_silent: false,
        })
    }

    /// Tells the thread to read the directory again.
    pub(super) fn ask(&self) {
        self.asked.notify_one();
    }

    /// Waits for the next snapshot. Cancel safe.
    pub(super) async fn next(&mut self) -> Reading {
        loop {
            let message = timeout_at(self.until, self.readings.recv()).await;
            self.until = Instant::now() + PATIENCE;
            let was_silent = std::mem::replace(&mut self.is_silent, message.is_err());

            match message {
                Ok(Some(Some(reading))) => return reading,
                // The thread has recovered. Read again, to clear the timeout that was reported.
                Ok(Some(None)) if was_silent => self.ask(),
                Ok(Some(None)) => {}
                // The channel is closed only if the thread panicked.
                Ok(None) | Err(_) => {
                    let problem = "its file system does not answer";
                    return Reading {
                        files: Err(io::Error::new(io::ErrorKind::TimedOut, problem)),
                        restarted: None,
                        is_asked: false,
                    };
                }
            }
        }
    }
}

/// The thread's main loop. Sends a snapshot after each change or request, until the
/// [`DirectoryReader`] is dropped.
async fn run(directory: &Directory, readings: &mpsc::Sender<Option<Reading>>, asked: &Notify) {
    // Start watching before the first read, so that no change is missed.
    let mut watch = Watch::new(directory.path());
    let mut is_asked = false;

    loop {
        let mut message = Some(Reading {
            files: directory.read(),
            restarted: directory.restarted(),
            is_asked,
        });

        // Send the snapshot, then only liveness signals until there is a reason to read again.
        is_asked = loop {
            if readings.send(message.take()).await.is_err() {
                return;
            }
            tokio::select! {
                () = watch.changed() => break false,
                () = asked.notified() => break true,
                () = readings.closed() => return,
                () = sleep(BEAT) => {}
            }
        };
    }
}
