//! Runs futures for a destructor, whose own runtime may never run another task.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, thread};

use parking_lot::Mutex;
use tokio::runtime;

use crate::process::Creator;

const MAX_THREADS: usize = 4;

type Job = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A queue of futures. Its threads start on demand, and end when it is empty.
pub(crate) struct Background {
    creator: Creator,
    queue: Arc<Mutex<Queue>>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
}

impl Background {
    pub(crate) fn new() -> Self {
        Self {
            creator: Creator::current(),
            queue: Arc::default(),
        }
    }

    /// Runs a future, which must have a timeout. It is dropped if no thread or runtime can start.
    pub(crate) fn run(&self, job: impl Future<Output = ()> + Send + 'static) {
        // A forked child has none of the threads, and one of them may have held the mutex.
        let queue = if self.creator.has_forked() {
            Arc::default()
        } else {
            Arc::clone(&self.queue)
        };

        let mut state = queue.lock();
        state.jobs.push_back(Box::pin(job));
        if state.threads == MAX_THREADS {
            return;
        }
        state.threads += 1;
        drop(state);

        let shared = Arc::clone(&queue);
        let work = move || match runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => drain(&shared, |job| runtime.block_on(job)),
            Err(_) => drain(&shared, drop),
        };
        let thread = thread::Builder::new().name("pawl-release".to_owned());
        if thread.spawn(work).is_err() {
            drain(&queue, drop);
        }
    }
}

impl fmt::Debug for Background {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Background").finish_non_exhaustive()
    }
}

/// Does the work of one counted thread.
fn drain(queue: &Mutex<Queue>, run: impl Fn(Job)) {
    loop {
        let mut state = queue.lock();
        let Some(job) = state.jobs.pop_front() else {
            state.threads -= 1;
            return;
        };
        drop(state);

        run(job);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::mpsc;

    use tokio::sync::Semaphore;

    use super::*;

    #[test]
    fn a_burst_of_jobs_shares_a_few_threads() {
        let background = Background::new();
        let gate = Arc::new(Semaphore::new(0));
        let (sender, threads) = mpsc::channel();

        for _ in 0..100 {
            let (gate, sender) = (Arc::clone(&gate), sender.clone());
            background.run(async move {
                drop(gate.acquire().await);
                sender.send(thread::current().id()).unwrap();
            });
        }
        gate.add_permits(1);
        drop(sender);

        let threads: Vec<_> = threads.iter().collect();
        assert_eq!(threads.len(), 100);
        assert!(threads.iter().collect::<HashSet<_>>().len() <= MAX_THREADS);
    }
}
