//! Terminates the process if its event loop is blocked.
//!
//! Each daemon has one event loop. If a call blocks it, as on a file system that hangs, leases are
//! not renewed and callers get no response, yet no error is raised. A liveness probe is not a safe
//! remedy: it makes the kubelet send SIGTERM, after which a sidecar can release leases whose
//! holders are still working. Instead, the process monitors its event loop from a separate thread,
//! and exits without releasing any lease.
//!
//! The thread counts its own sleeps instead of reading a clock. If the whole process is stopped,
//! suspended or throttled, the thread stalls along with the loop, so the watchdog does not fire.

use std::{
    convert::Infallible,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

/// The exit code of a process whose event loop is blocked: `EX_SOFTWARE` in `sysexits.h`.
pub const EX_STUCK: u8 = 70;

/// How many times the thread checks for progress within the `limit` of [`Watchdog::start`].
const CHECKS_PER_LIMIT: u32 = 10;

/// Monitors one event loop. Dropping it stops the monitoring thread.
#[derive(Debug)]
pub struct Watchdog {
    /// A counter that the event loop increments and the thread reads.
    heartbeats: Arc<AtomicU64>,
    interval: Duration,
    /// The thread exits when this sender is dropped.
    stop: Option<mpsc::Sender<Infallible>>,
    thread: Option<JoinHandle<()>>,
}

impl Watchdog {
    /// Starts the monitoring thread. It terminates the process if [`Watchdog::heartbeat_loop`]
    /// makes no progress for 1.1 times `limit`.
    ///
    /// # Errors
    /// Fails if the system cannot create a thread.
    pub fn start(limit: Duration) -> io::Result<Self> {
        let heartbeats = Arc::new(AtomicU64::new(0));
        let interval = limit / CHECKS_PER_LIMIT;
        let (stop, stopped) = mpsc::channel();

        let thread_heartbeats = Arc::clone(&heartbeats);
        let thread = thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(move || monitor(&thread_heartbeats, &stopped, interval))?;

        Ok(Self {
            heartbeats,
            interval,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Signals to the thread that the event loop is making progress. Poll this future on that loop
    /// for as long as the process runs. Cancel safe.
    pub async fn heartbeat_loop(&self) -> Infallible {
        loop {
            self.heartbeats.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(self.interval).await;
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            // Joining fails only if the thread panicked, in which case it has exited too.
            let _ = thread.join();
        }
    }
}

/// The body of the monitoring thread. Returns when the [`Watchdog`] is dropped.
fn monitor(heartbeats: &AtomicU64, stopped: &mpsc::Receiver<Infallible>, interval: Duration) {
    let mut last = heartbeats.load(Ordering::Relaxed);
    let mut stalled_checks = 0;

    while matches!(
        stopped.recv_timeout(interval),
        Err(RecvTimeoutError::Timeout)
    ) {
        let current = heartbeats.load(Ordering::Relaxed);
        stalled_checks = if current == last {
            stalled_checks + 1
        } else {
            0
        };
        last = current;

        if stalled_checks > CHECKS_PER_LIMIT {
            exit_blocked(interval * stalled_checks);
        }
    }
}

/// Logs the stall and exits. It does not use `abort`, because a core dump would contain secrets.
fn exit_blocked(blocked_for: Duration) -> ! {
    tracing::error!(
        seconds = blocked_for.as_secs_f64(),
        "the event loop is blocked; exiting without releasing leases"
    );
    crate::daemon::exit(EX_STUCK)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(500);
    const CHILD_ENV_VAR: &str = "PAWL_TEST_WATCHDOG";

    /// The child process of the next test. Its loop runs normally for longer than the limit, and
    /// then blocks.
    #[test]
    fn a_loop_that_blocks() {
        if std::env::var_os(CHILD_ENV_VAR).is_none() {
            return;
        }
        tracing_subscriber::fmt().init();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let watchdog = Watchdog::start(LIMIT).unwrap();

        runtime.block_on(async {
            tokio::select! {
                never = watchdog.heartbeat_loop() => match never {},
                () = async {
                    tokio::time::sleep(3 * LIMIT).await;
                    println!("it ran");
                    thread::sleep(Duration::from_secs(60));
                } => {}
            }
        });
    }

    #[test]
    fn a_process_exits_when_its_loop_is_blocked_and_not_before() {
        let output = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "watchdog::tests::a_loop_that_blocks",
                "--nocapture",
            ])
            .env(CHILD_ENV_VAR, "1")
            .output()
            .unwrap();

        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(EX_STUCK.into()), "{text}");
        let ran = text.find("it ran").expect("the loop ran first");
        let reported = text.find("the event loop is blocked");
        assert!(reported > Some(ran), "{text}");
    }

    #[test]
    fn dropping_the_watchdog_stops_its_thread() {
        let watchdog = Watchdog::start(Duration::from_hours(1)).unwrap();
        let heartbeats = Arc::clone(&watchdog.heartbeats);

        drop(watchdog);
        assert_eq!(Arc::strong_count(&heartbeats), 1, "the thread still runs");
    }
}
