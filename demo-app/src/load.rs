//! `pawl-demo load`: sends deductions to a running bank at a fixed rate.
//!
//! This is an open-loop load generator. Each operation starts when it is due, even if earlier ones
//! are still pending, and its latency is measured from when it was *due*. A server stall therefore
//! shows up in the latency of every operation that was due during the stall, which avoids
//! coordinated omission.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use hdrhistogram::Histogram;
use hyper::Method;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::bank::limits::MAX_AMOUNT;
use crate::clock;
use crate::error::{CommandError, command_error, usage_error};
use crate::http::{HttpClient, HttpError};
use crate::output::{print_stderr, print_stdout};
use crate::retry::retry_with_timeout;
use crate::units::{parse_duration, rounded_millis};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends deductions to a running bank at a fixed rate (open loop), and reports rate, latency and
/// errors.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  pawl-demo load --url http://127.0.0.1:8080 --burst 2 --for 30s
  pawl-demo load --url http://bank-1:8080 --url http://bank-2:8080 --rate 500 --for 1m --json

Latency is measured from each operation's scheduled start, so it includes the time that a server stalls.
Exits with 1 if no operation succeeds or the bank is unreachable.")]
pub struct LoadOptions {
    /// The bank's address; if given more than once, operations alternate between the addresses
    #[arg(long, default_value = "http://127.0.0.1:8080", value_name = "URL")]
    pub url: Vec<String>,

    /// Operations per second, 1 to 100000
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,

    /// Start this many operations at the same instant, on the same account. They overlap even at a
    /// rate that is far too low to saturate a lock
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub burst: u32,

    /// How long to run
    #[arg(long = "for", value_parser = parse_duration, default_value = "30s", value_name = "DURATION")]
    pub duration: Duration,

    /// The account to withdraw from. It is opened first, with enough money for all operations
    #[arg(long, default_value = "load", value_name = "USER")]
    pub user: String,

    /// Distribute the operations over this many accounts (USER-1, USER-2, …)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub accounts: u32,

    /// The amount of each operation
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(i64).range(1..=1_000_000))]
    pub amount: i64,

    /// Maximum number of concurrent operations. Further operations wait, and the wait counts
    /// towards their latency
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub in_flight: u32,

    /// Open a new connection for each operation, so that a Service distributes them over its pods
    #[arg(long)]
    pub reconnect: bool,

    /// How long to wait at startup for a bank that is not available yet
    #[arg(long, value_parser = parse_duration, default_value = "0s", value_name = "DURATION")]
    pub connect_timeout: Duration,

    /// Exit with 1 if an operation fails or an update is lost. Two holders of a lock cause one or
    /// the other, depending on whether the bank fences its writes
    #[arg(long)]
    pub verify: bool,

    /// Print the report as JSON
    #[arg(long)]
    pub json: bool,
}

/// The latencies and errors that a run has recorded.
#[derive(Debug)]
struct LoadStats {
    /// Latencies of the successful operations, in microseconds.
    latency: Histogram<u64>,
    succeeded: u32,
    /// The number of failed operations, by kind of error.
    errors: BTreeMap<String, u32>,
}

/// Runs until the duration has elapsed or `stop` is cancelled, and then prints the report to
/// stdout.
pub async fn run(options: &LoadOptions, stop: &CancellationToken) -> Result<(), CommandError> {
    let none_succeeded = || CommandError::Failed("no operation succeeded".to_owned());
    let clients: Result<Vec<_>, _> = options.url.iter().map(|url| HttpClient::new(url)).collect();
    let clients = clients.map_err(usage_error("--url"))?;
    let planned = planned_operations(options)?;

    let opened = stop.run_until_cancelled(open_accounts(options, &clients[0], planned));
    let users = opened.await.ok_or_else(none_succeeded)??;

    let rate = options.rate;
    let duration = options.duration;
    print_stderr(format_args!(
        "{planned} operations at {rate} per second for {duration:?} …"
    ));

    let started_at = clock::now();
    let schedule = (0..planned).map(|index| started_at + due_after(options, index));
    let burst = |user| std::iter::repeat_n(user, options.burst as usize);
    let accounts = users.iter().cycle().flat_map(burst);
    let targets = clients.iter().cycle().zip(accounts);

    let results = futures::stream::iter(schedule.zip(targets))
        .then(async |(due, target)| {
            // Even a zero-length sleep waits for the timer's next millisecond tick, which would cap
            // the rate.
            if due > clock::now() {
                tokio::time::sleep(due.remaining()).await;
            }
            (due, target)
        })
        .take_until(stop.cancelled())
        .map(async |(due, (client, user))| {
            let result = send_deduction(options, client, user).await;
            (due.elapsed(), result)
        })
        .buffer_unordered(options.in_flight as usize);

    let mut results = std::pin::pin!(results);
    let mut stats = LoadStats {
        latency: new_histogram(),
        succeeded: 0,
        errors: BTreeMap::new(),
    };
    while let Some(result) = results.next().await {
        stats.record(result);
    }

    print_report(options, &stats, started_at.elapsed());
    if stats.succeeded == 0 {
        return Err(none_succeeded());
    }

    if options.verify {
        verify(&stats, &clients[0], &users).await?;
    }
    Ok(())
}

