//! Starts the bank replicas for one lock mode, and provides a client for them.

use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use serde::Deserialize;
use serde_json::{Value, json};

use super::environment::{POLICY_NAME, RaceEnvironment};
use crate::bank::mode::LockMode;
use crate::clock::{self, BootInstant};
use crate::error::{CommandError, command_error};
use crate::http::{HttpClient, HttpError};
use crate::supervisor::{ProcessSpec, ProcessSupervisor, own_executable, ports::free_address};
use crate::units::format_duration;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to keep retrying a deduction that fails with a transient error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);

/// A group of running replicas that use the same lock mode.
#[derive(Debug)]
pub(super) struct ReplicaGroup {
    pub(super) replicas: Vec<ReplicaClient>,
    pub(super) supervisor: ProcessSupervisor,
}

/// A client for one replica.
#[derive(Debug)]
pub(super) struct ReplicaClient(HttpClient);

/// An account, as returned by the bank's API.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AccountSummary {
    pub(super) balance: i64,
    /// The initial balance minus the acknowledged deductions.
    pub(super) expected: i64,
    /// The number of acknowledged deductions.
    pub(super) deductions: usize,
    /// The number of acknowledged deductions that are missing from the balance.
    pub(super) lost_updates: u32,
}

/// The outcome of a deduction.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum DeductionOutcome {
    Applied {
        /// How long the deduction waited for other requests.
        waited: Duration,
        /// The interval during which the replica relied on its lock, if it had one.
        held: Option<(BootInstant, BootInstant)>,
    },
    /// The bank refused the deduction with this problem code.
    Refused(String),
    /// It is unknown whether the deduction was applied.
    Unknown,
}

impl ReplicaGroup {
    /// Starts `count` replicas on `store`, and waits until all are ready. `think_time` is each
    /// replica's pause between reading a balance and writing it.
    pub(super) async fn start(
        env: &RaceEnvironment<'_>,
        mode: LockMode,
        think_time: Duration,
        store: &str,
        count: usize,
    ) -> Result<Self, CommandError> {
        let path = own_executable()?;
        let sidecars = env.sidecars.urls.iter().cycle();

        let mut replicas = Vec::new();
        let mut programs = Vec::new();
        for (number, sidecar) in (1..=count).zip(sidecars) {
            let address = free_address()?;
            let name = format!("{}-{number}", mode.name());
            let client = HttpClient::new(&format!("http://{address}"));
            replicas.push(ReplicaClient(
                client.map_err(command_error("invalid bank address"))?,
            ));

            programs.push(ProcessSpec {
                name: format!("bank {name}"),
                path: path.to_owned(),
                subcommand: Some("bank"),
                probe_address: address,
                log_file: env.log_dir.join(format!("bank-{name}.log")),
                env: vec![
                    ("BANK_LISTEN", address.to_string()),
                    ("BANK_STORE", store.to_owned()),
                    ("BANK_NAME", name),
                    ("LOCK_MODE", mode.name().to_owned()),
                    ("LOCK_WAIT", "30s".to_owned()),
                    ("PAWL_URL", sidecar.clone()),
                    ("PAWL_POLICY", POLICY_NAME.to_owned()),
                    ("THINK_TIME", format_duration(think_time)),
                ],
            });
        }

        Ok(Self {
            replicas,
            supervisor: ProcessSupervisor::start(programs).await?,
        })
    }
}

impl ReplicaClient {
    /// Opens an account, or resets it.
    pub(super) async fn open_account(
        &self,
        user: &str,
        balance: i64,
    ) -> Result<AccountSummary, CommandError> {
        let body = json!({"userId": user, "balance": balance});
        parse_account(
            self.0
                .post("/api/balance/init", &body, RESPONSE_TIMEOUT)
                .await,
        )
    }

    /// Reads an account.
    pub(super) async fn fetch_account(&self, user: &str) -> Result<AccountSummary, CommandError> {
        parse_account(
            self.0
                .get(&format!("/api/balance/{user}"), RESPONSE_TIMEOUT)
                .await,
        )
    }

    /// Sends a deduction, and retries for as long as the bank responds that nothing was written and
    /// that a retry may help. Returns the outcome, and the time from the first attempt to the last
    /// response.
    pub(super) async fn deduct(&self, user: &str, amount: i64) -> (DeductionOutcome, Duration) {
        let started_at = clock::now();
        let request = json!({"userId": user, "amount": amount});

        loop {
            let Ok(response) = self.0.post("/api/deduct", &request, RESPONSE_TIMEOUT).await else {
                return (DeductionOutcome::Unknown, started_at.elapsed());
            };

            let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
            let retry_after = body["retryAfterMs"].as_u64();
            let Some(max_delay_ms) = retry_after.filter(|_| started_at.elapsed() < RETRY_TIMEOUT)
            else {
                return (DeductionOutcome::from_body(&body), started_at.elapsed());
            };

            let delay_ms = rand::random_range(10..=max_delay_ms.clamp(20, 1000));
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
    }
}

impl DeductionOutcome {
    /// Parses a response body, which is either a receipt or a problem document.
    fn from_body(body: &Value) -> Self {
        let instant = |name: &str| BootInstant::deserialize(&body["lock"][name]).ok();
        match (body["waitedMs"].as_u64(), body["code"].as_str()) {
            (Some(waited), _) => Self::Applied {
                waited: Duration::from_millis(waited),
                held: instant("heldFrom").zip(instant("heldUntil")),
            },
            // `unconfirmed` is the only problem code after which the write may have been applied.
            (None, Some("unconfirmed") | None) => Self::Unknown,
            (None, Some(code)) => Self::Refused(code.to_owned()),
        }
    }
}

fn parse_account(
    response: Result<Response<Bytes>, HttpError>,
) -> Result<AccountSummary, CommandError> {
    let body = response
        .map_err(command_error("a bank did not respond"))?
        .into_body();
    let account = serde_json::from_slice(&body).map_err(|_| String::from_utf8_lossy(&body));
    account.map_err(command_error("a bank did not respond with an account"))
}
