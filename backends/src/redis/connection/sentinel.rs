//! Looks up the current primary at a set of Sentinels.
//!
//! All Sentinels are queried before each new connection to the primary, and their reports are put
//! to a [`vote`].
//!
//! In addition, [`SentinelClient::follow_failovers`] subscribes to the announcements of all
//! Sentinels, so that a failover is noticed even while the old primary still responds. One would
//! not do: the Sentinel that leads a failover announces it only after it has moved all replicas.
//!
//! Those subscriptions also ping each Sentinel, because the primary is used only while the sidecar
//! is in [contact](super::contact) with enough of them.
//!
//! Source: <https://redis.io/docs/latest/develop/reference/sentinel-clients/>.

use std::{fmt, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::backend::{CallOutcome, ErrorCategory, status_reasons};
use rand::RngExt as _;
use redis::{Cmd, RedisError, Value};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    ChannelSubscription, CredentialsSource, RedisEndpoint, RedisSocket, ServerAddress, ServerKind,
    TlsSource,
    contact::{ContactPeriod, MIN_SENTINELS, SILENCE_LIMIT, SentinelContact},
    dial::connect,
};
use crate::redis::errors::RedisBackendError;
use report::PrimaryReport;
use vote::PrimaryVote;

mod findings;
mod report;
mod vote;

/// How long to wait for the other Sentinels once the vote is [decided](vote::is_decided).
const GRACE_PERIOD: Duration = Duration::from_millis(200);
/// How long one Sentinel may take to respond. Also the average pause before resubscribing.
pub(super) const SENTINEL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long one Sentinel may take in the background, so that a slow one does not count as silent.
const SLOW_SENTINEL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often each Sentinel is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The channel on which a Sentinel announces a failover.
const FAILOVER_CHANNEL: &str = "+switch-master";

/// A client for the Sentinels that monitor one primary.
pub struct SentinelClient {
    /// The primary's name in the Sentinels' configuration.
    name: String,
    nodes: Vec<RedisEndpoint>,
    vote: Mutex<PrimaryVote>,
    /// The last report of each Sentinel, however old. It has the Sentinel's settings.
    latest_reports: Mutex<Vec<Option<PrimaryReport>>>,
    /// `None` if the primary is used however many Sentinels are silent.
    contact: Option<Mutex<SentinelContact>>,
    clock: Clock,
}

/// What the Sentinels have responded to one look-up.
struct LookupResponses {
    reports: Vec<PrimaryReport>,
    /// The error that is most useful to an administrator.
    best_error: Option<RedisBackendError>,
    /// The indexes of the Sentinels that sent a report or an error.
    responders: Vec<usize>,
}

/// The result of a look-up.
pub(super) struct FoundPrimary {
    pub(super) address: ServerAddress,
    /// The id of the server's process, or an empty string.
    pub(super) run_id: String,
    /// Whether every Sentinel reported this server.
    pub(super) is_unanimous: bool,
    /// See [`SentinelClient::contact_period`].
    pub(super) contact_period: Option<ContactPeriod>,
}

impl SentinelClient {
    /// Creates a client for the Sentinels at `nodes`, which know the primary as `name`. With
    /// `requires_contact` and three or more of them, no primary is used while most are silent.
    pub fn new(
        name: String,
        nodes: Vec<ServerAddress>,
        tls: Option<&TlsSource>,
        credentials: &CredentialsSource,
        connect_timeout: Duration,
        requires_contact: bool,
    ) -> Self {
        let contact = (requires_contact && nodes.len() >= MIN_SENTINELS)
            .then(|| Mutex::new(SentinelContact::new(nodes.len())));
        let nodes = nodes.into_iter().map(|address| RedisEndpoint {
            address,
            database: 0,
            tls: tls.cloned(),
            credentials: credentials.clone(),
            connect_timeout,
            kind: ServerKind::Sentinel,
            is_read_only: false,
        });

        Self {
            name,
            vote: Mutex::new(PrimaryVote::new(nodes.len(), contact.is_some())),
            latest_reports: Mutex::new(vec![None; nodes.len()]),
            nodes: nodes.collect(),
            contact,
            clock: Clock::system(),
        }
    }

    /// Returns the primary's name in the Sentinels' configuration.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the current period of contact. That is `None` while most Sentinels are silent, and
    /// always if no contact is required.
    pub(super) fn contact_period(&self) -> Option<ContactPeriod> {
        self.contact.as_ref()?.lock().period(self.clock.now())
    }

