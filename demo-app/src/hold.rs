//! `pawl-demo hold`: acquires a lock, holds it for a while and releases it, and prints each step.
//!
//! It either waits in the queue, or tries repeatedly with exponential backoff. The lock belongs to an event stream, so
//! it is free as soon as the process ends.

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

/// Takes a lock, holds it for a while and releases it, and prints each step on stdout.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  USE_REDIS_LOCK=true pawl-demo hold job/7 --for 2s                # waits in the queue for LOCK_WAIT
  USE_REDIS_LOCK=true pawl-demo hold job/7 --for 2s --retries 5    # tries, and again after 100, 200, 400, … ms

Exits 1 when it did not get the lock, or lost it.")]
pub struct Options {
    /// The key to lock
    pub key: String,

    /// The owner name that others see. Default: the process id
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,

    /// How long to hold the lock
    #[arg(long = "for", value_parser = parse_duration, default_value = "500ms", value_name = "DURATION")]
    pub duration: Duration,

    /// Do not wait in the queue: try, and retry this many times
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=100))]
    pub retries: Option<u32>,

    /// The first pause between two attempts. Each further one is twice as long, plus or minus a quarter
    #[arg(long, value_parser = parse_duration, default_value = "100ms", value_name = "DURATION")]
    pub backoff: Duration,

    /// The source of locks
    #[command(flatten)]
    pub locks: locks::Options,
}

/// Acquires the lock, holds it, and releases it; earlier at `stop`.
pub async fn run(options: &Options, stop: &CancellationToken) -> Result<(), CommandError> {
    let name = options.name.clone();
    let name = name.unwrap_or_else(|| format!("process-{}", std::process::id()));
    let worker = Worker {
        locks: options.locks.open(&name).await?,
        name,
        options,
    };
    let held = stop.run_until_cancelled(worker.work()).await;
    worker.locks.close().await;
    held.unwrap_or(Ok(()))
}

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
        let (name, key, began) = (&self.name, &self.options.key, clock::now());
        let (acquired, tries) = match self.options.retries {
            Some(n) => (self.retry(n).await, format!(" with {} tries", n + 1)),
            None => (self.ask(&self.locks.terms).await, String::new()),
        };
        let refused = failed(format!("{name}: unable to acquire lock {key}{tries}"));
        let mut lock = acquired.map_err(refused)?;
        let waited = began.elapsed().as_millis();
        self.say(&format!("got {key} after {waited} ms"));
        let kept = tokio::time::timeout(self.options.duration, until_lost(&mut lock)).await;
        if let Ok(reason) = kept {
            return Err(reason).map_err(failed(format!("{name}: lost {key}")));
        }
        // Printed before the stream is closed, so that it precedes the next holder's line.
        self.say(&format!("releases {key}"));
        drop(lock);
        Ok(())
    }

    /// Tries without waiting in the queue, and retries up to `retries` times with growing pauses.
    async fn retry(&self, retries: u32) -> Result<Stream, PawlError> {
        let terms = Terms {
            wait: Some(Duration::ZERO),
            ..self.locks.terms.clone()
        };
        for attempt in 1..=retries {
            let cause = match self.ask(&terms).await {
                Ok(lock) => return Ok(lock),
                Err(cause) => cause,
            };
            let pause = pause(self.options.backoff, attempt);
            let ms = pause.as_millis();
            self.say(&format!("try {attempt}: {cause}; again in {ms} ms"));
            tokio::time::sleep(pause).await;
        }
        let last = self.ask(&terms).await;
        last.inspect_err(|cause| self.say(&format!("try {}: {cause}; gives up", retries + 1)))
    }

    /// Sends one acquire, and prints the places in the queue until the lock is granted.
    async fn ask(&self, terms: &Terms) -> Result<Stream, PawlError> {
        let mut lock = self.locks.pawl.stream(&self.options.key, terms).await?;
        while let Some(Event { name, data }) = lock.next().await {
            match name.as_str() {
                "granted" => return Ok(lock),
                "queued" => {
                    let (key, place) = (&self.options.key, &data["position"]);
                    self.say(&format!("waits for {key} at place {place}"));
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

/// The pause after the attempt with this number, from 1 on. It doubles each time and varies by up to a quarter, so that
/// processes that failed together do not retry together.
fn pause(first: Duration, attempt: u32) -> Duration {
    let doubled = first.saturating_mul(1 << (attempt - 1).min(20));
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
            let pauses = [1, 2, 3, 4].map(|attempt| pause(Duration::from_millis(100), attempt));
            assert!(pauses.is_sorted(), "{pauses:?}");
            assert!(pauses[3] >= Duration::from_millis(600) && pauses[3] <= Duration::from_secs(1));
        }
        assert!(pause(Duration::from_secs(1), 100) < Duration::from_secs(40));
    }
}
