//! `pawl-demo hold`: acquires a lock, holds it for a while and releases it, printing each step.
//!
//! The command either waits in the queue or repeats a try-lock with exponential backoff. The lock
//! is tied to an event stream, so it is released as soon as the process exits.

use std::time::Duration;

use clap::Args;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::error::{CommandError, failed};
use crate::locks::{self, Locks};
use crate::pawl::{Event, PawlError, Stream, Terms};
use crate::units::parse_duration;

/// The maximum pause between two attempts.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Acquires a lock, holds it for a while and releases it, printing each step to stdout.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  USE_REDIS_LOCK=true pawl-demo hold job/7 --for 2s                # waits in the queue for LOCK_WAIT
  USE_REDIS_LOCK=true pawl-demo hold job/7 --for 2s --retries 5    # tries, and again after 100, 200, 400, … ms

Exits 1 when it did not get the lock, or lost it.")]
pub struct Options {
    /// The key to lock
    pub key: String,

    /// The owner name that other clients see. Default: the process id
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,

    /// How long to hold the lock
    #[arg(long = "for", value_parser = parse_duration, default_value = "500ms", value_name = "DURATION")]
    pub duration: Duration,

    /// Use a try-lock instead of waiting in the queue, and retry it up to this many times
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=100))]
    pub retries: Option<u32>,

    /// The delay before the first retry. It doubles with each retry, with up to 25% of jitter
    #[arg(long, value_parser = parse_duration, default_value = "100ms", value_name = "DURATION")]
    pub backoff: Duration,

    /// Where locks come from
    #[command(flatten)]
    pub locks: locks::Options,
}

/// Acquires the lock, holds it, and releases it. Returns early if `stop` is cancelled.
pub async fn run(options: &Options, stop: &CancellationToken) -> Result<(), CommandError> {
    let name = options.name.clone();
    let name = name.unwrap_or_else(|| format!("process-{}", std::process::id()));
    let worker = Worker {
        locks: options.locks.open(&name).await?,
        name,
        options,
    };

    let result = stop.run_until_cancelled(worker.work()).await;
    worker.locks.close().await;
    result.unwrap_or(Ok(()))
}

/// The state of one run of `pawl-demo hold`.
struct Worker<'a> {
    name: String,
    options: &'a Options,
    locks: Locks,
}

impl Worker<'_> {
    fn say(&self, text: &str) {
        println!("{}: {text}", self.name);
    }

    async fn work(&self) -> Result<(), CommandError> {
        let name = &self.name;
        let key = &self.options.key;
        let started_at = clock::now();

        let (acquired, error_suffix) = match self.options.retries {
            Some(n) => (self.retry(n).await, format!(" with {} tries", n + 1)),
            None => (self.ask(&self.locks.terms).await, String::new()),
        };
        let to_command_error = failed(format!(
            "{name}: unable to acquire lock {key}{error_suffix}"
        ));
        let mut lock = acquired.map_err(to_command_error)?;
        let waited = started_at.elapsed().as_millis();
        self.say(&format!("got {key} after {waited} ms"));

        // A timeout is the good case here: the lock was held for the whole duration.
        let lost = tokio::time::timeout(self.options.duration, until_lost(&mut lock)).await;
        if let Ok(reason) = lost {
            return Err(reason).map_err(failed(format!("{name}: lost {key}")));
        }

        // Print before closing the stream, so that this line appears before the next holder's.
        self.say(&format!("releases {key}"));
        drop(lock);
        Ok(())
    }

    /// Sends a try-lock, and retries it up to `retries` times with exponential backoff.
    async fn retry(&self, retries: u32) -> Result<Stream, PawlError> {
        let acquire_options = Terms {
            wait: Some(Duration::ZERO),
            ..self.locks.terms.clone()
        };

        for attempt in 1..=retries {
            let cause = match self.ask(&acquire_options).await {
                Ok(lock) => return Ok(lock),
                Err(cause) => cause,
            };

            let delay = pause(self.options.backoff, attempt);
            let ms = delay.as_millis();
            self.say(&format!("try {attempt}: {cause}; again in {ms} ms"));
            tokio::time::sleep(delay).await;
        }

        let last_attempt = self.ask(&acquire_options).await;
        last_attempt
            .inspect_err(|cause| self.say(&format!("try {}: {cause}; gives up", retries + 1)))
    }

    /// Sends one acquire request, and prints its position in the queue until the lock is granted.
    async fn ask(&self, acquire_options: &Terms) -> Result<Stream, PawlError> {
        let mut lock = self
            .locks
            .pawl
            .stream(&self.options.key, acquire_options)
            .await?;

        while let Some(Event { name, data }) = lock.next().await {
            match name.as_str() {
                "granted" => return Ok(lock),
                "queued" => {
                    let key = &self.options.key;
                    let position = &data["position"];
                    self.say(&format!("waits for {key} at place {position}"));
                }
                "failed" | "lost" => return Err(PawlError::of(&data)),
                _ => {}
            }
        }

        Err(PawlError::Strange("the stream ended before the grant"))
    }
}

/// Waits until the lock is lost, and returns the reason.
async fn until_lost(lock: &mut Stream) -> String {
    while let Some(event) = lock.next().await {
        if event.name == "lost" {
            let reason = event.data["reason"].as_str();
            return reason.unwrap_or("no reason given").to_owned();
        }
    }
    "the sidecar is gone".to_owned()
}

/// Returns the delay after the given attempt, counting from 1. The delay doubles with each attempt.
/// It has up to 25% of jitter, so that processes that failed together do not retry together.
fn pause(initial: Duration, attempt: u32) -> Duration {
    let doubled = initial.saturating_mul(1 << (attempt - 1).min(20));
    doubled
        .min(LONGEST_PAUSE)
        .mul_f64(rand::random_range(0.75..1.25))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pause_is_longer_than_the_one_before() {
        for _ in 0..1000 {
            let delays = [1, 2, 3, 4].map(|attempt| pause(Duration::from_millis(100), attempt));
            assert!(delays.is_sorted(), "{delays:?}");
            assert!(delays[3] >= Duration::from_millis(600) && delays[3] <= Duration::from_secs(1));
        }

        assert!(pause(Duration::from_secs(1), 100) < Duration::from_secs(40));
    }
}
