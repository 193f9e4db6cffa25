//! Graceful shutdown of a daemon: signal handling, the drain, and waiting for tasks.
//!
//! * [`Drain`] starts the drain, and [`DrainSignal`] (cheap to clone) notifies the daemon's
//!   components.
//! * [`ShutdownSignals`] starts the drain on the first SIGTERM or SIGINT, and forces an exit on the
//!   second. [`HangupListener`] receives SIGHUP.
//! * [`TaskSet`] owns the running tasks. When an essential task exits, so does the process
//!   (invariant: Owned tasks).
//!
//! # Expected flow
//! ```no_run
//! # async fn serve(_: pawl_kit::drain::DrainSignal) -> std::io::Result<()> { Ok(()) }
//! # async fn main_() -> Result<(), Box<dyn std::error::Error>> {
//! use pawl_kit::drain::{Drain, ShutdownSignals, TaskSet};
//!
//! // Install the handlers before serving anything.
//! let signals = ShutdownSignals::install()?;
//! let drain = Drain::new();
//!
//! let mut tasks = TaskSet::new();
//! tasks.spawn_auxiliary("signals", signals.run(drain.clone()));
//! tasks.spawn_essential("api", serve(drain.signal()));
//!
//! // The caller turns an error into a non-zero exit code.
//! tasks.run(&drain, std::time::Duration::from_secs(10)).await?;
//! # Ok(()) }
//! ```

use std::future::IntoFuture;
use std::io;
use std::pin::Pin;

use tokio::signal::unix::{self, SignalKind};
use tokio::sync::watch;

mod tasks;

pub use tasks::{TaskError, TaskOutput, TaskSet};

/// How far the shutdown has progressed. The phase only moves forward.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum DrainPhase {
    /// The shutdown has not begun.
    #[default]
    Running,
    /// Accept no new work, and finish the work in progress.
    Draining,
    /// Abort the work in progress and exit.
    Forced,
}

/// The handle that starts a drain. Clones control the same drain, which also starts when the last
/// clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct Drain(watch::Sender<DrainPhase>);

impl Drain {
    /// Creates a drain that has not begun.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a signal that reports the progress of this drain.
    pub fn signal(&self) -> DrainSignal {
        DrainSignal(self.0.subscribe())
    }

    /// Begins the drain, unless it has begun already.
    pub fn start(&self) {
        self.advance_to(DrainPhase::Draining);
    }

    /// Cuts the drain short, which makes [`TaskSet::run`] abort the remaining tasks.
    pub fn force(&self) {
        self.advance_to(DrainPhase::Forced);
    }

    fn advance_to(&self, to: DrainPhase) {
        self.0.send_if_modified(|phase| {
            let is_later = to > *phase;
            if is_later {
                *phase = to;
            }
            is_later
        });
    }
}

/// Notifies a component when the drain begins. Await it with `signal.await` or
/// `signal.draining().await`.
#[derive(Clone, Debug)]
pub struct DrainSignal(watch::Receiver<DrainPhase>);

impl DrainSignal {
    /// Waits until the drain begins. Returns immediately if it already has, or if every [`Drain`]
    /// was dropped. Cancel safe.
    pub fn draining(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut phase = self.0.clone();
        async move {
            // An error means that every `Drain` was dropped, which also starts the drain.
            let _ = phase.wait_for(|phase| *phase >= DrainPhase::Draining).await;
        }
    }

    /// Waits until the drain is forced, and never completes if it is not. Cancel safe.
    pub fn forced(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut phase = self.0.clone();
        async move {
            if phase
                .wait_for(|phase| *phase >= DrainPhase::Forced)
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

/// Handles SIGTERM and SIGINT, from the moment that [`ShutdownSignals::install`] is called.
#[derive(Debug)]
pub struct ShutdownSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl ShutdownSignals {
    /// Installs the signal handlers. Call this before binding the first socket. Until then, a
    /// signal kills the process (the default action), or is ignored if the process is PID 1 of a
    /// container.
    ///
    /// This also stops SIGHUP, SIGUSR1 and SIGUSR2 from killing the process. Tools for log rotation
    /// and reloading send them, and the default action would drop every lock.
    ///
    /// # Errors
    /// Fails if the system refuses a handler.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime with I/O enabled.
    pub fn install() -> io::Result<Self> {
        for ignored in [
            SignalKind::hangup(),
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
        ] {
            // Tokio keeps the handler installed for the life of the process, even after the
            // listener is dropped.
            drop(unix::signal(ignored)?);
        }

        Ok(Self {
            terminate: unix::signal(SignalKind::terminate())?,
            interrupt: unix::signal(SignalKind::interrupt())?,
        })
    }

    /// Starts the drain on the first signal. On the second signal, forces the drain and returns.
    pub async fn run(mut self, drain: Drain) {
        let name = self.next().await;
        tracing::info!(
            signal = name,
            "draining; a second signal forces an immediate exit"
        );
        drain.start();

        let name = self.next().await;
        tracing::warn!(
            signal = name,
            "received a second signal; exiting without waiting"
        );
        drain.force();
    }

    /// Waits for SIGTERM or SIGINT, and returns the signal's name.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Listens for SIGHUP, with which an administrator requests a reload of the configuration.
#[derive(Debug)]
pub struct HangupListener(unix::Signal);

impl HangupListener {
    /// Starts listening for SIGHUP.
    ///
    /// # Errors
    /// Fails if the system refuses the handler.
    pub fn install() -> io::Result<Self> {
        unix::signal(SignalKind::hangup()).map(Self)
    }

    /// Waits for the next SIGHUP. Signals that arrive together are coalesced into one. Cancel safe.
    pub async fn next(&mut self) {
        if self.0.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests;