    /// Returns by how much the Sentinels may fail over sooner than a sidecar that is cut off with
    /// the primary stops using it. The recovery pause must be that much longer.
    pub(in crate::redis) fn failover_lead(&self) -> Duration {
        let reports = self.latest_reports.lock();
        let down_after = reports.iter().flatten().map(|it| it.down_after).min();
        let down_after = down_after.filter(|_| self.contact.is_some());
        down_after.map_or_default(|it| SILENCE_LIMIT.saturating_sub(it))
    }

    /// Returns whether the look-ups so far allow the use of the server with this name and id.
    pub(super) fn is_primary(&self, server_name: &str, run_id: &str) -> bool {
        let vote = self.vote.lock();
        (vote.primary()).is_some_and(|primary| primary.names(server_name, run_id))
    }

    /// Looks up the address of the current primary. Cancel safe.
    ///
    /// # Errors
    /// Fails if too few Sentinels respond, if none knows the primary's name, if those that respond
    /// have missed a failover that was already seen, or if no server has a majority.
    pub(super) async fn find_primary(&self) -> Result<FoundPrimary, RedisBackendError> {
        self.look_up(SENTINEL_TIMEOUT).await
    }

    /// Like [`Self::find_primary`], but waits for slow Sentinels if the contact or the first vote
    /// depends on them.
    pub(super) async fn find_primary_in_background(
        &self,
    ) -> Result<FoundPrimary, RedisBackendError> {
        let is_usable = self.contact_period().is_some() && self.vote.lock().primary().is_some();
        if self.contact.is_some() && !is_usable {
            return self.look_up(SLOW_SENTINEL_TIMEOUT).await;
        }
        self.find_primary().await
    }

    async fn look_up(&self, query_timeout: Duration) -> Result<FoundPrimary, RedisBackendError> {
        let sent_at = self.clock.now();
        let responses = self.query_all(query_timeout).await;

        for report in &responses.reports {
            self.latest_reports.lock()[report.sentinel] = Some(report.clone());
        }
        let chosen = self.vote.lock().record(&responses.reports, Instant::now());

        let contact_period = match &self.contact {
            Some(contact) => {
                contact
                    .lock()
                    .record_lookup(&responses.responders, sent_at, self.clock.now());
                let period = self.contact_period();
                Some(period.ok_or_else(|| self.silence_error(responses.best_error.as_ref()))?)
            }
            None => None,
        };

        let primary = match chosen {
            Ok(primary) => primary,
            Err(problem) => return Err(self.lookup_error(problem, responses)),
        };
        let agreeing = (responses.reports.iter()).filter(|report| report.agrees_with(&primary));
        Ok(FoundPrimary {
            is_unanimous: agreeing.count() == self.nodes.len(),
            address: primary.address,
            run_id: primary.run_id,
            contact_period,
        })
    }

    async fn query_all(&self, query_timeout: Duration) -> LookupResponses {
        let mut queries: FuturesUnordered<_> = (0..self.nodes.len())
            .map(|index| self.query(index, query_timeout).map(move |it| (index, it)))
            .collect();
        let deadline = Instant::now() + query_timeout + GRACE_PERIOD;
        let mut give_up_at = deadline;
        let mut reports = Vec::new();
        let mut responders = Vec::new();
        let mut best_error = None;

        // A majority is not enough, because at first only one Sentinel knows of a failover.
        while let Ok(Some((index, result))) = timeout_at(give_up_at, queries.next()).await {
            if is_response(&result) {
                responders.push(index);
            }

            match result {
                Ok(primary) => {
                    reports.push(primary);
                    give_up_at = if vote::is_decided(&reports, self.nodes.len()) {
                        give_up_at.min(Instant::now() + GRACE_PERIOD)
                    } else {
                        deadline
                    };
                }
                // An error from a Sentinel that responded is more useful than a connection error.
                Err(error) => {
                    let is_better = best_error.as_ref().is_none_or(|known: &RedisBackendError| {
                        known.category == ErrorCategory::Connection
                            && error.category != ErrorCategory::Connection
                    });
                    if is_better {
                        best_error = Some(error);
                    }
                }
            }
        }

        LookupResponses {
            reports,
            best_error,
            responders,
        }
    }

