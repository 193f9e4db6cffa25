//! Owns and supervises a daemon's long-lived tasks.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use tokio::task::{Id, JoinError, JoinSet};

use super::Drain;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A type that a task may return: `()`, [`Infallible`] or a `Result`.
pub trait TaskOutput: Send + 'static {
    /// Converts the output to a result, in which an error means that the task failed.
    fn into_result(self) -> Result<(), BoxError>;
}

impl TaskOutput for () {
    fn into_result(self) -> Result<(), BoxError> {
        Ok(())
    }
}

impl TaskOutput for Infallible {
    fn into_result(self) -> Result<(), BoxError> {
        match self {}
    }
}

impl<E: Into<BoxError> + Send + 'static> TaskOutput for Result<(), E> {
    fn into_result(self) -> Result<(), BoxError> {
        self.map_err(Into::into)
    }
}

/// The reason why [`TaskSet::run`] did not finish with a clean drain.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    /// An essential task exited before the drain began.
    #[error("the essential task `{name}` exited unexpectedly")]
    Exited {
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
    #[error("tasks still running after the {}s drain timeout: {}", .grace.as_secs_f64(), .names.join(", "))]
    Stuck {
        /// The names of the aborted tasks, sorted.
        names: Vec<&'static str>,
        /// The grace period that they exceeded.
        grace: Duration,
    },
    /// The drain was forced while tasks were running, and they were aborted.
    #[error("a forced shutdown aborted these tasks: {}", .names.join(", "))]
    Forced {
        /// The names of the aborted tasks, sorted.
        names: Vec<&'static str>,
    },
}

