//! Reads the directory of policies on a thread of its own.
//!
//! A file system can hang, such as one on the network. Then only this thread hangs: locks are served, and the process can
//! end. That is why nothing waits for the end of the thread.

use std::{collections::BTreeMap, io, sync::Arc, thread, time::Duration};

use pawl_kit::{clock::WallTime, watch::Watch};
use tokio::{
    runtime::Builder,
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout_at},
};

use super::directory::{Directory, PolicyFile};

/// The longest silence of the thread while nothing changes.
const BEAT: Duration = Duration::from_secs(3);
/// After this silence the directory counts as unreadable.
const PATIENCE: Duration = Duration::from_secs(10);

/// The files of the directory after a change.
pub(super) struct Reading {
    /// An error if the directory cannot be listed, or does not answer in time.
    pub(super) files: io::Result<BTreeMap<String, PolicyFile>>,
    /// See [`Directory::restarted`].
    pub(super) restarted: Option<WallTime>,
    /// Whether it was made for [`Reader::ask`].
    pub(super) is_asked: bool,
}

/// The thread's owner. The thread ends after it is dropped, unless it hangs.
#[derive(Debug)]
pub(super) struct Reader {
    /// `None` is a sign of life.
    readings: mpsc::Receiver<Option<Reading>>,
    asked: Arc<Notify>,
    /// When the thread counts as hanging.
    until: Instant,
    is_silent: bool,
}

impl Reader {
    /// Starts the thread, which reads the directory at once and after each change.
    ///
    /// # Errors
    /// If the system cannot create a thread.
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

    /// Has the directory read again.
    pub(super) fn ask(&self) {
        self.asked.notify_one();
    }

    /// The next reading. Cancel safe.
    pub(super) async fn next(&mut self) -> Reading {
        loop {
            let message = timeout_at(self.until, self.readings.recv()).await;
            self.until = Instant::now() + PATIENCE;
            let was_silent = std::mem::replace(&mut self.is_silent, message.is_err());
            match message {
                Ok(Some(Some(reading))) => return reading,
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

/// Reads the directory again and again, until the owner is gone.
async fn run(directory: &Directory, readings: &mpsc::Sender<Option<Reading>>, asked: &Notify) {
    // Made before the first reading, so that no later change is missed.
    let mut watch = Watch::new(directory.path());
    let mut is_asked = false;
    loop {
        let mut message = Some(Reading {
            files: directory.read(),
            restarted: directory.restarted(),
            is_asked,
        });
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