    /// Queries one Sentinel, over a temporary connection.
    async fn query(
        &self,
        index: usize,
        query_timeout: Duration,
    ) -> Result<PrimaryReport, RedisBackendError> {
        let node = &self.nodes[index];
        let request = async {
            let connection = connect(node, None, &CancellationToken::new()).await?;

            // During a failover, `MASTER` has the new epoch with the old address. In this order,
            // the address is never older than the epoch.
            let mut pipeline = redis::pipe();
            for subcommand in ["MASTER", "GET-MASTER-ADDR-BY-NAME"] {
                pipeline.cmd("SENTINEL").arg(subcommand).arg(&self.name);
            }
            let responses = connection.pipeline(&pipeline).await;
            responses.map_err(|error| self.classify_error(node, &error))
        };
        let responses = timeout(query_timeout, request).await.unwrap_or_else(|_| {
            Err(RedisBackendError::new(
                ErrorCategory::Connection,
                CallOutcome::NotApplied,
                format!("the Sentinel {} is not responding", node.name()),
            ))
        })?;

        PrimaryReport::parse(index, &responses).ok_or_else(|| {
            RedisBackendError::new(
                ErrorCategory::Protocol,
                CallOutcome::NotApplied,
                format!("the Sentinel {} sent an unexpected response", node.name()),
            )
        })
    }

    /// Classifies a Sentinel's error response to a query.
    fn classify_error(&self, node: &RedisEndpoint, error: &RedisError) -> RedisBackendError {
        let detail_contains = |part| error.detail().is_some_and(|detail| detail.contains(part));
        let config_error = |problem: String| {
            RedisBackendError::new(ErrorCategory::Config, CallOutcome::NotApplied, problem)
                .with_reason(status_reasons::UNREACHABLE)
        };

        if detail_contains("No such master") {
            config_error(format!(
                "the Sentinel {} does not monitor a primary named {}: check masterName against \
                 `SENTINEL MASTERS`",
                node.name(),
                self.name
            ))
        } else if detail_contains("unknown command") {
            config_error(format!(
                "the server {} is not a Sentinel: sentinel.nodes must list Sentinels, usually on \
                 port 26379",
                node.name()
            ))
        } else if error.code() == Some("NOPERM") {
            config_error(format!(
                "the Sentinel {} denied the lookup of the primary: grant the user \
                 +sentinel|master +sentinel|get-master-addr-by-name",
                node.name()
            ))
            .with_reason(status_reasons::AUTH_FAILED)
        } else {
            RedisBackendError::from_connect(&node.name(), error)
        }
    }

    /// Stays subscribed to the failover announcements of all Sentinels, and notifies `announced` of
    /// each, and whenever else a look-up is due. Never returns.
    pub(super) async fn subscribe(&self, announced: &Arc<Notify>) {
        let notify = Arc::clone(announced);
        let subscription = ChannelSubscription {
            channel: FAILOVER_CHANNEL.to_owned(),
            notify: Arc::new(move |_| notify.notify_one()),
        };

        let indexes = 0..self.nodes.len();
        join_all(indexes.map(|index| self.stay_subscribed(index, &subscription, announced))).await;
    }

    async fn stay_subscribed(
        &self,
        index: usize,
        subscription: &ChannelSubscription,
        announced: &Notify,
    ) {
        loop {
            let closed = CancellationToken::new();
            let dial = Box::pin(connect(&self.nodes[index], Some(subscription), &closed));
            if let Some(Ok(connection)) = self.track_contact(index, dial, announced).await {
                // A failover may have been announced while there was no subscription.
                announced.notify_one();

                while timeout(PING_INTERVAL, closed.cancelled()).await.is_err() {
                    let response = self.track_contact(index, ping(&connection), announced);
                    if response.await.is_none() {
                        break;
                    }
                }
            }

            let pause = SENTINEL_TIMEOUT.mul_f64(rand::rng().random_range(0.5..1.5));
            sleep(pause).await;
        }
    }

    /// Runs a request to one Sentinel, and records its response. Returns `None` if there is none.
    async fn track_contact<T>(
        &self,
        index: usize,
        request: impl Future<Output = Result<T, RedisBackendError>>,
        lookup_due: &Notify,
    ) -> Option<Result<T, RedisBackendError>> {
        let sent_at = self.clock.now();
        let result = timeout(SLOW_SENTINEL_TIMEOUT, request).await;
        let response = result.ok().filter(is_response)?;

        if let Some(contact) = &self.contact
            && contact.lock().record_ping(index, sent_at, self.clock.now())
        {
            lookup_due.notify_one();
        }
        Some(response)
    }
}

impl fmt::Debug for SentinelClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sentinels").field(&self.name).finish()
    }
}

/// Returns whether a Sentinel has responded at all, if only to refuse the login or the command.
fn is_response<T>(result: &Result<T, RedisBackendError>) -> bool {
    !matches!(result, Err(error) if error.category == ErrorCategory::Connection)
}

async fn ping(connection: &RedisSocket) -> Result<Value, RedisBackendError> {
    let response = connection.round_trip(Cmd::new().arg("PING")).await;
    response.map_err(|error| RedisBackendError::from_call(&error))
}