/// Fails if an operation has failed, or if an account has lost an update since it was opened.
async fn verify(
    stats: &LoadStats,
    client: &HttpClient,
    users: &[String],
) -> Result<(), CommandError> {
    if !stats.errors.is_empty() {
        let errors = &stats.errors;
        let message = format!("operations failed: {errors:?}; see the bank's log");
        return Err(CommandError::Failed(message));
    }

    for user in users {
        let path = format!("/api/balance/{user}");
        let response = client.get(&path, RESPONSE_TIMEOUT).await;
        let response = response.map_err(command_error("cannot reach the bank"))?;
        let account: Value = serde_json::from_slice(response.body()).unwrap_or_default();

        let message = match account["lostUpdates"].as_i64() {
            Some(0) => continue,
            Some(lost) => format!(
                "{lost} updates of the account {user} were lost; check that all replicas use the same lock"
            ),
            None => format!("the bank did not return the account {user}: {account}"),
        };
        return Err(CommandError::Failed(message));
    }

    Ok(())
}

/// Returns the number of operations in the run, which is the rate times the duration.
fn planned_operations(options: &LoadOptions) -> Result<u32, CommandError> {
    let planned = options.duration.saturating_mul(options.rate).as_secs();
    match u32::try_from(planned) {
        Ok(planned @ 1..=100_000_000) => Ok(planned),
        _ => Err(CommandError::Usage(format!(
            "--rate and --for: the number of operations must be from 1 to 100000000, but is \
             {planned}"
        ))),
    }
}

/// Returns the time from the start of the run until the operation with this index is due.
fn due_after(options: &LoadOptions, index: u32) -> Duration {
    let first_of_burst = index - index % options.burst;
    Duration::from_secs(first_of_burst.into()) / options.rate
}

/// Opens the accounts with enough money for `planned` operations, and returns their user ids.
async fn open_accounts(
    options: &LoadOptions,
    client: &HttpClient,
    planned: u32,
) -> Result<Vec<String>, CommandError> {
    let users: Vec<String> = match options.accounts {
        1 => vec![options.user.clone()],
        n => (1..=n).map(|i| format!("{}-{i}", options.user)).collect(),
    };
    let balance = (i64::from(planned) * options.amount).min(MAX_AMOUNT);

    for user in &users {
        let body = json!({"userId": user, "balance": balance});
        let open = async || {
            client
                .post("/api/balance/init", &body, RESPONSE_TIMEOUT)
                .await
        };
        let is_transient = |_: &HttpError| true;
        let response = retry_with_timeout(options.connect_timeout, is_transient, open).await;
        let response = response.map_err(command_error("cannot reach the bank"))?;

        if !response.status().is_success() {
            let problem: Value = serde_json::from_slice(response.body()).unwrap_or_default();
            let detail = problem["detail"].as_str().unwrap_or("no reason given");
            let status = response.status().as_u16();
            let message = format!("the bank refused to open the account: {detail} ({status})");
            return Err(CommandError::Failed(message));
        }
    }

    Ok(users)
}

