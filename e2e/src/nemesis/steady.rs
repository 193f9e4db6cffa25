//! A light and regular workload, for tests that bring their own fault.
//!
//! At each sidecar, one worker stands for leader, one takes turns on a contended key, and one tries
//! keys that nobody has used before. [`SteadyWorkload::start_random`] has other workers instead.

use std::{
    thread::{self, JoinHandle},
    time::Duration,
};

use futures::future::join_all;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{runtime, sync::watch};

use super::{
    operation::LockOperation,
    round::{HistoryWriter, RoundContext},
    worker::Worker,
};
use crate::{
    history::HistoryEntry,
    sidecar::{POLICY_NAME, SidecarProcess},
};

/// The key that one worker holds for as long as it can, while the others wait.
pub const LEADER_KEY: &str = "leader";
/// The key that the workers hold in turns.
pub const CONTENDED_KEY: &str = "contended";
/// The prefix of the keys that are tried only once.
pub const FREE_KEY_PREFIX: &str = "free/";

/// The pause between two operations of a worker, and the length of a turn on the contended key.
const STEP: Duration = Duration::from_millis(100);

/// What the workers at each sidecar do.
const OPERATIONS: [fn() -> LockOperation; 3] = [
    || LockOperation::on_stream(POLICY_NAME, LEADER_KEY, Duration::from_hours(1)),
    || LockOperation::on_stream(POLICY_NAME, CONTENDED_KEY, STEP),
    || {
        let key = format!("{FREE_KEY_PREFIX}{}", rand::random::<u64>());
        LockOperation::try_lock(POLICY_NAME, &key)
    },
];

/// Workers that run until this is dropped. They have their own thread, so a test may block.
pub struct SteadyWorkload {
    context: RoundContext,
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
    _history: HistoryWriter,
}

impl SteadyWorkload {
    /// Starts the workers, which use the policy [`POLICY_NAME`].
    pub fn start(sidecars: &[SidecarProcess]) -> Self {
        Self::launch("steady", sidecars, || OPERATIONS.into())
    }

    /// Starts one worker for each key at each sidecar. They take exclusive and shared leases of
    /// random lengths, up to twice the policy's `ttl`.
    pub fn start_random(
        sidecars: &[SidecarProcess],
        keys: &[&'static str],
        ttl: Duration,
        rng: &mut StdRng,
    ) -> Self {
        Self::launch("random", sidecars, || {
            let operations = keys.iter().map(|&key| {
                let mut rng = StdRng::from_rng(rng);
                move || LockOperation::random_turn(&mut rng, POLICY_NAME, key, ttl)
            });
            operations.collect()
        })
    }

    /// Calls `operations` for each sidecar, and starts a worker for each function that it returns.
    /// `name` is that of the history's file.
    fn launch<F>(
        name: &str,
        sidecars: &[SidecarProcess],
        mut operations: impl FnMut() -> Vec<F>,
    ) -> Self
    where
        F: FnMut() -> LockOperation + Send + 'static,
    {
        let fencing_enabled = true;
        let context = RoundContext::new(fencing_enabled);
        let stop = watch::Sender::new(false);

        let assignments = (0..sidecars.len())
            .flat_map(|index| operations().into_iter().map(move |it| (index, it)));
        let mut workers = Vec::new();
        for (number, (sidecar, operation)) in (0..).zip(assignments) {
            let worker = Worker {
                number,
                sidecar,
                address: sidecars[sidecar].api,
                neighbour: sidecars[(sidecar + 1) % sidecars.len()].api,
                context: context.clone(),
                stop: stop.subscribe(),
                leaked: Vec::new(),
            };
            workers.push(worker.repeat(STEP, operation));
        }

        let thread = thread::spawn(move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build();
            runtime
                .expect("a runtime can be built")
                .block_on(join_all(workers));
        });

        Self {
            _history: context.history_writer(name),
            context,
            stop,
            thread: Some(thread),
        }
    }

    /// Returns the time of the history: the microseconds since the start.
    pub fn now(&self) -> u64 {
        self.context.now()
    }

    /// Returns what the workers have observed so far.
    pub fn history(&self) -> Vec<HistoryEntry> {
        self.context.history()
    }

    /// Stops the workers, and returns the complete history.
    pub fn finish(self) -> Vec<HistoryEntry> {
        let context = self.context.clone();
        drop(self);
        context.history()
    }
}

impl Drop for SteadyWorkload {
    fn drop(&mut self) {
        self.stop.send_replace(true);

        let has_panicked = self.thread.take().is_some_and(|it| it.join().is_err());
        assert!(!has_panicked || thread::panicking(), "a worker panicked");
    }
}