impl TaskError {
    /// Returns the kind of error as a single word, for logs.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::Exited { .. } => "ended",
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
pub struct TaskSet {
    set: JoinSet<Result<(), BoxError>>,
    running: HashMap<Id, TaskInfo>,
}

#[derive(Clone, Copy, Debug)]
struct TaskInfo {
    name: &'static str,
    kind: TaskKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TaskKind {
    /// Must not exit before the drain begins.
    Essential,
    /// May exit at any time. The drain waits for it.
    Background,
    /// May exit at any time. The drain does not wait for it.
    Auxiliary,
}

impl TaskSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns a task that the process cannot work without. If the task exits before the drain
    /// begins, the process shuts down. Must be called inside a tokio runtime.
    pub fn spawn_essential<F>(&mut self, name: &'static str, future: F)
    where
        F: Future<Output: TaskOutput> + Send + 'static,
    {
        self.spawn(name, TaskKind::Essential, future);
    }

    /// Like [`TaskSet::spawn_essential`], but for a task that is not `Send`. Must be called inside
    /// a [`tokio::task::LocalSet`].
    pub fn spawn_essential_local<F>(&mut self, name: &'static str, future: F)
    where
        F: Future<Output: TaskOutput> + 'static,
    {
        let task = self
            .set
            .spawn_local(async move { future.await.into_result() });
        let kind = TaskKind::Essential;
        self.running.insert(task.id(), TaskInfo { name, kind });
    }

    /// Spawns a task that may exit at any time. If it returns an error or panics, the process shuts
    /// down, so the task must handle recoverable errors itself.
    pub fn spawn_background<F>(&mut self, name: &'static str, future: F)
    where
        F: Future<Output: TaskOutput> + Send + 'static,
    {
        self.spawn(name, TaskKind::Background, future);
    }

    /// Spawns a task that has no work to finish at shutdown. [`TaskSet::run`] does not wait for
    /// such a task, and aborts it at the end of the drain. An example is
    /// [`super::ShutdownSignals::run`], which waits for a second signal that usually never comes.
    pub fn spawn_auxiliary<F>(&mut self, name: &'static str, future: F)
    where
        F: Future<Output: TaskOutput> + Send + 'static,
    {
        self.spawn(name, TaskKind::Auxiliary, future);
    }

    fn spawn<F>(&mut self, name: &'static str, kind: TaskKind, future: F)
    where
        F: Future<Output: TaskOutput> + Send + 'static,
    {
        let task = self.set.spawn(async move { future.await.into_result() });
        self.running.insert(task.id(), TaskInfo { name, kind });
    }

    /// Runs until the drain begins or a task fails, and then drains: it waits up to `grace` for the
    /// tasks to exit, and aborts the rest. No task is running when it returns.
    ///
    /// # Errors
    /// Returns the first error, whether it occurred before or during the drain.
    pub async fn run(self, drain: &Drain, grace: Duration) -> Result<(), TaskError> {
        self.run_with_abort_hook(drain, grace, |_| {}).await
    }

    /// Like [`TaskSet::run`], but calls `before_abort` if the drain is forced or times out. The
    /// remaining tasks have not been dropped at that point.
    ///
    /// # Errors
    /// See [`TaskSet::run`].
    pub async fn run_with_abort_hook(
        mut self,
        drain: &Drain,
        grace: Duration,
        before_abort: impl FnOnce(&TaskError),
    ) -> Result<(), TaskError> {
        let signal = drain.signal();
        let first_failure = tokio::select! {
            // Poll the signal first. A task that exits because of the drain may be ready in the
            // same poll, and must not be mistaken for a failure.
            biased;
            () = signal.draining() => None,
            failure = self.wait_for_failure() => Some(failure),
        };

        if let Some(failure) = &first_failure {
            tracing::error!(category = failure.category(), error = %failure, "a task exited unexpectedly; draining");
        }
        drain.start();

        let drain_failure = tokio::select! {
            biased;
            failure = self.wait_for_tasks() => failure,
            () = signal.forced() => Some(TaskError::Forced { names: self.running_names() }),
            () = tokio::time::sleep(grace) => Some(TaskError::Stuck { names: self.running_names(), grace }),
        };

        if let Some(error @ (TaskError::Forced { .. } | TaskError::Stuck { .. })) = &drain_failure {
            before_abort(error);
        }
        self.set.abort_all();
        while self.set.join_next().await.is_some() {}

        first_failure.or(drain_failure).map_or(Ok(()), Err)
    }

    /// Waits until a task fails, and never completes if none does. Cancel safe.
    async fn wait_for_failure(&mut self) -> TaskError {
        loop {
            match self.set.join_next_with_id().await {
                Some(joined) => {
                    let is_before_drain = true;
                    if let Some(failure) = self.handle_exit(joined, is_before_drain) {
                        return failure;
                    }
                }
                None => std::future::pending().await,
            }
        }
    }

    /// Waits until only auxiliary tasks are left, and returns the first error of any task that
    /// exits in the meantime. Not cancel safe: an error that it has already seen is lost.
    async fn wait_for_tasks(&mut self) -> Option<TaskError> {
        let mut first_error = None;
        while self
            .running
            .values()
            .any(|task| task.kind != TaskKind::Auxiliary)
            && let Some(joined) = self.set.join_next_with_id().await
        {
            let is_before_drain = false;
            let failure = self.handle_exit(joined, is_before_drain);
            if let Some(failure) = &failure {
                tracing::warn!(category = failure.category(), error = %failure, "a task failed while draining");
            }
            first_error = first_error.or(failure);
        }

        first_error
    }

    /// Removes a task that has exited from `running`, and returns the error that its exit amounts
    /// to, if any.
    fn handle_exit(
        &mut self,
        joined: Result<(Id, Result<(), BoxError>), JoinError>,
        is_before_drain: bool,
    ) -> Option<TaskError> {
        let id = joined.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let TaskInfo { name, kind } = self.running.remove(&id)?;

        match joined {
            Ok((_, Ok(()))) => (kind == TaskKind::Essential && is_before_drain)
                .then_some(TaskError::Exited { name }),
            Ok((_, Err(source))) => Some(TaskError::Failed { name, source }),
            Err(error) if error.is_panic() => Some(TaskError::Panicked { name }),
            Err(_) => None,
        }
    }

    fn running_names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.running.values().map(|task| task.name).collect();
        names.sort_unstable();
        names
    }
}