/// Sends one deduction. On failure, returns the label under which the report counts the error.
async fn send_deduction(
    options: &LoadOptions,
    client: &HttpClient,
    user: &str,
) -> Result<(), String> {
    let body = json!({"userId": user, "amount": options.amount});
    let mut head = client.request(Method::POST, "/api/deduct");
    if options.reconnect {
        head = head.header("connection", "close");
    }

    match client.send(head, &body, RESPONSE_TIMEOUT).await {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => {
            let problem: Value = serde_json::from_slice(response.body()).unwrap_or_default();
            let code = problem["code"].as_str().unwrap_or("unknown");
            Err(format!("{} {code}", response.status().as_u16()))
        }
        Err(HttpError::Connect(..)) => Err("cannot connect".to_owned()),
        Err(_) => Err("no response".to_owned()),
    }
}

/// Creates a histogram for values from one microsecond to one hour, with three significant digits.
fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_max(3_600_000_000, 3)
        .expect("an hour in microseconds with three digits is in range")
}

impl LoadStats {
    fn record(&mut self, (latency, result): (Duration, Result<(), String>)) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        match result {
            Ok(()) => {
                self.succeeded += 1;
                self.latency.saturating_record(micros);
            }
            Err(kind) => *self.errors.entry(kind).or_insert(0) += 1,
        }
    }
}

fn print_report(options: &LoadOptions, stats: &LoadStats, elapsed: Duration) {
    let done = stats.succeeded;
    let seconds = elapsed.as_secs_f64();
    let issued = done + stats.errors.values().sum::<u32>();
    let rate = (f64::from(done) / seconds * 10.0).round() / 10.0;
    let quantile_ms =
        |q: f64| rounded_millis(Duration::from_micros(stats.latency.value_at_quantile(q)));
    let [p50, p90, p99, max] = [0.5, 0.9, 0.99, 1.0].map(quantile_ms);

    if options.json {
        let report = json!({
            "operations": issued,
            "done": done,
            "seconds": rounded_millis(elapsed) / 1000.0,
            "targetRate": options.rate,
            "achievedRate": rate,
            "errors": stats.errors,
            "p50Ms": p50,
            "p90Ms": p90,
            "p99Ms": p99,
            "maxMs": max,
        });
        print_stdout(report);
        return;
    }

    print_stdout(format_args!(
        "operations  {issued} issued, {done} done in {seconds:.1} s"
    ));
    print_stdout(format_args!(
        "rate        {rate} per second ({} requested)",
        options.rate
    ));
    print_stdout(format_args!(
        "latency     p50 {p50} ms, p90 {p90} ms, p99 {p99} ms, max {max} ms (from the scheduled \
         start)"
    ));
    if stats.errors.is_empty() {
        print_stdout("errors      none");
    }
    for (kind, count) in &stats.errors {
        print_stdout(format_args!("errors      {count} × {kind}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(rate: u32, duration: Duration) -> LoadOptions {
        LoadOptions {
            url: vec![],
            rate,
            burst: 1,
            duration,
            user: "load".to_owned(),
            accounts: 1,
            amount: 1,
            in_flight: 1,
            reconnect: false,
            connect_timeout: Duration::ZERO,
            verify: false,
            json: false,
        }
    }

    #[test]
    fn the_number_of_operations_is_rate_times_duration() {
        assert_eq!(
            planned_operations(&options(50, Duration::from_secs(30))).unwrap(),
            1500
        );
        assert_eq!(
            planned_operations(&options(3, Duration::from_millis(500))).unwrap(),
            1
        );
        assert!(planned_operations(&options(1, Duration::from_millis(10))).is_err());
    }

    #[test]
    fn operations_are_due_at_the_configured_rate() {
        let mut options = options(40, Duration::from_secs(2));

        for (burst, expected) in [(1, [0, 25, 50, 75, 1975]), (2, [0, 0, 50, 50, 1950])] {
            options.burst = burst;
            let millis = [0, 1, 2, 3, 79].map(|index| due_after(&options, index).as_millis());
            assert_eq!(millis, expected);
        }
    }

    #[test]
    fn latency_is_recorded_only_for_successful_operations() {
        let mut stats = LoadStats {
            latency: new_histogram(),
            succeeded: 0,
            errors: BTreeMap::new(),
        };

        stats.record((Duration::from_millis(10), Ok(())));
        stats.record((Duration::from_secs(9), Err("503 lock_held".to_owned())));

        assert_eq!((stats.succeeded, stats.latency.len()), (1, 1));
        assert!(stats.latency.max() < 11_000);
        assert_eq!(stats.errors["503 lock_held"], 1);
    }
}
