//! Graceful shutdown of a daemon: signals, a drain, and tasks that are waited for.
//!
//! * [`Drain`] starts the drain, and [`Signal`] (cheap to clone) notifies all parts of the daemon.
//! * [`Signals`] starts the drain at the first SIGTERM or SIGINT and forces its end at the second. [`Hangups`] receives
//!   SIGHUP.
//! * [`Tasks`] owns the running tasks. When an essential task ends, the process ends (law 9).
//!
//! # Expected flow
//! ```no_run
//! # async fn serve(_: pawl_kit::drain::Signal) -> std::io::Result<()> { Ok(()) }
//! # async fn main_() -> Result<(), Box<dyn std::error::Error>> {
//! use pawl_kit::drain::{Drain, Signals, Tasks};
//! let signals = Signals::install()?; // before anything is served
//! let drain = Drain::new();
//! let mut tasks = Tasks::new();
//! tasks.onlooker("signals", signals.run(drain.clone()));
//! tasks.essential("api", serve(drain.signal()));
//! tasks.run(&drain, std::time::Duration::from_secs(10)).await?; // an error becomes a non-zero exit code
//! # Ok(()) }
//! ```

use std::future::IntoFuture;
use std::io;
use std::pin::Pin;

use tokio::signal::unix::{self, SignalKind};
use tokio::sync::watch;

mod tasks;

pub use tasks::{Ending, Failure, Tasks};

/// The progress of the shutdown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Phase {
    /// The shutdown has not begun.
    #[default]
    Running,
    /// Accept no new work, and finish the work in progress.
    Draining,
    /// Abort the work in progress and exit.
    Forced,
}

/// Starts the drain. Clones start the same one, and it also starts when all clones have been dropped.
#[derive(Clone, Debug, Default)]
pub struct Drain(watch::Sender<Phase>);

impl Drain {
    /// A drain that has not begun.
    pub fn new() -> Self {
        Self::default()
    }

    /// A signal that reports the progress of this drain.
    pub fn signal(&self) -> DrainSignal {
        DrainSignal(self.0.subscribe())
    }

    /// Begins the drain, unless it has begun already.
    pub fn start(&self) {
        self.raise(Phase::Draining);
    }

    /// Ends the drain at once: [`Tasks::run`] aborts the remaining tasks.
    pub fn force(&self) {
        self.raise(Phase::Forced);
    }

    fn raise(&self, to: Phase) {
        self.0.send_if_modified(|phase| {
            let later = to > *phase;
            if later {
                *phase = to;
            }
            later
        });
    }
}

/// Reports when the drain begins. Await it (`signal.await` or `signal.draining().await`) or poll its phase.
#[derive(Clone, Debug)]
pub struct DrainSignal(watch::Receiver<Phase>);

impl DrainSignal {
    /// The current phase.
    pub fn phase(&self) -> Phase {
        let phase = *self.0.borrow();
        if self.0.has_changed().is_err() {
            phase.max(Phase::Draining)
        } else {
            phase
        }
    }

    /// Whether the drain has begun.
    pub fn is_draining(&self) -> bool {
        self.phase() >= Phase::Draining
    }

    /// Waits until the drain begins. Returns at once if it has, or if no [`Drain`] is left. Cancel safe.
    pub fn draining(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut phase = self.0.clone();
        async move {
            // An error means that no `Drain` is left, which counts as a drain.
            let _ = phase.wait_for(|phase| *phase >= Phase::Draining).await;
        }
    }

    /// Waits until the drain is forced, for ever if it never is. Cancel safe.
    pub fn forced(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut phase = self.0.clone();
        async move {
            if phase
                .wait_for(|phase| *phase >= Phase::Forced)
                .await
                .is_err()
            {
                std::future::pending::<()>().await;
            }
        }
    }
}

impl IntoFuture for DrainSignal {
    type Output = ();
    type IntoFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.draining())
    }
}

/// A handler of SIGTERM and SIGINT, active from [`Signals::install`] on.
#[derive(Debug)]
pub struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl Signals {
    /// Installs the handler. Call it before the first socket is bound: an earlier signal ends the process by the
    /// system's default, or has no effect at all if the process is PID 1 of a container.
    ///
    /// From then on SIGHUP, SIGUSR1 and SIGUSR2 do not end the process either. Tools for log rotation and reloading send
    /// them, and the system's default would drop every lock.
    ///
    /// # Errors
    /// If the system refuses the handler. Must be called inside a tokio runtime with I/O enabled.
    pub fn install() -> io::Result<Self> {
        for harmless in [
            SignalKind::hangup(),
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
        ] {
            // The handler stays for as long as the process runs, also when nobody listens.
            drop(unix::signal(harmless)?);
        }
        Ok(Self {
            terminate: unix::signal(SignalKind::terminate())?,
            interrupt: unix::signal(SignalKind::interrupt())?,
        })
    }

    /// Starts the drain at the first signal and forces its end at the second one, after which it returns.
    pub async fn run(mut self, drain: Drain) {
        let name = self.next().await;
        tracing::info!(
            signal = name,
            "draining; a second signal ends the process at once"
        );
        drain.start();
        let name = self.next().await;
        tracing::warn!(signal = name, "second signal: ending without waiting");
        drain.force();
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// SIGHUPs: an administrator asks the daemon to read its configuration again.
#[derive(Debug)]
pub struct Hangups(unix::Signal);

impl Hangups {
    /// Receives every SIGHUP from now on.
    ///
    /// # Errors
    /// Those of [`Signals::install`].
    pub fn install() -> io::Result<Self> {
        unix::signal(SignalKind::hangup()).map(Self)
    }

    /// Waits for the next one. Several that arrive together count as one. Cancel safe.
    pub async fn next(&mut self) {
        if self.0.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests;
