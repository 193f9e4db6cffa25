//! Owns and supervises a daemon's long-lived tasks.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use tokio::task::{Id, JoinError, JoinSet};

use super::Drain;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A type that a task may return: `()`, [`Infallible`] or a `Result`.
pub trait Ending: Send + 'static {
    /// Converts the output to a result, in which an error means that the task failed.
    fn into_result(self) -> Result<(), BoxError>;
}

impl Ending for () {
    fn into_result(self) -> Result<(), BoxError> {
        Ok(())
    }
}

impl Ending for Infallible {
    fn into_result(self) -> Result<(), BoxError> {
        match self {}
    }
}

impl<E: Into<BoxError> + Send + 'static> Ending for Result<(), E> {
    fn into_result(self) -> Result<(), BoxError> {
        self.map_err(Into::into)
    }
}

/// The reason why [`TaskSet::run`] did not finish with a clean drain.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An essential task exited before the drain began.
    #[error("the essential task `{name}` ended")]
    Ended {
        /// The task's name.
        name: &'static str,
    },
    /// A task returned an error, before or during the drain.
    #[error("the task `{name}` failed: {source}")]
    Failed {
        /// The task's name.
        name: &'static str,
        /// The error that the task returned.
        source: BoxError,
    },
    /// A task panicked.
    #[error("the task `{name}` panicked")]
    Panicked {
        /// The task's name.
        name: &'static str,
    },
    /// Tasks were still running at the end of the grace period, and were aborted.
    #[error("still running after the {}s given for the drain: {}", .grace.as_secs_f64(), .names.join(", "))]
    Stuck {
        /// The names of the aborted tasks, sorted.
        names: Vec<&'static str>,
        /// The grace period that they exceeded.
        grace: Duration,
    },
    /// The drain was forced while tasks were running, and they were aborted.
    #[error("ended by force while running: {}", .names.join(", "))]
    Forced {
        /// The names of the aborted tasks, sorted.
        names: Vec<&'static str>,
    },
}

impl Failure {
    /// Returns the kind of error as a single word, for logs.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::Ended { .. } => "ended",
            Self::Failed { .. } => "failed",
            Self::Panicked { .. } => "panicked",
            Self::Stuck { .. } => "stuck",
            Self::Forced { .. } => "forced",
        }
    }
}

/// A set of named tasks that [`TaskSet::run`] supervises and waits for. Dropping the set aborts
/// them.
#[derive(Debug, Default)]
pub struct Tasks {
    set: JoinSet<Result<(), BoxError>>,
    running: HashMap<Id, Task>,
}

#[derive(Clone, Copy, Debug)]
struct Task {
    name: &'static str,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// Must not exit before the drain begins.
    Essential,
    /// May exit at any time. The drain waits for it.
    Background,
    /// May exit at any time. The drain does not wait for it.
    Onlooker,
}

impl Tasks {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns a task that the process cannot work without. If the task exits before the drain
    /// begins, the process shuts down. Must be called inside a tokio runtime.
    pub fn essential<F>(&mut self, name: &'static str, work: F)
    where
        F: Future<Output: Ending> + Send + 'static,
    {
        self.spawn(name, Kind::Essential, work);
    }

    /// Like [`TaskSet::spawn_essential`], but for a task that is not `Send`. Must be called inside
    /// a [`tokio::task::LocalSet`].
    pub fn essential_local<F>(&mut self, name: &'static str, work: F)
    where
        F: Future<Output: Ending> + 'static,
    {
        let task = self
            .set
            .spawn_local(async move { work.await.into_result() });
        let kind = Kind::Essential;
        self.running.insert(task.id(), Task { name, kind });
    }

    /// Spawns a task that may exit at any time. If it returns an error or panics, the process shuts
    /// down, so the task must handle recoverable errors itself.
    pub fn background<F>(&mut self, name: &'static str, work: F)
    where
        F: Future<Output: Ending> + Send + 'static,
    {
        self.spawn(name, Kind::Background, work);
    }

    /// Spawns a task that has no work to finish at shutdown. The drain does not wait for it, and
    /// aborts it at the end. An example is [`super::ShutdownSignals::run`], which waits for a
    /// second signal that usually never comes.
    pub fn onlooker<F>(&mut self, name: &'static str, work: F)
    where
        F: Future<Output: Ending> + Send + 'static,
    {
        self.spawn(name, Kind::Onlooker, work);
    }

    fn spawn<F>(&mut self, name: &'static str, kind: Kind, work: F)
    where
        F: Future<Output: Ending> + Send + 'static,
    {
        let task = self.set.spawn(async move { work.await.into_result() });
        self.running.insert(task.id(), Task { name, kind });
    }

    /// Runs until the drain begins or a task fails, and then drains: it waits up to `grace` for the
    /// tasks to exit, and aborts the rest. No task is running when it returns.
    ///
    /// # Errors
    /// Returns the first error, whether it occurred before or during the drain.
    pub async fn run(mut self, drain: &Drain, grace: Duration) -> Result<(), Failure> {
        let signal = drain.signal();
        let first = tokio::select! {
            // Poll the signal first. A task that exits because of the drain may be ready in the
            // same poll, and must not be mistaken for a failure.
            biased;
            () = signal.draining() => None,
            failure = self.failure() => Some(failure),
        };

        if let Some(failure) = &first {
            tracing::error!(category = failure.category(), error = %failure, "a task exited unexpectedly; draining");
        }
        drain.start();

        let left = tokio::select! {
            biased;
            failure = self.drained() => failure,
            () = signal.forced() => Some(Failure::Forced { names: self.names() }),
            () = tokio::time::sleep(grace) => Some(Failure::Stuck { names: self.names(), grace }),
        };

        self.set.abort_all();
        while self.set.join_next().await.is_some() {}

        first.or(left).map_or(Ok(()), Err)
    }

    /// Waits until a task fails, and never completes if none does. Cancel safe.
    async fn failure(&mut self) -> Failure {
        loop {
            match self.set.join_next_with_id().await {
                Some(ended) => {
                    if let Some(failure) = self.failure_of(ended, true) {
                        return failure;
                    }
                }
                None => std::future::pending().await,
            }
        }
    }

    /// Waits until only auxiliary tasks are left, and returns the first error of any task that
    /// exits in the meantime. Not cancel safe: an error that it has already seen is lost.
    async fn drained(&mut self) -> Option<Failure> {
        let mut first = None;
        while self
            .running
            .values()
            .any(|task| task.kind != Kind::Onlooker)
            && let Some(ended) = self.set.join_next_with_id().await
        {
            let failure = self.failure_of(ended, false);
            if let Some(failure) = &failure {
                tracing::warn!(category = failure.category(), error = %failure, "a task failed while draining");
            }
            first = first.or(failure);
        }

        first
    }

    /// Removes a task that has exited from `running`, and returns the error that its exit amounts
    /// to, if any.
    fn failure_of(
        &mut self,
        ended: Result<(Id, Result<(), BoxError>), JoinError>,
        is_running: bool,
    ) -> Option<Failure> {
        let id = ended.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let Task { name, kind } = self.running.remove(&id)?;

        match ended {
            Ok((_, Ok(()))) => {
                (kind == Kind::Essential && is_running).then_some(Failure::Ended { name })
            }
            Ok((_, Err(source))) => Some(Failure::Failed { name, source }),
            Err(error) if error.is_panic() => Some(Failure::Panicked { name }),
            Err(_) => None,
        }
    }

    fn names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.running.values().map(|task| task.name).collect();
        names.sort_unstable();
        names
    }
}
