//! `pawl-demo hold`: acquires a lock, holds it for a while and releases it, printing each step.
//!
//! The command either waits in the queue or repeats a try-lock with exponential backoff. The lock
//! is tied to an event stream, so it is released as soon as the process exits.

use std::time::Duration;

use clap::Args;
use pawl_client::operation::Lock;
use pawl_client::{Acquire, Error as LockError, Lease};
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::error::{CommandError, command_error};
use crate::locks::{self, LockProvider};
use crate::output::print_stdout;
use crate::units::parse_duration;

/// The maximum pause between two attempts, before jitter is applied.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Acquires a lock, holds it for a while and releases it, printing each step to stdout.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  USE_REDIS_LOCK=true pawl-demo hold job/7 --for 2s                # waits in the queue for LOCK_WAIT
  USE_REDIS_LOCK=true pawl-demo hold job/7 --for 2s --retries 5    # retries after 100, 200, 400, … ms

Exits with 1 if it fails to acquire the lock, or loses it.")]
pub struct HoldOptions {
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
    pub locks: locks::LockOptions,
}

/// Acquires the lock, holds it, and releases it. Returns early if `stop` is cancelled.
pub async fn run(options: &HoldOptions, stop: &CancellationToken) -> Result<(), CommandError> {
    let name = options.name.clone();
    let name = name.unwrap_or_else(|| format!("process-{}", std::process::id()));
    let holder = LockHolder {
        locks: options.locks.open(&name).await?,
        name,
        options,
    };

    let result = holder.hold_lock(stop).await;
    holder.locks.close().await;
    result
}

/// The state of one run of `pawl-demo hold`.
struct LockHolder<'a> {
    name: String,
    options: &'a HoldOptions,
    locks: LockProvider,
}

impl LockHolder<'_> {
    fn print_step(&self, text: &str) {
        print_stdout(format_args!("{}: {text}", self.name));
    }

    async fn hold_lock(&self, stop: &CancellationToken) -> Result<(), CommandError> {
        let name = &self.name;
        let key = &self.options.key;
        let started_at = clock::now();

        let Some(lease) = stop.run_until_cancelled(self.acquire()).await.transpose()? else {
            return Ok(());
        };
        let waited = started_at.elapsed().as_millis();
        self.print_step(&format!("got {key} after {waited} ms"));

        let pause = tokio::time::sleep(self.options.duration);
        tokio::select! {
            biased;
            _ = lease.lost() => {}
            // Print before the release, so that this line appears before the next holder's.
            _ = stop.run_until_cancelled(pause) => self.print_step(&format!("releasing {key}")),
        }

        let released = lease.release().await.map_err(|lost| lost.reason);
        released.map_err(command_error(format!("{name}: lost {key}")))
    }

    async fn acquire(&self) -> Result<Lease, CommandError> {
        let (name, key) = (self.name.clone(), self.options.key.clone());
        let mut context = format!("{name}: unable to acquire lock {key}");
        let lock = self.locks.lock(std::slice::from_ref(&key));

        let acquired = match self.options.retries {
            Some(retries) => {
                context = format!("{context} after {} tries", retries + 1);
                self.try_lock_with_retries(lock, retries).await
            }
            None => {
                let print = move |place| {
                    print_stdout(format_args!(
                        "{name}: waiting for {key} at position {place}"
                    ));
                };
                lock.on_queued(print).await.map_err(describe_refusal)
            }
        };
        acquired.map_err(command_error(context))
    }

    /// Sends a try-lock, and retries it up to `retries` times with exponential backoff.
    async fn try_lock_with_retries(
        &self,
        lock: Acquire<Lock>,
        retries: u32,
    ) -> Result<Lease, String> {
        let lock = lock.wait(Duration::ZERO);
        let try_lock = async || lock.clone().await.map_err(describe_refusal);

        for attempt in 1..=retries {
            let cause = match try_lock().await {
                Ok(lease) => return Ok(lease),
                Err(cause) => cause,
            };

            let delay = backoff_delay(self.options.backoff, attempt);
            let ms = delay.as_millis();
            self.print_step(&format!("try {attempt}: {cause}; retrying in {ms} ms"));
            tokio::time::sleep(delay).await;
        }

        try_lock().await.inspect_err(|cause| {
            self.print_step(&format!("try {}: {cause}; giving up", retries + 1));
        })
    }
}

fn describe_refusal(error: LockError) -> String {
    match error {
        LockError::Held {
            holder: Some(holder),
            ..
        } => format!("it is held by {}", holder.owner),
        error => error.to_string(),
    }
}

/// Returns the delay after the given attempt, counting from 1. The delay doubles with each attempt.
/// It has up to 25% of jitter, so that processes that failed together do not retry together.
fn backoff_delay(initial: Duration, attempt: u32) -> Duration {
    let doubled = initial.saturating_mul(1 << (attempt - 1).min(20));
    doubled
        .min(MAX_BACKOFF)
        .mul_f64(rand::random_range(0.75..1.25))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_increases_up_to_the_maximum() {
        for _ in 0..1000 {
            let delays =
                [1, 2, 3, 4].map(|attempt| backoff_delay(Duration::from_millis(100), attempt));
            assert!(delays.is_sorted(), "{delays:?}");
            assert!(delays[3] >= Duration::from_millis(600) && delays[3] <= Duration::from_secs(1));
        }

        assert!(backoff_delay(Duration::from_secs(1), 100) < Duration::from_secs(40));
    }
}
